//! Mistakes in undos, each beside the correct code.

use super::*;
use crate::Error;
use crate::flow::StepCx;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Flaw {
    None,
    NoUndo,
    IgnoresNone,
    WrongKey,
    KeyOfStep,
    Unkeyed,
    UnkeyedMail,
    Blind,
    MailNotLasting,
    ValueNotReset,
    FailsOnLostAnswer,
}

/// Notes a status, mails, books, charges and waits.
struct Trip {
    world: Effects,
    is_final: bool,
}

impl Trip {
    async fn refund(&self, flaw: Flaw, s: StepCx, result: Option<()>) -> Result<()> {
        let bank = self.world.undoing(s.step_key());
        match flaw {
            Flaw::IgnoresNone if result.is_none() => return Ok(()),
            Flaw::WrongKey => self.world.undoing(s.key()).keyed(s.key(), "refund").await?,
            Flaw::KeyOfStep => bank.keyed(s.step_key(), "refund").await?,
            Flaw::Unkeyed => bank.append("refund").await?,
            Flaw::Blind => self.world.undoing("charge").keyed(s.key(), "refund").await?,
            Flaw::FailsOnLostAnswer => bank.keyed(s.key(), "refund").await.fatal()?,
            _ => bank.keyed(s.key(), "refund").await?,
        }
        match flaw {
            Flaw::UnkeyedMail => self.world.append("apology").await,
            _ => self.world.keyed(s.key() + "/mail", "apology").await,
        }
    }
}

impl Flow for Trip {
    const KIND: &'static str = "trip";
    type Args = Flaw;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, &flaw: &Flaw) -> Result<()> {
        let world = &self.world;
        let table = if flaw == Flaw::ValueNotReset { "other" } else { "status" };
        f.step("status", |s| world.fenced("status", s.fence()).put("status", "open"))
            .undo(|_, _| world.undoing(table).put(table, "closed"))
            .await?;
        let mailer = if flaw == Flaw::MailNotLasting { world.clone() } else { world.lasting() };
        f.step("mail", |s| mailer.keyed(s.key(), "mail")).await?;
        let charge = f.step("charge", |s| world.keyed(s.key(), "charge"));
        match flaw {
            Flaw::NoUndo => charge.await?,
            _ => charge.undo(|s, result| self.refund(flaw, s, result)).await?,
        }
        f.sleep("rest", HOUR).await
    }

    fn is_final(&self, _: &Error) -> bool {
        self.is_final
    }
}

fn trip(flaw: Flaw, is_final: bool) -> Trial<Trip> {
    Trial::new(move |world| Trip { world, is_final }, flaw)
}

/// The flaw is found by each of the faults alone, and its case can be repeated.
#[track_caller]
fn assert_found_by<J: Job<Output: PartialEq + std::fmt::Debug>>(
    faults: &[Fault],
    trial: impl Fn() -> Trial<J>,
    problem: &str,
) {
    for fault in faults {
        let others: fn(Fault) -> bool = match fault {
            Fault::Cancel => |it| it.causes_undo() && it != Fault::Cancel,
            Fault::CancelInStep => |it| it.causes_undo() && it != Fault::CancelInStep,
            _ => |it| it.causes_undo() && it != Fault::FailedStep,
        };
        assert_found(trial().skip(others), Some(*fault), problem);
    }
}

const ALL: &[Fault] = &[Fault::Cancel, Fault::CancelInStep, Fault::FailedStep];

#[test]
#[ignore = "slow"]
fn correct_undos_survive_whether_failures_are_final_or_not() {
    for is_final in [true, false] {
        let report = trip(Flaw::None, is_final).assert_survives();
        assert_eq!(report.undisturbed.effects, ["mail", "charge"]);
        assert_eq!(report.runs, report.cases);
    }
}

