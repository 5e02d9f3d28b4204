//! The laws of sleeps, children, cancels, follow-ups, retries and signals, stated without the model.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::Violation;
use super::laws::{Bench, Checked, RUN, checkpoint, end, expect, keep};
use crate::rules::ids::Name;
use crate::store::{
    Action, Answer, Change, Claim, Command, End, Enqueue, Held, MAX_DEATHS, MAX_INBOX_BYTES,
    MAX_PAYLOAD, Offer, Poll, Polled, Sleep, Stage, Status, Store, StoredSignal, Work,
};

pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const CANCEL: Action = Action::Cancel { retention: HOUR };

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    sleeper_keeps_its_limit_and_wakes_first(&case("sleep")?).await?;
    full_session_gets_only_due_sleepers(&case("full")?).await?;
    children_come_first_and_outlive_their_retention(&case("children")?).await?;
    cancellation_reaches_attached_descendants(&case("cancel")?).await?;
    follow_up_starts_after_the_end(&case("follow")?).await?;
    retry_waits_for_the_limit(&case("retry")?).await?;
    poison_task_is_quarantined(&case("poison")?).await?;
    super::crash_laws::check(store).await?;
    repeated_claim_gets_the_same_answer(&case("repeat")?).await?;
    signal_reaches_its_assignee_or_wakes_its_sleeper(&case("signal")?).await?;
    inbox_is_bounded(&case("inbox")?).await?;
    super::signal_laws::check(store).await?;
    large_arguments_are_read_separately(&case("large")?).await
}

fn signal(id: i64, name: &str, len: usize) -> Checked<Action> {
    Ok(Action::Signal(StoredSignal::new(id, Name::new(name)?, vec![0; len].into())))
}

async fn signal_reaches_its_assignee_or_wakes_its_sleeper(case: &Case<'_>) -> Checked {
    let signals = vec![Name::new("go")?];
    let sleep = |held| {
        Action::Sleep(Sleep { signals: signals.clone(), ..Sleep::new(held, checkpoint(1), HOUR) })
    };
    let held = case.claim("t").await?;
    case.apply("t", signal(1, "other", 1)?).await?;
    let law = "the keeper learns of a signal once";
    expect(law, case.assign(9).await?.signalled, vec![case.bench.name("t")?])?;
    expect(law, case.assign(9).await?.signalled, vec![])?;
    case.apply("t", sleep(held)).await?;
    case.apply("t", signal(2, "other", 1)?).await?;
    case.expect_taken("another signal ends no sleep", 9, &[]).await?;
    case.apply("t", signal(3, "go", 1)?).await?;
    case.expect_taken("the awaited signal ends a sleep", 9, &["t"]).await?;
    let held = case.claim("t").await?;
    case.apply("t", sleep(held)).await?;
    case.expect_taken("a signal that came before the sleep ends it", 9, &["t"]).await
}

async fn inbox_is_bounded(case: &Case<'_>) -> Checked {
    const SIZE: usize = 32 << 10;
    let (stored, fit) = (case.enqueue("t", &Enqueue::default()).await?, MAX_INBOX_BYTES / SIZE);
    for id in 0..fit as i64 {
        expect(
            "a queued run takes signals",
            &case.apply("t", signal(id, "s", SIZE)?).await?,
            &stored,
        )?;
    }
    expect("a full inbox refuses", case.apply("t", signal(-1, "s", 1)?).await?, Answer::InboxFull)?;
    case.apply("t", Action::Consume(vec![0])).await?;
    for id in [0, -1, -1] {
        expect(
            "a consumed signal makes room",
            &case.apply("t", signal(id, "s", SIZE)?).await?,
            &stored,
        )?;
    }
    let known = Vec::from_iter(2..fit as i64);
    let unread = case.store.signals(&case.bench.name("t")?, RUN, &known).await?;
    expect("a repeated signal is ignored", unread.iter().map(|it| it.id).collect(), vec![1, -1])
}

