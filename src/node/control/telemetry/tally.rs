//! What is measured over several events: moves, gaps, overlaps, work done again, gauges.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::node::shared::metrics::{self, Arrival};
use crate::registry::TaskState;
use crate::rules::branch::Header;
use crate::rules::claim::{Claim, Phase};
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::interface::{Cause, Origin};
use crate::rules::machine::{Machine, ParkedFor};
use crate::rules::time::Time;

/// Two moves of a task within this time count as a double move.
const DOUBLE_MOVE_WINDOW: Duration = Duration::from_secs(600);
/// If no node resumes a stopped task within this time, the gap is not counted as a move's.
const STOP_TTL: Duration = Duration::from_secs(60);
/// An unanswered question or report about a conflict is resent at this interval: the link may not
/// be up yet.
pub(super) const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// Bound on what is remembered; beyond it, measurements are lost.
const MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// What runs here.
    running: BTreeMap<Name, Begun>,
    /// What has stopped here and not been taken up yet.
    stopped: BTreeMap<Name, Stopped>,
    /// Tasks that are to end here because another node runs them too.
    losing: BTreeMap<Name, Losing>,
    /// Copies that have stopped for another one, until it is known since when that has been running.
    lost: BTreeMap<Name, Lost>,
    /// When a name was last seen to change the session that runs it.
    moved: BTreeMap<Name, Time>,
    /// The gauges that were set, to be zeroed when nothing is counted under them.
    tasks: BTreeMap<(Kind, TaskState), usize>,
    parked: BTreeMap<ParkedFor, usize>,
    one_way: BTreeMap<Kind, usize>,
    expired: Time,
}

/// A task that runs here, and what it began from.
#[derive(Clone, Copy, Debug)]
struct Begun {
    at: Time,
    run: RunId,
    /// When its newest checkpoint was written, Unix milliseconds; none for the initial state.
    written_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Stopped {
    at: Time,
    begun: Begun,
    /// The share of the run's work so far that its stop has thrown away.
    redone: f64,
    /// The same as a time, and the number of the step that comes next.
    lost_and_next_step: (Duration, Option<u64>),
}

/// A conflict that this node loses.
#[derive(Clone, Debug)]
struct Losing {
    kept: SessionId,
    seen: Time,
}

/// A copy that has stopped because another node runs the task too.
#[derive(Clone, Debug)]
struct Lost {
    /// The session whose copy continues.
    kept: SessionId,
    begun: Time,
    seen: Time,
    stopped: Time,
    /// When the other was asked last.
    asked: Option<Time>,
}

impl Lost {
    /// How long both ran, if the other copy has run for `theirs` as of `asked`. Without an answer, for
    /// as long as this one ran on after it saw the claim that ends it.
    fn overlap(&self, theirs: Option<(Time, Duration)>) -> Duration {
        match theirs {
            Some((asked, theirs)) => self.stopped.since(self.begun.max(asked.back(theirs))),
            None => self.stopped.since(self.seen),
        }
    }
}

/// The facts of a move, as far as one of its two nodes has measured them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) gap: Option<Duration>,
    pub(crate) redone: Duration,
    pub(crate) step: Option<u64>,
}

impl Tally {
    /// A task begins to run here.
    pub(crate) fn begun(&mut self, now: Time, name: &Name, run: RunId, from: &Origin) {
        let written_ms = match from {
            Origin::Initial => None,
            // The time of a wait is no work that a crash repeats.
            Origin::Checkpoint { header, .. } => header.wakes_at_ms().or(Some(header.wall_ms)),
        };
        self.stopped.remove(name);
        // Bounded by what runs.
        let begun = self.running.entry(name.clone()).or_insert(Begun { at: now, run, written_ms });
        if begun.run != run {
            begun.at = now;
        }
        (begun.run, begun.written_ms) = (run, written_ms);
    }

    /// A task that runs here has committed its state.
    pub(crate) fn committed(&mut self, name: &Name, wall_ms: u64) {
        if let Some(begun) = self.running.get_mut(name) {
            begun.written_ms = Some(wall_ms);
        }
    }

    /// Since when a task has run here, including a stop to reconcile its copies.
    pub(crate) fn runs_since(&self, name: &Name) -> Option<Time> {
        let stopped = || self.stopped.get(name).map(|stopped| &stopped.begun);
        Some(self.running.get(name).or_else(stopped)?.at)
    }

