//! When a node polls its store, what it asks for, and what it does with the answer.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use uuid::Uuid;

use super::beats::Beats;
use super::intake::{FetchLimit, Intake};
use super::placement::{Origin, Placement, PlacementResult};
use super::sharing::{ROUND_INTERVAL, Sharing};
use super::{
    Answer, Assignment, BEAT_INTERVAL, Beat, Capacity, Clocks, Fetched, Input, KindCapacity,
    Output, Poll, PollShare, QUICK_BEAT_INTERVAL, Wait,
};
use crate::ids::{Kind, Name};
use crate::time::Time;

/// The most runs that one poll fetches. For each kind, the runs that are still being placed are deducted from this.
const MAX_FETCHED: usize = 256;
/// A node without capacity polls only for commands, and at most this often.
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The facts that stay the same for a whole session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The most sleeping runs of a kind that a poll wakes beyond the free slots.
    pub max_woken: usize,
    /// The most new runs of a kind that enter gossip at once. A node that fetches more is busy.
    pub max_announced: usize,
    /// The sessions that had certainly ended when this one started.
    pub predecessors: Vec<String>,
}

/// Decides what a node asks of its store. The node repeats these steps:
///
/// 1. Report the placements and releases that have ended.
/// 2. Pass [`Input::Capacity`] to [`handle`](Self::handle).
/// 3. Wait as [`wait`](Self::wait) says, and report what has ended the wait.
///
/// The node carries out the outputs of each input, and passes in their replies, before it takes the next step. So at
/// most one poll is open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Reconciler {
    settings: Settings,
    beats: Beats,
    sharing: Sharing,
    intake: Intake,
    /// When to ask for runs again, if [`Intake`] has postponed that.
    postponed_until: Option<Time>,
    /// The runs that are assigned to this session, and that the cluster does not have yet.
    placing: BTreeMap<Name, OpenPlacement>,
    /// Each poll repeats these evictions until a poll is answered.
    to_evict: Vec<String>,
    /// This session's unclaimed runs must be fetched again. Each poll asks for that until one is answered.
    must_refetch: bool,
    /// The store may have runs that this node has not asked for.
    may_have_runs: bool,
    /// The store may have commands or due sleeping runs, which need no free slot.
    may_have_commands: bool,
    is_full: bool,
    last_poll_failed: bool,
    next_beat_at: Time,
    quick_beat_at: Time,
    /// The earliest time of a poll that only looks for commands.
    command_poll_at: Time,
    /// When the next run in the store becomes due.
    next_work_at: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct OpenPlacement {
    kind: Kind,
    run: Uuid,
    began_at: Time,
    /// The store has assigned another run of the name meanwhile.
    has_successor: bool,
}

impl Reconciler {
    /// Creates a reconciler whose first heartbeat poll is due at once.
    pub fn new(settings: Settings) -> Self {
        Self {
            to_evict: settings.predecessors.clone(),
            intake: Intake::new(settings.max_announced),
            settings,
            may_have_runs: true,
            ..Self::default()
        }
    }

