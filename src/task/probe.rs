//! Asks, without any effect, whether this build agrees with the wait in a sleeper's checkpoint.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::activity::{Account, SharedAccount};
use super::capacity::Capacity;
use super::codec::Limits;
use super::commands::LoopCommands;
use super::cx::{Cx, Shared};
use super::erased::{self, AnyKind, Writing};
use super::kinds::Registered;
use super::signals::Inboxes;
use super::slots::Slots;
use crate::clock::SharedClock;
use crate::messaging::{Inbox, Router, ServingStateOwner};
use crate::mutex::Mutex;
use crate::rules::branch::Header;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::lease::Lease;

/// A replay waits for nothing. One that takes longer is left to a real step, which has time limits.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(1);

/// How far a flow's function gets with its stored results.
#[derive(Clone, Debug, Default)]
pub(crate) enum Probed {
    /// It reaches a wait that has begun before, and which these signals end.
    Waits(Vec<Name>),
    /// It reaches something new, or its end.
    #[default]
    Continues,
    /// This build cannot continue the flow.
    Misfit,
}

/// This build's view of a sleeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SleeperVerdict {
    Agrees,
    /// The task would do something else than its checkpoint's wait.
    Differs,
    /// This build cannot continue the task.
    Misfit,
}

/// Replays a flow from a checkpoint that carries a wait. Other tasks always agree.
pub(super) async fn replay(
    kind: &dyn AnyKind,
    cx: &Cx,
    (args, limits): (&[u8], Limits),
    (header, state): (&Header, &Bytes),
) -> SleeperVerdict {
    if !kind.is_flow() || header.wait.is_none_or(|wait| wait.is_backoff || wait.failures > 0) {
        return SleeperVerdict::Agrees;
    }
    let probing = async { kind.probe(args, (header.state_version, state), limits, cx).await };
    let stored = header.signals.as_ref().map_or(&[][..], |marks| &marks.awaited);
    let is_in = |some: &[Name], all: &[Name]| some.iter().all(|name| all.contains(name));
    match AssertUnwindSafe(timeout(REPLAY_TIMEOUT, probing)).catch_unwind().await {
        Ok(Ok(Probed::Waits(now))) if is_in(&now, stored) && is_in(stored, &now) => {
            SleeperVerdict::Agrees
        }
        Ok(Ok(Probed::Misfit)) => SleeperVerdict::Misfit,
        _ => SleeperVerdict::Differs,
    }
}

/// Judges sleepers that no node has.
pub(crate) struct Prober {
    pub(crate) clock: SharedClock,
    pub(crate) router: Arc<Router>,
    pub(crate) inboxes: Arc<dyn Inboxes>,
    pub(crate) limits: Limits,
    pub(crate) executable: Option<u64>,
}

impl Prober {
    /// Runs the user's decoders, and a flow's code between its steps, on the present runtime.
    pub(crate) async fn judge(
        &self,
        kind: &Registered,
        spec: Spec,
        (header, state): (&Header, &Bytes),
    ) -> SleeperVerdict {
        let (erased, limits, args) = (&*kind.erased, self.limits, spec.args.clone());
        let writing = Writing { limits, version: Arc::clone(&kind.writes) };
        let stored = Some((header.state_version, state));
        let fits = std::panic::catch_unwind(AssertUnwindSafe(|| {
            erased::survey(erased, &spec, stored, true, &limits).1.is_none()
                && erased::open(erased, &args, stored, writing).is_ok()
        }));
        match fits {
            Ok(true) if kind.settings.actor.is_some_and(|it| it.outdates_wait(header)) => {
                SleeperVerdict::Differs
            }
            Ok(true) if !erased.is_flow() => SleeperVerdict::Agrees,
            Ok(true) => {
                replay(erased, &self.idle_cx(spec, header), (&args, limits), (header, state)).await
            }
            _ => SleeperVerdict::Misfit,
        }
    }

    /// A context that is connected to no loop. A probe reads only its name, its run and its clock.
    fn idle_cx(&self, spec: Spec, header: &Header) -> Cx {
        let lease = Lease { epoch: header.position.epoch, session: header.writer.clone() };
        let (name, clock) = (spec.name.clone(), Arc::clone(&self.clock));
        let owner = ServingStateOwner {
            stopping: CancellationToken::new(),
            name,
            run: spec.run.uuid,
            lease: lease.clone(),
            clock,
        };
        let shared = Shared {
            quiet: Mutex::default(),
            inbox: Inbox::new(Arc::clone(&self.router), owner),
            spec,
            gate: None,
            handle: Handle::current(),
            clock: Arc::clone(&self.clock),
            drain: watch::channel(None).1,
            commands: watch::channel(LoopCommands::new(lease.clone(), false)).1,
            progress: Mutex::default(),
            stopping: CancellationToken::new(),
            leaves: CancellationToken::new(),
            stop_grace: Duration::ZERO,
            slots: Slots::new(1, Handle::current()),
            slot_handle: Capacity::new(1).exempt(),
            life: CancellationToken::new(),
            tracker: TaskTracker::new(),
            processes: Default::default(),
            polls: Default::default(),
            inboxes: Arc::clone(&self.inboxes),
            queue: None,
            reader: OnceLock::new(),
            accepts_loss: false,
            executable: self.executable,
            account: SharedAccount::new(Account::resumed(1, 0, self.clock.boot())),
            host: Arc::default(),
            controls: watch::channel(Arc::default()).1,
            yielded: 0.into(),
            has_forced: false.into(),
            undoes: false.into(),
            winds_down: false.into(),
            actor: Default::default(),
        };
        Cx::new(Arc::new(shared), lease, header.position.seq)
    }
}
