//! Scripted histories for the model: each shows what it accepts, beside a similar one that it rejects.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use handover::Error;
use handover::errors::OutputError;

use super::SECOND;
use super::facts::{Command, End, Exit, Facts};
use super::model::{Attempt, Cluster, Model};
use super::plan::{Job, Queueing, Script};
use crate::observer::Life;
use crate::scenario::FaultKind::{self, Crash, Cut, Failover, Pause};
use crate::timeline::{Happening, Timeline};
use crate::verdict::{Excuse, Excused, Invariant};

const JOB: &str = "job";
const NAP: Exit = Exit::Sleep(Duration::from_secs(120));

/// Two nodes, and one fault from second 100 to second 130.
pub(super) struct History {
    pub(super) model: Model,
    timeline: Timeline,
    fault: Happening,
    ready: Vec<Life>,
}

pub(super) fn node(number: u32) -> Life {
    Life { host: format!("n{number}"), number: 0 }
}

impl History {
    pub(super) fn new(kind: FaultKind, has_store: bool) -> Self {
        let model = Model::new(Cluster {
            nodes: 2,
            max_running: 2,
            has_store,
            retention: 600 * SECOND,
            failure_retention: Some(600 * SECOND),
            stop_grace: SECOND,
        });
        let (from, until) = (100 * SECOND, Some(130 * SECOND));
        let fault = Happening { kind, whom: String::new(), from, until, unheard: Vec::new() };
        Self { model, timeline: Timeline::default(), fault, ready: vec![node(1), node(2)] }
    }

    /// Lets time pass until this second, as the world does.
    pub(super) fn at(&mut self, second: u64) -> &mut Self {
        while self.model.now() < second * SECOND {
            self.model.findings.now += SECOND;
            if self.model.now() == self.fault.from {
                self.timeline.happenings.push(self.fault.clone());
            }
            self.model.observe(&self.timeline, self.ready.clone());
            self.model.check_waits();
        }
        self
    }

    fn submit(&mut self, name: &str, job: Job) -> &mut Self {
        let job = Job { at: self.model.now(), ..job };
        self.model.tasks.insert(name.to_owned(), Facts { job, ..Facts::default() });
        self.model.submitted(name);
        self.model.submission_answered(name, true);
        self
    }

    fn begin(&mut self, name: &str, run: &str, on: &Life) {
        let attempt = Attempt { name, run: run.to_owned(), number: 1 };
        self.model.step_begins(&attempt, on, &Script::default(), 0);
    }

    fn step(&mut self, name: &str, run: &str, exit: Exit) -> &mut Self {
        self.begin(name, run, &node(1));
        self.model.step_ends(name, &node(1), exit);
        self
    }

    /// `why` reports the end.
    fn end(&mut self, name: &str, end: End) {
        self.model.tasks.get_mut(name).unwrap().end = Some((end, self.model.now()));
    }

    /// There is no violation if the history is allowed, and otherwise one with these words.
    #[track_caller]
    pub(super) fn assert_verdict(&self, is_allowed: bool, words: &str) {
        let found = &self.model.findings.verdict.violations;
        let is_right =
            if is_allowed { found.is_empty() } else { found.iter().any(|it| it.contains(words)) };
        assert!(is_right, "allowed: {is_allowed}, in {:?}: {found:?}", self.fault.kind);
    }
}

fn queued() -> Job {
    Job { queueing: Some(Queueing::default()), ..Job::default() }
}

/// A job finishes before the fault, is submitted again, and has a second run on the second host.
/// The fault separates the hosts. If `restarts`, the second host gets a new process meanwhile.
fn resubmitted(mut history: History, restarts: bool, second: u64) -> History {
    history.fault.unheard = vec![(node(1).host, node(2).host)];
    history.at(90).submit(JOB, queued()).step(JOB, "first", Exit::Done).end(JOB, End::Finished);
    let life = Life { number: restarts.into(), ..node(2) };
    history.at(105).ready[1] = life.clone();
    history.at(110).model.submitted(JOB);
    history.model.submission_answered(JOB, true);
    history.at(second).begin(JOB, "second", &life);
    history.model.step_ends(JOB, &life, Exit::Done);
    history
}

