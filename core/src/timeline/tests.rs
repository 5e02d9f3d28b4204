#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn step(number: usize) -> TrailStep {
    TrailStep { name: number.to_string(), took_ms: Some(1), ..TrailStep::default() }
}

fn numbers(trail: &Trail) -> Vec<usize> {
    trail.kept_steps().map(|step| step.name.parse().unwrap()).collect()
}

#[test]
fn a_long_run_keeps_its_beginning_its_failures_its_undos_and_its_end() {
    let mut trail = Trail::default();
    for number in 0..1000 {
        let kind = if number == 700 { CallKind::Undo } else { CallKind::Step };
        let retries = u32::from((100..200).contains(&number));
        trail.push(TrailStep { has_failed: number == 500, kind, retries, ..step(number) });
    }
    let expected = (0..8).chain(100..122).chain([500, 700]).chain(968..1000);
    assert_eq!(numbers(&trail), Vec::from_iter(expected));
    assert_eq!(trail.total_steps(), 1000);
}

#[test]
fn the_trail_of_a_run_without_failures_stops_growing_soon() {
    let size = |steps| {
        let mut trail = Trail::default();
        (0..steps).for_each(|number| trail.push(step(number % 10)));
        rmp_serde::to_vec_named(&trail).unwrap().len()
    };
    assert!(size(100_000) * 10 <= size(Trail::MAX) * 13);
}

#[test]
fn the_log_counts_what_it_drops_and_ignores_a_repeated_command() {
    let mut log = CommandLog::default();
    for at in 0..10 {
        ["pause", "pause", "resume"].iter().for_each(|name| log.push(name, at));
    }
    ["retry", "retry"].iter().for_each(|name| log.push(name, 10));
    assert_eq!((log.last.len(), log.left_out), (16, 6));
}

proptest! {
    #[test]
    fn each_step_is_kept_or_counted_and_the_record_fits(
        steps in prop::collection::vec((0..4u8, 0..400usize), 1..150),
    ) {
        let mut trail = Trail::default();
        for (number, (sort, error)) in steps.iter().enumerate() {
            trail.push(TrailStep {
                name: format!("{number:0200}"),
                began_ms: u64::MAX,
                has_failed: *sort == 1,
                retries: if *sort == 2 { u32::MAX } else { 0 },
                signal: "s".repeat(Trail::MAX_SIGNAL),
                ..step(number)
            });
            trail.set_error(trail.0.len() - 1, "é".repeat(*error));
        }
        let mut next = 0;
        for (step, number) in trail.kept_steps().zip(numbers(&trail)) {
            prop_assert_eq!(number, next + step.omitted_before as usize);
            prop_assert_eq!(step.error.is_empty(), steps[number].1 == 0);
            next = number + 1;
        }
        prop_assert_eq!(next, steps.len());

        let results = vec![0; FlowRecord::MAX_RESULTS].into();
        let record = FlowRecord { trail: Arc::new(trail), results, ..FlowRecord::default() };
        let bytes = record.encode().unwrap();
        prop_assert_eq!(FlowRecord::decode(&bytes), Some(record));
        let evicted = FlowRecord::evict(&bytes).unwrap();
        prop_assert!(evicted.len() <= FlowRecord::MAX_EVICTED);
        prop_assert_eq!(FlowRecord::decode(&evicted).unwrap().evicted_steps, Some(next as u64));
    }
}