async fn repeated_claim_gets_the_same_answer(case: &Case<'_>) -> Checked {
    for (name, writer, is_accepted) in [("moved", "a", true), ("refused", "c", false)] {
        let held = case.claim(name).await?;
        case.bench.write("a", name, keep(held, 1)).await?;
        let offer = Some(Offer { writer: Some(writer.into()), lease: 1, seq: 2 });
        let (work, over) = (case.bench.work.clone(), Some("a".into()));
        let claim = Claim { work, lease: 2, over, offer, fresh: false, revives: false };
        for _ in 0..2 {
            let answer = case.bench.write("b", name, Change::Claim(claim.clone())).await?;
            let law = "only the last owner's checkpoint is accepted, also in a repeated claim";
            expect(law, matches!(answer, Answer::Holds(_)), is_accepted)?;
        }
    }
    Ok(())
}

async fn sleeper_keeps_its_limit_and_wakes_first(case: &Case<'_>) -> Checked {
    let limited = Enqueue::default().limit("sleep/key", 1)?;
    case.enqueue("t", &limited).await?;
    case.enqueue("behind", &limited).await?;
    case.expect_taken("a limit holds", 9, &["t"]).await?;
    let held = case.claim("t").await?;
    let sleep = Action::Sleep(Sleep { listens: true, ..Sleep::new(held, checkpoint(3), HOUR) });
    for _ in 0..2 {
        expect(
            "a sleep can be repeated",
            case.apply("t", sleep.clone()).await?,
            Answer::Holds(held.epoch),
        )?;
    }
    let polled = case.assign(9).await?;
    expect("a sleeper counts against its limit", polled.runs, vec![])?;
    expect("a poll names the next wake time", polled.next.is_some_and(|next| next <= HOUR), true)?;
    case.enqueue("urgent", &Enqueue::default().priority(9)).await?;
    case.apply("t", Action::Wake).await?;
    case.expect_taken("a sleeper wakes before new runs start", 1, &["t"]).await?;
    let Answer::HoldsFrom(epoch, state) = case.bench.write("a", "t", case.fresh_claim()).await?
    else {
        return Err(Violation("a claim after a sleep must succeed, but was refused".into()));
    };
    expect("a sleeper resumes from its checkpoint", state, Some(checkpoint(3)))?;
    expect("a claim after a sleep gets a new epoch", epoch > held.epoch, true)?;
    case.apply("t", sleep).await?;
    expect("a delayed sleep changes nothing", case.status("t").await?, Some(Status::Active))
}

async fn full_session_gets_only_due_sleepers(case: &Case<'_>) -> Checked {
    for (name, delay) in [("due", Duration::ZERO), ("later", HOUR)] {
        case.enqueue(name, &Enqueue::default()).await?;
        let sleep = Sleep::new(case.claim(name).await?, checkpoint(1), delay);
        case.apply(name, Action::Sleep(sleep)).await?;
    }
    case.enqueue("new", &Enqueue::default()).await?;
    let (assigned, due) = (case.assign(0).await?, vec![case.bench.name("due")?]);
    let names: Vec<_> = assigned.runs.into_iter().map(|(name, ..)| name).collect();
    expect("a full session gets only due sleepers", names, due.clone())?;
    expect("a woken run is marked", assigned.woken, due)?;
    expect("a full session learns the next wake time", assigned.next.is_some(), true)
}

async fn children_come_first_and_outlive_their_retention(case: &Case<'_>) -> Checked {
    let (child, grandchild) = ("p~0000000a/c", "p~0000000a/c+0000000a/g");
    let (plain, urgent) = (Enqueue::default(), Enqueue::default().priority(5));
    case.enqueue("p", &urgent).await?;
    let parent = case.claim("p").await?;
    for (name, how) in [("other", &urgent), (child, &plain), (grandchild, &plain)] {
        case.enqueue(name, how).await?;
    }
    case.expect_taken("more ancestors come first", 9, &[grandchild, child, "other"]).await?;
    case.bench.write("a", child, end(case.claim(child).await?)).await?;
    for (parent_fails, law) in [(false, "a living parent"), (true, "a failed parent")] {
        if parent_fails {
            case.bench.write("a", "p", failure(parent)).await?;
        }
        case.store.poll("a", "", &Poll { beat: true, ..Poll::default() }, &[]).await?;
        expect(
            &format!("{law} keeps its child's result"),
            case.status(child).await?,
            Some(Status::Finished),
        )?;
    }
    Ok(())
}