#[test]
fn an_ended_job_may_run_again_only_on_a_node_that_reaches_nobody_who_knows_of_the_end() {
    for (fault, has_store, restarts, second, is_allowed) in [
        (Cut, false, true, 110, true),
        (Cut, false, true, 131, true),
        (Pause, false, true, 110, true),
        (Cut, false, true, 135, false),
        (Cut, false, false, 110, false),
        (Cut, false, false, 131, false),
        (Crash, false, true, 110, false),
        (Cut, true, true, 110, false),
        (Failover, true, true, 131, false),
    ] {
        resubmitted(History::new(fault, has_store), restarts, second)
            .assert_verdict(is_allowed, "runs after its end");
    }
}

#[test]
fn an_end_out_of_reach_excuses_no_third_run() {
    let mut history = resubmitted(History::new(Cut, false), true, 110);
    history.step(JOB, "third", Exit::Done).assert_verdict(false, "has a second run");
}

#[test]
fn an_excused_case_is_not_counted_as_checked_and_hides_no_later_violation() {
    let mut history = History::new(Crash, false);
    history.at(101).submit(JOB, queued()).begin(JOB, "run", &node(1));
    history.begin(JOB, "run", &node(2));
    let verdict = &history.model.findings.verdict;
    assert_eq!(verdict.checks.get(&Invariant::L4), None);
    assert_eq!(verdict.excused, [(Excuse::NotCalm, Excused { cases: 2, broken: 1 })].into());
    assert_eq!(verdict.violations, [""; 0]);

    history.at(160).begin(JOB, "run", &node(2));
    assert_eq!(history.model.findings.verdict.checks[&Invariant::L4], 1);
    history.assert_verdict(false, "has the open steps");
}

#[test]
fn the_step_of_a_second_copy_does_not_end_a_nap() {
    for fault in [Cut, Crash] {
        let mut history = History::new(fault, false);
        history.at(90).submit(JOB, queued()).step(JOB, "run", NAP).model.naps(JOB, 0);
        history.at(110).step(JOB, "run", Exit::Next);
        history.at(200).assert_verdict(fault == Cut, "its next step");
    }
}

#[test]
fn a_nap_continues_only_if_its_node_dies_in_the_commit_of_the_next_step() {
    for (fault, woken, dead, until, is_allowed) in [
        (Crash, 100, 0, 200, true),
        (Crash, 100, 0, 240, false),
        (Crash, 97, 0, 200, false),
        (Crash, 100, 1, 200, false),
        (FaultKind::Drain, 100, 0, 200, false),
    ] {
        let mut history = History::new(fault, false);
        history.at(90).submit(JOB, queued()).step(JOB, "run", NAP).model.naps(JOB, 0);
        history.at(woken).model.called(JOB);
        history.step(JOB, "run", Exit::Next).at(100).ready[dead].number = 1;
        history.at(until).assert_verdict(is_allowed, "its next step");
        let excused = &history.model.findings.verdict.excused;
        assert!(!is_allowed || excused[&Excuse::NapResumed].cases == 1, "{excused:?}");
    }
}

#[test]
fn a_call_to_a_second_copy_does_not_end_a_nap() {
    for has_second_copy in [true, false] {
        let mut history = History::new(Cut, false);
        history.at(90).submit(JOB, queued()).begin(JOB, "run", &node(1));
        history.at(110).begin(JOB, "run", &node(2));
        history.model.naps(JOB, 0);
        history.model.step_ends(JOB, &node(1), NAP);
        if has_second_copy {
            history.model.called(JOB);
        }
        history.model.step_ends(JOB, &node(2), Exit::Next);
        if !has_second_copy {
            history.model.called(JOB);
        }
        history.at(200).assert_verdict(has_second_copy, "its next step");
    }
}

#[test]
fn a_cancel_may_miss_only_a_job_that_both_sides_of_a_partition_can_have_started() {
    for (start, is_allowed) in [(105, true), (90, false)] {
        let mut history = History::new(Cut, false);
        history.at(start).submit(JOB, queued()).step(JOB, "run", NAP);
        history.at(110).model.command_sent(JOB, Command::Cancel);
        history.model.command_answered(JOB, Command::Cancel, &Ok(()));
        history.at(151).step(JOB, "run", NAP).assert_verdict(is_allowed, "begins a step after");
    }
}