    pub fn handle(&mut self, now: Clocks, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        match input {
            Input::Capacity(capacity) => out.extend(self.due_poll(now, capacity).map(Output::Poll)),
            Input::Answered(poll, answer) => self.on_answer(now.timer, &poll, answer, &mut out),
            Input::PollFailed => {
                (self.must_refetch, self.last_poll_failed, self.next_work_at) = (true, true, None);
                self.beats.expect_late_poll();
                out.push(Output::RevealQuietRuns);
            }
            Input::CommandsExchanged { fetched, has_stored_pause } => {
                self.beats.must_review_pauses |= has_stored_pause;
                self.on_fetched(now.timer, fetched, &mut out);
            }
            Input::Surveyed(beat, cluster) => {
                let next =
                    self.beats.evaluate(beat, cluster, &self.settings.predecessors, &mut out);
                self.to_evict = next.to_evict;
                self.must_refetch |= next.must_refetch;
            }
            Input::Placed(name, placed) => {
                let placing = self.placing.remove(&name);
                debug_assert!(placing.is_some(), "{name} was not being placed");
                self.must_refetch |=
                    placed != PlacementResult::Taken || placing.is_some_and(|it| it.has_successor);
            }
            Input::Released => (self.must_refetch, self.may_have_runs) = (true, true),
            Input::Notified => {
                let is_idle = !self.may_have_runs
                    && self.next_work_at.is_none_or(|at| at > now.timer + ROUND_INTERVAL);
                out.extend(
                    (is_idle && self.sharing.limits_any()).then_some(Output::DelayForOthers),
                );
                self.expect_work();
            }
            Input::TaskStarted => self.beats.has_tasks = true,
            Input::Timeout => {
                if self.next_work_at.take_if(|at| *at <= now.timer).is_some() {
                    self.expect_work();
                }
            }
        }
        debug_assert!(self.must_refetch || !self.last_poll_failed, "a lost answer would stay lost");
        debug_assert!(self.next_beat_at <= now.timer + BEAT_INTERVAL, "the heartbeat would stall");
        out
    }

    pub fn wait(&self, now: Clocks, is_store_up: bool) -> Wait {
        let commands =
            Some(self.command_poll_at).filter(|at| self.may_have_commands && *at > now.timer);
        let eviction = (is_store_up && !self.to_evict.is_empty()).then_some(now.timer);
        let quick_beat = self.quick_beat_due(is_store_up);
        let times = [quick_beat, commands, eviction, self.next_work_at, self.postponed_until];
        Wait {
            until: times.into_iter().flatten().fold(self.next_beat_at, Time::min),
            for_task_start: !self.beats.has_tasks,
            for_slot: self.may_have_runs,
            for_node_state: self.may_have_runs && self.is_full,
        }
    }

    const fn expect_work(&mut self) {
        (self.may_have_runs, self.may_have_commands) = (true, true);
    }

    fn quick_beat_due(&self, is_store_up: bool) -> Option<Time> {
        (is_store_up && self.beats.needs_quick_beats()).then_some(self.quick_beat_at)
    }

    fn due_poll(&mut self, clocks: Clocks, mut capacity: Capacity) -> Option<Poll> {
        let now = clocks.timer;
        self.subtract_placing(now, &mut capacity);
        let Capacity { slots, load, quiet_runs, mut kinds, takes_sleepers, is_store_up } = capacity;
        let kind_count = kinds.len();
        kinds.retain(|it| {
            it.slots > 0 || (takes_sleepers && it.waiting_for_slot < self.settings.max_woken)
        });
        let max_runs = slots.min(kinds.iter().map(|it| it.slots).sum());
        // Do not limit a refetch: it unassigns the node's paused and parked runs, and has to get them all back.
        self.sharing
            .limit_slots(now, kinds.iter_mut().filter(|it| it.is_shared && !self.must_refetch));
        self.is_full = max_runs == 0;

        let is_regular = now >= self.next_beat_at;
        let beat = is_regular || self.quick_beat_due(is_store_up).is_some_and(|at| now >= at);
        let (max_runs, has_ceiling) =
            self.limit_intake(now, max_runs, (load, quiet_runs), &kinds, beat);
        let is_due = (max_runs > 0 && self.may_have_runs)
            || (self.may_have_commands && now >= self.command_poll_at)
            || !self.to_evict.is_empty();
        if !(beat || (is_due && is_store_up)) {
            return None;
        }
        (self.may_have_commands, self.command_poll_at) = (false, now + COMMAND_POLL_INTERVAL);
        if is_regular {
            self.next_beat_at = now + BEAT_INTERVAL;
        }
        // Claiming runs waits for the store's disk and standby, which must not delay a heartbeat.
        let may_claim = !beat && self.to_evict.is_empty();
        let keeps = |it: &KindCapacity| match it.share {
            PollShare::None => false,
            PollShare::Even { .. } => {
                has_ceiling && self.intake.announcements_left(now, &it.kind) == 0
            }
            PollShare::All => true,
        };
        let max_claims = |it: &KindCapacity| match it.share {
            _ if keeps(it) => it.slots,
            PollShare::Even { least_load } if load <= least_load => it.slots.min(1),
            _ => 0,
        };
        Some(Poll {
            beat,
            evict: self.to_evict.clone(),
            again: self.must_refetch,
            room: max_runs,
            omits_kinds: kinds.len() < kind_count,
            claims: kinds.iter().filter(|_| may_claim).map(max_claims).collect(),
            kept_kinds: kinds.iter().filter(|it| keeps(it)).map(|it| it.kind.clone()).collect(),
            kinds: kinds.into_iter().map(|it| (it.kind, it.slots)).collect(),
            sent: clocks.boot,
            is_regular,
        })
    }

