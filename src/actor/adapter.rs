//! Presents an actor to the task loop. Each message, alarm and command is one step of that loop.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;

use super::context::time_of;
use super::lifetime::repeatable_until;
use super::messages::{self, Incoming};
use super::outbox::OutboxSender;
use super::stored::{ActorMeta, Last, Stored, last_state};
use super::suspects::{CRASHED, Suspects};
use super::transaction::{MAX_LAST, alarm_id};
use super::{Actor, reads};
use crate::codec;
use crate::error::Result;
use crate::messaging::{Receipts, Request, Undelivered, Until};
use crate::mutex::Mutex;
use crate::rules::mode::Mode;
use crate::task::erased::{self, Erased, ErasedActor};
use crate::task::survey::Survey;
use crate::task::{Branch, Cx, Reconciled, Retry, Step, Task};

pub(crate) struct Adapter<A>(pub(super) Arc<A>);

/// The end of a step. The output is `None` for an actor that is deleted.
pub(super) type Stepped<A> = Step<Option<Last<<A as Actor>::State>>>;

/// The part of an actor that lasts as long as its loop, also through a failed step. Times are Unix milliseconds, or 0.
pub(super) struct Memory {
    pub(super) sender: Arc<OutboxSender>,
    /// When an alarm that has failed rings again.
    pub(super) retry_at: AtomicU64,
    /// The error of an alarm that has no attempt left, until the state has it.
    pub(super) alarm_error: Mutex<Option<String>>,
    /// The number of messages that have waited for the last ring, and so come before the next.
    pub(super) overdue: AtomicUsize,
    /// When the last message or alarm began, even if it has failed.
    pub(super) used_at: AtomicU64,
    /// A blank actor keeps its run until then, because a message may be repeated that has used the run's keys.
    pub(super) keeps_run_until: AtomicU64,
    /// The alarm was due when the last owner crashed.
    is_alarm_suspect: AtomicBool,
    suspects: Suspects,
}

impl Memory {
    fn next_overdue<A: Actor>(&self, cx: &Cx) -> Option<Request<Incoming<A>>> {
        let rest = self.overdue.swap(0, Relaxed).checked_sub(1)?;
        let request = cx.shared().inbox.receive_waiting(messages::open::<A>)?;
        self.overdue.store(rest, Relaxed);
        Some(request)
    }
}

impl<A: Actor> Adapter<A> {
    pub(crate) fn new(actor: A) -> Self {
        const {
            assert!(
                messages::has_distinct_names::<A>(),
                "each `Handler` of an actor needs a `NAME` of its own"
            );
        }
        Self(Arc::new(actor))
    }

    pub(super) fn actor(&self) -> &A {
        &self.0
    }

    /// Begins a loop. Returns whether that needs a step of its own, which no message can roll back.
    fn begin(
        &self,
        cx: &Cx,
        keys: Option<&Bytes>,
        meta: &mut ActorMeta,
    ) -> Result<(Arc<Memory>, bool)> {
        let (shared, follows_crash) = (cx.shared(), cx.shared().account.lock().follows_crash);
        let is_alarm_due = meta.alarm_unix_ms.is_some_and(|at| at <= cx.wall_ms());
        let memory = Arc::new(Memory {
            sender: OutboxSender::new(cx)?,
            retry_at: 0.into(),
            alarm_error: Mutex::default(),
            overdue: 0.into(),
            used_at: meta.used_ms.unwrap_or(cx.wall_ms()).into(),
            keeps_run_until: if follows_crash { repeatable_until(cx.wall_ms()) } else { 0 }.into(),
            is_alarm_suspect: (follows_crash && is_alarm_due).into(),
            suspects: Suspects::default(),
        });
        shared.actor.get_or_init(|| memory.clone());
        shared.inbox.screen(reads::shortcut(Arc::clone(&self.0), Arc::downgrade(shared)));
        if let Some(keys) = keys.filter(|_| cx.turn().seq == 0) {
            shared.inbox.serving_state().inherit(Receipts::decode(keys));
        }
        let parcels = Vec::from_iter(meta.deliverable().cloned());
        let needs_step = !parcels.is_empty() || meta.suspect.is_some();
        meta.blame_suspect(follows_crash);
        memory.sender.send_after_save(cx, parcels, follows_crash);
        Ok((memory, needs_step))
    }

    /// Brings the agenda up to date with what has happened outside the steps. Returns whether the step must end.
    fn catch_up(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        has_keys: bool,
        meta: &mut ActorMeta,
    ) -> Result<bool> {
        // A trial reads the state of its actor at any time.
        if cx.turn().seq == 0 && !cx.node()?.is_detached() {
            meta.begin_blank(cx.wall_ms(), has_keys);
        }
        let lasts_longer = meta.keep_run_until(memory.keeps_run_until.load(Relaxed));
        if lasts_longer {
            cx.checkpoint_now();
        }
        meta.note_use(memory.used_at.load(Relaxed), self.0.delete_after());
        memory.sender.settle(cx, &mut meta.outbox);
        let alarm_error = memory.alarm_error.lock().take();
        if let Some(error) = &alarm_error {
            self.give_up_alarm(cx, memory, meta, error);
        }
        cx.shared().account.lock().dead_letters = meta.dead_letters_note().map(Into::into);
        Ok(alarm_error.is_some() || lasts_longer)
    }

