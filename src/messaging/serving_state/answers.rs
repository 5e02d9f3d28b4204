//! A call from the moment its task receives it until its answer leaves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::current::{Current, Stage};
use super::keys::Outcome;
use super::{Outgoing, SavedParts, ServingState, State, Status};
use crate::messaging::losses::Loss;
use crate::messaging::mailbox::{Body, Reply};
use crate::messaging::wire_message::Undelivered;
use crate::rules::time::Time;

/// A task refuses calls while it keeps so many keys or held answers, or so many bytes of them.
const MOST: (usize, usize) = (16_384, 32 << 20);
/// The most callers that wait for the answer to one key.
const MAX_WAITERS: usize = 1024;
/// A step ends after it has received so many messages while answers wait for it.
const BATCH: u32 = 64;
/// Answers that wait this long for one step to end are reported.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(5);

/// Who gets the answer to a request.
pub(in crate::messaging) struct Caller {
    to: To,
    id: u32,
    /// The request came while the task waited to move.
    is_late: bool,
}

impl Caller {
    pub(in crate::messaging) const fn key(&self) -> Option<u128> {
        if let To::Keyed(key, _) = self.to { Some(key) } else { None }
    }
}

enum To {
    /// The flag is set if the step that has received the call is rolled back.
    Plain(Reply, Arc<AtomicBool>),
    /// The waiters of the call with this key and this id.
    Keyed(u128, u64),
}

/// When an answer leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::messaging) enum Release {
    AtOnce,
    WhenSaved,
}

/// An answer that leaves when its step is saved.
pub(super) struct Held {
    pub(super) step: u64,
    reply: Reply,
    answer: Result<Bytes, Undelivered>,
}

/// Whether answers wait for a step that does not end.
#[derive(Clone, Copy, Default)]
pub(super) enum Stall {
    #[default]
    None,
    /// The last step that has ended, and when that was first seen.
    Since(u64, Time),
    /// Once for each loop.
    Reported,
}

impl ServingState {
    /// Notes that the task has received a cast, which only a node of 0.5.0 sends.
    pub(in crate::messaging) fn admit_cast(&self) {
        let mut state = self.state.lock();
        state.count_message();
        (state.casts, state.current) = (state.casts + 1, None);
    }

    /// Notes a call that the task is about to receive. None if the task must not see it: it repeats
    /// a key, or is refused.
    pub(in crate::messaging) fn admit(&self, reply: Reply, is_awaited: bool) -> Option<Caller> {
        let mut state = self.state.lock();
        state.count_message();
        if reply.call_id.is_none() && !state.parts.as_deref().is_some_and(SavedParts::is_full) {
            let is_undone = Arc::clone(state.is_undone.get_or_insert_default());
            return Some(state.open(To::Plain(reply, is_undone), is_awaited));
        }
        drop(state);
        let admitted =
            self.edit(|state, outgoing| self.admit_keyed(state, reply, is_awaited, outgoing));
        admitted.unwrap_or_else(|reply| {
            let cause = "too many answers wait to be saved, or for their callers";
            self.context.losses.report(Loss::Full, self.name.as_str(), 1, cause);
            reply.send(Err(Undelivered::Full));
            None
        })
    }