#[test]
fn a_timeout_counts_from_the_second_start_in_a_partition() {
    for (step, is_allowed) in [(165, true), (175, false)] {
        let mut history = History::new(Cut, false);
        history.at(101).submit(JOB, Job { has_deadline: true, ..queued() }).step(JOB, "run", NAP);
        history.at(120).step(JOB, "run", NAP);
        history.at(step).assert_verdict(is_allowed, "its run's timeout");
    }
}

#[test]
fn a_failover_may_lose_only_the_output_of_a_run_that_began_in_it() {
    for (start, is_allowed) in [(105, true), (99, false)] {
        let (mut history, child) = (History::new(Failover, true), "job~1/child");
        history.at(start).model.child_started(child, &Script::default());
        history.at(110).step(child, "run", Exit::Done);
        history.at(140).model.output(child, &Err(OutputError::Gone));
        history.assert_verdict(is_allowed, "has the output");
    }
}

#[test]
fn a_failover_may_lose_only_a_sleeping_child_that_began_in_it() {
    for (start, is_allowed) in [(105, true), (99, false)] {
        let (mut history, child) = (History::new(Failover, true), "job~1/child");
        history.at(start).step(child, "run", NAP);
        history.at(300).assert_verdict(is_allowed, "its next step");
        history.model.child_error(JOB, Some(child), &Error::retry("unknown"));
        history.assert_verdict(is_allowed, "gets the error");
    }
}

#[test]
fn a_retry_reaches_the_detached_children_of_its_own_task() {
    for retried in [JOB, "other"] {
        let (mut history, child) = (History::new(Cut, true), "job+1/child");
        history.at(10).step(child, "run", Exit::Failed).end(child, End::Failed);
        history.at(20).model.command_sent(retried, Command::Retry);
        history.step(child, "run", Exit::Done).assert_verdict(retried == JOB, "runs after its end");
    }
}

#[test]
fn a_place_of_a_limit_is_seen_although_it_is_free_for_less_than_a_second() {
    let mut history = History::new(Cut, true);
    let queueing = Some(Queueing { limit: Some(("key", 1)), ..Queueing::default() });
    for name in ["first", "second", "third"] {
        history.at(10).submit(name, Job { queueing: queueing.clone(), ..Job::default() });
    }
    history.step("first", "run", NAP).at(20);
    assert_eq!(history.model.watches["third"].maybe_unlimited, 0);
    history.step("first", "run", Exit::Done).step("second", "run", NAP).at(22);
    assert_eq!(history.model.watches["third"].maybe_unlimited, 20 * SECOND);
}

#[test]
fn a_start_may_take_twice_as_long_only_in_an_import() {
    for (submitted, started, is_allowed) in
        [(20, 38, true), (20, 42, false), (40, 48, true), (40, 58, false)]
    {
        let mut history = History::new(Cut, true);
        history.model.import = 10 * SECOND..35 * SECOND;
        history.at(submitted).submit(JOB, Job::default());
        history.at(started).assert_verdict(is_allowed, "has waited for its start");
    }
}

#[test]
fn why_may_miss_the_pause_of_a_sleeper_only_just_after_a_lost_request() {
    let why = r#"{"reason": "waits_for_store", "text": "", "needs_you": false}"#;
    let why = serde_json::from_str(why).unwrap();
    for (exit, last_loss, is_allowed) in [
        (NAP, Some(49), true),
        (NAP, Some(48), false),
        (NAP, None, false),
        (Exit::Next, Some(49), false),
    ] {
        let mut history = History::new(Cut, true);
        history.at(10).submit(JOB, queued()).step(JOB, "run", exit);
        history.model.command_sent(JOB, Command::Pause);
        history.model.command_answered(JOB, Command::Pause, &Ok(()));
        let last_loss = last_loss.map(|second| second * SECOND);
        history.at(50).model.check_why(JOB, 50 * SECOND, last_loss, Ok(&why));
        history.assert_verdict(is_allowed, "is Paused, so one of");
    }
}
