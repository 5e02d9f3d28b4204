//! A task's line of states: which are kept, which are committed, and under which headers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::failed_children::ChildKeys;
use super::overdue::Depositor;
use crate::messaging::ServingState;
use crate::messaging::attachment::Attachment;
use crate::rules::branch::{
    Ancestor, ClockRestart, Header, Position, Progress, RunStart, Trail, Wait,
};
use crate::rules::claim::Spec;
use crate::rules::declared::DeclaredMark;
use crate::rules::inbox::SignalMarks;
use crate::rules::interface::Origin;
use crate::rules::lease::{Epoch, Lease};
use crate::rules::time::Time;

/// How often a state is committed when nobody asks for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Throttle {
    /// At least this lies between two commits of a task.
    pub(crate) interval: Duration,
    /// And so many bytes at most are committed per interval: a state that is longer waits longer.
    pub(crate) bytes: usize,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { interval: Duration::from_secs(1), bytes: 1 << 20 }
    }
}

impl Throttle {
    /// The time between two commits of a state of `len` bytes.
    pub(crate) fn interval_for(&self, len: usize) -> Duration {
        let intervals = len.div_ceil(self.bytes.max(1)).max(1);
        self.interval.saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX))
    }
}

/// A state this short is kept after every step even with `Task::lazy_encoding`: that costs about nothing.
pub(crate) const SMALL: usize = 4 << 10;

/// The states of one task, from the one it started with to its newest. A state becomes *kept* when
/// it is encoded (a failure falls back to it), and *committed* when it is sent out.
#[derive(Debug)]
pub(crate) struct CheckpointChain {
    spec: Spec,
    revision: String,
    throttle: Throttle,
    lease: Lease,
    lineage: Vec<Ancestor>,
    /// Number of the last step that went well.
    seq: u64,
    /// The same at the kept state.
    kept_seq: u64,
    /// Without its attachment, which [`CheckpointChain::checkpoint`] adds.
    kept: Option<(Header, Bytes)>,
    /// For the headers; none before [`CheckpointChain::start_run`].
    start: Option<RunStart>,
    declared: Option<DeclaredMark>,
    /// The wait that the last step has begun, and when, in Unix milliseconds.
    wait: Option<(Wait, u64)>,
    /// Where the newest committed state stands.
    committed: Option<Position>,
    committed_at: Option<Time>,
    /// Until then the throttle lets every commit through.
    closely_until: Time,
    /// From then on the throttle lets the first commit through.
    proof_at: Time,
    depositor: Depositor,
    serving_state: Arc<ServingState>,
    /// An acknowledgement under a lower epoch may be of another line.
    first_epoch: Epoch,
}