#[test]
#[ignore = "slow"]
fn each_flawed_undo_is_found_and_can_be_repeated() {
    for (flaw, faults, problem) in [
        (Flaw::NoUndo, ALL, "\"charge\" of step \"charge\" of trip is left. No undo ran"),
        (Flaw::IgnoresNone, &ALL[1..], "is left. The step's undo got `None`"),
        (Flaw::WrongKey, &ALL[..1], "is left. The step's undo did not take the effect back"),
        (Flaw::KeyOfStep, &ALL[..1], "one key was used for \"charge\" and for \"refund\""),
        (Flaw::Unkeyed, ALL, "\"charge\" was undone twice"),
        (
            Flaw::UnkeyedMail,
            &ALL[..1],
            "\"apology\" of the undo of step \"charge\" of trip happened twice",
        ),
        (Flaw::Blind, &ALL[1..], "undoes the effect \"charge\", which has not happened"),
        (Flaw::MailNotLasting, &ALL[..1], "`Effects::lasting`"),
        (
            Flaw::ValueNotReset,
            &ALL[..1],
            "\"put status = open\" of step \"status\" of trip is left",
        ),
        (Flaw::FailsOnLostAnswer, &ALL[..1], "an undo has failed"),
    ] {
        assert_found_by(faults, || trip(flaw, true), problem);
    }
    assert_found_by(&ALL[2..], || trip(Flaw::NoUndo, false), "No undo ran");
}

#[test]
#[ignore = "slow"]
fn judge_and_skip_accept_an_undo_that_repeats() {
    trip(Flaw::UnkeyedMail, true).judge(|run| run.output.is_ok()).assert_survives();
    trip(Flaw::Unkeyed, true).skip(|it| !it.causes_undo()).assert_survives();
}

#[test]
fn cancelled_run_undoes_its_work_through_a_crash() {
    let mut run = trip(Flaw::None, false).start();
    run.run_to("rest");
    run.cancel();
    run.run_to("charge (undo)");
    run.crash();
    assert_eq!(run.finish().unwrap_err(), "the task was cancelled");
    assert_eq!(run.effects(), ["mail", "charge", "refund", "apology"]);
    assert_eq!(run.value("status").unwrap(), "closed");
}

/// Books a seat, and finishes after as many seconds as its number. The output is the booking's key.
struct Seat(Effects);

impl Flow for Seat {
    const KIND: &'static str = "seat";
    type Args = u64;
    type Output = String;

    async fn run(&self, f: &mut FlowCx, seat: &u64) -> Result<String> {
        let book = async |s: StepCx| self.0.keyed(s.key(), seat).await.map(|()| s.key());
        let release = |s: StepCx, _| self.0.undoing(s.step_key()).keyed(s.key(), "release");
        let key = f.step("book", book).undo(release).await?;
        f.sleep("rest", Duration::from_secs(*seat)).await.map(|()| key)
    }
}

/// The args say whether it undoes its finished children.
struct Group(Effects);

impl Flow for Group {
    const KIND: &'static str = "group";
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, undoes: &bool) -> Result<()> {
        let seats = f.children::<Seat>("seats", 2, [1, 2]);
        let release = async |s: StepCx, _, booking: Option<String>| match booking {
            Some(booking) => self.0.undoing(booking).keyed(s.key(), "release").await,
            None => Ok(()),
        };
        if *undoes { seats.undo_each(release) } else { seats }.await.map(drop)
    }
}

#[test]
#[ignore = "slow"]
fn finished_child_needs_an_undo_in_its_parent() {
    Trial::new(Group, true).with(Seat).assert_survives();
    assert_found_by(ALL, || Trial::new(Group, false).with(Seat), "The child has finished");
}

/// Books its items, and goes on if one fails.
struct Tolerant(Effects);

impl Flow for Tolerant {
    const KIND: &'static str = "tolerant";
    type Args = ();
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<bool> {
        let book = |s: StepCx, item| self.0.keyed(s.key(), item);
        let release = |s: StepCx, _, _| self.0.undoing(s.step_key()).keyed(s.key(), "release");
        let results = f.all_results("book", 2, 0..3, book).undo_each(release).await?;
        Ok(results.iter().all(Result::is_ok))
    }
}

#[test]
#[ignore = "slow"]
fn run_that_finishes_after_a_failed_step_is_left_to_the_judge() {
    Trial::new(Tolerant, ()).assert_survives();
    let strict = Trial::new(Tolerant, ()).judge(|run| run.output == Ok(true));
    assert_found(strict, Some(Fault::FailedStep), "your check rejects");
}