async fn cancellation_reaches_attached_descendants(case: &Case<'_>) -> Checked {
    let (running, queued, detached) = ("p~0000000a/r", "p~0000000a/r~0000000a/q", "p+0000000a/d");
    let (parent, late) = (case.claim("p").await?, "p~0000000a/late");
    case.claim(running).await?;
    case.enqueue(queued, &Enqueue::default()).await?;
    case.enqueue(detached, &Enqueue::default()).await?;
    case.apply("p", CANCEL).await?;
    expect("a held run finishes its step", case.status("p").await?, Some(Status::Cancelling))?;
    let notice = vec![(case.bench.name(running)?, RUN)];
    expect("a keeper learns of a cancellation", case.assign(0).await?.cancelled, notice)?;
    expect("a cancellation is reported once", case.assign(0).await?.cancelled, vec![])?;
    case.enqueue(late, &Enqueue::default()).await?;
    for name in [running, queued, late] {
        expect("a descendant is cancelled", case.status(name).await?, Some(Status::Cancelled))?;
    }
    case.expect_taken("a detached child is not cancelled", 9, &[detached]).await?;

    case.enqueue_next("p", Enqueue::default().again()).await?;
    let release = Change::Keep { held: parent, checkpoint: None, release: true };
    let cancelled = Answer::Ended(End::Cancelled, None);
    expect(
        "a release completes a cancellation",
        case.bench.write("a", "p", release).await?,
        cancelled,
    )?;
    case.expect_taken("a start after a cancellation follows it", 9, &["p"]).await?;
    case.enqueue("p~0000000a/later", &Enqueue::default()).await?;
    case.expect_taken("a replaced, cancelled run starts no children", 9, &[]).await
}

async fn follow_up_starts_after_the_end(case: &Case<'_>) -> Checked {
    let follow_up = Enqueue::default().follow_up();
    case.enqueue("t", &follow_up).await?;
    expect("a waiting run is joined", case.enqueue_next("t", follow_up.clone()).await?, RUN)?;
    let held = case.claim("t").await?;
    let next = case.enqueue_next("t", follow_up.clone()).await?;
    expect("a follow-up has a greater id", next > RUN, true)?;
    expect("a follow-up is joined", case.enqueue_next("t", follow_up.clone()).await?, next)?;
    case.expect_taken("a follow-up waits for the end", 9, &[]).await?;
    let ended = case.bench.write("a", "t", end(held)).await?;
    let runs = case.assign(9).await?.runs;
    expect("a follow-up starts after the end", runs.first().map(|run| run.1), Some(next))?;
    expect("a repeated end stands", case.bench.write("a", "t", end(held)).await?, ended)?;

    let held = case.claim("u").await?;
    let next = case.enqueue_next("u", follow_up).await?;
    case.store.apply("a", &[Command::new(case.bench.name("u")?, next, CANCEL)]).await?;
    case.bench.write("a", "u", end(held)).await?;
    case.expect_taken("a follow-up can be cancelled", 9, &[]).await
}

async fn retry_waits_for_the_limit(case: &Case<'_>) -> Checked {
    let limited = Enqueue::default().limit("retry/key", 1)?;
    case.enqueue("t", &limited).await?;
    case.enqueue("other", &limited).await?;
    let held = case.claim("t").await?;
    case.bench.write("a", "t", keep(held, 7)).await?;
    case.bench.write("a", "t", failure(held)).await?;
    case.expect_taken("a failure frees a slot", 9, &["other"]).await?;
    case.apply("t", Action::Retry).await?;
    case.expect_taken("a retry waits for its limit", 9, &[]).await?;
    case.apply("other", CANCEL).await?;
    expect("a retry is marked", case.assign(9).await?.retried, vec![case.bench.name("t")?])?;
    let claimed = case.bench.write("b", "t", case.fresh_claim()).await?;
    let has_state = matches!(claimed, Answer::HoldsFrom(_, state) if state == Some(checkpoint(7)));
    expect("a retry resumes from its checkpoint", has_state, true)
}

async fn poison_task_is_quarantined(case: &Case<'_>) -> Checked {
    for life in 0..=MAX_DEATHS {
        let session = format!("poison/{life}");
        case.bench.write(&session, "t", case.fresh_claim()).await?;
        case.store.poll("a", "", &Poll { evict: vec![session], ..Poll::default() }, &[]).await?;
    }
    let summary = case.store.describe(&case.bench.name("t")?).await?;
    let found = summary.map(|summary| (summary.status, summary.note.is_empty()));
    expect("crashes quarantine a run, with a note", found, Some((Status::Quarantined, false)))?;
    case.claim("t").await?;
    expect("a claim ends the quarantine", case.status("t").await?, Some(Status::Active))
}

