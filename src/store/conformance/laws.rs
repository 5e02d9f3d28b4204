//! The laws that nodes rely on, said without the model.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use uuid::Uuid;

use super::Violation;
use crate::rules::ids::{Kind, Name};
use crate::store::{
    Answer, Change, Checkpoint, Claim, End, Enqueue, Held, Poll, Stage, Store, Waits, Work, Write,
};

pub(super) type Checked<T = ()> = Result<T, Violation>;

/// The id of the laws' runs. Its tag is `0000000a`.
pub(super) const RUN: Uuid = Uuid::from_u128(1 << 100 | 0xa);

pub(super) async fn check(store: &dyn Store) -> Checked {
    one_owner_at_a_time(&Bench::new(store, "owner")?).await?;
    runs_outlive_their_assignee(&Bench::new(store, "keeper")?).await?;
    the_queue_keeps_its_conditions(&Bench::new(store, "queue")?).await
}

async fn one_owner_at_a_time(bench: &Bench<'_>) -> Checked {
    let sessions = ["a", "b", "c", "d"];
    let claims = join_all(sessions.map(|session| bench.claim(session, "t", None))).await;
    let claims = sessions.into_iter().zip(claims.into_iter().collect::<Checked<Vec<_>>>()?);
    let winners: Vec<_> = claims.filter_map(|(by, held)| Some((by, held?))).collect();
    let [(first, old)] = winners[..] else {
        return Err(Violation(format!(
            "exactly one of several claims must succeed: found {winners:?}"
        )));
    };
    expect("a repeated claim yields its epoch", bench.claim(first, "t", None).await?, Some(old))?;
    expect(
        "the owner writes",
        bench.write(first, "t", keep(old, 5)).await?,
        Answer::Holds(old.epoch),
    )?;
    bench.write(first, "t", keep(old, 4)).await?;

    let Answer::HoldsFrom(epoch, state) =
        bench.write("z", "t", bench.claiming(Some(first))).await?
    else {
        return Err(Violation("a claim over the owner must succeed, but was refused".into()));
    };
    expect("a claim gets the newest checkpoint", state, Some(checkpoint(5)))?;
    expect("epochs rise", epoch > old.epoch, true)?;
    let (new, refused) = (Held { epoch, ..old }, Answer::HeldBy("z".into()));
    expect(
        "an old owner keeps nothing",
        bench.write(first, "t", keep(old, 9)).await?,
        refused.clone(),
    )?;
    expect("an old owner ends nothing", bench.write(first, "t", end(old)).await?, refused)?;
    for _ in 0..2 {
        let ended = Answer::Ended(End::Finished(Bytes::from_static(b"out")), None);
        expect("an end stands", bench.write("z", "t", end(new)).await?, ended)?;
    }

    bench.store.poll("z", "", &Poll { beat: true, ..Poll::default() }, &[]).await?;
    expect("an end goes after its retention", bench.stage("t").await?, None)?;
    let later = bench.claim("a", "t", None).await?;
    expect("epochs rise past a deleted record", later.is_some_and(|held| held.epoch > epoch), true)
}

async fn runs_outlive_their_assignee(bench: &Bench<'_>) -> Checked {
    bench.claim("gone", "t", None).await?;
    expect("a kept run is given to nobody", bench.take("b", 9, &[]).await?, vec![])?;
    let beats =
        bench.store.poll("b", "", &Poll { beat: true, ..Poll::default() }, &[]).await?.beats;
    expect("a keeper that never beat is listed", beats.contains(&("gone".into(), 0)), true)?;
    expect(
        "an eviction frees its runs",
        bench.take("b", 9, &["gone"]).await?,
        vec![bench.name("t")?],
    )?;
    expect("a freed run can be claimed", bench.claim("c", "t", None).await?.is_some(), true)
}