    /// Records that a task has stopped here with this final checkpoint. `dropped` means that a step was interrupted.
    pub(crate) fn stopped(
        &mut self,
        (now, wall_ms): (Time, u64),
        name: &Name,
        final_checkpoint: Option<&Header>,
        dropped: bool,
    ) {
        let Some(begun) = self.running.remove(name) else {
            return;
        };
        let redone = match dropped {
            true => {
                let checkpoint_ms = final_checkpoint.map(|header| header.wall_ms);
                share(begun.run, checkpoint_ms.max(begun.written_ms), wall_ms)
            }
            false => 0.0,
        };
        if self.stopped.len() < MAX {
            self.stopped.insert(
                name.clone(),
                Stopped { at: now, begun, redone, lost_and_next_step: Default::default() },
            );
        }
        if let Some(Losing { kept, seen }) = self.losing.remove(name) {
            let lost = Lost { kept, begun: begun.at, seen, stopped: now, asked: None };
            self.lost.insert(name.clone(), lost);
        }
    }

    /// The task that has just stopped left this state, and lost so much work.
    pub(crate) fn record_final_checkpoint(
        &mut self,
        name: &Name,
        final_checkpoint: Option<&Header>,
        lost: Option<Duration>,
    ) {
        if let Some(stopped) = self.stopped.get_mut(name) {
            stopped.lost_and_next_step =
                (lost.unwrap_or_default(), final_checkpoint.map(|header| header.position.seq + 1));
        }
    }

    /// The handover of a task that runs elsewhere by now. Nothing is measured of one that did not run here.
    pub(crate) fn measure(&self, now: Time, name: &Name) -> Measured {
        self.stopped.get(name).map_or_else(Measured::default, |stopped| {
            let (redone, step) = stopped.lost_and_next_step;
            Measured { gap: Some(now.since(stopped.at)), redone, step }
        })
    }

    /// The work that a task does again here, `gap` after the last sign of life of the node that had it.
    pub(crate) fn redone_here(
        &self,
        wall_ms: u64,
        name: &Name,
        cause: Cause,
        gap: Option<Duration>,
    ) -> Duration {
        let begun = self.running.get(name).filter(|_| cause == Cause::Crash);
        let written_ms = begun.and_then(|begun| begun.written_ms.or(begun.run.started_unix_ms()));
        let age = written_ms.map_or(0, |written_ms| wall_ms.saturating_sub(written_ms));
        Duration::from_millis(age).saturating_sub(gap.unwrap_or_default())
    }

    /// Which sessions to ask now since when they have been running a task.
    pub(crate) fn ask_now(&mut self, now: Time) -> Vec<(Name, SessionId)> {
        let due = |lost: &Lost| lost.asked.is_none_or(|asked| now.since(asked) >= RESEND_INTERVAL);
        let mut ask = Vec::new();
        for (name, lost) in self.lost.iter_mut().filter(|(_, lost)| due(lost)) {
            lost.asked = Some(now);
            ask.push((name.clone(), lost.kept.clone()));
        }
        ask
    }

    /// Takes the other node's answer, if any: how long its copy had run when it was asked. Returns the session whose
    /// copy continues, and how long both copies ran.
    pub(crate) fn overlapped(
        &mut self,
        name: &Name,
        theirs: Option<(Time, Duration)>,
    ) -> Option<(SessionId, Duration)> {
        let lost = self.lost.remove(name)?;
        let overlap = lost.overlap(theirs);
        metrics::overlap(overlap);
        Some((lost.kept, overlap))
    }

    /// Records that a task that stopped here resumes here from its reconciled copies. To other nodes it has been
    /// running all the time.
    pub(crate) fn reconciling(&mut self, name: &Name) {
        if let Some(stopped) = self.stopped.remove(name) {
            self.running.insert(name.clone(), stopped.begun);
        }
    }

    /// It runs elsewhere, or anybody may take it: nothing of it is to happen here any more.
    pub(crate) fn moved_away(&mut self, now: Time, name: &Name) {
        if let Some(stopped) = self.stopped.remove(name) {
            metrics::move_gap("drain", now.since(stopped.at));
            metrics::work_redone("drain", stopped.redone);
        }
    }

    /// It is paused here: the time until it moves is no gap.
    pub(crate) fn paused(&mut self, name: &Name) {
        self.stopped.remove(name);
    }

    /// It was released here: whoever takes it measures the gap.
    pub(crate) fn released(&mut self, name: &Name) {
        if let Some(stopped) = self.stopped.remove(name) {
            metrics::work_redone("released", stopped.redone);
        }
    }

    /// Another node holds a name, by this claim, or nobody does. `before` is who ran it before.
    pub(crate) fn owned(
        &mut self,
        now: Time,
        name: &Name,
        owner: Option<&Claim>,
        before: Option<&SessionId>,
    ) {
        let runs = |claim: &&Claim| claim.phase == Phase::Running;
        if let Some(claim) = owner.filter(runs)
            && before.is_some_and(|before| *before != claim.session)
        {
            self.moved(now, name);
        }
    }

