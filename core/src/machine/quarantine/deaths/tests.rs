//! Property tests of [`Deaths`](super::Deaths).

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use proptest::prelude::*;

use super::{CrashStatus, Death, Deaths, SUSPECT_THRESHOLD};
use crate::ids::NodeId;
use crate::lease::Epoch;

fn death() -> impl Strategy<Value = Death> {
    let lifetime_ms = prop_oneof![4 => 0..100_000u64, 1 => any::<u64>()];
    (0..12u64, 0..3u8, lifetime_ms, 0..3u64, any::<bool>()).prop_map(
        |(epoch, node, lifetime_ms, revision, tried)| Death {
            process: u32::from(node) + 1,
            revision,
            epoch: Epoch(epoch),
            node: NodeId::new(format!("n{node}")).unwrap(),
            lifetime_ms,
            in_isolated_retry: tried,
        },
    )
}

/// Generates records by the same operations that nodes use.
pub(crate) fn deaths() -> impl Strategy<Value = Deaths> {
    (prop::collection::vec(death(), 0..12), 0..12u64, prop::option::of(0..3u64), 0..12u64).prop_map(
        |(list, passed, on, reopened)| {
            let mut deaths = Deaths::default();
            list.into_iter().for_each(|death| deaths.add(death));
            deaths.lift_quarantine(Epoch(reopened.saturating_sub(6)));
            deaths.waive_retry(Epoch((passed * 5 + reopened) % 12));
            if passed > 6 {
                deaths.forgive_before(Epoch(passed - 6), on);
            }
            deaths
        },
    )
}

fn joined(a: &Deaths, b: &Deaths) -> Deaths {
    let mut joined = a.clone();
    joined.merge(b);
    joined
}

proptest! {
    /// All nodes reach the same record, in whatever order they exchange theirs.
    #[test]
    fn merging_is_commutative_associative_and_idempotent(a in deaths(), b in deaths(), c in deaths()) {
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(joined(&a, &a), a);
    }

    /// Old reports of deaths cannot make a suspect of a task that has made progress.
    #[test]
    fn a_task_that_has_made_progress_is_no_suspect(a in deaths(), b in deaths()) {
        let mut passed = a.clone();
        passed.forgive_before(Epoch(12), None);
        prop_assert_eq!(joined(&passed, &b).status(0, 1), CrashStatus::Normal);
    }

    /// Any other death makes the task at most a suspect, from the second one on.
    #[test]
    fn only_a_death_in_an_isolated_retry_quarantines(a in deaths(), next in death()) {
        let next = Death { epoch: Epoch(20), ..next };
        let mut after = a.clone();
        after.add(next.clone());
        let marked = u8::from(after.crashes_on_revision(next.revision).is_some());
        let expected = match (next.in_isolated_retry, after.count() + marked) {
            (true, _) => CrashStatus::Quarantined,
            (_, SUSPECT_THRESHOLD..) => CrashStatus::Suspect,
            _ => CrashStatus::Normal,
        };
        prop_assert_eq!(after.status(0, next.revision), expected);
        prop_assert!(after.retry_duration() >= Duration::from_millis(next.lifetime_ms.min(1 << 29)));
    }

    /// A suspect that has resumed needs no isolated retry on any node, until its next death.
    #[test]
    fn cleared_deaths_make_no_suspect_until_the_next_death(a in deaths(), next in death()) {
        let mut cleared = a.clone();
        cleared.waive_retry(Epoch(13));
        let mut known = joined(&a, &cleared);
        prop_assert_ne!(known.status(SUSPECT_THRESHOLD, 1), CrashStatus::Suspect);
        known.add(Death { epoch: Epoch(13), in_isolated_retry: false, ..next });
        prop_assert_eq!(known.status(SUSPECT_THRESHOLD, 1), CrashStatus::Suspect);
    }

    /// The next isolated retry lasts twice the longest lifetime, even if the old record is merged again.
    #[test]
    fn reopened_deaths_count_no_longer_and_stay_listed(a in deaths()) {
        let mut reopened = a.clone();
        reopened.lift_quarantine(Epoch(12));
        let known = joined(&reopened, &a);
        prop_assert!((0..3).all(|revision| known.status(0, revision) != CrashStatus::Quarantined));
        prop_assert_eq!((known.count(), known.longest_lifetime_ms()), (0, a.longest_lifetime_ms()));
        prop_assert!(known.retry_duration() >= Duration::from_millis(a.longest_lifetime_ms().min(1 << 28) * 2));
    }

    /// A revision on which the task has not crashed does not quarantine it.
    #[test]
    fn another_revision_tries_again(a in deaths()) {
        let known = (0..3).map(|revision| a.status(0, revision));
        let free = a.status(0, 9);
        prop_assert!(known.into_iter().any(|standing| standing == CrashStatus::Quarantined) || free != CrashStatus::Quarantined);
    }

    /// Progress under one revision shows nothing about another.
    #[test]
    fn crashes_under_one_revision_are_remembered_while_the_task_runs_on_another(died in death()) {
        let died = Death { revision: 2, in_isolated_retry: false, ..died };
        let mut known = Deaths::default();
        known.add(died.clone());
        known.forgive_before(Epoch(20), Some(1));
        prop_assert_eq!((known.count(), known.status(0, 2)), (0, CrashStatus::Normal));
        prop_assert_eq!((known.status(1, 2), known.status(1, 1)), (CrashStatus::Suspect, CrashStatus::Normal));
        known.forgive_before(Epoch(21), Some(2));
        prop_assert_eq!(known.status(1, 2), CrashStatus::Normal);
    }

    #[test]
    fn deaths_survive_serialization(a in deaths()) {
        let bytes = rmp_serde::to_vec_named(&a).unwrap();
        prop_assert_eq!(rmp_serde::from_slice::<Deaths>(&bytes).unwrap(), a);
    }
}