    /// Returns the reply as an error if the serving state is full.
    fn admit_keyed(
        &self,
        state: &mut State,
        reply: Reply,
        is_awaited: bool,
        outgoing: &mut Outgoing,
    ) -> Result<Option<Caller>, Reply> {
        let Some(call_id) = reply.call_id.as_deref().copied() else { return Err(reply) };
        let (step, saved) = (state.step + 1, state.saved);
        let parts = self.parts(state);
        parts.keys.confirm(call_id.caller, 0..call_id.floor);
        if parts.is_full() {
            // The keys of handlers that have failed must not keep all callers out for an hour.
            parts.keys.release_lasting();
        }
        let is_full = parts.is_full();
        let Some(call) = parts.keys.get(call_id.key) else {
            if let Some(outcome) =
                call_id.is_named.then(|| parts.keys.older.get(call_id.key)).flatten()
            {
                outgoing.answers.push((reply, outcome.answer()));
                return Ok(None);
            }
            if is_full {
                return Err(reply);
            }
            let id = parts.keys.add(&call_id, reply, step, self.clock.wall_ms());
            return Ok(Some(state.open(To::Keyed(call_id.key, id), is_awaited)));
        };
        if !call.waiters.is_empty() {
            if call.waiters.len() >= MAX_WAITERS {
                return Err(reply);
            }
            call.waiters.push(reply);
            return Ok(None);
        }
        let answer = call.outcome.answer();
        match (
            call.needs_save && call.answered > saved && call.outcome != Outcome::Unanswered,
            call.answered,
        ) {
            (true, _) if parts.held.len() >= 2 * MOST.0 => return Err(reply),
            (true, step) => parts.hold(Held { step, reply, answer }),
            (false, _) => outgoing.answers.push((reply, answer)),
        }
        Ok(None)
    }

    /// The task has answered a request, or has dropped it.
    pub(in crate::messaging) fn settle(&self, caller: Caller, answer: Option<(Body, Release)>) {
        let (Caller { to, id, is_late }, release) = (caller, answer.as_ref().map(|it| it.1));
        let (caller, answer) = match (to, answer) {
            (To::Plain(reply, _), answer @ (None | Some((_, Release::AtOnce)))) => {
                reply.send(answer.map(|(answer, _)| answer).ok_or(Undelivered::Ended));
                let mut state = self.state.lock();
                state.settle(is_late);
                state.settle_current(id, release);
                if state.leaving_since.is_some() {
                    self.changed.notify_waiters();
                }
                return;
            }
            (caller, answer) => (caller, answer.map(|(body, release)| (body.encoded(), release))),
        };
        if let Some((Err(Undelivered::Refused(why)), _)) = &answer {
            self.context.losses.report(Loss::Refused, self.name.as_str(), 1, why);
        }
        self.edit(|state, outgoing| {
            state.settle(is_late);
            state.settle_current(id, release);
            if state.lacks_answer() && release == Some(Release::WhenSaved) {
                // The next checkpoint must not have a further call without its answer.
                self.parts(state).batch = Some(BATCH);
            }
            let (step, status) = (state.step + 1, state.status);
            let parts = self.parts(state);
            let needs_save = matches!(answer, Some((_, Release::WhenSaved)));
            let replies = match caller {
                // Spawned work can outlive a step that has failed. No later save has that step's change.
                To::Plain(reply, is_undone) if is_undone.load(Ordering::Relaxed) => {
                    return outgoing.fail([reply], true);
                }
                To::Plain(reply, _) => vec![reply],
                // Its step may have been dropped. The rollback or the close tells the callers.
                To::Keyed(..) if answer.is_none() && status == Status::Stopping => return,
                To::Keyed(key, id) => {
                    let Some(call) = parts.keys.get(key).filter(|call| call.id == id) else {
                        return;
                    };
                    call.needs_save = needs_save;
                    // An earlier checkpoint has the key without this answer.
                    if answer.is_some() && call.is_remembered && call.received < step {
                        parts.batch.get_or_insert(0);
                    }
                    let outcome = match &answer {
                        Some((Ok(answer), _)) => Outcome::Answered(answer.clone()),
                        Some((Err(_), _)) => Outcome::Forgotten,
                        None => Outcome::Unanswered,
                    };
                    parts.keys.settle(key, outcome, step)
                }
            };
            let answer = answer.map_or(Err(Undelivered::Ended), |(answer, _)| answer);
            if !needs_save {
                outgoing.answers.extend(replies.into_iter().map(|reply| (reply, answer.clone())));
            } else if matches!(status, Status::Running | Status::Stopping) {
                (parts.promised, parts.batch) = (step, parts.batch.or(Some(0)));
                for reply in replies {
                    parts.hold(Held { step, reply, answer: answer.clone() });
                }
            } else {
                outgoing.fail(replies, false);
            }
        });
    }

