//! Tests of the archive without a machine.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use bytes::Bytes;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::ids::{NodeId, RunId, SessionId};
use crate::lease::Epoch;

const S: Duration = Duration::from_secs(1);
const RETENTION: Duration = Duration::from_secs(100);
const MEMORY: Duration = Duration::from_secs(1000);

fn tombstone(index: usize) -> Tombstone {
    Tombstone {
        name: Name::new(format!("mail/{index}")).unwrap(),
        run: RunId { number: 1, uuid: Uuid::from_u128(index as u128) },
        kind: Kind::new("send_mail").unwrap(),
        phase: Phase::Finished,
        epoch: Epoch(1_800_000_000),
        session: SessionId::new(NodeId::new("worker-1").unwrap(), Uuid::max()),
        age: Duration::ZERO,
        retention: RETENTION,
        checkpointed: false,
        pinned: false,
        in_store: false,
        was_quiet: false,
        is_closed_actor: false,
        is_resolved: false,
        body: Some(Body { output: Some(Bytes::from_static(b"delivered")), ..Body::default() }),
    }
}

fn archive(budget: usize) -> Archive {
    Archive::new(budget, MEMORY, Time::ZERO)
}

fn counted(archive: &Archive) -> usize {
    archive.counts().map(|(_, _, count)| count).sum()
}

#[test]
fn short_task_takes_under_150_bytes_and_expiry_frees_them() {
    let mut archive = archive(DEFAULT_BUDGET);
    let long = Tombstone { retention: MEMORY * 10, ..tombstone(usize::MAX) };
    archive.insert(&long);
    (0..20_000).for_each(|index| assert!(archive.insert(&tombstone(index))));
    let whole = archive.bytes();
    assert!(whole < 20_000 * 150, "{whole}");

    archive.set_time(Time::ZERO + RETENTION);
    assert!(archive.get(&tombstone(7).name).unwrap().is_expired(), "also before a sweep");
    archive.sweep(usize::MAX);
    assert!(archive.bytes() < whole - 20_000 * b"delivered".len());
    assert_eq!(counted(&archive), 1);

    archive.set_time(Time::ZERO + RETENTION + MEMORY);
    assert_eq!(archive.get(&tombstone(7).name), None);
    archive.sweep(usize::MAX);
    assert!(archive.bytes() < 150, "a long retention keeps only its own tombstones");
    assert_eq!((archive.get(&long.name).unwrap().body, archive.evicted_count()), (long.body, 0));
}

#[test]
fn full_archive_evicts_the_oldest_and_does_not_take_them_back() {
    let mut archive = archive(100_000);
    for index in 0..5_000 {
        archive.set_time(Time::from_micros(index as u64));
        assert!(archive.insert(&tombstone(index)));
        assert!(archive.bytes() <= 100_000);
    }
    assert!((4_400..5_000).all(|index| archive.get(&tombstone(index).name).is_some()));
    assert_eq!(archive.evicted_count() as usize + counted(&archive), 5_000);
    assert!(!archive.insert(&Tombstone { age: S, ..tombstone(0) }));
}

#[test]
fn ended_jobs_and_closed_actors_do_not_evict_each_other() {
    for flood_is_actors in [false, true] {
        let mut archive = archive(100_000);
        let of = |index, is_closed_actor| Tombstone { is_closed_actor, ..tombstone(index) };
        (0..600).for_each(|index| assert!(archive.insert(&of(index, !flood_is_actors))));
        for index in 600..5_000 {
            archive.set_time(Time::from_micros(index as u64));
            assert!(archive.insert(&of(index, flood_is_actors)));
            assert!(archive.bytes() <= 200_000);
        }
        assert!(
            (0..600).chain(4_500..5_000).all(|index| archive.get(&tombstone(index).name).is_some())
        );
        assert!(archive.evicted_count() > 3_000);
        let mut joined = self::archive(100_000);
        joined.set_time(archive.time());
        let up_to = archive.max_compared_age();
        let differing =
            (0..BUCKETS).filter(|it| archive.digest(*it, up_to) != joined.digest(*it, up_to));
        Vec::from_iter(differing).into_iter().for_each(|bucket| {
            archive.read_buckets(bucket..bucket + 1).for_each(|it| _ = joined.insert(&it));
        });
        assert!((0..600).all(|index| joined.get(&tombstone(index).name).is_some()));
    }
}