    /// Notes a move; whether the task had moved lately.
    fn moved(&mut self, now: Time, name: &Name) -> bool {
        if self.moved.len() >= MAX && !self.moved.contains_key(name) {
            return false;
        }
        let before = self.moved.insert(name.clone(), now);
        before.is_some_and(|before| now.since(before) < DOUBLE_MOVE_WINDOW)
    }

    /// A task runs here that another session had before. `idle_since` is the last sign of life of that
    /// session, or the news that it had let go.
    pub(crate) fn moved_here(
        &mut self,
        (now, wall_ms): (Time, u64),
        name: &Name,
        cause: Cause,
        idle_since: Option<Time>,
    ) -> Arrival {
        let again = self.moved(now, name);
        let begun = self.running.get(name).copied();
        let gap = idle_since.map(|since| now.since(since));
        let redone = match (cause, gap, begun) {
            (Cause::Crash, Some(gap), Some(begun)) => {
                let stopped_ms = wall_ms.saturating_sub(gap.as_millis() as u64);
                Some(share(begun.run, begun.written_ms, stopped_ms))
            }
            _ => None,
        };
        Arrival { again, gap, redone }
    }

    /// A claim was seen that ends the task here. False if it does not run: there is nothing to measure.
    pub(crate) fn losing(&mut self, now: Time, name: &Name, kept: &SessionId) -> bool {
        let runs = self.running.contains_key(name);
        if runs {
            self.losing.insert(name.clone(), Losing { kept: kept.clone(), seen: now });
        }
        runs
    }

    /// Forgets what is old; the names of conflicts of which nobody will tell any more.
    pub(crate) fn expire(&mut self, now: Time) -> Vec<Name> {
        if now.since(self.expired) < STOP_TTL {
            return Vec::new();
        }
        self.expired = now;
        self.stopped.retain(|_, stopped| now.since(stopped.at) < STOP_TTL);
        self.losing.retain(|name, _| self.running.contains_key(name));
        self.moved.retain(|_, at| now.since(*at) < DOUBLE_MOVE_WINDOW);
        let late = self.lost.iter().filter(|(_, lost)| now.since(lost.stopped) >= STOP_TTL);
        late.map(|(name, _)| name.clone()).collect()
    }

    /// Sets the gauges of what this node holds.
    pub(crate) fn gauge(&mut self, machine: &Machine) {
        let counts = self.tasks.values_mut().chain(self.parked.values_mut());
        counts.chain(self.one_way.values_mut()).for_each(|count| *count = 0);
        for own in machine.own_tasks().filter(|own| own.claim().phase.holds_name()) {
            if let Some(needs) = own.needs() {
                *self.parked.entry(needs).or_default() += 1;
            }
            let (claim, kind) = (own.claim(), own.kind().clone());
            if own.is_rollback_lossy() {
                *self.one_way.entry(kind.clone()).or_default() += 1;
            }
            *self.tasks.entry((kind, TaskState::of(&claim.phase))).or_default() += 1;
        }
        for ((kind, state), count) in &self.tasks {
            metrics::tasks(kind.as_str(), state.as_str(), *count);
        }
        for (needs, count) in &self.parked {
            metrics::parked(needs, *count);
        }
        for (kind, count) in &self.one_way {
            metrics::one_way(kind.as_str(), *count);
        }
        self.one_way.retain(|_, count| *count > 0);
        self.tasks.retain(|_, count| *count > 0);
        self.parked.retain(|_, count| *count > 0);
    }
}