    /// Runs the suspect that the last step has announced, or announces the next one. None if there is neither.
    async fn step_for_suspect(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        keys: bool,
        stored: &mut Stored<A::State>,
    ) -> Result<Option<Stepped<A>>> {
        let (shared, alarm) = (Arc::clone(cx.shared()), alarm_id(cx, &stored.actor));
        if let Some(key) = stored.actor.suspect.take() {
            // Without a turn, the suspect has failed, and this step only withdraws the announcement.
            let (turn, mut step) = (memory.suspects.take_turn(), Step::More);
            if turn.is_some() && key == alarm as u64 {
                self.ring(cx, memory, stored).await?;
            } else if turn.is_some() {
                let request = shared.inbox.receive_waiting(messages::open::<A>);
                shared.inbox.admit_suspect(None);
                step = self.dispatch(cx, memory, keys, stored, request).await?;
            }
            match turn {
                Some(turn) => turn.end_after_save(cx),
                None => cx.checkpoint_now(),
            }
            return Ok(Some(step));
        }
        if memory.is_alarm_suspect.swap(false, Relaxed) {
            match stored.actor.take_crasher(alarm) {
                true => self.give_up_alarm(cx, memory, &mut stored.actor, CRASHED),
                false => memory.suspects.announce(cx, &mut stored.actor, alarm).await,
            }
            return Ok(Some(Step::More));
        }
        let Some(key) = shared.inbox.next_suspect() else { return Ok(None) };
        shared.inbox.admit_suspect(Some(key));
        // Such a call reaches no handler.
        if shared.inbox.serving_state().has_key(key) || stored.actor.has_crashed(key) {
            return Ok(None);
        }
        memory.suspects.announce(cx, &mut stored.actor, key).await;
        Ok(Some(Step::More))
    }

    /// `has_keys` says that the run has the keys of a closed actor as its arguments.
    async fn dispatch(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        has_keys: bool,
        stored: &mut Stored<A::State>,
        request: Option<Request<Incoming<A>>>,
    ) -> Result<Stepped<A>> {
        match request.map(Request::split) {
            None => {}
            // The reader asks again.
            Some((Incoming::EarlyRead, request)) => request.refuse(&Undelivered::Ended),
            Some((Incoming::Command(command), request)) => {
                return Self::obey(cx, memory, has_keys, &mut stored.actor, (command, request));
            }
            Some((Incoming::Call { reopens: false, .. }, request)) if stored.actor.is_closed => {
                request.refuse(&Undelivered::Closed);
            }
            Some((Incoming::Call { .. }, request))
                if request.key().is_some_and(|key| stored.actor.has_crashed(key)) =>
            {
                request.key().inspect(|key| _ = stored.actor.take_crasher(*key));
                tracing::error!(target: "handover::task", "a message has failed: {CRASHED}");
                request.refuse(&Undelivered::failed_fatally(CRASHED));
                cx.checkpoint_now();
            }
            Some((Incoming::Call { call, .. }, request)) => {
                // A new actor must not wait for the deliveries of the closed one.
                if std::mem::take(&mut stored.actor.is_closed) {
                    stored.state = A::State::default();
                }
                self.serve(cx, memory, stored, (call, request)).await?;
            }
        }
        Ok(Step::More)
    }

    /// Ends the run if the actor has closed and delivered everything, or if its time has come.
    fn end(&self, cx: &Cx, stored: &mut Stored<A::State>) -> Option<Stepped<A>> {
        let (inbox, now) = (&cx.shared().inbox, cx.wall_ms());
        if stored.actor.is_closed && stored.actor.outbox.is_empty() {
            // Nested as deeply as in the output.
            let fits = codec::encode(&((&stored.state,),), MAX_LAST.0 + 2).is_ok();
            let state = fits.then(|| (std::mem::take(&mut stored.state),));
            let keys = inbox.serving_state().receipts().encode(MAX_LAST.1);
            return Some(Step::Done(Some(Last { state, keys, version: Some(A::STATE_VERSION) })));
        }
        if stored.actor.deletion_ms(self.0.delete_after()).is_none_or(|at| at > now)
            || !inbox.is_empty()
        {
            return None;
        }
        Some(Self::delete(cx, &stored.actor))
    }
}

impl<A: Actor> Task for Adapter<A> {
    const KIND: &'static str = A::KIND;
    const STATE_VERSION: u32 = A::STATE_VERSION;
    const OLDEST_STATE_VERSION: u32 = A::OLDEST_STATE_VERSION;
    /// The keys of the closed actor that this one follows.
    type Args = Option<Bytes>;
    type State = Stored<A::State>;
    type Output = Option<Last<A::State>>;

