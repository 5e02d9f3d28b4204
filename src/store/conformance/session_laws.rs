//! The laws that nodes without links rely on.

use bytes::Bytes;

use super::laws::{Checked, RUN, checkpoint, expect, keep};
use super::row_laws::{Case, HOUR};
use crate::store::{Action, Change, Checkpoint, End, Filter, Poll, Report, Store};

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = Case::new(store, "sessions")?;
    let (bench, kind) = (&case.bench, &case.bench.work.kind);
    let own = async || -> Checked<_> {
        Ok(store.sessions().await?.into_iter().find(|it| it.name == "lone"))
    };
    for capacity in [0, 3] {
        let poll = Poll {
            beat: true,
            room: capacity,
            kinds: vec![(kind.clone(), capacity)],
            ..Poll::default()
        };
        store.poll("lone", "", &poll, &[]).await?;
        let Some(session) = own().await? else { return expect("a session is listed", false, true) };
        expect("a session has its last kinds", session.kinds, vec![(kind.clone(), capacity > 0)])?;
        expect("a session has just sent a heartbeat", session.silent_for < HOUR, true)?;
    }

    bench.claim("other", "elsewhere", None).await?;
    bench.claim("lone", "1", None).await?;
    let held = bench.claim("lone", "2", None).await?;
    let (name, sessions) = (bench.name("2")?, ["lone".to_owned()]);
    let last = Filter { descending: true, limit: 1, ..Filter::default() };
    let active = store.list_active(&sessions, &last).await?;
    let runs = active.runs.into_iter().map(|it| (it.name, it.session)).collect();
    expect("active runs name their keeper", runs, vec![(name.clone(), Some("lone".into()))])?;
    expect("all active runs count", active.counts, vec![("lone".into(), kind.clone(), 2)])?;
    let none = Filter { prefix: "none".into(), ..last.clone() };
    expect("the filter applies", store.list_active(&sessions, &none).await?.counts, vec![])?;

    let Some(held) = held else { return expect("a new run can be claimed", false, true) };
    bench.write("lone", "2", keep(held, 1)).await?;
    let prefix = store.checkpoint_prefix(&name, RUN, 1).await?;
    expect("a prefix has its length", prefix, Some(checkpoint(1).bytes.slice(..1)))?;
    let progress = Bytes::from_static(b"all");
    let end = Change::End {
        held: Some(held),
        end: End::Finished(Bytes::new()),
        checkpoint: Some(Checkpoint { seq: 0, bytes: progress.clone() }),
        retention: HOUR,
    };
    bench.write("lone", "2", end).await?;
    let prefix = store.checkpoint_prefix(&name, RUN, 9).await?;
    expect("a finished run keeps no state", prefix.filter(|it| *it != progress), None)?;
    let session = store.describe(&name).await?.and_then(|it| it.session);
    expect("an ended run names its last session", session.as_deref(), Some("lone"))?;
    let counts = store.list_active(&sessions, &last).await?.counts;
    expect("an ended run is not active", counts, vec![("lone".into(), kind.clone(), 1)])?;

    reports_last_until_the_next_claim(&case).await?;

    let evict = vec!["lone".into(), "other".into()];
    store.poll("a", "", &Poll { evict, ..Poll::default() }, &[]).await?;
    expect("an evicted session is not listed", own().await?, None)
}

async fn reports_last_until_the_next_claim(case: &Case<'_>) -> Checked {
    let (bench, store, name) = (&case.bench, case.store, case.bench.name("3")?);
    let Some(held) = bench.claim("lone", "3", None).await? else {
        return expect("a new run can be claimed", false, true);
    };
    let failing = Report { reason: "failing".into(), ..Report::default() };
    let parked = Report { parked: Some("too large".into()), ..failing.clone() };
    let report = |session: &'static str, report: Option<&Report>| {
        let reports = [(name.clone(), RUN, report.cloned())];
        async move { store.report(session, &reports).await }
    };
    let shown = async || -> Checked<_> {
        Ok(store.describe(&name).await?.and_then(|it| Some(*it.report?)))
    };
    report("lone", Some(&failing)).await?;
    report("other", None).await?;
    expect("another session changes no report", shown().await?, Some(failing))?;
    report("lone", None).await?;
    expect("a report can be withdrawn", shown().await?, None)?;
    expect("a held run is not parked", report("lone", Some(&parked)).await?, vec![name.clone()])?;

    bench.write("lone", "3", Change::Keep { held, checkpoint: None, release: true }).await?;
    bench.write("lone", "3", Change::Pause).await?;
    report("lone", Some(&parked)).await?;
    store.poll("lone", "", &Poll { again: true, ..Poll::default() }, &[]).await?;
    for (parked, runs) in [(None, 1), (Some(true), 1), (Some(false), 0)] {
        let filter = Filter { reported: true, parked, limit: 9, ..Filter::default() };
        let active = store.list_active(&["lone".to_owned()], &filter).await?;
        let counted = active.reported.iter().map(|(_, runs)| runs).sum();
        expect(
            "a parked run is listed without a keeper",
            (active.runs.len(), counted),
            (runs, runs),
        )?;
    }
    case.apply("3", Action::Resume).await?;
    bench.claim("other", "3", None).await?;
    expect("a claim ends a report", shown().await?, None)
}
