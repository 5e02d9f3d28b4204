//! The laws of pauses, rates, bulk commands, dismissals, times and samples.

use std::time::Duration;

use uuid::Uuid;

use super::laws::{Checked, checkpoint, expect, keep};
use super::row_laws::{CANCEL, Case, HOUR, failure};
use crate::clock::{Clock, SystemClock};
use crate::rules::controls::{ControlChange, Controls, Target};
use crate::rules::rates::{Permits, Rate};
use crate::store::{
    Action, Applied, Enqueue, Filter, Order, Poll, Sample, Sleep, Stats, Status, Store, Summary,
};

const HOURLY: Rate = Rate::new(1, HOUR);

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    paused_kind_gives_only_orphans(&case("paused")?).await?;
    pause_and_rate_of_a_key_delay_only_its_runs(&case("keyed")?).await?;
    turns_are_an_interval_apart(&case("turns")?).await?;
    bulk_cancellation_is_a_whole_cancellation(&case("bulk")?).await?;
    dismissal_lasts_until_the_next_end(&case("dismiss")?).await?;
    retry_from_replaces_the_checkpoint_once(&case("rewind")?).await?;
    time_of_a_run_is_its_end(&case("time")?).await?;
    samples_are_summed_and_expire(&case("samples")?).await?;
    expect("removed controls are gone", store.controls().await?.1, Controls::default())
}

async fn paused_kind_gives_only_orphans(case: &Case<'_>) -> Checked {
    let (kind, store) = (&case.bench.work.kind, case.store);
    let sleep = Sleep::new(case.claim("sleeper").await?, checkpoint(1), Duration::ZERO);
    case.apply("sleeper", Action::Sleep(sleep)).await?;
    case.bench.claim("gone", "orphan", None).await?;
    case.enqueue("new", &Enqueue::default()).await?;
    let before =
        store.poll("a", "", &Poll { evict: vec!["gone".into()], ..Poll::default() }, &[]).await?;
    store.control(&ControlChange::Pause(Target::Kind(kind.clone()), "it's down".into())).await?;
    let (version, controls) = store.controls().await?;
    let reason = controls.paused_kinds.get(kind).map(|pause| pause.reason.as_str());
    expect("a pause keeps its reason", reason, Some("it's down"))?;
    expect("a change has a new version", version == before.controls_version, false)?;
    let full = case.assign(0).await?;
    expect("a poll names the version", full.controls_version, version)?;
    expect("a full session gets no paused sleeper", full.runs, vec![])?;
    case.expect_taken("a paused kind gives only orphans", 9, &["orphan"]).await?;
    store.control(&ControlChange::Resume(Target::Kind(kind.clone()))).await?;
    case.expect_taken("a resumed kind continues", 9, &["sleeper", "new"]).await
}

async fn pause_and_rate_of_a_key_delay_only_its_runs(case: &Case<'_>) -> Checked {
    let (key, store) = (case.bench.name("key")?, case.store);
    for name in ["1", "2", "3", "4"] {
        case.enqueue(name, &Enqueue::default().key(key.as_str())?).await?;
    }
    case.enqueue("other", &Enqueue::default()).await?;
    let admitted = case.assign(1).await?.admitted.pop().unwrap_or_default();
    expect("a start names its key", admitted.key.as_ref(), Some(&key))?;
    expect("a run is due from its creation", admitted.waited.is_some_and(|it| it < HOUR), true)?;
    store.control(&ControlChange::Pause(Target::Key(key.clone()), String::new())).await?;
    case.expect_taken("a paused key starts nothing", 9, &["other"]).await?;
    let count = store.counts().await?.into_iter().find(|it| it.kind == case.bench.work.kind);
    expect("the runs of a paused key are blocked", count.map(|it| it.blocked), Some(3))?;
    store.control(&ControlChange::SetRate(key.clone(), Some(HOURLY))).await?;
    expect("a rate is kept", store.controls().await?.1.rates.get(&key), Some(&HOURLY))?;
    case.expect_taken("a rate ends no pause", 9, &[]).await?;
    store.control(&ControlChange::Resume(Target::Key(key.clone()))).await?;
    case.expect_taken("a rate starts one run at a time", 9, &["2"]).await?;
    let polled = case.assign(9).await?;
    expect(
        "the next run waits for its turn",
        (polled.runs, polled.next.is_some()),
        (vec![], true),
    )?;
    expect("calls have their own turns", store.reserve(&key, HOURLY, 1).await?.count, 1)?;
    store.control(&ControlChange::SetRate(key, None)).await?;
    case.expect_taken("a removed rate delays nothing", 9, &["3", "4"]).await
}

