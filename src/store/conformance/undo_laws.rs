//! The laws of runs with undos.

use super::Violation;
use super::laws::{Checked, RUN, expect};
use super::row_laws::{CANCEL, Case, HOUR};
use crate::checkpoint::envelope;
use crate::rules::branch::{Header, Position};
use crate::rules::controls::{ControlChange, Target};
use crate::rules::ids::{NodeId, RunId, SessionId};
use crate::store::UndoStage::{self, Begun, Done, Pending};
use crate::store::{
    Action, Answer, Change, Checkpoint, Command, End, Enqueue, Filter, Held, Poll, Sleep, State,
    Status, Store,
};

const SKIP: Action = Action::CancelWithoutUndo { retention: HOUR };

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    only_the_holder_ends_a_cancelled_run(&case("undo-held")?).await?;
    cancel_reaches_every_stage(&case("undo-stages")?).await?;
    run_that_undoes_by_itself_fails_and_keeps_its_follow_up(&case("undo-own")?).await?;
    failure_stays_until_it_is_undone_or_given_up(&case("undo-failed")?).await
}

async fn only_the_holder_ends_a_cancelled_run(case: &Case<'_>) -> Checked {
    let held = case.claim("t").await?;
    case.apply("t", CANCEL).await?;
    let failure = case.end("t", held, End::Failed("no".into()), Pending).await?;
    expect("a failure does not end the undos", failure, Answer::Holds(held.epoch))?;
    case.bench.write("a", "t", Change::Keep { held, checkpoint: None, release: true }).await?;
    let gossiped =
        Change::End { held: None, end: End::Cancelled, checkpoint: None, retention: HOUR };
    case.bench.write("old", "t", gossiped).await?;
    case.apply("t", Action::Pause).await?;
    case.expect_undoing("only its holder ends a run with undos", "t").await?;
    case.expect_taken("a run that has ended in gossip starts again", 9, &["t"]).await?;
    case.enqueue_next("t", Enqueue::default().again()).await?;
    case.expect_taken("a new run waits for the undos", 9, &[]).await?;
    let held = case.claim("t").await?;
    let resume = Command::new(case.bench.name("t")?, RUN, Action::Resume);
    case.store.apply("c", &[Command { version: Some(1 << 60), ..resume }]).await?;
    let commands = case.assign(0).await?.commands;
    let is_cancel = |it: &Command| it.run == RUN && matches!(it.action, Action::Cancel { .. });
    expect("a resume repeats the cancel", commands.iter().any(is_cancel), true)?;
    let end = case.end("t", held, End::Cancelled, Done).await?;
    expect("the holder ends the run", end, Answer::Ended(End::Cancelled, None))?;
    case.expect_taken("the new run follows", 9, &["t"]).await
}

async fn cancel_reaches_every_stage(case: &Case<'_>) -> Checked {
    let names = ["p~0000000a/asleep", "p~0000000a/failed", "p~0000000a/late", "p~0000000a/retried"];
    let [asleep, failed, late, retried] = names;
    case.claim("p").await?;
    let sleep =
        |held| Ok::<_, Violation>(Action::Sleep(Sleep::new(held, case.state(Pending)?, HOUR)));
    case.apply(asleep, sleep(case.claim(asleep).await?)?).await?;
    for name in [failed, retried] {
        case.end(name, case.claim(name).await?, End::Failed("no".into()), Pending).await?;
    }
    case.apply(retried, Action::Retry).await?;
    let held = case.claim(late).await?;
    case.keep(late, held, Pending).await?;
    case.apply("p", CANCEL).await?;
    case.apply(late, sleep(held)?).await?;
    for name in names {
        case.expect_undoing("an ancestor's cancel leaves the undos to a node", name).await?;
    }
    let kind = || Target::Kind(case.bench.work.kind.clone());
    case.store.control(&ControlChange::Pause(kind(), String::new())).await?;
    let mut taken: Vec<_> = case.assign(9).await?.runs.into_iter().map(|it| it.0).collect();
    case.store.control(&ControlChange::Resume(kind())).await?;
    taken.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    let all: Checked<Vec<_>> = names.iter().map(|name| case.bench.name(name)).collect();
    expect("the undos of a paused kind are assigned", taken, all?)
}