/// The share of the time a run has been worked on that lies after its checkpoint: all of it where
/// there is none. By wall clocks, for people.
fn share(run: RunId, written_ms: Option<u64>, stopped_ms: u64) -> f64 {
    let begun_ms = run.started_unix_ms().unwrap_or(stopped_ms);
    let whole = stopped_ms.saturating_sub(begun_ms);
    let Some(written_ms) = written_ms else {
        return 1.0;
    };
    let again = stopped_ms.saturating_sub(written_ms);
    if again == 0 { 0.0 } else { (again as f64 / whole.max(1) as f64).min(1.0) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use uuid::Uuid;

    use super::*;
    use crate::node::shared::fresh_uuid;
    use crate::rules::deaths::Deaths;
    use crate::rules::ids::NodeId;
    use crate::rules::lease::Epoch;
    use crate::rules::mode::TakeoverTerms;

    const S: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Time {
        Time::ZERO + S * u32::try_from(seconds).unwrap()
    }

    fn name() -> Name {
        Name::new("t").unwrap()
    }

    fn session(node: &str) -> SessionId {
        SessionId::new(NodeId::new(node).unwrap(), Uuid::nil())
    }

    /// A run that was asked for a hundred seconds after the epoch.
    fn run() -> RunId {
        RunId { number: 1, uuid: fresh_uuid(100_000) }
    }

    #[test]
    fn what_was_done_after_the_checkpoint_is_the_share_that_is_done_again() {
        assert_eq!(share(run(), Some(190_000), 200_000), 0.1);
        assert_eq!(share(run(), Some(200_000), 200_000), 0.0);
        assert_eq!(share(run(), None, 200_000), 1.0, "everything");
        assert_eq!(share(run(), Some(0), 200_000), 1.0, "clocks that disagree");
        assert_eq!(share(run(), Some(300_000), 200_000), 0.0, "clocks that disagree");
    }

    #[test]
    fn two_copies_overlap_from_the_later_start_to_the_earlier_stop() {
        let mut tally = Tally::default();
        tally.begun(at(10), &name(), run(), &Origin::Initial);
        tally.losing(at(29), &name(), &session("b"));
        tally.stopped((at(30), 0), &name(), None, false);
        assert_eq!(tally.ask_now(at(30)), [(name(), session("b"))]);
        assert!(tally.ask_now(at(30)).is_empty(), "not without end");
        assert_eq!(tally.ask_now(at(31)).len(), 1, "but again");
        let lost = &tally.lost[&name()];
        // At 31 the other said that it had been running for 8 s: since 23.
        assert_eq!(lost.overlap(Some((at(31), S * 8))), S * 7);
        assert_eq!(lost.overlap(Some((at(31), S * 60))), S * 20, "not before its own start");
        assert_eq!(lost.overlap(Some((at(40), S * 2))), Duration::ZERO, "it began afterwards");
        assert_eq!(lost.overlap(None), S);
    }

    #[test]
    fn what_stands_still_to_be_reconciled_has_been_running_all_the_time() {
        let mut tally = Tally::default();
        tally.begun(at(1), &name(), run(), &Origin::Initial);
        tally.stopped((at(9), 0), &name(), None, false);
        assert_eq!(tally.runs_since(&name()), Some(at(1)));
        tally.reconciling(&name());
        assert_eq!(tally.runs_since(&name()), Some(at(1)));
    }

    #[test]
    fn a_conflict_over_what_does_not_run_here_is_no_overlap() {
        let mut tally = Tally::default();
        tally.losing(at(1), &name(), &session("b"));
        tally.begun(at(2), &name(), run(), &Origin::Initial);
        tally.stopped((at(3), 0), &name(), None, false);
        assert!(tally.ask_now(at(3)).is_empty());
    }

    fn claim(node: &str, phase: Phase) -> Claim {
        Claim {
            name: name(),
            session: session(node),
            number: 1,
            version: 0,
            run: run(),
            epoch: Epoch(1),
            phase,
            terms: TakeoverTerms::available(S),
            replicas: Vec::new(),
            floor: None,
            checkpointed: false,
            strikes: 0,
            deaths: Deaths::default(),
            note: String::new(),
            parked_at_version: 0,
            output_expired: false,
            release_reported: false,
            is_waiting: false,
            mostly_waits: false,
            state_lost: false,
            interrupted_step: None,
            unreadable_by: None,
            failed_attempts: None,
            retried_epoch: None,
            is_declared: false,
        }
    }

    #[test]
    fn a_second_move_counts_as_double_wherever_the_first_one_went() {
        let mut tally = Tally::default();
        let b = claim("b", Phase::Running);
        tally.owned(at(0), &name(), Some(&b), None);
        tally.owned(at(1), &name(), Some(&b), Some(&session("b")));
        let here = |tally: &mut Tally, seconds| {
            tally.moved_here((at(seconds), 0), &name(), Cause::Drain, None).again
        };
        assert!(!here(&mut tally, 2), "the first one");
        tally.owned(at(700), &name(), Some(&b), Some(&session("me")));
        assert!(here(&mut tally, 800), "it had moved to b from here");
        assert!(!here(&mut tally, 1500), "long ago");
    }

    #[test]
    fn the_gap_of_what_was_released_begins_when_it_was_known_to_be_free() {
        let mut tally = Tally::default();
        tally.begun(at(8), &name(), run(), &Origin::Initial);
        let arrival = tally.moved_here((at(8), 0), &name(), Cause::Released, Some(at(5)));
        assert_eq!((arrival.gap, arrival.redone), (Some(S * 3), None));
    }

    #[test]
    fn the_gap_of_a_crash_begins_with_the_owners_last_sign_of_life() {
        let mut tally = Tally::default();
        tally.begun(at(30), &name(), run(), &Origin::Initial);
        let now = (at(30), 130_000);
        let arrival = tally.moved_here(now, &name(), Cause::Crash, Some(at(18)));
        assert_eq!((arrival.gap, arrival.redone), (Some(S * 12), Some(1.0)));
    }
}
