//! What one loop of a task owes its callers and subscribers (Rules 40 and 42).
//!
//! Each key, held answer and event belongs to a step. The task's `Line` says which steps have
//! succeeded, are kept, and are committed, and the loop says which are saved. A checkpoint carries
//! the keys and events of its steps, so they move and roll back with the task's state.

mod answers;
pub(crate) mod attachment;
mod current;
mod events;
mod keys;
mod older_keys;
mod receipts;
#[cfg(test)]
mod released;
mod saved_states;
mod tentative;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::answers::{Caller, Release};
use self::answers::{Held, Stall};
use self::attachment::{Attachment, Contents};
use self::current::{Current, Stage};
use self::events::Follower;
pub(crate) use self::events::{Batch, Fetch};
use self::keys::Keys;
use self::older_keys::OlderKeys;
pub(crate) use self::receipts::Receipts;
pub(crate) use self::saved_states::SavedState;
use self::saved_states::SavedStates;
use self::tentative::Tentative;
pub(crate) use self::tentative::{AttemptEvents, AttemptId};
use super::log::{Era, Log};
use super::losses::Loss;
use super::mailbox::{Body, Reply};
use super::router::Context;
use super::wire_message::Undelivered;
use crate::clock::SharedClock;
use crate::msgpack;
use crate::mutex::Mutex;
use crate::rules::branch::Header;
use crate::rules::ids::Name;
use crate::rules::lease::{Epoch, Lease};
use crate::rules::limits;
use crate::rules::time::Time;

/// The most bytes that an encoded attachment takes beside its keys and events.
const OVERHEAD: usize = 256;

/// About what a key or an event takes in memory, beside its bytes.
const ITEM: usize = 128;

/// The loop that a serving state belongs to.
pub(crate) struct ServingStateOwner {
    pub(crate) name: Name,
    pub(crate) run: Uuid,
    pub(crate) lease: Lease,
    pub(crate) clock: SharedClock,
    /// Cancelled when the loop must stop.
    pub(crate) stopping: CancellationToken,
}

pub(crate) struct ServingState {
    name: Name,
    run: Uuid,
    clock: SharedClock,
    stopping: CancellationToken,
    context: Arc<Context>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Running,
    /// The loop was told to stop. A dropped request may belong to a dropped step, so a keyed call
    /// is repeated elsewhere.
    Stopping,
    /// No step follows. The answers that are held wait for the record of the run's end.
    Ending,
    Stopped,
}

struct State {
    status: Status,
    is_closed: bool,
    /// The run's end is recorded.
    has_ended: bool,
    epoch: Epoch,
    /// Tells this loop from all others.
    seed: u64,
    /// The last step that has succeeded.
    step: u64,
    /// The last step whose state is encoded.
    kept: u64,
    /// The last step that this loop has committed.
    committed: u64,
    saved: u64,
    /// The calls that the task has received, and has neither answered nor dropped.
    unanswered: usize,
    /// The unanswered calls that came after `leaving_since`.
    late: usize,
    /// The casts that the task has read since its state was last kept.
    casts: usize,
    /// Shared with the calls without a key that it has received since then. A rollback sets it.
    is_undone: Option<Arc<AtomicBool>>,
    leaving_since: Option<Time>,
    current: Option<Current>,
    /// Numbers the calls, and the attempts of concurrent steps.
    last_id: u32,
    /// None until the task has a key, an event, a subscriber or a saved answer: most never do.
    parts: Option<Box<SavedParts>>,
}