async fn the_queue_keeps_its_conditions(bench: &Bench<'_>) -> Checked {
    let (plain, year_3000) = (Enqueue::default(), 32_503_680_000_000);
    let limited = plain.clone().priority(5).limit("queue/key", 2)?;
    let later = Enqueue { not_before_ms: Some(year_3000), ..plain.clone().priority(9) };
    let urgent = plain.clone().priority(7);
    let all =
        [("old", &plain), ("later", &later), ("k1", &limited), ("k2", &limited), ("k3", &limited)];
    for (name, how) in all.into_iter().chain([("young", &plain), ("urgent", &urgent)]) {
        bench.write("a", name, Change::Enqueue(bench.work.clone(), how.clone())).await?;
    }
    let names =
        |names: &[&str]| names.iter().map(|name| bench.name(name)).collect::<Checked<Vec<_>>>();
    expect("priority comes first", bench.take("a", 2, &[]).await?, names(&["urgent", "k1"])?)?;
    expect("a limit holds", bench.take("b", 9, &[]).await?, names(&["k2", "old", "young"])?)?;
    let waits = limited.limit.map(|limit| Stage::Waiting(Waits::Limit(limit)));
    expect("a task names its limit", bench.stage("k3").await?, waits)?;
    let waits = Some(Stage::Waiting(Waits::Time(year_3000)));
    expect("a task names its time", bench.stage("later").await?, waits)?;
    let cancel = Change::End {
        held: None,
        end: End::Cancelled,
        checkpoint: None,
        retention: Duration::ZERO,
    };
    bench.write("a", "k1", cancel).await?;
    expect("an end frees a place", bench.take("b", 9, &[]).await?, names(&["k3"])?)
}

pub(super) fn expect<T: PartialEq + Debug>(law: &str, found: T, expected: T) -> Checked {
    match found == expected {
        true => Ok(()),
        false => Err(Violation(format!("{law}: expected {expected:?}, found {found:?}"))),
    }
}

pub(super) fn checkpoint(seq: u64) -> Checkpoint {
    Checkpoint { seq, bytes: seq.to_be_bytes().to_vec().into() }
}

pub(super) fn keep(held: Held, seq: u64) -> Change {
    Change::Keep { held, checkpoint: Some(checkpoint(seq)), release: false }
}

pub(super) const fn end(held: Held) -> Change {
    let end = End::Finished(Bytes::from_static(b"out"));
    Change::End { held: Some(held), end, checkpoint: None, retention: Duration::ZERO }
}

/// A store, with names and a kind that one law has to itself.
pub(super) struct Bench<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) work: Work,
}

impl<'a> Bench<'a> {
    pub(super) fn new(store: &'a dyn Store, kind: &str) -> Checked<Self> {
        let args = Bytes::from_static(b"args");
        Ok(Self { store, work: Work { kind: Kind::new(kind)?, args, nodes: Bytes::new() } })
    }

    pub(super) fn name(&self, name: &str) -> Checked<Name> {
        Ok(Name::new(format!("{}/{name}", self.work.kind))?)
    }

    pub(super) async fn write(&self, session: &str, name: &str, change: Change) -> Checked<Answer> {
        self.write_to(session, name, RUN, change).await
    }

    pub(super) async fn write_to(
        &self,
        session: &str,
        name: &str,
        run: Uuid,
        change: Change,
    ) -> Checked<Answer> {
        let write = [Write { name: self.name(name)?, run, change }];
        for _ in 0..1000 {
            match self.store.write(session, "", &write).await?.answers.pop() {
                Some(Answer::Busy) => {}
                answer => return answer.ok_or_else(|| Violation("a write has no answer".into())),
            }
        }
        Err(Violation("a record stays locked".into()))
    }

    pub(super) fn claiming(&self, over: Option<&str>) -> Change {
        let (work, over) = (self.work.clone(), over.map(str::to_owned));
        Change::Claim(Claim { work, lease: 1, over, offer: None, fresh: false, revives: false })
    }

    pub(super) async fn claim(
        &self,
        session: &str,
        name: &str,
        over: Option<&str>,
    ) -> Checked<Option<Held>> {
        Ok(match self.write(session, name, self.claiming(over)).await? {
            Answer::HoldsFrom(epoch, _) => Some(Held { lease: 1, epoch }),
            _ => None,
        })
    }

    pub(super) async fn take(
        &self,
        session: &str,
        capacity: usize,
        evict: &[&str],
    ) -> Checked<Vec<Name>> {
        let (evict, kinds) =
            (evict.iter().map(|&of| of.into()).collect(), vec![(self.work.kind.clone(), capacity)]);
        let polled = self
            .store
            .poll(session, "", &Poll { evict, room: capacity, kinds, ..Poll::default() }, &[])
            .await?;
        Ok(polled.runs.into_iter().map(|(name, ..)| name).collect())
    }

    pub(super) async fn stage(&self, name: &str) -> Checked<Option<Stage>> {
        Ok(self.store.read(&self.name(name)?).await?.map(|record| record.stage))
    }
}