#[test]
fn pinned_child_outlasts_its_retention_until_it_is_unpinned() {
    let (mut archive, child) = (archive(DEFAULT_BUDGET), tombstone(1));
    archive.insert(&Tombstone { pinned: true, ..child.clone() });
    archive.set_time(Time::ZERO + MEMORY * 2);
    assert!(matches!(&archive.sweep(1)[..], [due] if due.name == child.name && due.is_pin_due()));
    assert_eq!(archive.get(&child.name).unwrap().body, child.body);
    archive.unpin(&child.name);
    archive.sweep(1);
    assert!(archive.is_empty());
}

#[test]
fn expired_tombstone_spares_a_later_run_whose_numbers_started_again() {
    let run = |number, at: Duration| RunId {
        number,
        uuid: uuid::Builder::from_unix_timestamp_millis(at.as_millis() as u64, &[0; 10])
            .into_uuid(),
    };
    let old = Tombstone { run: run(3, S), age: RETENTION, body: None, ..tombstone(1) };
    for (began, is_later) in [(S * 2, false), (S * 2 + RETENTION, true)] {
        let new = Tombstone { run: run(1, began), ..tombstone(1) };
        let running = crate::claim::Claim { phase: Phase::Running, ..new.claim() };
        assert_eq!((old.covers_claim(&running), old.includes_run(new.run)), (!is_later, !is_later));
        assert_eq!((new.replaces(&old), old.replaces(&new)), (is_later, !is_later));
    }
}

fn any_tombstone() -> impl Strategy<Value = Tombstone> {
    let phase = prop::sample::select(&[Phase::Finished, Phase::Failed, Phase::Cancelled][..]);
    (0..4usize, 1..3u64, 1..3u64, phase).prop_map(|(index, number, epoch, phase)| {
        let it = tombstone(index);
        Tombstone { run: RunId { number, ..it.run }, epoch: Epoch(epoch), phase, ..it }
    })
}

proptest! {
    #[test]
    fn archives_agree_whatever_the_order_of_arrival(all in prop::collection::vec(any_tombstone(), 0..20)) {
        let (mut one, mut other) = (archive(DEFAULT_BUDGET), archive(DEFAULT_BUDGET));
        for (first, last) in all.iter().zip(all.iter().rev()) {
            one.insert(first);
            other.insert(last);
        }
        for it in &all {
            prop_assert_eq!(one.get(&it.name), other.get(&it.name));
            let bucket = bucket_of(&it.name);
            prop_assert_eq!(one.digest(bucket, None), other.digest(bucket, None));
        }
        prop_assert_eq!(counted(&one), one.read_buckets(0..BUCKETS).count());
    }

    #[test]
    fn damaged_tombstone_is_refused_or_harmless(
        it in any_tombstone(),
        damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
    ) {
        let mut bytes = rmp_serde::to_vec_named(&it).unwrap();
        for (at, byte) in damage {
            *at.get_mut(&mut bytes) = byte;
        }
        let mut archive = archive(DEFAULT_BUDGET);
        if let Ok(read) = rmp_serde::from_slice::<Tombstone>(&bytes) && archive.insert(&read) {
            prop_assert_eq!(archive.get(&read.name).map(|it| it.run), Some(read.run));
        }
        archive.sweep(1);
    }

    #[test]
    fn any_bytes_in_a_bucket_are_read_without_a_panic(bytes in prop::collection::vec(0..40u8, 0..200)) {
        for (_, it) in packed::entries(&bytes) {
            drop(it.unpack(Time::ZERO));
        }
    }
}

#[test]
fn flow_records_evict_each_other_and_never_a_tombstone() {
    use crate::branch::{Trail, TrailStep};
    use crate::timeline::FlowRecord;

    let trail = Trail(vec![TrailStep::default(); 3]).into();
    let record = FlowRecord { trail, results: vec![0; 4000].into(), ..FlowRecord::default() };
    let (budget, flows) = (800_000, 2000);
    let mut archive = archive(budget);
    for index in 0..flows {
        archive.set_time(Time::ZERO + Duration::from_millis(index as u64));
        let mut tombstone = tombstone(index);
        tombstone.body.as_mut().unwrap().record = record.encode();
        assert!(archive.insert(&tombstone));
        assert!(archive.bytes() <= budget + budget / 8);
    }
    let read = |index| {
        let body = archive.get(&tombstone(index).name).unwrap().body.unwrap();
        assert!(body.output.is_some());
        FlowRecord::decode(&body.record.unwrap()).unwrap()
    };
    assert!((0..flows - 50).all(|index| read(index).evicted_steps == Some(3)));
    assert!((flows - 10..flows).all(|index| read(index) == record));
    assert_eq!((archive.evicted_count(), archive.counts().map(|it| it.2).sum()), (0, flows));

    archive.set_time(archive.time() + RETENTION);
    archive.sweep(BUCKETS as usize);
    assert_eq!((archive.budgets.bytes(Pool::Records), archive.counts().count()), (0, 0));
}