async fn run_that_undoes_by_itself_fails_and_keeps_its_follow_up(case: &Case<'_>) -> Checked {
    let held = case.claim("t").await?;
    case.enqueue_next("t", Enqueue { follow_up: true, ..Enqueue::default() }).await?;
    case.keep("t", held, Begun).await?;
    case.expect_undoing("a run that undoes its work is cancelling", "t").await?;
    let failed = End::Failed("no".into());
    let end = case.end("t", held, failed.clone(), Done).await?;
    expect("an undone run can fail", end, Answer::Ended(failed, None))?;
    case.expect_taken("the follow-up starts", 9, &["t"]).await
}

async fn failure_stays_until_it_is_undone_or_given_up(case: &Case<'_>) -> Checked {
    for (name, stage) in
        [("filter", Pending), ("rerun", Pending), ("skip", Pending), ("done", Done)]
    {
        let (held, checkpoint) = (Some(case.claim(name).await?), Some(case.state(stage)?));
        let retention = if stage == Done { HOUR } else { Default::default() };
        let end = Change::End { held, end: End::Failed("no".into()), checkpoint, retention };
        case.bench.write("a", name, end).await?;
    }
    case.store.poll("a", "", &Poll { beat: true, ..Poll::default() }, &[]).await?;
    let (kinds, states) = (vec![case.bench.work.kind.clone()], vec![State::Failed]);
    let filter =
        Filter { kinds, states, failed_only_with_undos: true, limit: 9, ..Filter::default() };
    let failures = case.store.list(&filter).await?.runs;
    expect("a failure with undos does not expire", failures.len(), 3)?;
    let dismissed = case.store.dismiss(&failures).await?.changed;
    expect("a failure with undos is not dismissed", dismissed, 0)?;
    case.apply("skip", SKIP).await?;
    expect("the undos can be skipped", case.status("skip").await?, Some(Status::Cancelled))?;
    case.enqueue_next("rerun", Enqueue::default().again()).await?;
    case.assign(0).await?;
    case.expect_undoing("a new run has a failure undone first", "rerun").await?;
    expect(
        "a filter finds the failure",
        case.store.command_all(&filter, &CANCEL).await?.changed,
        1,
    )?;
    case.expect_undoing("a cancel by filter undoes a failure", "filter").await?;
    case.apply("done", CANCEL).await?;
    expect("an undone failure stays", case.status("done").await?, Some(Status::Failed))
}

impl Case<'_> {
    fn state(&self, stage: UndoStage) -> Checked<Checkpoint> {
        let header = Header {
            name: self.bench.name("t")?,
            run: RunId { number: 1, uuid: RUN },
            kind: self.bench.work.kind.clone(),
            position: Position::default(),
            writer: SessionId::new(NodeId::new("a")?, RUN),
            lineage: Vec::new(),
            state_version: stage.version(),
            revision: String::new(),
            wall_ms: 0,
            len: 0,
            hash: Header::hash_of(&[]),
            progress: None,
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            trail: None,
            children: None,
            more_handled: None,
            declared: None,
            failure: None,
            attachment: None,
        };
        let bytes = envelope::encode(&header, &[]).map_err(|error| Violation(error.to_string()))?;
        Ok(Checkpoint { seq: 1, bytes: bytes.into() })
    }

    async fn keep(&self, name: &str, held: Held, stage: UndoStage) -> Checked<Answer> {
        let checkpoint = Some(self.state(stage)?);
        self.bench.write("a", name, Change::Keep { held, checkpoint, release: false }).await
    }

    async fn end(&self, name: &str, held: Held, end: End, stage: UndoStage) -> Checked<Answer> {
        let (held, checkpoint) = (Some(held), Some(self.state(stage)?));
        self.bench.write("a", name, Change::End { held, end, checkpoint, retention: HOUR }).await
    }

    async fn expect_undoing(&self, law: &str, name: &str) -> Checked {
        let row = self.store.describe(&self.bench.name(name)?).await?;
        let found = row.map(|it| (it.run, it.is_undoing, it.status != Status::Paused));
        expect(law, found, Some((RUN, true, true)))
    }
}