async fn turns_are_an_interval_apart(case: &Case<'_>) -> Checked {
    let (key, other) = (case.bench.name("key")?, case.bench.name("other")?);
    let first = case.store.reserve(&key, HOURLY, 3).await?;
    expect("the first turn is now", first, Permits::new(Duration::ZERO, 3))?;
    for _ in 0..2 {
        let Permits { delay, count, .. } = case.store.reserve(&key, HOURLY, 1).await?;
        expect("a distant turn is not reserved", (count, delay.as_secs() / 3600), (0, 2))?;
    }
    let all = case.store.reserve(&other, Rate::new(1, Duration::MAX), u32::MAX).await?;
    expect("each key has its own turns", all, Permits::new(Duration::ZERO, u32::MAX))
}

async fn bulk_cancellation_is_a_whole_cancellation(case: &Case<'_>) -> Checked {
    let (limited, child) = (Enqueue::default().limit("bulk/key", 1)?, "t2~0000000a/c");
    case.enqueue("t2", &limited).await?;
    let sleep = Sleep::new(case.claim("t2").await?, checkpoint(1), HOUR);
    case.apply("t2", Action::Sleep(sleep)).await?;
    case.enqueue_next("t2", Enqueue::default().follow_up()).await?;
    case.claim("t1").await?;
    case.claim(child).await?;
    case.enqueue("t3", &limited).await?;
    case.enqueue("behind", &limited).await?;
    case.expect_taken("a limit holds", 9, &[]).await?;
    let mut filter =
        Filter { prefix: "bulk/t".into(), folded: true, limit: 1, ..Filter::default() };
    for last in [Some(case.bench.name("t2")?), None] {
        let applied = case.store.command_all(&filter, &CANCEL).await?;
        filter.after.clone_from(&last);
        expect(
            "a bulk command proceeds by name",
            applied,
            Applied { changed: 1, last, ..Applied::default() },
        )?;
    }
    expect("a kept run is skipped", case.status("t1").await?, Some(Status::Active))?;
    expect("a descendant is cancelled", case.status(child).await?, Some(Status::Cancelled))?;
    case.expect_taken("the key is freed, and the follow-up dropped", 9, &["behind"]).await
}

async fn dismissal_lasts_until_the_next_end(case: &Case<'_>) -> Checked {
    let (kind, store) = (&case.bench.work.kind, case.store);
    for name in ["1", "2"] {
        case.bench.write("a", name, failure(case.claim(name).await?)).await?;
    }
    case.enqueue("3", &Enqueue::default()).await?;
    let all = Filter { kinds: vec![kind.clone()], limit: 9, ..Filter::default() };
    let runs = store.list(&all).await?.runs;
    let changed = async |runs: &[Summary]| -> Checked<_> { Ok(store.dismiss(runs).await?.changed) };
    let others = [
        |it: Summary| Summary { ended_ms: Some(1), ..it },
        |it: Summary| Summary { run: Uuid::max(), ..it },
    ];
    for other in others {
        let others: Vec<_> = runs.iter().cloned().map(other).collect();
        expect("only the described failure is dismissed", changed(&others).await?, 0)?;
    }
    expect("a failure is dismissed", changed(runs.get(..1).unwrap_or_default()).await?, 1)?;
    let listed = store.list(&all).await?.runs.into_iter().map(|it| (it.status, it.dismissed));
    let marks = vec![(Status::Failed, true), (Status::Failed, false), (Status::Ready, false)];
    expect("a dismissed run stays failed", listed.collect(), marks)?;
    let rest = store.list(&Filter { without_dismissed: true, ..all.clone() }).await?;
    expect("a filter omits dismissed runs", (rest.runs.len(), rest.total), (2, 2))?;
    expect("only a failure is dismissed, and once", changed(&runs).await?, 1)?;
    let dismissed = async || -> Checked<usize> {
        let counts = store.counts().await?.into_iter().filter(|it| it.kind == *kind);
        Ok(counts.map(|it| it.dismissed).sum())
    };
    expect("dismissed runs are counted", dismissed().await?, 2)?;
    case.apply("1", Action::Retry).await?;
    let retried = store.describe(&case.bench.name("1")?).await?.map(|it| (it.status, it.dismissed));
    expect("a dismissed run can be retried", retried, Some((Status::Ready, false)))?;
    case.bench.write("a", "1", failure(case.claim("1").await?)).await?;
    expect("a new failure is not dismissed", dismissed().await?, 1)
}

