//! The inboxes of runs that no store keeps (Rule 33).
//!
//! Each inbox is a task of its own, which starts with its run's first signal. So an inbox is
//! replicated, moves and is merged like any task, and accepts signals while its run is paused,
//! queued or in a long step.

mod forwarder;
mod import;
mod listed;
mod task;

use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

pub(crate) use self::forwarder::Forwarder;
pub(super) use self::forwarder::forward;
use self::forwarder::forwarder_of;
pub(super) use self::import::is_repetition;
use self::listed::Listed;
pub(crate) use self::task::InboxTask;
use self::task::{InboxReply, InboxRequest};
use super::Backend;
use super::starts::NewRun;
use super::task::TaskRef;
use crate::inspect::TaskInfo;
use crate::messaging::{Body, Message, Terms};
use crate::node::shared::INBOX;
use crate::node::shared::error::{OutputError, RunError, SignalError};
use crate::node::shared::inbox_of;
use crate::node::shared::local::LocalNode;
use crate::node::shared::send::MAIL_TIMEOUT;
use crate::node::shared::shared_state::SharedState;
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::inbox::{MAX_SIGNALS, SignalFilter, StoredSignal};
use crate::task::signals::Inboxes;
use crate::task::yielding::yielding;

const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(200));
/// A reader renews its request to be notified at this interval.
const WATCH_RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// An inbox may delay the end of its run this long, if only a report depends on it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds a signal to a run's inbox, and retries until the inbox has answered. If the run has
/// ended, only a repetition of an earlier signal succeeds.
pub(super) async fn post_signal(
    backend: &dyn Backend,
    to: (&Name, Uuid),
    has_ended: bool,
    signal: &StoredSignal,
) -> Result<(), SignalError> {
    post(backend, to, has_ended, signal, InboxRequest::Send).await
}

async fn post(
    backend: &dyn Backend,
    (task, run): (&Name, Uuid),
    has_ended: bool,
    signal: &StoredSignal,
    request: fn(StoredSignal) -> InboxRequest,
) -> Result<(), SignalError> {
    let node = backend.node();
    #[cfg(any(test, feature = "testing"))]
    if let Some(bench) = &node.detached {
        let (reply, answer) = tokio::sync::oneshot::channel();
        let _ = bench.send((task.clone(), signal.clone(), reply)).await;
        return answer.await.map_err(|_| crate::node::shared::error::NodeClosed)?;
    }
    let (name, mut backoff) = (inbox_of(run).map_err(RunError::from)?, RESEND_BACKOFF);
    let inbox = TaskRef::named(node, name.clone()).of_kind(INBOX);
    let mut may_have_arrived = false;
    loop {
        match inbox.state() {
            Some(TaskState::Finished) if has_ended || has_finished(node, task, run) => {
                let output = yielding(pin!(backend.output(&inbox))).await.ok();
                let ids: Option<Vec<i64>> =
                    output.and_then(|it| node.kinds.decode_output(&it).ok());
                let is_known = ids.is_some_and(|ids| ids.contains(&signal.id));
                return is_known.then_some(()).ok_or(SignalError::Ended);
            }
            Some(state) if !state.is_ended() => {}
            _ if has_ended => return Err(SignalError::Ended),
            _ => {
                let mut spec = backend.spec(NewRun::of::<InboxTask>(name.as_str(), task))?;
                // Inboxes that start on both sides of a partition are then one run, and merge.
                spec.run.uuid = run;
                match node.place(spec, true).await {
                    Ok(_) | Err(RunError::NotUp(_) | RunError::Superseded) => {}
                    Err(_) if may_have_arrived => return Err(SignalError::TimedOut),
                    Err(error) => return Err(SignalError::Inbox(error)),
                }
            }
        }
        // The inbox of an ended run is about to finish, and its output has the answer.
        if !has_ended {
            match node.shared_state.ask_inbox(run, request(signal.clone()), MAIL_TIMEOUT).await {
                Ok(Some(InboxReply { is_full: true, .. })) => return Err(SignalError::Full),
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                Err(_) => may_have_arrived = true,
            }
        }
        node.ping().await?;
        sleep(backoff.next_delay()).await;
    }
}

/// The ids of a run's signals, or `None` if it has no inbox. `has_ended` counts the last reads as read.
async fn list(backend: &dyn Backend, run: Uuid, has_ended: bool) -> Result<Option<Listed>, String> {
    let (node, name) = (backend.node(), inbox_of(run).map_err(|error| error.to_string())?);
    let (inbox, mut backoff) = (TaskRef::named(node, name).of_kind(INBOX), RESEND_BACKOFF);
    loop {
        let asked =
            node.shared_state.ask_inbox(run, InboxRequest::List { has_ended }, MAIL_TIMEOUT).await;
        match (asked, inbox.state()) {
            (Ok(Some(reply)), _) => return Ok(Some(Listed::decode(&reply.ids))),
            (_, Some(TaskState::Finished)) => {
                return match yielding(pin!(backend.output(&inbox))).await {
                    Ok(ids) => Ok(node
                        .kinds
                        .decode_output(&ids)
                        .ok()
                        .map(|ids: Vec<_>| Listed::decode(&ids))),
                    Err(OutputError::Gone) => Ok(None),
                    Err(error) => Err(error.to_string()),
                };
            }
            (Ok(None), _) => return Ok(None),
            (Err(why), _) if backoff.peek() >= backoff.max() => return Err(why),
            // The inbox may be starting, moving or finishing.
            (Err(_), _) => sleep(backoff.next_delay()).await,
        }
    }
}

