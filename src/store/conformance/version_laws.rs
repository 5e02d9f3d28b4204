//! The laws of versioned commands.

use super::Violation;
use super::laws::{Checked, RUN, checkpoint, expect};
use super::row_laws::{CANCEL, Case, HOUR, failure};
use crate::rules::claim::RunCommand;
use crate::store::versions::command_of;
use crate::store::{
    Action, Answer, Change, Command, End, Enqueue, Filter, Poll, Sleep, State, Status, Store,
};

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    late_command_changes_nothing(&case("late")?).await?;
    pause_outlasts_a_move(&case("moved")?).await?;
    paused_queued_run_keeps_its_place_and_no_slot(&case("queued")?).await?;
    cancel_outlasts_a_pause_and_a_failure(&case("final")?).await?;
    later_cancel_drops_the_follow_up(&case("twice")?).await?;
    cancel_by_filter_finds_parents_with_their_children(&case("family")?).await?;
    resume_by_filter_names_the_runs_that_it_skips(&case("skipped")?).await?;
    command_by_filter_reaches_every_stage_once(&case("stages")?).await
}

async fn late_command_changes_nothing(case: &Case<'_>) -> Checked {
    case.claim("t").await?;
    case.command("t", Action::Pause, 3).await?;
    expect(
        "the keeper learns of a command",
        case.reported(false).await?,
        vec![(RunCommand::Pause, 3)],
    )?;
    expect("a command is reported once", case.reported(false).await?, vec![])?;
    expect("a lost report is repeated", case.reported(true).await?, vec![(RunCommand::Pause, 3)])?;
    case.command("t", Action::Resume, 4).await?;
    case.reported(false).await?;
    case.command("t", Action::Pause, 3).await?;
    expect("a late pause changes nothing", case.status("t").await?, Some(Status::Active))?;
    expect(
        "a late pause is contradicted",
        case.reported(false).await?,
        vec![(RunCommand::Run, 4)],
    )?;
    case.command("t", CANCEL, 2).await?;
    expect("a cancel always applies", case.status("t").await?, Some(Status::Cancelling))?;
    let refusal = case.command("t", Action::Resume, 10).await?;
    expect("a cancel is final", refusal, Answer::Ended(End::Cancelled, None))
}

async fn pause_outlasts_a_move(case: &Case<'_>) -> Checked {
    let held = case.bench.claim("b", "t", None).await?;
    let held = held.ok_or_else(|| Violation("the first claim must succeed".into()))?;
    case.command("t", Action::Pause, 1).await?;
    case.bench.write("b", "t", Change::Keep { held, checkpoint: None, release: true }).await?;
    let claim = case.bench.write("a", "t", case.bench.claiming(Some("b"))).await?;
    expect("a claim obeys a pause", claim, Answer::Paused)?;
    case.command("t", Action::Resume, 2).await?;
    expect(
        "the claimant learns of the resume",
        case.reported(false).await?,
        vec![(RunCommand::Run, 2)],
    )?;
    case.claim("t").await?;
    expect("a claim ends the reports of a resume", case.reported(true).await?, vec![])
}

async fn paused_queued_run_keeps_its_place_and_no_slot(case: &Case<'_>) -> Checked {
    let how = Enqueue::default().limit("queued/key", 1)?;
    for name in ["1", "2", "3"] {
        case.enqueue(name, &how).await?;
    }
    case.command("1", Action::Pause, 1).await?;
    expect("a queued run can be paused", case.status("1").await?, Some(Status::Paused))?;
    case.expect_taken("a paused run takes no slot from the queue", 9, &["2"]).await?;
    case.command("1", Action::Resume, 2).await?;
    case.expect_taken("a resumed run obeys its limit", 9, &[]).await?;
    case.command("2", CANCEL, 2).await?;
    case.expect_taken("a resumed run has its old place", 9, &["1"]).await
}

async fn cancel_outlasts_a_pause_and_a_failure(case: &Case<'_>) -> Checked {
    let held = case.claim("t").await?;
    case.command("t", Action::Pause, 1).await?;
    case.command("t", CANCEL, 2).await?;
    expect("a cancel replaces a pause", case.status("t").await?, Some(Status::Cancelling))?;
    let end = case.bench.write("a", "t", failure(held)).await?;
    expect("a cancel outlasts a failure", end, Answer::Ended(End::Cancelled, None))
}

