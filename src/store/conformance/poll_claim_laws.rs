//! The laws of the claims that a poll makes.

use uuid::Uuid;

use super::laws::{Checked, expect, keep};
use super::row_laws::Case;
use crate::store::{Answer, Change, Enqueue, Held, Poll, Polled, Store, Write};

/// A run whose time is later than any failover.
const NEW: Uuid = Uuid::from_u128(1 << 126 | 0xc);

pub(super) async fn check(store: &dyn Store) -> Checked {
    let case = Case::new(store, "claimed")?;
    let (bench, session) = (&case.bench, "claimer");
    let poll = async |again, capacity, claims| -> Checked<Polled> {
        let kinds = vec![(bench.work.kind.clone(), capacity)];
        let poll = Poll { again, room: capacity, kinds, ..Poll::default() };
        Ok(store.poll(session, "r1", &poll, &[claims]).await?)
    };
    for (name, priority) in [("third", 0), ("first", 2), ("second", 1)] {
        let change =
            Change::Enqueue(bench.work.clone(), Enqueue { priority, ..Enqueue::default() });
        bench.write_to("a", name, NEW, change).await?;
    }
    let assigned = poll(false, 3, 2).await?;
    let epochs: Vec<_> = assigned.admitted.iter().map(|it| it.epoch).collect();
    let names: Vec<_> = assigned.runs.into_iter().map(|(name, ..)| name).collect();
    let in_order = [bench.name("first")?, bench.name("second")?, bench.name("third")?];
    expect("a claiming poll keeps the order of the queue", &names[..], &in_order)?;
    let [Some(first), Some(second), None] = epochs[..] else {
        return expect("a poll claims the runs that it may, or none", epochs, vec![None; 3]);
    };
    expect("each claim has its own epoch", first == second, false)?;
    let write = async |by, name, change| bench.write_to(by, name, NEW, change).await;
    let refused = write("b", "first", bench.claiming(None)).await?;
    expect("a poll's claim keeps others out", refused, Answer::HeldBy(session.into()))?;
    let kept = write(session, "first", keep(Held { lease: 0, epoch: first }, 1)).await?;
    expect("a poll's claim has the lease 0", kept, Answer::Holds(first))?;
    let listed = poll(true, 0, 0).await?.earlier_claims;
    expect("a lost claim is reported again", listed, vec![(bench.name("second")?, NEW, second)])?;

    let held = Held { lease: 0, epoch: second };
    write(session, "second", Change::Keep { held, checkpoint: None, release: true }).await?;
    let assigned = poll(true, 3, 3).await?;
    let epochs: Vec<_> = assigned.admitted.iter().map(|it| it.epoch).collect();
    expect("a run that has started is not claimed by a poll", epochs, vec![None; 2])?;
    expect("a released claim is not reported", assigned.earlier_claims, Vec::new())?;
    let taken = write("b", "second", case.fresh_claim()).await?;
    let has_risen = matches!(taken, Answer::HoldsFrom(epoch, None) if epoch > second);
    expect("epochs rise after a poll's claim", has_risen, true)?;

    let evict = Poll { evict: vec!["b".into()], ..Poll::default() };
    store.poll("c", "", &evict, &[]).await?;
    let claim = Write { name: bench.name("second")?, run: NEW, change: case.fresh_claim() };
    let suspects = store.write("c", "r1", &[claim]).await?.suspects;
    expect("a released claim counts as no crash", suspects, Vec::new())?;

    write("a", "fourth", Change::Enqueue(bench.work.clone(), Enqueue::default())).await?;
    poll(false, 3, 3).await?;
    let kinds = vec![(bench.work.kind.clone(), 4)];
    let evict = Poll { evict: vec![session.into()], room: 4, kinds, ..Poll::default() };
    let mut abandoned = store.poll("c", "", &evict, &[]).await?.abandoned;
    let expected = (bench.name("fourth")?, session.to_owned());
    abandoned.retain(|it| *it != expected);
    expect("only a poll's claim without a checkpoint is abandoned", abandoned, Vec::new())
}
