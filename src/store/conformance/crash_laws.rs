//! The laws of crashes and quarantines: revisions and waits.

use super::laws::{Checked, RUN, expect, keep};
use super::row_laws::Case;
use crate::store::{Action, Answer, Held, MAX_DEATHS, Poll, Status, Store, Write, Written};

pub(super) async fn check(store: &dyn Store) -> Checked {
    let task = |kind| Case::new(store, kind).map(|case| Crashing { case, lives: 0 });
    let mut probe = task("suspect")?;
    probe.crash("old", 2).await?;
    expect("two crashes make a suspect", probe.start("old").await?.suspects.len(), 1)?;
    another_revision_ends_a_quarantine(task("revision")?).await?;
    fix_after_the_last_crash_is_not_quarantined(task("fix")?).await?;
    quarantine_without_a_revision_outlasts_the_upgrade(task("unnamed")?).await?;
    another_revision_ends_no_pause(task("pause-first")?, true).await?;
    another_revision_ends_no_pause(task("pause-last")?, false).await?;
    wait_for_a_turn_keeps_the_count(task("turns")?).await?;
    crash_during_a_wait_does_not_count(task("waits")?).await
}

async fn another_revision_ends_a_quarantine(mut task: Crashing<'_>) -> Checked {
    for revision in ["old", "new"] {
        task.crash(revision, MAX_DEATHS).await?;
        task.expect("crashes quarantine each revision", revision, Status::Quarantined).await?;
    }
    task.expect("two bad revisions do not free each other", "old", Status::Quarantined).await?;
    let held = task.run("fixed").await?;
    task.case.bench.write(&task.session(), "t", keep(held, 1)).await?;
    task.case.apply("t", Action::Quarantine("poison".into())).await?;
    task.expect("a cluster's quarantine outlasts it", "fixed", Status::Quarantined).await?;
    task.expect("a checkpoint clears the earlier revisions", "old", Status::Active).await
}

async fn fix_after_the_last_crash_is_not_quarantined(mut task: Crashing<'_>) -> Checked {
    task.crash("old", MAX_DEATHS).await?;
    task.expect("crashes count against the revision that crashed", "new", Status::Active).await
}

async fn quarantine_without_a_revision_outlasts_the_upgrade(mut task: Crashing<'_>) -> Checked {
    task.crash("", 1).await?;
    task.case.apply("t", Action::Quarantine("poison".into())).await?;
    task.expect("an upgrade ends no quarantine", "upgraded", Status::Quarantined).await?;
    task.expect("the next revision ends it", "fixed", Status::Active).await
}

async fn another_revision_ends_no_pause(mut task: Crashing<'_>, is_first: bool) -> Checked {
    task.crash("old", 1).await?;
    let mut actions = [Action::Quarantine("poison".into()), Action::Pause];
    actions.rotate_left(is_first.into());
    for action in actions {
        task.case.apply("t", action).await?;
    }
    task.expect("a new revision ends no pause", "new", Status::Paused).await
}

async fn crash_during_a_wait_does_not_count(mut task: Crashing<'_>) -> Checked {
    for (lives, reports) in [(2 * MAX_DEATHS, &[true][..]), (MAX_DEATHS, &[true, false])] {
        for _ in 0..lives {
            let held = task.run("old").await?;
            for &is_waiting in reports {
                let answer = task
                    .case
                    .apply_as(&task.session(), "t", Action::Waiting { held, is_waiting })
                    .await?;
                expect("the holder may report a wait", answer, Answer::Holds(held.epoch))?;
            }
        }
    }
    task.expect("a crash after a wait counts", "old", Status::Quarantined).await
}

async fn wait_for_a_turn_keeps_the_count(mut task: Crashing<'_>) -> Checked {
    task.crash("old", 2).await?;
    task.case.store.poll(&task.session(), "", &Poll { beat: true, ..Poll::default() }, &[]).await?;
    for (crashes, gets_turn) in [(2, false), (2, true), (3, false)] {
        let Written { answers, suspects } = task.start("old").await?;
        let ([Answer::HoldsFrom(epoch, _)], [(_, suspect)]) = (&answers[..], &suspects[..]) else {
            return expect("the claim of a suspect is granted, and names it", false, true);
        };
        expect("only a crash during a turn counts", suspect.crashes, crashes)?;
        expect("an eviction measures the lifetime", suspect.lived.is_some(), true)?;
        let held = Held { lease: 1, epoch: *epoch };
        let work = gets_turn.then_some(Action::Waiting { held, is_waiting: false });
        for action in [Action::AwaitTurn(held)].into_iter().chain(work) {
            task.case.apply_as(&task.session(), "t", action).await?;
        }
    }
    Ok(())
}

/// A task whose clusters crash, one after the other.
struct Crashing<'a> {
    case: Case<'a>,
    lives: u32,
}

impl Crashing<'_> {
    fn session(&self) -> String {
        format!("{}/{}", self.case.bench.work.kind, self.lives)
    }

    /// Crashes the last cluster, and claims the task for a new one.
    async fn start(&mut self, revision: &str) -> Checked<Written> {
        let evict = Poll { evict: vec![self.session()], ..Poll::default() };
        self.case.store.poll("a", "", &evict, &[]).await?;
        self.lives += 1;
        let write =
            Write { name: self.case.bench.name("t")?, run: RUN, change: self.case.fresh_claim() };
        Ok(self.case.store.write(&self.session(), revision, &[write]).await?)
    }

    async fn run(&mut self, revision: &str) -> Checked<Held> {
        match self.start(revision).await?.answers.pop() {
            Some(Answer::HoldsFrom(epoch, _)) => Ok(Held { lease: 1, epoch }),
            other => Err(super::Violation(format!(
                "the claim of {} must succeed, but got {other:?}",
                self.session()
            ))),
        }
    }

    async fn crash(&mut self, revision: &str, times: u32) -> Checked {
        for _ in 0..times {
            self.run(revision).await?;
        }
        Ok(())
    }

    async fn expect(&mut self, law: &str, revision: &str, status: Status) -> Checked {
        self.start(revision).await?;
        expect(law, self.case.status("t").await?, Some(status))
    }
}