    /// Lowers the number of runs for a poll, to share them or to gather a batch. Also returns whether the poll is under the ceiling
    /// of a busy node. The limit is for all kinds together, because a limit for one kind would give its slots to runs of
    /// a lower priority. A poll that evicts or refetches is not limited.
    fn limit_intake(
        &mut self,
        now: Time,
        max_runs: usize,
        (load, quiet_runs): (usize, usize),
        kinds: &[KindCapacity],
        is_beat: bool,
    ) -> (usize, bool) {
        self.postponed_until = None;
        let is_limited = max_runs > 0 && !self.must_refetch && self.to_evict.is_empty();
        if !is_limited {
            return (max_runs, false);
        }
        if let Some(until) = self.intake.gathers_until(now, max_runs, quiet_runs) {
            self.postponed_until = Some(until);
            return (0, false);
        }
        let shared = kinds.iter().filter_map(|it| {
            Some((self.intake.announcements_left(now, &it.kind), Reverse(it.share.least_load()?)))
        });
        let limit = match shared.min() {
            None => return (max_runs, false),
            Some((left @ 1.., _)) => {
                self.intake.drop_ceiling();
                return (max_runs.min(left), false);
            }
            // A heartbeat claims nothing, so leave the runs to the poll that follows it.
            Some(_) if is_beat => FetchLimit::Wait(now),
            Some(_) if !self.may_have_runs => return (0, false),
            Some((_, Reverse(least_load))) => self.intake.fetch_limit(now, load, least_load),
        };
        match limit {
            FetchLimit::AtMost(most) => (max_runs.min(most), true),
            FetchLimit::Wait(until) => {
                self.postponed_until = Some(until);
                (0, false)
            }
        }
    }

    fn subtract_placing(&self, now: Time, capacity: &mut Capacity) {
        // A run still unplaced after `BEAT_INTERVAL` may fit no node, so it counts only against its own kind's slots.
        let recent =
            self.placing.values().filter(|it| now.since(it.began_at) < BEAT_INTERVAL).count();
        capacity.slots = capacity.slots.saturating_sub(recent).min(MAX_FETCHED);
        capacity.load += recent;
        for KindCapacity { kind, slots, waiting_for_slot, .. } in &mut capacity.kinds {
            let placing = self.placing.values().filter(|it| it.kind == *kind).count();
            *waiting_for_slot += placing;
            *slots = (*slots).min(MAX_FETCHED).saturating_sub(placing).min(capacity.slots);
        }
    }