#[derive(Default)]
struct SavedParts {
    keys: Keys,
    held: Vec<Held>,
    held_bytes: usize,
    /// Set while answers wait for the end of the present step: the messages received since the first of them.
    batch: Option<u32>,
    stall: Stall,
    log: Log,
    /// None until the first event after a start or a rollback.
    era: Option<Era>,
    /// The number of eras that this loop has begun.
    eras: u64,
    tentative: Tentative,
    /// Since when a commit that is due has waited for an answer.
    delayed_since: Option<Time>,
    /// The number of the last event that is saved.
    saved_event: u64,
    followers: Vec<Follower>,
    /// See [`Contents`].
    promised: u64,
    confirmed: u64,
    /// The attachment of a step. Every copy of a checkpoint must have the same bytes.
    attachment: Option<(u64, Attachment)>,
    saved_states: SavedStates,
    /// The answers and events go with the run's end, because that deletes an actor.
    deletion: Option<Deletion>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Deletion {
    /// No call has changed the actor, so any call may be handled again.
    Blank,
    Used,
}

/// Answers that are sent when the serving state is unlocked.
#[derive(Default)]
struct Outgoing {
    answers: Vec<(Reply, Result<Bytes, Undelivered>)>,
    batches: Vec<(Reply, Batch)>,
    lost_casts: usize,
}

impl ServingState {
    pub(super) fn new(owner: ServingStateOwner, context: Arc<Context>) -> Arc<Self> {
        let ServingStateOwner { name, run, lease, clock, stopping } = owner;
        let seed = lease.session.nonce.as_u64_pair().1 ^ context.next_number().rotate_left(32);
        let state = State {
            status: Status::Running,
            is_closed: false,
            has_ended: false,
            epoch: lease.epoch,
            seed: seed.wrapping_add(lease.epoch.0),
            step: 0,
            kept: 0,
            committed: 0,
            saved: 0,
            unanswered: 0,
            late: 0,
            casts: 0,
            is_undone: None,
            leaving_since: None,
            current: None,
            last_id: 0,
            parts: None,
        };
        Arc::new(Self {
            name,
            run,
            clock,
            stopping,
            context,
            state: Mutex::new(state),
            changed: Notify::new(),
        })
    }

    pub(super) const fn name(&self) -> &Name {
        &self.name
    }

    /// The serving state's run, if that has emitted events.
    pub(super) fn run_with_events(&self) -> Option<Uuid> {
        (self.position().number() > 0).then_some(self.run)
    }