    // Its rarer parts are boxed, so that the future of an idle actor stays small.
    async fn step(
        &self,
        cx: &mut Cx,
        keys: &Self::Args,
        stored: &mut Self::State,
    ) -> Result<Stepped<A>> {
        let known = cx.shared().actor.get().and_then(|it| Arc::clone(it).downcast().ok());
        let (memory, needs_step) = match known {
            Some(memory) => (memory, false),
            None => self.begin(cx, keys.as_ref(), &mut stored.actor)?,
        };
        let (settled, has_keys) = (memory.sender.has_settled.notified(), keys.is_some());
        if self.catch_up(cx, &memory, has_keys, &mut stored.actor)? || needs_step {
            return Ok(Step::More);
        }
        let has_suspect = stored.actor.suspect.is_some()
            || memory.is_alarm_suspect.load(Relaxed)
            || cx.shared().inbox.next_suspect().is_some();
        if has_suspect
            && let Some(step) =
                Box::pin(self.step_for_suspect(cx, &memory, has_keys, stored)).await?
        {
            return Ok(step);
        }
        if let Some(end) = self.end(cx, stored) {
            return Ok(end);
        }
        let retry_at = memory.retry_at.load(Relaxed);
        let alarm = stored.actor.alarm_unix_ms.map(|at| at.max(retry_at));
        let overdue = memory.next_overdue::<A>(cx);
        if overdue.is_none() && alarm.is_some_and(|at| at <= cx.wall_ms()) {
            return Box::pin(self.ring(cx, &memory, stored)).await.map(|()| Step::More);
        }
        // A message that waits comes before the deletion.
        let earliest = if cx.shared().inbox.is_empty() { 0 } else { cx.wall_ms() + 100 };
        let deletion = stored.actor.deletion_ms(self.0.delete_after()).map(|at| at.max(earliest));
        let is_busy = retry_at > 0 || stored.actor.deliverable().next().is_some();
        let until = Until { is_busy, ..cx.until(alarm.or(deletion).and_then(time_of)) };
        let request = tokio::select! {
            biased;
            request @ Some(_) = std::future::ready(overdue) => request,
            request = cx.receive_with(messages::open::<A>, until) => request,
            () = settled => None,
        };
        Box::pin(self.dispatch(cx, &memory, has_keys, stored, request)).await
    }

    /// Only its own close, or an operator, ends an actor.
    fn retry(&self) -> Retry {
        Retry::default().for_ever()
    }

    fn erase_kind(adapter: Self) -> Erased {
        let state_len =
            |stored: &[u8]| ActorMeta::split(stored).map_or(0, |(_, state)| state.len());
        let dead_letters_note =
            |stored: &[u8]| ActorMeta::split(stored).ok()?.0.dead_letters_note();
        let expires = adapter.0.delete_after().is_some();
        let settings = ErasedActor {
            state_len,
            dead_letters_note,
            is_closed: |stored| ActorMeta::split(stored).is_ok_and(|(meta, _)| meta.is_closed),
            last_state: |output| Some(last_state(output)?.0),
            survey: Survey::of::<A::State>,
            expires,
        };
        erased::actor(adapter, settings)
    }

    fn retention(&self) -> Option<Duration> {
        Some(self.0.retention())
    }

    fn idle_after(&self) -> Option<Duration> {
        self.0.idle_after()
    }

    fn mode(&self) -> Option<Mode> {
        self.0.mode()
    }

    fn upgrade(&self, from: u32, stored: &[u8]) -> Result<Self::State> {
        let (actor, state) = ActorMeta::split(stored)?;
        Ok(Stored { actor, state: self.0.upgrade(from, state)? })
    }

    fn downgrade(&self, to: u32, stored: &Self::State) -> Result<Option<Vec<u8>>> {
        self.0.downgrade(to, &stored.state)?.map(|state| stored.actor.join(&state)).transpose()
    }

    fn reconcile(
        &self,
        _: &Self::Args,
        mine: Branch<Self::State>,
        theirs: Branch<Self::State>,
    ) -> Result<Reconciled<Self::State>> {
        let split = |Branch { state: Stored { actor, state }, progress, steps, node, epoch }| {
            (actor, Branch { state, progress, steps, node, epoch })
        };
        let ((my_agenda, mine), (their_agenda, theirs)) = (split(mine), split(theirs));
        Ok(match self.0.reconcile(mine, theirs)? {
            Reconciled::MoreProgress => Reconciled::MoreProgress,
            Reconciled::Mine => Reconciled::Mine,
            Reconciled::Theirs => Reconciled::Theirs,
            Reconciled::Merged(state) => {
                Reconciled::Merged(Stored { actor: my_agenda.merge(their_agenda), state })
            }
        })
    }
}