async fn later_cancel_drops_the_follow_up(case: &Case<'_>) -> Checked {
    let held = case.claim("t").await?;
    case.command("t", CANCEL, 2).await?;
    case.enqueue_next("t", Enqueue::default().again()).await?;
    case.command("t", CANCEL, 4).await?;
    case.bench.write("a", "t", Change::Keep { held, checkpoint: None, release: true }).await?;
    case.expect_taken("a second cancel drops the follow-up", 9, &[]).await
}

async fn cancel_by_filter_finds_parents_with_their_children(case: &Case<'_>) -> Checked {
    let (failed, queued) = ("p~0000000a/failed", "p~0000000a/queued");
    case.claim("childless").await?;
    case.claim("p").await?;
    case.bench.write("a", failed, failure(case.claim(failed).await?)).await?;
    case.enqueue(queued, &Enqueue::default()).await?;
    let (kinds, states) = (vec![case.bench.work.kind.clone()], vec![State::Waiting]);
    let filter = Filter { kinds, states, with_parents: true, limit: 9, ..Filter::default() };
    expect("parent and child count", case.store.command_all(&filter, &CANCEL).await?.changed, 2)?;
    expect("the parent is cancelled", case.status("p").await?, Some(Status::Cancelling))?;
    let retry = case.apply(failed, Action::Retry).await?;
    expect("a cancelled parent's child stays failed", retry, Answer::Ended(End::Cancelled, None))?;
    let filter = Filter { states: vec![State::Failed], ..filter };
    let retried = case.store.command_all(&filter, &Action::Retry).await?;
    expect("a retry by filter skips that child", retried.changed, 0)
}

async fn resume_by_filter_names_the_runs_that_it_skips(case: &Case<'_>) -> Checked {
    case.claim("t").await?;
    case.apply("t", Action::Pause).await?;
    let (kinds, states) = (vec![case.bench.work.kind.clone()], vec![State::Paused]);
    let filter = Filter { kinds, states, limit: 9, ..Filter::default() };
    let first = case.store.command_all(&filter, &Action::Resume).await?;
    let skipped = (0, vec![case.bench.name("t")?]);
    expect("a pause without a version stays", (first.changed, first.still_paused), skipped)?;
    case.command("t", Action::Pause, 1).await?;
    let second = case.store.command_all(&filter, &Action::Resume).await?;
    expect("a pause with a version ends", (second.changed, second.still_paused), (1, vec![]))
}

async fn command_by_filter_reaches_every_stage_once(case: &Case<'_>) -> Checked {
    let names = ["assigned", "held", "queued", "sleeping"];
    case.enqueue("assigned", &Enqueue::default()).await?;
    case.assign(1).await?;
    case.claim("held").await?;
    case.enqueue("queued", &Enqueue::default()).await?;
    let sleep = Sleep::new(case.claim("sleeping").await?, checkpoint(1), HOUR);
    case.apply("sleeping", Action::Sleep(sleep)).await?;
    let (kinds, states) = (vec![case.bench.work.kind.clone()], vec![State::Paused, State::Waiting]);
    let filter = Filter { kinds, states, with_active: true, limit: 9, ..Filter::default() };
    for action in [Action::Pause, Action::Resume, CANCEL] {
        for (law, expected) in [("every run counts", names.len()), ("no run counts twice", 0)] {
            expect(law, case.store.command_all(&filter, &action).await?.changed, expected)?;
        }
        for name in names {
            let status = case.status(name).await?;
            let is_cancelled = matches!(status, Some(Status::Cancelled | Status::Cancelling));
            let found = (status == Some(Status::Paused), is_cancelled);
            expect("every run obeys", found, (action == Action::Pause, action == CANCEL))?;
        }
    }
    Ok(())
}

impl Case<'_> {
    async fn command(&self, name: &str, action: Action, version: u64) -> Checked<Answer> {
        let version = Some(version);
        let command = Command { version, ..Command::new(self.bench.name(name)?, RUN, action) };
        let answer = self.store.apply("c", &[command]).await?.pop();
        answer.ok_or_else(|| Violation("a command has no answer".into()))
    }

    /// The commands that the next poll reports for this law's runs.
    async fn reported(&self, again: bool) -> Checked<Vec<(RunCommand, u64)>> {
        let commands =
            self.store.poll("a", "", &Poll { again, ..Poll::default() }, &[]).await?.commands;
        let own = commands
            .iter()
            .filter(|it| it.name.as_str().starts_with(self.bench.work.kind.as_str()));
        Ok(own.filter_map(|it| command_of(&it.action).zip(it.version)).collect())
    }
}