    /// Completes at the next change of what the task owes.
    pub(crate) fn change(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Whether an acknowledgement may matter to this serving state.
    pub(crate) fn is_used(&self) -> bool {
        self.state.lock().parts.is_some()
    }

    /// Begins from the checkpoint of `step`, with its attachment. Call it before the first step.
    pub(crate) fn start_from(&self, step: u64, attachment: Attachment, is_saved: bool) {
        let mut state = self.state.lock();
        (state.step, state.kept, state.committed) = (step, step, 0);
        state.saved = if is_saved { step } else { 0 };
        // The eras are counted from 0 again.
        state.seed = xxh3_64(&state.seed.to_be_bytes());
        state.parts = (attachment != Attachment::None).then(|| {
            let Contents { older_keys, keys, events, saved, promised, confirmed, tentative } =
                attachment.contents().unwrap_or_default();
            let mut log = Log::default();
            log.absorb(events::of_run(events, self.run), step, self.clock.boot());
            Box::new(SavedParts {
                keys: Keys::restore(keys, OlderKeys::restore(older_keys), step),
                saved_event: saved.min(log.last()),
                tentative: Tentative::restore(tentative),
                log,
                promised,
                confirmed,
                attachment: Some((step, attachment)),
                ..SavedParts::default()
            })
        });
        state.remove_tentative_events();
        if let Some(parts) = state.parts.as_mut().filter(|_| is_saved) {
            parts.saved_event = parts.last_saved_by(step);
        }
    }

    /// Follows the task's line: the last step that has succeeded, and the last one that is kept.
    pub(crate) fn stepped(&self, step: u64, kept: u64) {
        let mut state = self.state.lock();
        if step > state.step {
            state.parts.iter_mut().for_each(|parts| parts.batch = None);
            state.current.take_if(|it| it.stage != Stage::Open);
        }
        if kept >= step {
            (state.casts, state.is_undone) = (0, None);
        }
        (state.step, state.kept) = (step, kept);
        if state.leaving_since.is_some() {
            self.changed.notify_waiters();
        }
    }

    pub(crate) fn reepoch(&self, epoch: Epoch) {
        self.state.lock().epoch = epoch;
    }

    pub(crate) fn committed(&self, step: u64) {
        let mut state = self.state.lock();
        state.committed = step;
        state.parts.iter_mut().for_each(|parts| parts.delayed_since = None);
    }

    /// Whether a caller or a subscriber waits for a step that has succeeded to be saved.
    pub(crate) fn is_waited_for(&self) -> bool {
        self.is_waited_for_in(&self.state.lock())
    }

    /// Whether a commit is due at once. Only one is on its way at a time, so that answers share it.
    pub(crate) fn wants_commit(&self) -> bool {
        let state = self.state.lock();
        state.committed <= state.saved && self.is_waited_for_in(&state)
    }

    fn is_waited_for_in(&self, state: &State) -> bool {
        state.parts.as_ref().is_some_and(|parts| {
            parts.held.iter().any(|held| held.step <= state.step)
                || (parts.last_saved_by(state.step) > parts.saved_event
                    && parts.followers.iter().any(|it| it.wants_saved(self.clock.boot())))
        })
    }

    /// Whether a checkpoint of the last step would carry more than one of `step`.
    pub(crate) fn has_changed_since(&self, step: u64) -> bool {
        let state = self.state.lock();
        state.parts.as_ref().is_some_and(|it| it.promised > step || it.keys.has_changed_since(step))
    }

    /// A replica or the store has the state of `step`.
    pub(crate) fn saved(&self, step: u64) {
        if self.state.lock().saved < step {
            self.edit(|state, outgoing| {
                state.save(step, outgoing);
                if let Some(parts) = &mut state.parts {
                    parts.keys.age(state.saved, self.clock.wall_ms());
                }
            });
        }
    }

    /// Undoes what the steps after the kept one have done.
    pub(crate) fn roll_back(&self) {
        self.edit(State::roll_back);
    }

    /// Notes that the task would stop now, but for its open calls. Returns since when that is so.
    pub(crate) fn leaving_since(&self) -> Time {
        *self.state.lock().leaving_since.get_or_insert_with(|| self.clock.boot())
    }

    /// The run ends: with its last step if that has `succeeded`, and otherwise with the kept step.
    pub(crate) fn end(&self, succeeded: bool) {
        self.edit(|state, outgoing| {
            match succeeded {
                true => (state.step, state.casts) = (state.step + 1, 0),
                false => state.roll_back(outgoing),
            }
            state.status = Status::Ending;
        });
    }

    /// Nobody gets the run's answers and events once its end is recorded.
    pub(crate) fn erase_at_end(&self, is_blank: bool) {
        let deletion = if is_blank { Deletion::Blank } else { Deletion::Used };
        self.parts(&mut self.state.lock()).deletion = Some(deletion);
    }

    /// The state of `step` is that of the step before. Unless the step has an event, its call was only a read.
    pub(crate) fn note_unchanged(&self, step: u64) {
        if let Some(parts) = &mut self.state.lock().parts
            && parts.log.last_of(step.saturating_sub(1)) == parts.log.last()
        {
            parts.keys.forget_read(step);
        }
    }

    /// Sends the answers that wait for the run's end, if that `is_recorded`. Otherwise their calls have failed.
    pub(crate) fn ended(&self, is_recorded: bool) {
        self.edit(|state, outgoing| {
            if state.status == Status::Ending {
                if is_recorded {
                    state.kept = state.step;
                    state.save(state.step, outgoing);
                }
                state.stop(is_recorded, outgoing);
            }
        });
    }

    /// The loop has ended. Returns false if the serving state was closed before.
    pub(super) fn close(&self) -> bool {
        self.edit(|state, outgoing| {
            if matches!(state.status, Status::Running | Status::Stopping) {
                state.stop(false, outgoing);
            }
            !std::mem::replace(&mut state.is_closed, true)
        })
    }

    /// The bytes that a closed serving state keeps. None if nobody can need the serving state.
    pub(super) fn remains(&self) -> Option<usize> {
        let state = self.state.lock();
        let parts = state.parts.as_ref()?;
        let (keys, answers) = parts.keys.size();
        let items = (parts.log.last() - parts.log.first()) as usize + keys;
        let is_awaited = !parts.followers.is_empty() || !parts.held.is_empty();
        (parts.log.last() > 0 || keys > 0 || is_awaited)
            .then(|| parts.log.bytes() + answers + parts.keys.older.bytes() + items * ITEM)
    }

    /// Drops what has expired, and reports what hangs. Call it about once a second.
    pub(crate) fn tidy(&self) {
        self.report_stall();
        let evicted = self.state.lock().parts.as_mut().map_or(0, |parts| {
            parts.keys.expire(self.clock.wall_ms());
            parts.trim(self.clock.boot());
            std::mem::take(&mut parts.keys.evicted)
        });
        if evicted > 0 {
            self.context.losses.report_evicted_keys(self.name.as_str(), evicted);
        }
    }

    /// Adds the keys and events up to its step to a checkpoint.
    pub(crate) fn attach_to(&self, header: &mut Header, state: &mut Bytes) {
        let step = header.position.seq;
        let mut own = self.state.lock();
        let current = own.current.filter(|_| own.lacks_answer()).and_then(|it| it.keyed);
        let attachment = own.parts.as_mut().map(|parts| {
            parts.saved_states.note(header, state, &parts.log);
            let known = parts.attachment.take().filter(|(of, _)| *of == step);
            let new = || (step, self.attachment(parts, current, header, state.len()));
            let known = known.unwrap_or_else(new);
            parts.attachment.insert(known).1.clone()
        });
        drop(own);
        attachment.unwrap_or_default().attach(header, state);
    }

    fn attachment(
        &self,
        parts: &SavedParts,
        current: Option<u64>,
        header: &Header,
        state_len: usize,
    ) -> Attachment {
        let (step, in_header) = (header.position.seq, attachment::space_in(header));
        // The last state of a failed run must fit with its header.
        let behind = limits::STATE.saturating_sub(state_len + (128 << 10) + attachment::FOOTER);
        let Some(mut space) = in_header.max(behind).checked_sub(OVERHEAD) else {
            return Attachment::None;
        };
        let keys = parts.keys.records(step, current, &mut space);
        let older_keys = parts.keys.older.chunks(&mut space);
        let last = parts.log.last_of(step);
        let mut tentative = Vec::from_iter(parts.tentative.numbers(step).filter(|it| *it <= last));
        let events = parts.page_for(step, space, self.clock.boot());
        tentative.retain(|number| *number > events.after);
        if keys.is_empty() && last == 0 && parts.promised == 0 {
            return Attachment::None;
        }
        let (promised, confirmed) = (parts.promised.min(step), parts.confirmed);
        match msgpack::encode(&Contents {
            older_keys,
            keys,
            events,
            saved: parts.saved_event,
            promised,
            confirmed,
            tentative,
        }) {
            Ok(bytes) if bytes.len() <= in_header => Attachment::InHeader(bytes),
            Ok(bytes) if bytes.len() <= behind => Attachment::BehindState(bytes),
            _ => Attachment::None,
        }
    }

    /// Changes the state, and then tells the callers, the subscribers and the loop.
    fn edit<T>(&self, change: impl FnOnce(&mut State, &mut Outgoing) -> T) -> T {
        let (mut state, mut outgoing) = (self.state.lock(), Outgoing::default());
        if state.status == Status::Running && self.stopping.is_cancelled() {
            state.status = Status::Stopping;
        }
        let result = change(&mut state, &mut outgoing);
        debug_assert!(state.kept <= state.step, "a state is kept after its step");
        self.serve_followers(&mut state, &mut outgoing);
        drop(state);
        for (reply, answer) in outgoing.answers {
            reply.send(answer.map(Body::Encoded));
        }
        for (reply, batch) in outgoing.batches {
            reply.send(msgpack::encode(&batch).map(Body::Encoded).map_err(Undelivered::refused));
        }
        if outgoing.lost_casts > 0 {
            let cause = "the step that read it was rolled back";
            let losses = &self.context.losses;
            losses.report(Loss::Unknown, self.name.as_str(), outgoing.lost_casts, cause);
        }
        self.changed.notify_waiters();
        result
    }

    fn parts<'a>(&self, state: &'a mut State) -> &'a mut SavedParts {
        let log = || Log::new(events::tag(self.run));
        state
            .parts
            .get_or_insert_with(|| Box::new(SavedParts { log: log(), ..SavedParts::default() }))
    }
}

