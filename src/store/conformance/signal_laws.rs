//! The laws of the signals that pass from a run to the next.

use uuid::Uuid;

use super::laws::{Checked, RUN, checkpoint, expect};
use super::row_laws::{CANCEL, Case, HOUR};
use crate::rules::ids::Name;
use crate::store::{
    Action, Answer, Change, Claim, Command, End, Held, MAX_INBOX_BYTES, Sleep, Status, Store,
    StoredSignal, Write,
};

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    unread_signals_are_forwarded_while_runs_read_them(&case("forward")?).await?;
    cancel_drops_only_earlier_signals(&case("dropped")?).await?;
    other_signal_reports_its_sleeper(&case("unawaited")?).await?;
    full_inbox_takes_another_name(&case("reserve")?).await
}

fn signal(id: i64, name: &str, len: usize) -> Checked<StoredSignal> {
    Ok(StoredSignal::new(id, Name::new(name)?, vec![0; len].into()))
}

/// The task `t` of a case, whichever run it has.
struct Runs<'a>(&'a Case<'a>, Name);

impl Runs<'_> {
    async fn run(&self) -> Checked<Uuid> {
        Ok(self.0.store.describe(&self.1).await?.map_or(RUN, |it| it.run))
    }

    async fn apply(&self, action: Action) -> Checked {
        let command = Command::new(self.1.clone(), self.run().await?, action);
        Ok(self.0.store.apply("a", &[command]).await.map(drop)?)
    }

    async fn forward(&self, id: i64) -> Checked {
        let (signal, next) = (signal(id, "s", 1)?, self.0.bench.work.clone());
        self.apply(Action::Forward { signal, next }).await
    }

    async fn unread(&self) -> Checked<Vec<i64>> {
        let unread = self.0.store.signals(&self.1, self.run().await?, &[]).await?;
        Ok(unread.iter().map(|signal| signal.id).collect())
    }

    async fn write(&self, change: Change) -> Checked<Option<Answer>> {
        let write = Write { name: self.1.clone(), run: self.run().await?, change };
        Ok(self.0.bench.store.write("a", "", &[write]).await?.answers.pop())
    }

    async fn claim(&self) -> Checked<Held> {
        let work = self.0.bench.work.clone();
        let claim = Claim { work, lease: 1, over: None, offer: None, fresh: true, revives: false };
        match self.write(Change::Claim(claim)).await? {
            Some(Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _)) => {
                Ok(Held { lease: 1, epoch })
            }
            other => Err(super::Violation(format!("a claim was refused: {other:?}"))),
        }
    }

    /// Ends the run, and returns the number of signals that the next polls report as unread.
    async fn end(&self, held: Held, end: End, last_reads: &[i64]) -> Checked<usize> {
        self.apply(Action::LastReads { held, ids: last_reads.to_vec() }).await?;
        self.write(Change::End { held: Some(held), end, checkpoint: None, retention: HOUR })
            .await?;
        let reports = [self.0.assign(0).await?.unread, self.0.assign(0).await?.unread].concat();
        Ok(reports.iter().filter(|it| it.name == self.1).map(|it| it.signals).sum())
    }
}

async fn unread_signals_are_forwarded_while_runs_read_them(case: &Case<'_>) -> Checked {
    let (task, done) = (Runs(case, case.bench.name("t")?), End::Finished("out".into()));
    for id in [1, 3, 2, 1] {
        task.forward(id).await?;
    }
    task.apply(Action::Signal(signal(9, "s", 1)?)).await?;
    expect("a forwarded signal starts a run", task.unread().await?, vec![1, 3, 2, 9])?;
    let held = task.claim().await?;
    task.apply(Action::LastReads { held: Held { lease: 7, ..held }, ids: vec![3] }).await?;
    expect("an ordinary signal is reported", task.end(held, done.clone(), &[1]).await?, 1)?;
    task.forward(1).await?;
    expect("the next run gets the rest, and no repeat", task.unread().await?, vec![3, 2])?;
    let held = task.claim().await?;
    expect("a failure loses nothing", task.end(held, End::Failed("no".into()), &[3]).await?, 0)?;
    expect("a run that has read is followed", task.unread().await?, vec![2])?;
    let held = task.claim().await?;
    expect("a signal that starts no run is reported", task.end(held, done, &[]).await?, 1)?;
    task.forward(3).await?;
    let law = "neither a run that reads nothing nor a repeat starts a run";
    expect(law, case.status("t").await?, Some(Status::Finished))?;
    task.forward(4).await?;
    expect("a new signal replaces an ended run", case.status("t").await?, Some(Status::Ready))?;
    expect("the next run gets the older signal first", task.unread().await?, vec![2, 4])
}

async fn cancel_drops_only_earlier_signals(case: &Case<'_>) -> Checked {
    let task = Runs(case, case.bench.name("t")?);
    task.forward(1).await?;
    let held = task.claim().await?;
    task.forward(2).await?;
    task.apply(CANCEL).await?;
    task.forward(3).await?;
    expect("a cancelled run sees no later signal", task.unread().await?, vec![1, 2])?;
    expect("dropped signals are reported", task.end(held, End::Cancelled, &[]).await?, 2)?;
    expect("a later signal starts the next run", case.status("t").await?, Some(Status::Ready))?;
    expect("the next run gets only the later signal", task.unread().await?, vec![3])
}

async fn other_signal_reports_its_sleeper(case: &Case<'_>) -> Checked {
    let sleep = Sleep::new(case.claim("t").await?, checkpoint(1), HOUR);
    case.apply("t", Action::Sleep(sleep)).await?;
    case.apply("t", Action::Signal(signal(1, "s", 1)?)).await?;
    let assigned = case.assign(9).await?;
    expect("another signal does not end a sleep", assigned.runs, vec![])?;
    expect("a poll reports that signal", assigned.unawaited, vec![case.bench.name("t")?])?;
    case.apply("t", Action::Recheck).await?;
    case.expect_taken("a recheck ends any sleep", 9, &["t"]).await
}

async fn full_inbox_takes_another_name(case: &Case<'_>) -> Checked {
    const SIZE: usize = 32 << 10;
    case.claim("t").await?;
    for id in 0..MAX_INBOX_BYTES / SIZE {
        case.apply("t", Action::Signal(signal(id as i64, "noise", SIZE)?)).await?;
    }
    for (id, is_refused) in [(-1, false), (-2, true)] {
        let answer = case.apply("t", Action::Signal(signal(id, "go", SIZE)?)).await?;
        expect(
            "a full inbox takes one signal of another name",
            answer == Answer::InboxFull,
            is_refused,
        )?;
    }
    Ok(())
}
