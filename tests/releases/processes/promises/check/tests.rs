//! Histories that the checker must reject, each beside a similar one that it must accept.

use super::super::history::{Entry, What};
use super::super::protocol::Command::{Cancel, Pause, Resume, Retry};
use super::super::protocol::{Answer, Call, Command, Effect, End, Plan, Request};
use super::Fault::{
    FailedCall, IgnoredCommand, LostSignal, LostWrite, RepeatedSignal, RepeatedWrite, Stalled,
    Uncaused, WrongEvent, WrongUndo,
};
use super::{Excuse, Fault, Promise, check};

pub const ALL: [(&str, fn()); 19] = [
    ("step_long_after_a_stop", step_long_after_a_stop),
    ("step_of_a_task_that_was_stopped_while_queued", step_of_a_task_that_was_stopped_while_queued),
    ("step_after_a_command_by_filter", step_after_a_command_by_filter),
    ("lost_resume", lost_resume),
    ("lost_retry", lost_retry),
    ("lost_retry_after_a_cancel", lost_retry_after_a_cancel),
    ("excused_case_as_checked", excused_case_as_checked),
    ("effect_of_a_refused_request", effect_of_a_refused_request),
    ("lost_or_repeated_signal", lost_or_repeated_signal),
    ("step_after_the_end", step_after_the_end),
    ("lost_task", lost_task),
    ("booking_of_a_cancelled_flow", booking_of_a_cancelled_flow),
    ("wrong_undo", wrong_undo),
    ("lost_or_repeated_follow_up", lost_or_repeated_follow_up),
    ("lost_or_repeated_line", lost_or_repeated_line),
    ("failed_call", failed_call),
    ("wrong_charge", wrong_charge),
    ("lost_or_repeated_payment", lost_or_repeated_payment),
    ("missed_or_wrong_event", missed_or_wrong_event),
];

const OK: Answer = Answer::Accepted;
const REFUSED: Answer = Answer::Refused(String::new());
const UNKNOWN: Answer = Answer::Unknown(String::new());

/// The history of the task `g/t`, in seconds.
#[derive(Clone)]
struct History(Vec<Entry>);

impl History {
    fn starting(call: Call, answer: Answer) -> Self {
        Self(Vec::new()).call(0, 1, call, answer)
    }

    fn of(plan: Plan) -> Self {
        Self::starting(Call::Run(plan), OK).step(1)
    }

    fn log(mut self, second: u64, what: What) -> Self {
        self.0.push(Entry { at: second * 1_000_000_000, what });
        self
    }

    fn call(self, sent: u64, answered: u64, call: Call, answer: Answer) -> Self {
        let id = self.0.len() as u64;
        let target = if matches!(call, Call::ByFilter(_)) { "g/" } else { "g/t" }.to_owned();
        let request = What::Request("a".into(), Request { id, target, call });
        self.log(sent, request).log(answered, What::Answer(id, answer))
    }

    fn command(self, sent: u64, command: Command, answer: Answer) -> Self {
        self.call(sent, sent + 1, Call::Command(command), answer)
    }

    fn signal(self, sent: u64, answer: Answer) -> Self {
        self.call(sent, sent + 1, Call::Signal(7), answer)
    }

    fn end(self, sent: u64, end: End) -> Self {
        self.call(sent, sent + 1, Call::Output(0), Answer::Ended(end))
    }

    fn effect(self, second: u64, effect: Effect) -> Self {
        self.log(second, What::Effect { node: "a".into(), task: "g/t".into(), effect })
    }

    fn step(self, second: u64) -> Self {
        self.effect(second, Effect::Step(0))
    }

    /// Sends a signal that the task does not read.
    fn stands_still(self) -> Self {
        self.signal(50, OK).log(99, What::Settled)
    }

    #[track_caller]
    fn has(&self, faults: &[Fault]) {
        let found = check(&self.0).violations;
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.fault)), faults, "{found:?}");
    }

    /// The history passes, and has one case of the promise.
    #[track_caller]
    fn counts(&self, promise: Promise, excuse: Option<Excuse>) {
        self.has(&[]);
        let line = match excuse {
            Some(excuse) => format!("{promise:?}: 0 checked, 1 excused as {excuse:?}\n"),
            None => format!("{promise:?}: 1 checked\n"),
        };
        let cases = check(&self.0).cases.to_string();
        assert!(cases.contains(&line), "{cases}");
    }
}

fn failed() -> End {
    End::Failed("as planned".into())
}