impl State {
    const fn next_id(&mut self) -> u32 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }

    fn save(&mut self, step: u64, outgoing: &mut Outgoing) {
        self.saved = self.saved.max(step.min(self.kept));
        let Some(parts) = &mut self.parts else { return };
        parts.tentative.forget_saved(self.saved);
        parts.saved_states.drop_before(self.saved);
        let saved_event = parts.last_saved_by(self.saved);
        let has_released = parts.release(self.saved, outgoing);
        if has_released || saved_event > parts.saved_event {
            parts.confirmed = self.saved.min(parts.promised);
        }
        parts.saved_event = parts.saved_event.max(saved_event);
    }

    fn roll_back(&mut self, outgoing: &mut Outgoing) {
        let (failed, kept) = (self.step + 1, self.kept);
        let blames_call = self.blames_call();
        (self.step, self.current) = (kept, None);
        outgoing.lost_casts += std::mem::take(&mut self.casts);
        self.is_undone.take().inspect(|it| it.store(true, Ordering::Relaxed));
        let Some(parts) = &mut self.parts else { return };
        if parts.log.last() > parts.log.last_of(kept) {
            parts.log.truncate(parts.log.last_of(kept));
            parts.era = None;
        }
        (parts.promised, parts.batch) = (parts.promised.min(kept), None);
        // A call that has made a step fail must not be repeated until the run has no attempt left.
        let has_failed = |step| self.status == Status::Running && step >= failed;
        // If one call is to blame, the answered calls of its step are repeated.
        parts.withdraw(|step| (step > kept).then(|| has_failed(step) && !blames_call), outgoing);
        let waiters = parts.keys.roll_back(kept);
        outgoing.fail(waiters, has_failed(failed));
        self.remove_tentative_events();
    }

    /// The keys stay only if the run `has_ended`. Otherwise they are in its checkpoint.
    fn stop(&mut self, has_ended: bool, outgoing: &mut Outgoing) {
        (self.status, self.has_ended) = (Status::Stopped, has_ended);
        self.roll_back(outgoing);
        if let Some(parts) = &mut self.parts {
            parts.withdraw(|_| Some(false), outgoing);
            outgoing.fail(parts.keys.take_waiters(), false);
            if !has_ended || parts.deletion == Some(Deletion::Blank) {
                parts.keys = Keys::default();
            }
            if has_ended && parts.deletion.is_some() {
                parts.keys.erase();
                (parts.log, parts.saved_event) = (Log::default(), 0);
            }
            (parts.attachment, parts.saved_states) = (None, SavedStates::default());
        }
    }
}

impl Outgoing {
    /// Tells callers that no answer comes. Keyed calls are repeated, unless the failure `is_final`.
    fn fail(&mut self, replies: impl IntoIterator<Item = Reply>, is_final: bool) {
        self.answers.extend(replies.into_iter().map(|reply| {
            let may_repeat = reply.call_id.is_some() && !is_final;
            (reply, Err(if may_repeat { Undelivered::Interrupted } else { Undelivered::Ended }))
        }));
    }
}

impl fmt::Debug for ServingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServingState").field(&self.name).finish()
    }
}