#[test]
fn quiet_run_does_not_hide_the_next_run_of_a_node_that_lacked_its_tombstone() {
    let first = Tombstone { in_store: true, was_quiet: true, ..tombstone(1) };
    let second = Tombstone { run: tombstone(2).run, ..first.clone() };
    assert!(!first.covers_claim(&second.claim()) && !first.includes_run(second.run));
    for order in [[&first, &second], [&second, &first]] {
        let mut archive = archive(DEFAULT_BUDGET);
        for it in order {
            archive.insert(it);
        }
        assert_eq!(archive.get(&first.name).as_ref(), Some(&second));
    }
}

fn with_output(index: usize, len: usize) -> Tombstone {
    let body = Body { output: Some(vec![0; len].into()), ..Body::default() };
    Tombstone { body: Some(body), ..tombstone(index) }
}

fn failure(index: usize) -> Tombstone {
    Tombstone { phase: Phase::Failed, ..with_output(index, 500) }
}

/// Inserts one tombstone each microsecond, and checks the budget.
fn fill(archive: &mut Archive, indexes: Range<usize>, of: impl Fn(usize) -> Tombstone) {
    for index in indexes {
        archive.set_time(Time::from_micros(index as u64));
        assert!(archive.insert(&of(index)));
        assert!(archive.bytes() <= archive.budget());
    }
}

#[test]
fn large_outputs_go_before_their_tombstones() {
    let mut archive = archive(100_000);
    fill(&mut archive, 0..300, |index| with_output(index, 10_000));
    let has_output = |archive: &Archive, index| {
        archive.get(&tombstone(index).name).unwrap().body.unwrap().output.is_some()
    };
    assert!((0..280).all(|index| !has_output(&archive, index)) && has_output(&archive, 299));
    assert!(archive.has_evicted() && archive.evicted_count() == 0);
    let from_peer = Tombstone { age: Duration::from_micros(299), ..with_output(0, 10_000) };
    archive.insert(&from_peer);
    assert!(!has_output(&archive, 0));

    fill(&mut archive, 300..3_000, |index| with_output(index, 10_000));
    assert!(archive.get(&tombstone(0).name).is_none() && has_output(&archive, 2_999));
}

#[test]
fn failures_and_the_children_of_live_parents_outlast_a_flood_and_reach_a_full_peer() {
    let mut archive = archive(100_000);
    let long = |it| Tombstone { retention: PIN_REVIEW_AGE * 9, ..it };
    fill(&mut archive, 0..50, |index| long(failure(index)));
    fill(&mut archive, 50..100, |index| Tombstone { pinned: true, ..long(tombstone(index)) });
    fill(&mut archive, 100..110, |index| Tombstone { is_resolved: true, ..long(failure(index)) });
    let later = (PIN_REVIEW_AGE * 2).as_micros() as usize + 1_000;
    fill(&mut archive, later..later + 3_000, tombstone);
    for index in 0..110 {
        let name = tombstone(index).name;
        assert_eq!(archive.get(&name).is_some(), index < 100, "{index}");
        assert!(index >= 100 || archive.digest(bucket_of(&name), Some(Duration::ZERO)) != 0);
    }
    assert_eq!((archive.take_evicted_failures(), archive.is_crowded_by_failures()), (None, false));
}

#[test]
fn a_flood_of_failures_is_counted_and_leaves_room_for_other_ends() {
    let mut archive = archive(100_000);
    fill(&mut archive, 0..100, tombstone);
    fill(&mut archive, 100..600, failure);
    assert!((0..100).chain(520..600).all(|index| archive.get(&tombstone(index).name).is_some()));
    let (evicted, _) = archive.take_evicted_failures().unwrap();
    assert_eq!((evicted + counted(&archive), archive.is_crowded_by_failures()), (600, true));
}