async fn large_arguments_are_read_separately(case: &Case<'_>) -> Checked {
    let large = Bytes::from(vec![7; MAX_PAYLOAD]);
    let work = Work { args: large.clone(), ..case.bench.work.clone() };
    case.bench.write("a", "t", Change::Enqueue(work.clone(), Enqueue::default())).await?;
    let runs = case.assign(9).await?.runs;
    expect(
        "an assignment omits large arguments",
        runs.first().map(|run| run.2.args.len()),
        Some(0),
    )?;
    let (held, end) = (Some(case.claim("t").await?), End::Finished(large));
    let change = Change::End { held, end: end.clone(), checkpoint: None, retention: HOUR };
    case.bench.write("a", "t", change).await?;
    let record = case.store.read(&case.bench.name("t")?).await?;
    let is_whole = record.is_some_and(|it| it.work == work && it.stage == Stage::Ended(end));
    expect("large arguments and outputs are kept", is_whole, true)
}

pub(super) fn failure(held: Held) -> Change {
    Change::End {
        held: Some(held),
        end: End::Failed("no".into()),
        checkpoint: None,
        retention: HOUR,
    }
}

/// The store of one law. The session is always `a`.
pub(super) struct Case<'a> {
    pub(super) bench: Bench<'a>,
    pub(super) store: &'a dyn Store,
}

impl<'a> Case<'a> {
    pub(super) fn new(store: &'a dyn Store, kind: &str) -> Checked<Self> {
        Ok(Self { bench: Bench::new(store, kind)?, store })
    }

    pub(super) async fn enqueue(&self, name: &str, how: &Enqueue) -> Checked<Answer> {
        self.bench.write("a", name, Change::Enqueue(self.bench.work.clone(), how.clone())).await
    }

    /// Enqueues another run from a node whose clock is behind, and returns the answer's id.
    pub(super) async fn enqueue_next(&self, name: &str, how: Enqueue) -> Checked<Uuid> {
        let change = Change::Enqueue(self.bench.work.clone(), how);
        match self.bench.write_to("a", name, Uuid::from_u128(0xb), change).await? {
            Answer::Run(run, _) => Ok(run),
            other => Err(Violation(format!("an enqueue must name a run: found {other:?}"))),
        }
    }

    pub(super) async fn claim(&self, name: &str) -> Checked<Held> {
        let held = self.bench.claim("a", name, None).await?;
        held.ok_or_else(|| Violation(format!("the claim of {name} must succeed, but was refused")))
    }

    pub(super) fn fresh_claim(&self) -> Change {
        match self.bench.claiming(None) {
            Change::Claim(claim) => Change::Claim(Claim { fresh: true, ..claim }),
            other => other,
        }
    }

    pub(super) async fn apply(&self, name: &str, action: Action) -> Checked<Answer> {
        self.apply_as("a", name, action).await
    }

    pub(super) async fn apply_as(
        &self,
        session: &str,
        name: &str,
        action: Action,
    ) -> Checked<Answer> {
        let command = Command::new(self.bench.name(name)?, RUN, action);
        let answer = self.store.apply(session, &[command]).await?.pop();
        answer.ok_or_else(|| Violation("a command has no answer".into()))
    }

    pub(super) async fn assign(&self, capacity: usize) -> Checked<Polled> {
        let kinds = vec![(self.bench.work.kind.clone(), capacity)];
        let mut assigned = self
            .store
            .poll("a", "", &Poll { room: capacity, kinds, ..Poll::default() }, &[])
            .await?;
        assigned
            .cancelled
            .retain(|(name, _)| name.as_str().starts_with(self.bench.work.kind.as_str()));
        Ok(assigned)
    }

    pub(super) async fn expect_taken(&self, law: &str, capacity: usize, names: &[&str]) -> Checked {
        let taken = self.assign(capacity).await?.runs.into_iter().map(|(name, ..)| name);
        let names: Checked<Vec<_>> = names.iter().map(|name| self.bench.name(name)).collect();
        expect(law, taken.collect(), names?)
    }

    pub(super) async fn status(&self, name: &str) -> Checked<Option<Status>> {
        Ok(self.store.describe(&self.bench.name(name)?).await?.map(|summary| summary.status))
    }
}