fn step_long_after_a_stop() {
    for stop in [Pause, Cancel] {
        let stopped = |answer| History::of(Plan::Ticks).command(5, stop, answer);
        stopped(OK).step(20).has(&[IgnoredCommand]);
        stopped(OK).step(7).has(&[]);
        stopped(UNKNOWN).step(20).has(&[]);
        let outage = stopped(OK).log(7, What::DatabaseDown).log(15, What::DatabaseUp);
        outage.clone().step(20).has(&[]);
        outage.step(30).has(&[IgnoredCommand]);
    }
    let resumed =
        |at, answer| History::of(Plan::Ticks).command(5, Pause, OK).command(at, Resume, answer);
    resumed(5, OK).step(20).has(&[]);
    resumed(2, UNKNOWN).step(20).has(&[]);
    resumed(2, OK).step(20).has(&[IgnoredCommand]);
    resumed(10, REFUSED).step(20).has(&[IgnoredCommand]);
    resumed(25, OK).step(20).has(&[IgnoredCommand]);
    let cancelled = History::of(Plan::Ticks).command(5, Cancel, OK);
    cancelled.command(7, Resume, OK).step(20).has(&[IgnoredCommand]);
}

fn step_of_a_task_that_was_stopped_while_queued() {
    let queued = History::starting(Call::Enqueue(Plan::Ticks, 5000), OK);
    queued.clone().command(2, Cancel, OK).step(5).has(&[IgnoredCommand]);
    queued.command(5, Cancel, OK).step(7).has(&[]);
}

fn step_after_a_command_by_filter() {
    let cancel = |sent| History::of(Plan::Ticks).call(sent, 5, Call::ByFilter(Cancel), OK).step(20);
    cancel(2).has(&[IgnoredCommand]);
    cancel(0).has(&[]);
}

fn lost_resume() {
    let paused = |answer| History::of(Plan::Ticks).command(5, Pause, answer);
    let resumed = paused(OK).command(10, Resume, OK).stands_still();
    resumed.has(&[Stalled]);
    resumed.effect(51, Effect::Read(7)).has(&[]);
    paused(OK).command(5, Resume, OK).stands_still().has(&[]);
    paused(OK).command(10, Resume, UNKNOWN).stands_still().has(&[]);
    paused(UNKNOWN).command(10, Resume, OK).stands_still().has(&[]);
}

fn lost_retry() {
    let retried = History::of(Plan::Fails).end(2, failed()).command(5, Retry, OK);
    retried.has(&[Stalled]);
    retried.clone().step(6).has(&[]);
    retried.command(6, Cancel, OK).has(&[]);
    History::of(Plan::Fails).command(2, Retry, OK).end(5, failed()).has(&[]);
}

fn lost_retry_after_a_cancel() {
    let retried = |cancelled, retry| {
        let task = History::of(Plan::Fails).command(cancelled, Cancel, OK);
        task.end(3, failed()).call(8, 9, retry, OK)
    };
    let (by_filter, by_name) = (|| Call::ByFilter(Retry), || Call::Command(Retry));
    retried(1, by_filter()).counts(Promise::RetryIsObeyed, Some(Excuse::CancelledAsItFailed));
    retried(1, by_name()).has(&[Stalled]);
    // The cancel of a run that has failed changes nothing.
    retried(5, by_filter()).has(&[Stalled]);
    retried(5, by_name()).has(&[Stalled]);
    retried(8, by_name()).counts(Promise::RetryIsObeyed, Some(Excuse::Superseded));
}

fn excused_case_as_checked() {
    let paused = |answer| History::of(Plan::Ticks).command(5, Pause, answer);
    let outage = paused(OK).log(7, What::DatabaseDown).log(15, What::DatabaseUp);
    for (history, excuse) in [
        (paused(OK), None),
        (paused(UNKNOWN), Some(Excuse::UnknownOutcome)),
        (paused(OK).command(7, Resume, OK), Some(Excuse::Superseded)),
        (paused(OK).step(7), Some(Excuse::WithinGrace)),
        (outage.step(20), Some(Excuse::DatabaseOutage)),
        (History::of(Plan::Ticks).call(0, 5, Call::ByFilter(Pause), OK), Some(Excuse::NotSelected)),
    ] {
        history.counts(Promise::StopIsObeyed, excuse);
        assert_eq!(check(&history.0).cases.checked(), usize::from(excuse.is_none()));
    }
    paused(OK).stands_still().counts(Promise::SignalIsRead, Some(Excuse::MayBeStopped));
    let early = History::of(Plan::Fails).command(2, Retry, OK).end(5, failed());
    early.counts(Promise::RetryIsObeyed, Some(Excuse::NotFailedYet));
    early.counts(Promise::EndIsFinal, Some(Excuse::EarlierRetry));
}