    /// Fails a call that has changed nothing, so that a repetition is handled again.
    pub(in crate::messaging) fn refuse(
        &self,
        Caller { to, id, is_late }: Caller,
        why: &Undelivered,
    ) {
        self.edit(|state, outgoing| {
            state.settle(is_late);
            state.settle_current(id, None);
            let replies = match to {
                To::Plain(reply, _) => vec![reply],
                To::Keyed(key, _) => self.parts(state).keys.remove(key),
            };
            outgoing.answers.extend(replies.into_iter().map(|reply| (reply, Err(why.clone()))));
        });
    }

    /// Fails the keyed calls of a step whose state cannot be kept. Returns whether there were any.
    pub(crate) fn refuse_unkept(&self, why: &Undelivered) -> bool {
        self.edit(|state, outgoing| {
            let (kept, parts) = (state.kept, self.parts(state));
            for held in parts.held.extract_if(.., |it| it.step > kept && it.reply.call_id.is_some())
            {
                parts.held_bytes -= held.len();
                outgoing.answers.push((held.reply, Err(why.clone())));
            }
            !outgoing.answers.is_empty()
        })
    }

    /// Whether a keyed call waits for a state that is not kept yet.
    pub(crate) fn has_unkept_call(&self) -> bool {
        let state = self.state.lock();
        let mut held = state.parts.iter().flat_map(|parts| &parts.held);
        held.any(|it| it.step > state.kept && it.reply.call_id.is_some())
    }

    /// Whether the task has a call with this key, so that a repetition does not reach its code.
    pub(crate) fn has_key(&self, key: u128) -> bool {
        self.state.lock().parts.as_mut().is_some_and(|parts| parts.keys.get(key).is_some())
    }

    /// Whether the call with this key may be repeated after its caller has had the answer.
    pub(crate) fn is_remembered(&self, key: u128) -> bool {
        self.state.lock().parts.as_ref().is_some_and(|parts| parts.keys.is_remembered(key))
    }

    /// Whether the call with this key comes from an actor or a flow's step.
    pub(crate) fn is_lasting(&self, key: u128) -> bool {
        self.state.lock().parts.as_ref().is_some_and(|parts| parts.keys.is_lasting(key))
    }

    /// Asks for a commit of the present step, as a saved answer does. Calls `then` only if the step is saved.
    pub(crate) fn after_save(&self, then: impl FnOnce() + Send + 'static) {
        let reply = Reply::new(|saved| {
            if saved.is_ok() {
                then();
            }
        });
        let mut state = self.state.lock();
        let step = state.step + 1;
        let parts = self.parts(&mut state);
        (parts.promised, parts.batch) = (step, parts.batch.or(Some(0)));
        parts.hold(Held { step, reply, answer: Ok(Bytes::new()) });
    }

    /// Answers a repeated key after the run's end.
    pub(in crate::messaging) fn recall(&self, run: Uuid, key: u128, reply: Reply) {
        let mut state = self.state.lock();
        let has_keys = run == self.run && state.has_ended;
        let answer = match state.parts.as_mut().and_then(|parts| parts.keys.get(key)) {
            _ if !has_keys => Err(Undelivered::Ended),
            Some(call) => call.outcome.answer(),
            None => {
                let older = state.parts.as_ref().and_then(|parts| parts.keys.older.get(key));
                older.map_or(Err(Undelivered::Unknown), |outcome| outcome.answer())
            }
        };
        drop(state);
        reply.send(answer.map(Body::Encoded));
    }

    /// A caller has received a large answer, so checkpoints need not carry it.
    pub(in crate::messaging) fn confirm(&self, caller: u64, number: u64) {
        if let Some(parts) = &mut self.state.lock().parts {
            parts.keys.confirm(caller, number..number.saturating_add(1));
        }
    }

    /// Whether the present step should end, because answers wait for its state. True once for each batch.
    pub(crate) fn ends_step(&self, is_mailbox_empty: bool) -> bool {
        let mut state = self.state.lock();
        let batch = state.parts.as_mut().map(|parts| &mut parts.batch);
        batch.and_then(|it| it.take_if(|received| is_mailbox_empty || *received >= BATCH)).is_some()
    }

