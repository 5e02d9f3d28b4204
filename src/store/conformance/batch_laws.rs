//! The laws of the methods that serve many tasks in one call.

use std::fmt::Debug;
use std::time::Duration;

use uuid::Uuid;

use super::laws::{Checked, RUN, end, expect, keep};
use super::row_laws::{CANCEL, Case, HOUR};
use crate::rules::ids::Name;
use crate::rules::rates::{Permits, Rate};
use crate::store::{Action, Command, Enqueue, Poll, Store, StoreError, StoredSignal, Watched};

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = |kind| Case::new(store, kind);
    batch_is_answered_like_single_reads(&case("batch")?).await?;
    poll_reports_the_end_of_a_watched_run(&case("watch")?).await?;
    holding_back_delays_only_its_kind_and_key_and_ends(&case("held")?, &case("free")?).await?;
    each_key_of_a_batch_has_its_own_turns(&case("permits")?).await
}

async fn batch_is_answered_like_single_reads(case: &Case<'_>) -> Checked {
    let store = case.store;
    case.bench.write("a", "kept", keep(case.claim("kept").await?, 1)).await?;
    for name in ["queued", "ended"] {
        case.enqueue(name, &Enqueue::default()).await?;
    }
    case.apply("ended", CANCEL).await?;
    for (name, id) in [("queued", 2), ("kept", 3), ("queued", 1), ("kept", -4)] {
        let signal = StoredSignal::new(id, Name::new("s")?, vec![0].into());
        case.apply(name, Action::Signal(signal)).await?;
    }
    let names = ["queued", "missing", "kept", "ended", "kept"].map(|name| case.bench.name(name));
    let names = names.into_iter().collect::<Checked<Vec<_>>>()?;
    let runs: Vec<_> = names.iter().map(|name| (name.clone(), RUN, 2)).collect();
    let known = [vec![], vec![], vec![-4, 9], vec![], vec![3]];
    let inboxes: Vec<_> = names.iter().cloned().zip(known).map(|(n, ids)| (n, RUN, ids)).collect();

    let (mut records, mut summaries, mut states, mut signals) = (vec![], vec![], vec![], vec![]);
    for (name, run, known) in &inboxes {
        records.push(store.read(name).await?);
        summaries.push(store.describe(name).await?);
        states.push(store.checkpoint_prefix(name, *run, 2).await?);
        signals.push(store.signals(name, *run, known).await?);
    }
    expect_first("read_many answers like read", store.read_many(&names).await, records)?;
    expect_first(
        "describe_many answers like describe",
        store.describe_many(&names).await,
        summaries,
    )?;
    expect_first(
        "checkpoint_prefix_many answers like checkpoint_prefix",
        store.checkpoint_prefix_many(&runs).await,
        states,
    )?;
    expect_first("signals_many answers like signals", store.signals_many(&inboxes).await, signals)
}

async fn poll_reports_the_end_of_a_watched_run(case: &Case<'_>) -> Checked {
    expect("a missing run has ended", watch(case, "missing", RUN).await?, Some(Watched::Ended))?;
    let (held, child) = (case.claim("held").await?, "parent~0000000a/child");
    case.claim("followed").await?;
    let follow_up = case.enqueue_next("followed", Enqueue::default().follow_up()).await?;
    for name in ["parent", child] {
        case.enqueue(name, &Enqueue::default()).await?;
    }
    let runs = [("held", RUN), (child, RUN), ("followed", follow_up)];
    for (name, run) in runs.into_iter().chain(runs) {
        expect("an open run is watched", watch(case, name, run).await?, Some(Watched::Open))?;
    }
    expect_reported(case, "an open run is not reported", &[]).await?;
    case.bench.write("a", "held", end(held)).await?;
    expect("only the watcher gets a report", case.assign(0).await?.ended, vec![])?;
    expect_reported(case, "the holder's end is reported", &["held"]).await?;
    case.apply("parent", CANCEL).await?;
    expect_reported(case, "the cancellation of a descendant is reported", &[child]).await?;
    case.store.apply("a", &[Command::new(case.bench.name("followed")?, follow_up, CANCEL)]).await?;
    expect_reported(case, "a dropped follow-up is reported", &["followed"]).await?;
    for (name, run) in runs.into_iter().chain([("missing", RUN)]) {
        expect("an ended run is not watched", watch(case, name, run).await?, Some(Watched::Ended))?;
    }
    case.bench
        .store
        .poll("w", "", &Poll { evict: vec!["w".into()], ..Poll::default() }, &[])
        .await?;
    Ok(())
}

async fn watch(case: &Case<'_>, name: &str, run: Uuid) -> Checked<Option<Watched>> {
    Ok(case.store.watch("w", &[(case.bench.name(name)?, run)]).await.pop().transpose()?)
}

async fn expect_reported(case: &Case<'_>, law: &str, names: &[&str]) -> Checked {
    let ended = case.store.poll("w", "", &Poll { beat: true, ..Poll::default() }, &[]).await?.ended;
    expect(law, ended, names.iter().map(|name| case.bench.name(name)).collect::<Checked<_>>()?)
}

async fn holding_back_delays_only_its_kind_and_key_and_ends(
    held: &Case<'_>,
    free: &Case<'_>,
) -> Checked {
    let (kind, [long, short]) = (&held.bench.work.kind, ["held/long", "held/short"]);
    let keys =
        [(kind.clone(), Name::new(long)?, HOUR), (kind.clone(), Name::new(short)?, Duration::ZERO)];
    held.store.hold_back(&keys).await?;
    free.enqueue("t", &Enqueue::default().key(long)?).await?;
    free.expect_taken("another kind is not held back", 9, &["t"]).await?;
    held.enqueue("t", &Enqueue::default().key(short)?).await?;
    held.expect_taken("a key is held back only for its time", 9, &["t"]).await
}

async fn each_key_of_a_batch_has_its_own_turns(case: &Case<'_>) -> Checked {
    let (hourly, name) = (Rate::new(1, HOUR), |key| case.bench.name(key));
    case.store.reserve(&name("used")?, hourly, 1).await?;
    let keys = [(name("z")?, hourly, 2), (name("used")?, hourly, 1), (name("a")?, hourly, 3)];
    let turns = |it: Permits| (it.count, it.delay > Duration::ZERO);
    let found = case.store.reserve_many(&keys).await.into_iter().map(|it| it.map(turns));
    let expected = vec![(2, false), (0, true), (3, false)];
    expect_first("reserve_many answers like reserve", found.collect(), expected)?;
    let next = case.store.reserve(&name("z")?, hourly, 1).await?;
    expect("the turns of a batch are reserved", next.delay > HOUR, true)
}

/// A store may answer only the first requests of a batch.
fn expect_first<T: Debug + PartialEq>(
    law: &str,
    found: Vec<Result<T, StoreError>>,
    mut expected: Vec<T>,
) -> Checked {
    expected.truncate(found.len().max(1));
    expect(law, found.into_iter().collect::<Result<_, _>>()?, expected)
}