    fn on_answer(&mut self, now: Time, poll: &Poll, answer: Answer, out: &mut Vec<Output>) {
        self.plan_next_poll(now, poll, &answer);
        if !answer.earlier_grants.is_empty() {
            out.push(Output::ReleaseUnused(answer.earlier_grants));
        }
        // A poll whose answer was lost may have reported a signal or a cancel for any task.
        if take(&mut self.last_poll_failed) || (poll.again && self.beats.take_late_poll()) {
            out.push(Output::RefreshSignals(None));
            self.beats.may_have_missed_cancel = true;
        } else if !answer.signalled.is_empty() {
            out.push(Output::RefreshSignals(Some(answer.signalled)));
        }
        if !answer.cancelled.is_empty() {
            out.push(Output::DropCancelled(answer.cancelled));
        }
        let Answer { runs, commands, generation, counters, knows_controls, .. } = answer;
        let lacks_command = |run: &&Assignment| commands.iter().all(|it| it.name != run.name);
        let unpaused =
            runs.iter().filter(lacks_command).map(|it| (it.name.clone(), it.run)).collect();
        let beat = poll.is_regular.then_some(Beat { sent_at: poll.sent, generation, counters });
        let kept_kinds = poll.kept_kinds.clone();
        let fetched = Fetched { runs, kept_kinds, sent_at: poll.sent, knows_controls, beat };
        out.push(Output::ExchangeCommands { commands, unpaused, fetched });
    }

    fn plan_next_poll(&mut self, now: Time, poll: &Poll, answer: &Answer) {
        (self.must_refetch, self.to_evict) = (false, Vec::new());
        if poll.beat {
            self.quick_beat_at = answer.received_at + QUICK_BEAT_INTERVAL;
        }
        answer.runs.iter().for_each(|run| self.sharing.record_run(now, &run.kind));
        self.may_have_commands = answer.has_more_sleepers;
        self.may_have_runs = poll.omits_kinds || answer.runs.len() >= poll.room;
        if answer.runs.len() < poll.room {
            self.intake.drop_ceiling();
        }
        let mut next = answer.next_work_in;
        let assigned = |kind: &Kind| answer.runs.iter().filter(|run| run.kind == *kind).count();
        for (kind, _) in poll.kinds.iter().filter(|(kind, asked)| assigned(kind) >= *asked) {
            match self.sharing.is_limited(kind) {
                true => next = Some(next.map_or(ROUND_INTERVAL, |it| it.min(ROUND_INTERVAL))),
                false => self.may_have_runs = true,
            }
        }
        self.next_work_at = next.map(|next| now + next.min(BEAT_INTERVAL));
    }

    fn on_fetched(&mut self, now: Time, fetched: Fetched, out: &mut Vec<Output>) {
        let Fetched { runs, kept_kinds, sent_at, knows_controls, beat } = fetched;
        for assignment in runs {
            // A command reaches a quiet run only through its row.
            let is_quiet = assignment.origin == Origin::Queued
                && self.intake.record_run(now, &assignment.kind)
                && kept_kinds.contains(&assignment.kind);
            if let Assignment { ref name, run, ref kind, grant: Some(epoch), .. } = assignment {
                let kind = kind.clone();
                out.push(Output::KeepGrant { name: name.clone(), run, kind, epoch, sent_at });
                // This node may have missed a pause, so the task must claim its row again, which checks that (Rule 34).
                out.extend((!knows_controls).then(|| Output::ReleaseGrant(name.clone(), run)));
            }
            self.place(now, sent_at, assignment, is_quiet, out);
        }
        out.extend(beat.map(Output::Survey));
    }

    fn place(
        &mut self,
        now: Time,
        polled: Time,
        assignment: Assignment,
        is_quiet: bool,
        out: &mut Vec<Output>,
    ) {
        let Assignment { name, run, kind, spec, origin, .. } = assignment;
        match (self.placing.get_mut(&name), spec) {
            (Some(placing), _) => {
                placing.has_successor |= placing.run != run;
                out.push(Output::ReleaseAndReport(name, run));
            }
            (None, Ok(spec)) => {
                self.placing
                    .insert(name, OpenPlacement { kind, run, began_at: now, has_successor: false });
                let placement = Placement::new(run, origin, polled);
                out.push(Output::Place(spec, placement.with_quiet(is_quiet)));
            }
            (None, Err(why)) => {
                out.extend([
                    Output::ReleaseGrant(name.clone(), run),
                    Output::FailRun(name, run, why),
                ]);
            }
        }
    }
}