fn effect_of_a_refused_request() {
    for (answer, uncaused, stalled) in
        [(REFUSED, &[Uncaused][..], &[Stalled][..]), (UNKNOWN, &[], &[])]
    {
        let (answer, task) = (|| answer.clone(), || History::of(Plan::Ticks));
        History::starting(Call::Run(Plan::Ticks), answer()).step(2).has(uncaused);
        task().signal(2, answer()).effect(4, Effect::Read(7)).has(uncaused);
        task().command(2, Cancel, answer()).end(5, End::Cancelled).has(uncaused);
        task().command(2, Pause, answer()).stands_still().has(stalled);
        History::of(Plan::Fails).end(2, failed()).command(5, Retry, answer()).step(7).has(uncaused);
    }
}

fn lost_or_repeated_signal() {
    let finished = |sent, answer, output: &[u64]| {
        let task = History::of(Plan::Finishes).signal(sent, answer);
        task.effect(5, Effect::LastLook).end(9, End::Finished(output.to_vec()))
    };
    finished(2, OK, &[7]).has(&[]);
    finished(2, OK, &[]).has(&[LostSignal]);
    finished(2, OK, &[7, 7]).has(&[RepeatedSignal]);
    finished(2, UNKNOWN, &[]).has(&[]);
    finished(5, OK, &[]).has(&[]);
    finished(5, OK, &[]).counts(Promise::SignalIsInOutput, Some(Excuse::AfterLastLook));
}

fn step_after_the_end() {
    let finished = History::of(Plan::Finishes).end(2, End::Finished(Vec::new()));
    finished.has(&[]);
    finished.clone().step(4).has(&[Uncaused]);
    finished.command(2, Cancel, OK).end(5, End::Cancelled).has(&[Uncaused]);
    History::of(Plan::Ticks).end(2, failed()).has(&[Uncaused]);
}

fn lost_task() {
    for (answer, faults) in [(OK, &[Stalled][..]), (UNKNOWN, &[])] {
        let task = History::starting(Call::Run(Plan::Ticks), answer).log(9, What::Settled);
        task.call(10, 11, Call::Output(0), REFUSED).has(faults);
    }
}

fn booked() -> History {
    History::of(Plan::Books).effect(1, Effect::Booked(0)).effect(2, Effect::Booked(1))
}

fn booking_of_a_cancelled_flow() {
    let half_undone = |answer| booked().command(3, Cancel, answer).effect(5, Effect::Undone(1));
    let undone = |at| half_undone(OK).effect(at, Effect::Undone(0)).end(7, End::Cancelled);
    undone(6).has(&[]);
    undone(9).has(&[WrongUndo]);
    undone(6).effect(9, Effect::Booked(0)).has(&[WrongUndo]);
    half_undone(OK).end(7, End::Cancelled).has(&[WrongUndo]);
    half_undone(OK).log(99, What::Settled).has(&[Stalled]);
    half_undone(UNKNOWN).log(99, What::Settled).has(&[]);
}

fn wrong_undo() {
    let undone = |answer, step| booked().command(3, Cancel, answer).effect(5, Effect::Undone(step));
    undone(UNKNOWN, 1).has(&[]);
    undone(REFUSED, 1).has(&[Uncaused]);
    undone(OK, 0).has(&[WrongUndo]);
    undone(OK, 1).end(7, End::Finished(Vec::new())).has(&[WrongUndo]);
}

fn lost_or_repeated_follow_up() {
    let sent = |answer| History::starting(Call::FollowUp(7), answer).log(99, What::Settled);
    let mailed = |run, place| Effect::Mailed { value: 7, run, place };
    sent(OK).has(&[Stalled]);
    sent(UNKNOWN).has(&[]);
    sent(REFUSED).effect(2, mailed(1, 0)).has(&[Uncaused]);
    let read = sent(OK).effect(2, mailed(1, 0));
    read.clone().effect(3, mailed(1, 0)).has(&[]);
    read.clone().effect(3, mailed(2, 0)).has(&[RepeatedSignal]);
    read.effect(3, mailed(1, 1)).has(&[RepeatedSignal]);
}

/// A room that has acknowledged 7 as its first line, and has given this answer to the line 8.
fn room(answer: Answer) -> History {
    History::starting(Call::Say(7), Answer::Said(1)).call(2, 3, Call::Say(8), answer)
}