async fn retry_from_replaces_the_checkpoint_once(case: &Case<'_>) -> Checked {
    let (store, name, held) = (case.store, case.bench.name("1")?, case.claim("1").await?);
    case.bench.write("a", "1", keep(held, 3)).await?;
    case.bench.write("a", "1", failure(held)).await?;
    let Some(failed) = store.describe(&name).await? else {
        return expect("a failed run is described", false, true);
    };
    let retry = async |failure: &Summary, seq| -> Checked<_> {
        Ok(store.retry_from(failure, &checkpoint(seq)).await?.changed)
    };
    expect("the new checkpoint must follow the last one", retry(&failed, 3).await?, 0)?;
    let earlier = Summary { ended_ms: Some(1), ..failed.clone() };
    for other in [earlier, Summary { run: Uuid::max(), ..failed.clone() }] {
        expect("only the described failure is retried", retry(&other, 4).await?, 0)?;
    }
    expect("a failure is retried from a new checkpoint", retry(&failed, 4).await?, 1)?;
    expect("the retried run waits", case.status("1").await?, Some(Status::Ready))?;
    expect("a run that has not failed is skipped", retry(&failed, 5).await?, 0)?;
    let stored = store.checkpoint(&name, failed.run).await?;
    expect("the retried run has the new checkpoint", stored, Some(checkpoint(4)))
}

async fn time_of_a_run_is_its_end(case: &Case<'_>) -> Checked {
    let (ended, waiting) = (case.bench.name("ended")?, case.bench.name("waiting")?);
    case.bench.write("a", "ended", failure(case.claim("ended").await?)).await?;
    case.enqueue("waiting", &Enqueue::default()).await?;
    let end = case.store.describe(&ended).await?.and_then(|summary| summary.ended_ms);
    let all = Filter { prefix: "time/".into(), order: Order::Time, limit: 9, ..Filter::default() };
    for (law, since_ms, until_ms, names) in [
        ("an end sorts after an old id", None, None, vec![&waiting, &ended]),
        ("a window includes its beginning", end, None, vec![&ended]),
        ("a window excludes its end", None, end, vec![&waiting]),
    ] {
        let listing = case.store.list(&Filter { since_ms, until_ms, ..all.clone() }).await?;
        expect(law, listing.runs.iter().map(|run| &run.name).collect(), names)?;
    }
    case.apply("waiting", CANCEL).await?;
    case.store.command_all(&all, &Action::Retry).await?;
    let counts = case.store.counts().await?.into_iter();
    let due = counts.filter(|it| it.kind == case.bench.work.kind).find_map(|it| it.due_since_ms);
    expect("a run is due from its retry", due >= end, true)
}

async fn samples_are_summed_and_expire(case: &Case<'_>) -> Checked {
    let hour = ((SystemClock.wall_ms() / 3_600_000) as u32).saturating_sub(1) * 60;
    let sample = |minute, times: u64| {
        let stats = Stats {
            started: times,
            wait_sum_ms: u64::MAX,
            wait_max_ms: 7,
            finished: 2 * times,
            failed: 3 * times,
            failed_attempts: 4 * times,
            backlog: 9,
        };
        Sample::new(case.bench.work.kind.clone(), minute, stats)
    };
    let minutes = [hour.saturating_sub(25 * 60), hour + 1, hour + 9, hour + 10];
    for _ in 0..2 {
        case.store.add_samples(&minutes.map(|minute| sample(minute, 1))).await?;
    }
    for (first, times) in [(0, 4), (hour + 9, 2)] {
        let mut found = case.store.samples(first, 10).await?;
        found.sort_by_key(|sample| sample.minute);
        expect(
            "recent samples are summed",
            found,
            vec![sample(hour, times), sample(hour + 10, 2)],
        )?;
    }
    Ok(())
}