    /// Whether an answer waits for the end of a further step.
    pub(crate) fn waits_for_step(&self) -> bool {
        let state = self.state.lock();
        state.parts.as_ref().is_some_and(|it| it.held.iter().any(|held| held.step > state.step))
    }

    /// Warns if answers wait for a step that does not end. Their callers see only a timeout.
    pub(super) fn report_stall(&self) {
        let mut state = self.state.lock();
        let (step, is_running) = (state.step, state.status == Status::Running);
        let Some(parts) = &mut state.parts else { return };
        // Those of `after_save` are empty, and have no caller.
        let answers = parts.held.iter().filter(|it| it.step > step && it.len() > 0).count();
        let now = self.clock.boot();
        match parts.stall {
            Stall::Reported => {}
            _ if answers == 0 || !is_running => parts.stall = Stall::None,
            Stall::Since(last, since) if last == step => {
                if now.since(since) >= STALL_WARNING_DELAY {
                    parts.stall = Stall::Reported;
                    drop(state);
                    tracing::warn!(target: "handover::task", name = self.name.as_str(), answers, "answers have waited {STALL_WARNING_DELAY:?} for a step to end, because `Request::answer` sends only what is saved: return from the step, or in a `Run` call `checkpoint`, also when `receive` returns `None`; `answer_unsaved` does not wait");
                }
            }
            _ => parts.stall = Stall::Since(step, now),
        }
    }

    /// Whether a request is open that came before the task began to wait for its move.
    pub(crate) fn has_early_request(&self) -> bool {
        let state = self.state.lock();
        state.unanswered > state.late
    }

    /// Whether a caller waits for something that only a further step, or the task's code, can give.
    pub(crate) fn is_serving(&self) -> bool {
        let has_requests = self.state.lock().unanswered > 0;
        has_requests || self.waits_for_step()
    }
}

impl State {
    fn open(&mut self, to: To, was_awaited: bool) -> Caller {
        let is_late = self.leaving_since.is_some();
        (self.unanswered, self.late) = (self.unanswered + 1, self.late + usize::from(is_late));
        let (id, step) = (self.next_id(), self.step + 1);
        let keyed = if let To::Keyed(_, id) = to { Some(id) } else { None };
        self.current = Some(Current { id, keyed, step, was_awaited, stage: Stage::Open });
        Caller { to, id, is_late }
    }

    fn settle(&mut self, is_late: bool) {
        (self.unanswered, self.late) = (self.unanswered - 1, self.late - usize::from(is_late));
    }

    fn count_message(&mut self) {
        if let Some(received) = self.parts.as_mut().and_then(|parts| parts.batch.as_mut()) {
            *received += 1;
        }
    }
}

impl SavedParts {
    fn is_full(&self) -> bool {
        let (keys, bytes) = self.keys.size();
        keys.max(self.held.len()) >= MOST.0 || bytes.max(self.held_bytes) >= MOST.1
    }

    fn hold(&mut self, held: Held) {
        self.held_bytes += held.len();
        self.held.push(held);
    }

    /// Sends the answers up to the step `saved`. Returns whether there were any.
    pub(super) fn release(&mut self, saved: u64, outgoing: &mut Outgoing) -> bool {
        let before = self.held.len();
        for held in self.held.extract_if(.., |held| held.step <= saved) {
            self.held_bytes -= held.len();
            outgoing.answers.push((held.reply, held.answer));
        }
        self.held.len() < before
    }

    /// Fails the held answers of each step for which `is_final` returns a value.
    pub(super) fn withdraw(
        &mut self,
        is_final: impl Fn(u64) -> Option<bool>,
        outgoing: &mut Outgoing,
    ) {
        for held in self.held.extract_if(.., |held| is_final(held.step).is_some()) {
            self.held_bytes -= held.len();
            outgoing.fail([held.reply], is_final(held.step) == Some(true));
        }
    }
}

impl Held {
    fn len(&self) -> usize {
        self.answer.as_ref().map_or(0, Bytes::len)
    }
}