impl History {
    fn lines(self, lines: &[u64]) -> Self {
        self.call(20, 21, Call::Lines, Answer::Lines(lines.to_vec()))
    }

    fn follow(self, follower: u64, events: &[(u64, u64)]) -> Self {
        let answer = Answer::Events(events.to_vec(), None);
        self.call(10, 11, Call::Follow { follower, after: None }, answer)
    }
}

fn lost_or_repeated_line() {
    let both = || room(Answer::Said(2));
    both().lines(&[7, 8]).has(&[]);
    both().lines(&[7]).has(&[LostWrite]);
    both().lines(&[8, 7]).has(&[LostWrite]);
    both().lines(&[7, 8, 8]).has(&[RepeatedWrite]);
    both().lines(&[7, 8, 9]).has(&[Uncaused]);
    room(UNKNOWN).lines(&[7]).has(&[]);
    room(UNKNOWN).lines(&[7, 8]).has(&[]);
    let repeated = |number| both().call(5, 6, Call::Say(7), Answer::Said(number)).lines(&[7, 8]);
    repeated(1).has(&[]);
    repeated(2).has(&[LostWrite]);
}

fn failed_call() {
    let error = || Answer::Failed(String::new());
    room(error()).has(&[FailedCall]);
    room(UNKNOWN).has(&[]);
    room(UNKNOWN).call(5, 6, Call::Follow { follower: 0, after: None }, error()).has(&[FailedCall]);
    room(UNKNOWN).call(5, 6, Call::Lines, UNKNOWN).log(99, What::Settled).has(&[Stalled]);
}

fn missed_or_wrong_event() {
    let begun = || room(Answer::Said(2)).lines(&[7, 8]).follow(0, &[(1, 7)]);
    begun().has(&[]);
    begun().log(99, What::Settled).has(&[Stalled]);
    begun().follow(0, &[(2, 8)]).log(99, What::Settled).has(&[]);
    begun().follow(1, &[(2, 8)]).has(&[WrongEvent]);
    begun().follow(0, &[(1, 7), (2, 8)]).has(&[WrongEvent]);
    begun().follow(0, &[(2, 9)]).has(&[WrongEvent]);
    begun().follow(0, &[(2, 8), (3, 9)]).has(&[WrongEvent]);
}

fn wrong_charge() {
    let bids = |second| History::starting(Call::Bid(5), OK).call(2, 3, Call::Bid(7), second);
    let charge = |cents, key| What::Effect {
        node: "a".to_owned(),
        task: "g/t".to_owned(),
        effect: Effect::Charged { cents, key },
    };
    bids(OK).log(5, charge(7, 1)).log(6, charge(7, 1)).has(&[]);
    bids(OK).log(5, charge(7, 1)).log(6, charge(7, 2)).has(&[RepeatedWrite]);
    bids(OK).log(5, charge(5, 1)).has(&[LostWrite]);
    bids(OK).log(99, What::Settled).has(&[Stalled]);
    bids(UNKNOWN).log(5, charge(5, 1)).has(&[]);
    bids(UNKNOWN).log(5, charge(7, 1)).has(&[]);
    bids(REFUSED).log(5, charge(7, 1)).has(&[Uncaused]);
}

fn lost_or_repeated_payment() {
    let audit = |second, sent: &[u64], handled: &[u64], dead_letters| {
        let found = Answer::Audited { sent: sent.into(), handled: handled.into(), dead_letters };
        let paid = History::starting(Call::Pay(Some(1)), OK).call(2, 3, Call::Pay(Some(2)), second);
        paid.call(4, 5, Call::Audit, found)
    };
    audit(OK, &[1, 2], &[1], 1).has(&[]);
    audit(OK, &[1, 2], &[1], 0).has(&[LostWrite]);
    audit(OK, &[1, 2], &[1, 2], 1).has(&[RepeatedWrite]);
    audit(OK, &[1, 2], &[1, 1], 0).has(&[RepeatedWrite]);
    audit(OK, &[1], &[1], 0).has(&[LostWrite]);
    audit(UNKNOWN, &[1], &[1], 0).has(&[]);
    audit(UNKNOWN, &[1], &[2], 0).has(&[Uncaused]);
    audit(Answer::Failed(String::new()), &[1], &[1], 0).has(&[FailedCall]);
    audit(OK, &[1, 2], &[1], 1).call(6, 7, Call::Audit, UNKNOWN).has(&[FailedCall]);
}
