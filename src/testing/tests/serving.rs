//! Calls and events, through the faults of the kit.

use super::*;
use crate::errors::MailError;
use crate::events::Update;

const MS: Duration = Duration::from_millis(1);

#[derive(Serialize, Deserialize)]
enum Call {
    Add(u64),
    /// Emits, and then takes an hour.
    AddSlowly(u64),
    Fail,
    Pad(usize),
    Read,
    Close,
}

/// Its argument says whether it answers when saved.
struct Sum;

impl Task for Sum {
    const KIND: &'static str = "sum";
    type Args = bool;
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, when_saved: &bool, sum: &mut u64) -> Result<Step<u64>> {
        let Some(request) = cx.receive::<Call>().await else { return Ok(Step::More) };
        match request.message {
            Call::Add(number) | Call::AddSlowly(number) => {
                *sum += number;
                cx.emit(&number)?;
                if matches!(request.message, Call::AddSlowly(_)) {
                    sleep(HOUR).await;
                }
                match when_saved {
                    true => request.answer(*sum),
                    false => request.answer_unsaved(*sum),
                }
            }
            Call::Fail => {
                request.answer(*sum);
                return Err(crate::Error::other("no luck"));
            }
            Call::Pad(bytes) => {
                cx.emit(&"x".repeat(bytes))?;
                request.answer(());
            }
            Call::Read => request.answer((*sum, cx.event_position())),
            Call::Close => {
                request.answer(*sum);
                return Ok(Step::Done(*sum));
            }
        }
        Ok(Step::More)
    }
}

fn start() -> TestRun<Sum> {
    Trial::new(|_| Sum, true).start()
}

fn adding(when_saved: bool) -> Trial<Sum> {
    Trial::new(|_| Sum, when_saved).ask_after(MS, Call::Add(1)).ask_after(MS * 50, Call::Add(2))
}

fn shown(updates: Vec<Update<u64>>) -> Vec<String> {
    let show = |update| match update {
        Update::Event { position, event } => format!("{}: {event}", position.number()),
        Update::RolledBack { to } => format!("back to {}", to.number()),
        other => format!("{other:?}"),
    };
    updates.into_iter().map(show).collect()
}

#[test]
fn saved_answers_survive_every_fault() {
    let report = adding(true).ask_after(MS * 99, Call::Read).until_answered().assert_survives();
    assert_eq!(report.undisturbed.answers, ["1", "3", r#"[3,"2"]"#]);
    assert_eq!(report.undisturbed.events, ["1", "2"]);
    assert!(report.undisturbed.output.is_err() && report.runs > 30, "{report:?}");
}

#[test]
fn crash_loses_an_unsaved_answer() {
    let trial = adding(false).until_answered().skip(|fault| !matches!(fault, Fault::Crash(_)));
    let failure = trial.check().unwrap_err();
    assert_eq!(failure.problem, "call 2 returns 2 instead of 3", "{failure}");
    assert!(failure.to_string().contains("call 1 to sum returns 1"), "{failure}");
}

#[test]
fn handover_loses_no_unsaved_answer() {
    adding(false).until_answered().skip(|fault| fault != Fault::Handover).assert_survives();
}

#[test]
fn answer_of_the_last_step_survives_every_fault() {
    let report = adding(true).ask_after(HOUR, Call::Close).assert_survives();
    assert_eq!(report.undisturbed.answers, ["1", "3", "3"]);
    assert_eq!(report.undisturbed.output, Ok(3));
}

#[test]
fn task_that_never_ends_is_told_what_to_add() {
    let failure = adding(true).time_limit(HOUR).check().unwrap_err();
    assert!(failure.to_string().contains("add: .until_answered()"), "{failure}");
}

#[test]
fn key_gets_its_first_answer_after_a_crash_and_a_handover() {
    let mut run = start();
    for fault in [TestRun::crash, TestRun::hand_over, TestRun::crash] {
        assert_eq!(run.ask_with_key("first", Call::Add(5)), Ok(5));
        fault(&mut run);
    }
    assert_eq!(run.ask_with_key("second", Call::Add(5)), Ok(10));
    assert_eq!(run.ask(Call::Add(5)), Ok(15));
}

#[test]
fn failed_step_fails_its_saved_answer() {
    let mut run = start();
    assert!(matches!(run.ask::<_, u64>(Call::Fail), Err(MailError::Ended { .. })));
    assert_eq!(run.ask(Call::Add(1)), Ok(1));
}

#[test]
fn crash_rolls_back_only_the_events_that_came_at_once() {
    let mut run = start();
    let (mut at_once, mut saved) = (run.subscribe(), run.subscribe_saved());
    assert_eq!(run.ask(Call::Add(1)), Ok(1));
    let slow = run.call::<_, u64>(MS * 10, Call::AddSlowly(2));
    assert!(matches!(slow, Err(MailError::TimedOut { .. })), "{slow:?}");
    assert_eq!(shown(run.updates(&mut at_once)), ["1: 1", "2: 2"]);
    assert_eq!(shown(run.updates(&mut saved)), ["1: 1"]);
    run.crash();
    assert_eq!(shown(run.updates(&mut at_once)), ["back to 1"]);
    assert_eq!(run.ask(Call::Add(3)), Ok(4));
    run.hand_over();
    assert_eq!(run.ask(Call::Add(4)), Ok(8));
    assert_eq!(run.ask(Call::Close), Ok(8));
    assert_eq!(shown(run.updates(&mut at_once)), ["2: 3", "3: 4"]);
    assert_eq!(shown(run.updates(&mut saved)), ["2: 3", "3: 4"]);
}

#[test]
fn state_is_read_without_the_events_that_follow_it() {
    let mut run = start();
    assert_eq!(run.ask(Call::Add(7)), Ok(7));
    assert_eq!(run.ask(Call::Pad(50_000)), Ok(()));
    assert_eq!((run.state::<u64>(), run.checkpoint().unwrap().len()), (7, 1));
}

/// Its first event is random unless its argument is true.
struct Announce;

impl Flow for Announce {
    const KIND: &'static str = "announce";
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, is_careful: &bool) -> Result<()> {
        let is_careful = *is_careful;
        let id = rand::random::<u64>;
        f.step("begin", |s| async move { s.emit(&if is_careful { 1 } else { id() }).map(drop) })
            .await?;
        f.sleep("rest", HOUR).await?;
        f.step("end", |s| async move { s.emit(&2).map(drop) }).await
    }
}

#[test]
fn events_of_a_flow_are_compared() {
    let report = Trial::new(|_| Announce, true).assert_survives();
    assert_eq!(report.undisturbed.events, ["1", "2"]);
    let failure = Trial::new(|_| Announce, false).check().unwrap_err();
    assert!(failure.problem.starts_with("two runs differ: the event "), "{failure}");
}

/// Saves first, and answers afterwards.
struct SaveThenAnswer;

impl Run for SaveThenAnswer {
    const KIND: &'static str = "save-then-answer";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, (): &()) -> Result<()> {
        let mut sum = cx.state()?;
        loop {
            let request = cx.receive::<u64>().await;
            sum += request.as_ref().map_or(0, |it| it.message);
            cx.checkpoint(&sum).await?;
            request.into_iter().for_each(|it| it.answer_unsaved(sum));
        }
    }
}

#[test]
fn handover_waits_for_an_open_request() {
    let trial = Trial::new(|_| Running(SaveThenAnswer), ()).ask_after(MS, 1).ask_after(MS * 9, 2);
    let report = trial.until_answered().skip(|fault| fault != Fault::Handover).assert_survives();
    assert_eq!(report.undisturbed.answers, ["1", "3"]);
}