/// See [`super::Inspection::unread_signals`].
pub(super) async fn unread_signals(
    backend: &dyn Backend,
    info: &TaskInfo,
) -> Option<(usize, bool)> {
    let unread = list(backend, info.run.uuid, info.state.is_ended()).await.ok()??.unread.len();
    Some((unread, unread >= MAX_SIGNALS))
}

fn has_finished(node: &LocalNode, task: &Name, run: Uuid) -> bool {
    node.registry().get(task).is_some_and(|it| it.run.uuid == run && it.is_final())
}

impl SharedState {
    /// Makes one attempt. Returns `None` if the run has no inbox.
    async fn ask_inbox(
        &self,
        run: Uuid,
        request: InboxRequest,
        patience: Duration,
    ) -> Result<Option<InboxReply>, String> {
        let name = inbox_of(run).map_err(|error| error.to_string())?;
        self.ask_task(&name, request, patience).await
    }

    /// Makes one attempt. Returns `None` if the task is unknown or has ended.
    async fn ask_task<R: Message>(
        &self,
        name: &Name,
        request: impl Message,
        patience: Duration,
    ) -> Result<Option<R>, String> {
        let Some(entry) = self.registry.get(name).filter(|it| !it.state.is_ended()) else {
            return Ok(None);
        };
        if entry.state != TaskState::Running {
            return Err(format!("the task {name} is {}", entry.state));
        }
        let silent = || format!("the task {name} on {} has not answered", entry.node);
        if !self.tasks.reaches(&entry.session) {
            return Err(silent());
        }
        match timeout(
            patience,
            self.tasks.call(&entry.session, name, Body::new(request), Terms::default()),
        )
        .await
        {
            Ok(Ok(reply)) => reply.open().map(Some).map_err(|_| silent()),
            _ => Err(silent()),
        }
    }
}

#[async_trait]
impl Inboxes for SharedState {
    fn has_signals_of(&self, task: &Name, run: Option<Uuid>) -> bool {
        let names = [forwarder_of(task).ok(), run.and_then(|run| inbox_of(run).ok())];
        names.iter().flatten().any(|name| self.registry.get(name).is_some_and(|it| it.is_active()))
    }

    async fn fetch(
        &self,
        of: &Spec,
        mut filter: SignalFilter,
    ) -> Result<Vec<StoredSignal>, String> {
        if self.view().resuming
            && inbox_of(of.run.uuid).is_ok_and(|name| self.registry.get(&name).is_none())
        {
            return Err("its inbox may still be only on a data directory".to_owned());
        }
        // Otherwise a wait would time out, although the other side has accepted its signal (Rule 51).
        if !self.has_majority() {
            return Err("its node hears no majority, which may have accepted signals".to_owned());
        }
        let mut all = Vec::new();
        loop {
            let request = InboxRequest::Fetch(filter.clone());
            let page =
                self.ask_inbox(of.run.uuid, request, MAIL_TIMEOUT).await?.unwrap_or_default();
            filter.known.extend(page.signals.iter().map(|signal| signal.id));
            all.extend(page.signals);
            if !page.has_more {
                return Ok(all);
            }
        }
    }

    async fn consume(&self, of: &Spec, ids: &[i64]) -> Result<(), String> {
        self.ask_inbox(of.run.uuid, InboxRequest::Consume(ids.to_vec()), MAIL_TIMEOUT)
            .await
            .map(drop)
    }

    async fn note_last_reads(&self, of: &Spec, ids: Vec<i64>) {
        // An inbox or the queue has no signals, although it may share its run's id.
        if of.kind.is_internal() {
            return;
        }
        let forwarder = forwarder_of(&of.name).ok().and_then(|name| self.registry.get(&name));
        // A forwarder would give these signals to the next run again.
        let is_needed = !ids.is_empty() && forwarder.is_some_and(|it| !it.state.is_ended());
        // Also without ids, which replace those of a copy that did not get to end the run.
        let request = || InboxRequest::LastReads(ids.clone());
        let (patience, mut backoff) =
            (if is_needed { MAIL_TIMEOUT } else { REPORT_TIMEOUT }, RESEND_BACKOFF);
        let gives_up =
            Instant::now() + if ids.is_empty() { Duration::ZERO } else { REPORT_TIMEOUT };
        while self.ask_inbox(of.run.uuid, request(), patience).await.is_err()
            && (is_needed || Instant::now() < gives_up)
        {
            sleep(backoff.next_delay()).await;
        }
    }

    async fn changed(&self, of: &Spec, filter: SignalFilter) {
        let Ok(name) = inbox_of(of.run.uuid) else { return std::future::pending().await };
        let mut changes = self.registry.changes_of(&name);
        let notified = async {
            match self
                .ask_inbox(of.run.uuid, InboxRequest::Watch(filter), WATCH_RENEW_INTERVAL)
                .await
            {
                Ok(Some(_)) => {}
                Ok(None) => std::future::pending().await,
                Err(_) => sleep(RESEND_BACKOFF.first() * 10).await,
            }
        };
        tokio::select! {
            biased;
            Ok(()) = changes.next() => {}
            () = notified => {}
        }
    }
}