impl CheckpointChain {
    pub(super) fn new(
        spec: Spec,
        lease: Lease,
        from: Origin,
        lineage: Vec<Ancestor>,
        seq: u64,
        (revision, throttle): (String, Throttle),
        (depositor, serving_state): (Depositor, Arc<ServingState>),
    ) -> Self {
        let mut kept = match from {
            Origin::Initial => None,
            Origin::Checkpoint { header, state } => Some((header, state)),
        };
        serving_state.start_from(seq, detach(&mut kept), true);
        Self {
            first_epoch: lease.epoch,
            serving_state,
            spec,
            revision,
            throttle,
            lease,
            lineage,
            seq,
            kept_seq: seq,
            committed: kept.as_ref().map(|(header, _)| header.position),
            kept,
            start: None,
            declared: None,
            wait: None,
            committed_at: None,
            closely_until: Time::ZERO,
            proof_at: Time::ZERO,
            depositor,
        }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    /// Number of the step whose state is kept.
    pub(crate) fn kept_seq(&self) -> u64 {
        self.kept_seq
    }

    /// A step has gone well.
    pub(crate) fn advance(&mut self) {
        self.seq = self.seq.saturating_add(1);
        self.wait = None;
        self.serving_state.stepped(self.seq, self.kept_seq);
    }

    /// The last step has begun a wait at `wall_ms`. Its state carries that time, however much
    /// later it is encoded.
    pub(crate) const fn begin_wait(&mut self, wait: Wait, wall_ms: u64) {
        self.wait = Some((wait, wall_ms));
    }

    /// Ends the wait of the kept state, so that a retry of the run begins at once.
    pub(crate) fn drop_wait(&mut self) {
        if let Some((header, _)) = &mut self.kept
            && let Some(wait) = header.wait.take()
        {
            header.ended_wait = (!wait.is_backoff && wait.failures == 0).then_some(wait);
        }
    }

    /// Whether steps have gone well since the kept state.
    pub(crate) fn is_ahead(&self) -> bool {
        self.seq > self.kept_seq
    }

    /// Whether the kept state has not been committed.
    pub(crate) fn is_uncommitted(&self) -> bool {
        self.kept.as_ref().map(|(header, _)| header.position) > self.committed
    }

    /// Whether states are short enough to be kept after every step.
    pub(crate) fn is_small(&self) -> bool {
        self.kept.as_ref().is_none_or(|(_, state)| state.len() <= SMALL)
    }

    /// Keeps the newest state, with its version.
    pub(crate) fn keep(
        &mut self,
        (state_version, state): (u32, Bytes),
        progress: Option<Progress>,
        wall_ms: u64,
    ) {
        let header = Header {
            name: self.spec.name.clone(),
            run: self.spec.run,
            kind: self.spec.kind.clone(),
            position: Position { epoch: self.lease.epoch, seq: self.seq },
            writer: self.lease.session.clone(),
            lineage: self.lineage.clone(),
            state_version,
            revision: self.revision.clone(),
            wall_ms: self.wait.map_or(wall_ms, |(_, began)| began),
            len: state.len() as u64,
            hash: Header::hash_of(&state),
            progress,
            start: self.start,
            wait: self.wait.map(|(wait, _)| wait),
            ended_wait: None,
            signals: None,
            trail: None,
            children: None,
            more_handled: None,
            declared: self.declared,
            failure: None,
            attachment: None,
        };
        self.kept = Some((header, state));
        self.kept_seq = self.seq;
        self.serving_state.stepped(self.seq, self.kept_seq);
    }

    /// Returns to the state before the last step, if the kept state differs only in who wrote it and when.
    pub(crate) fn undo_if_unchanged(&mut self, (before, state): (Header, Bytes)) {
        let Header { position, writer, lineage, revision, wall_ms, .. } = before.clone();
        let is_same = self.kept().is_some_and(|(header, kept)| {
            let undone = Header { position, writer, lineage, revision, wall_ms, ..header.clone() };
            // A wait counts from its header's time.
            undone == before && *kept == state && header.wait.is_none()
        });
        if is_same && !self.serving_state.has_changed_since(position.seq) {
            (self.seq, self.kept_seq) = (position.seq, position.seq);
            self.serving_state.stepped(self.seq, self.kept_seq);
            self.kept = Some((before, state));
        }
    }

    /// Completes the header of the state that has just been kept.
    pub(crate) fn annotate(
        &mut self,
        signals: Option<Arc<SignalMarks>>,
        trail: Option<Arc<Trail>>,
    ) {
        if let Some((header, _)) = &mut self.kept {
            (header.signals, header.trail) = (signals, trail);
        }
    }

    /// The same, for what the task has done about its children.
    pub(crate) fn annotate_children(&mut self, handled: ChildKeys) {
        if let Some((header, _)) = &mut self.kept {
            handled.write_to(header);
        }
    }

    /// The same, for the error after which the task undoes its work.
    pub(crate) fn annotate_failure(&mut self, error: String) {
        if let Some((header, _)) = &mut self.kept {
            header.failure = Some(error.into());
        }
    }

    /// The kept state with its version; none if that is the initial one.
    pub(crate) fn kept(&self) -> Option<(&Header, &Bytes)> {
        self.kept.as_ref().map(|(header, state)| (header, state))
    }

    /// The kept state with the task's keys and events, as others are to store it.
    pub(crate) fn checkpoint(&self) -> Option<(Header, Bytes)> {
        let (mut header, mut state) = self.kept.clone()?;
        self.serving_state.attach_to(&mut header, &mut state);
        Some((header, state))
    }

    /// A replica or the store has this commit.
    pub(crate) fn acknowledged(&self, position: Position) {
        if position.epoch >= self.first_epoch {
            self.serving_state.saved(position.seq);
        }
    }

    /// The kept state that a step has made. A state from before the first step only carries the
    /// run's start: the task begins with the `Default` of this build.
    pub(crate) fn stepped(&self) -> Option<(&Header, &Bytes)> {
        self.kept().filter(|_| self.kept_seq > 0)
    }

    /// Returns the start of the run, which every later header carries: that of the kept state, or
    /// else `wall_ms`.
    pub(crate) fn start_run(&mut self, wall_ms: u64, retried: Option<Epoch>) -> RunStart {
        let known = self.kept().and_then(|(header, _)| header.run_start());
        let start = known.unwrap_or(RunStart::new(wall_ms));
        *self.start.insert(retried.map_or(start, |failure| start.after_retry_of(failure)))
    }

    /// Restarts the clock of a retried run that commands have `paused` for this long so far.
    /// Returns the new start, or `None` if no retry asks for one.
    pub(crate) fn restart_clock(&mut self, wall_ms: u64, paused: Duration) -> Option<RunStart> {
        let start = self.start.as_mut().filter(|start| start.awaits_restart())?;
        let restart = ClockRestart { epoch: self.lease.epoch, paused_ms: crate::clock::ms(paused) };
        (start.unix_ms, start.restart) = (wall_ms, Some(restart));
        Some(*start)
    }

    /// Moves the run's start in the kept state, so that its time limit leaves out `by`.
    pub(crate) fn postpone_start(&mut self, by: Duration) {
        if let Some(start) = self.kept.as_mut().and_then(|(header, _)| header.start.as_mut()) {
            start.forget_pauses(crate::clock::ms(by));
        }
    }

    /// Makes the kept state an uncommitted one of this lease, if its header lacks the run's retry.
    pub(crate) fn record_retry(&mut self) {
        let retried = self.start.filter(|start| start.was_retried);
        let outdated =
            self.kept.take_if(|(header, _)| retried.is_some() && header.start != retried);
        if let Some((header, state)) = outdated {
            self.take_over(Some((Header { start: self.start, ..header }, state)));
        }
    }

    /// Sets the mark of a declared task in every later header. A kept state with another mark is committed again.
    pub(crate) fn mark_declared(&mut self, is_declared: bool) {
        let declared = is_declared.then(DeclaredMark::default);
        self.declared = declared;
        if let Some((header, state)) = self.kept.take_if(|(header, _)| header.declared != declared)
        {
            self.take_over(Some((Header { declared, ..header }, state)));
        }
    }

    /// The size of the kept state in bytes.
    pub(crate) fn kept_len(&self) -> usize {
        self.kept.as_ref().map_or(0, |(_, state)| state.len())
    }

    /// How many steps have gone well since the kept state.
    pub(crate) fn ahead(&self) -> u64 {
        self.seq - self.kept_seq
    }

    /// Whether another build may have written the kept state. Two builds can have one label, such as `latest`: a short
    /// state is worth a close look even then, where a long one would slow every takeover down.
    pub(crate) fn may_be_foreign(&self) -> bool {
        const SHORT: usize = 16 << 10;
        self.other_revision().is_some() || self.kept_len() <= SHORT
    }

    /// The build that wrote the kept state, if that is another one.
    pub(crate) fn other_revision(&self) -> Option<&str> {
        let revision = self.kept.as_ref().map(|(header, _)| header.revision.as_str());
        revision.filter(|revision| *revision != self.revision)
    }

    /// Gives up what is ahead of the kept state.
    pub(crate) fn fall_back(&mut self) {
        self.seq = self.kept_seq;
        self.serving_state.roll_back();
    }

    /// Continues from the state that the store has chosen, as an uncommitted state of this lease. The lineage
    /// stays that of the state from gossip, so that replicas drop that one.
    pub(crate) fn adopt(&mut self, mut chosen: Option<(Header, Bytes)>) {
        let attachment = detach(&mut chosen);
        self.take_over(chosen);
        self.serving_state.start_from(self.seq, attachment, false);
    }

    fn take_over(&mut self, mut chosen: Option<(Header, Bytes)>) {
        self.seq = chosen.as_ref().map_or(0, |(header, _)| header.position.seq);
        if let Some((header, _)) = &mut chosen {
            (header.position.epoch, header.run) = (self.lease.epoch, self.spec.run);
            // A store sets a run aside without rewriting its checkpoint.
            header.name = self.spec.name.clone();
            header.writer = self.lease.session.clone();
            header.lineage.clone_from(&self.lineage);
        }
        (self.kept, self.kept_seq) = (chosen, self.seq);
    }

    /// Records that the task begins. A task that resumes from a checkpoint commits again only after an interval,
    /// because all nodes have more urgent work after a crash.
    pub(crate) fn begin(&mut self, now: Time) {
        self.committed_at = self.stepped().map(|_| now);
    }

    /// Up to `until` every state is committed, and so is the first one from `proof_at` on.
    /// That commit resets the task's crash count. Without it, the next crash would leave healthy tasks with a count of
    /// two (Rule 28).
    pub(crate) fn commit_closely(&mut self, until: Time, proof_at: Time) {
        (self.closely_until, self.proof_at) = (until, proof_at);
    }

    /// When the throttle lets the next commit through. The first of a run passes at once: only from then on is there
    /// anything to take over.
    pub(crate) fn due_at(&self) -> Time {
        let due =
            if self.serving_state.wants_commit() { Time::ZERO } else { self.throttled_until() };
        self.serving_state.commit_time_awaiting_answer(due)
    }

    fn throttled_until(&self) -> Time {
        let Some(last) = self.committed_at.filter(|last| *last >= self.closely_until) else {
            return Time::ZERO;
        };
        let due = last + self.throttle.interval_for(self.kept_len());
        if last < self.proof_at { due.min(self.proof_at) } else { due }
    }

    /// Where the newest committed state stands.
    pub(crate) fn committed(&self) -> Option<Position> {
        self.committed
    }

    /// Lets the control loop commit the kept state, in case the task loop cannot run when that is due.
    pub(super) fn deposit(&mut self, now: Time) {
        self.withdraw();
        if let Some(kept) = self.kept.as_ref().filter(|_| self.is_uncommitted()) {
            self.depositor.deposit(kept, &self.serving_state, self.due_at(), now);
        }
    }

    /// Undoes [`CheckpointChain::deposit`]. Returns whether the control loop has made the commit.
    pub(super) fn withdraw(&mut self) -> bool {
        let Some((position, at)) = self.depositor.withdraw() else { return false };
        (self.committed, self.committed_at) = (Some(position), Some(at));
        self.serving_state.committed(position.seq);
        true
    }

    /// Marks the kept state as committed and returns it, with the age of the commit before.
    pub(crate) fn commit(&mut self, now: Time) -> Option<(Header, Bytes, Option<Duration>)> {
        if self.withdraw() && !self.is_uncommitted() {
            return None;
        }
        let (header, state) = self.checkpoint()?;
        self.serving_state.committed(header.position.seq);
        let age = self.committed_at.map(|last| now.since(last));
        self.committed = Some(header.position);
        self.committed_at = self.stepped().map(|_| now);
        Some((header, state, age))
    }

    /// Continues under a higher epoch.
    pub(crate) fn reepoch(&mut self, lease: &Lease) {
        if lease.epoch <= self.lease.epoch {
            return;
        }
        self.withdraw();
        // A stretch of which nothing was committed is known to nobody.
        if let Some(last) = self.committed.filter(|last| last.epoch == self.lease.epoch) {
            self.lineage.push(Ancestor {
                epoch: last.epoch,
                writer: self.lease.session.clone(),
                seq: last.seq,
            });
            let surplus = self.lineage.len().saturating_sub(Header::MAX_LINEAGE);
            self.lineage.drain(..surplus);
        }
        self.lease = lease.clone();
        self.serving_state.reepoch(lease.epoch);
        if self.is_uncommitted()
            && let Some((header, _)) = &mut self.kept
        {
            header.position.epoch = lease.epoch;
            header.writer = lease.session.clone();
            header.lineage.clone_from(&self.lineage);
        }
    }

    /// The last state of a stopped task.
    pub(crate) fn into_final_checkpoint(self) -> Option<(Header, Bytes)> {
        self.checkpoint()
    }

    pub(crate) fn serving_state(&self) -> &ServingState {
        &self.serving_state
    }
}

fn detach(checkpoint: &mut Option<(Header, Bytes)>) -> Attachment {
    checkpoint.as_mut().map(|(header, state)| Attachment::take(header, state)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::super::tests::{lease, spec};
    use super::*;
    use crate::clock::SystemClock;
    use crate::messaging::{Inbox, Routers, ServingStateOwner};
    use crate::rules::mode::Mode;
    use crate::rules::names::Scope;
    use crate::task::overdue::Overdue;

    fn line(epoch: u64, from: Origin, lineage: Vec<Ancestor>, seq: u64) -> CheckpointChain {
        let writing = ("r1".into(), Throttle::default());
        let router = Routers::default().open(&Scope::Tasks, Arc::default());
        let Spec { name, run, .. } = spec("script", "a");
        let owner = ServingStateOwner {
            stopping: Default::default(),
            name,
            run: run.uuid,
            lease: lease(epoch),
            clock: Arc::new(SystemClock),
        };
        let inbox = Inbox::new(router, owner);
        CheckpointChain::new(
            spec("script", "a"),
            lease(epoch),
            from,
            lineage,
            seq,
            writing,
            (Overdue::default().depositor(Mode::Available), Arc::clone(inbox.serving_state())),
        )
    }

    /// One that has committed its first state.
    fn begun() -> CheckpointChain {
        let mut line = line(1, Origin::Initial, vec![], 0);
        line.advance();
        line.keep((1, Bytes::from_static(b"one")), None, 0);
        line.commit(Time::from_micros(1)).unwrap();
        line
    }

    #[test]
    fn a_committed_state_keeps_its_header_under_a_new_epoch() {
        let mut line = begun();
        line.reepoch(&lease(4));
        let (header, _) = line.into_final_checkpoint().unwrap();
        assert_eq!(header.position.epoch, Epoch(1), "replicas hold it as that");
    }

    #[test]
    fn an_epoch_under_which_nothing_was_committed_leaves_no_ancestor() {
        let (header, state) = begun().into_final_checkpoint().unwrap();
        let lineage = header.next_lineage();
        let from = Origin::Checkpoint { header, state };
        let mut line = line(2, from, lineage.clone(), 1);
        line.reepoch(&lease(3));
        line.advance();
        line.keep((1, Bytes::from_static(b"two")), None, 0);
        let (header, ..) = line.commit(Time::from_micros(2)).unwrap();
        assert_eq!(header.lineage, lineage);
        assert_eq!(header.position.epoch, Epoch(3));
    }

    #[test]
    fn a_failure_gives_up_what_is_ahead_of_the_kept_state() {
        let mut line = begun();
        line.advance();
        line.advance();
        assert!(line.is_ahead());
        line.fall_back();
        assert!(!line.is_ahead());
        assert_eq!(line.seq(), 1);
    }

    /// That commit shows others that the task did not end the process before this one.
    #[test]
    fn the_first_state_after_the_proof_is_due_does_not_wait_for_the_interval() {
        let (header, state) = begun().into_final_checkpoint().unwrap();
        let mut line = line(2, Origin::Checkpoint { header, state }, vec![], 1);
        let at = |ms: u64| Time::from_micros(ms * 1000);
        let interval = Throttle::default().interval.as_millis() as u64;
        line.begin(at(0));
        assert_eq!(line.due_at(), at(interval));
        line.commit_closely(at(0), at(interval + 100));
        assert_eq!(line.due_at(), at(interval));
        line.commit(at(interval)).unwrap();
        assert_eq!(line.due_at(), at(interval + 100));
        line.commit(at(interval + 100)).unwrap();
        assert_eq!(line.due_at(), at(interval * 2 + 100));
    }

    #[test]
    fn a_lease_that_is_not_above_its_own_changes_nothing() {
        let mut line = line(4, Origin::Initial, vec![], 0);
        for seq in 1..3 {
            line.advance();
            line.keep((1, Bytes::from_static(b"more")), None, 0);
            let (header, ..) = line.commit(Time::from_micros(seq)).unwrap();
            assert_eq!(header.position, Position { epoch: Epoch(4), seq });
            assert_eq!(header.lineage, []);
            line.reepoch(&lease(3));
            line.reepoch(&lease(4));
        }
    }
}
