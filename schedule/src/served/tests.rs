#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use jiff::Timestamp;
use proptest::prelude::*;

use super::*;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;

fn at(time: &str) -> i64 {
    format!("2026-{time}Z").parse::<Timestamp>().unwrap().as_second()
}

fn utc(cron: &str, missed: Missed) -> Times {
    Times::new(cron, "UTC", missed).unwrap()
}

/// The state as 466079c declares it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Released {
    until: Option<i64>,
    due: Option<i64>,
}

impl Served {
    /// Serves the schedule while the clock goes from `from` to `to`, and returns its runs.
    fn work(&mut self, times: &Times, from: i64, to: i64) -> Vec<i64> {
        let (mut now, mut runs, mut commits) = (from, Vec::new(), 0);
        loop {
            match self.advance(times, now) {
                Next::Wait(Some(time)) if time <= to => {
                    assert!(time > now, "{self:?}");
                    (now, commits) = (time, 0);
                }
                Next::Wait(_) => return runs,
                _ => commits += 1,
            }
            assert!(commits < 200, "it never waits: {self:?}");
            runs.extend(self.due.take());
            *self = handover::tasks::decode(&handover::tasks::encode(self).unwrap()).unwrap();
        }
    }

    fn runs(&mut self, times: &Times, from: &str, to: &str) -> Vec<String> {
        let text = |time| Timestamp::from_second(time).unwrap().strftime("%m-%dT%H:%M").to_string();
        self.work(times, at(from), at(to)).into_iter().map(text).collect()
    }

    /// A schedule that has run daily at 09:00 UTC, last on 5 May.
    fn daily_at_nine(missed: Missed) -> (Self, Times) {
        let (mut served, times) = (Self::default(), utc("0 9 * * *", missed));
        assert_eq!(served.runs(&times, "05-03T12:00", "05-05T12:00").len(), 2);
        (served, times)
    }

    fn through_466079c(&self) -> Self {
        let released: Released =
            handover::tasks::decode(&handover::tasks::encode(self).unwrap()).unwrap();
        assert_eq!((released.until, released.due), (self.until, self.due));
        handover::tasks::decode(&handover::tasks::encode(&released).unwrap()).unwrap()
    }
}

/// The runs, in UTC, of a schedule that began at `served`, and is at work from `from` to `until`.
fn runs(cron: &str, missed: Missed, [served, from, until]: [&str; 3]) -> Vec<String> {
    let (mut state, times) =
        (Served::default(), Times::new(cron, "Europe/Berlin", missed).unwrap());
    state.runs(&times, served, served);
    state.runs(&times, from, until)
}

#[test]
fn a_fixed_time_runs_once_on_both_days_of_a_change() {
    let spring = ["03-28T00:00", "03-28T00:00", "03-30T12:00"];
    assert_eq!(
        runs("30 2 * * *", Missed::Skip, spring),
        ["03-28T01:30", "03-29T01:00", "03-30T00:30"]
    );
    let autumn = ["10-24T00:00", "10-24T00:00", "10-26T12:00"];
    assert_eq!(
        runs("30 2 * * *", Missed::Skip, autumn),
        ["10-24T00:30", "10-25T00:30", "10-26T01:30"]
    );
    let day = ["10-25T00:00", "10-25T00:00", "10-25T23:00"];
    assert_eq!(runs("30 2,14 * * *", Missed::Skip, day), ["10-25T00:30", "10-25T13:30"]);
}

#[test]
fn an_interval_goes_by_real_time() {
    for day in ["03-29", "10-25"] {
        let [from, until] = ["00:00", "03:00"].map(|time| format!("{day}T{time}"));
        let hours = ["01:00", "02:00", "03:00"].map(|time| format!("{day}T{time}"));
        assert_eq!(runs("@hourly", Missed::Skip, [&from, &from, &until]), hours);
    }
}

#[test]
fn after_days_without_a_node_the_last_time_runs_or_none() {
    let down = ["06-01T12:00", "06-04T12:00:00.5", "06-05T12:00"];
    assert_eq!(runs("30 2 * * *", Missed::Once, down), ["06-04T00:30", "06-05T00:30"]);
    assert_eq!(runs("30 2 * * *", Missed::Skip, down), ["06-05T00:30"]);
    for (day, first) in [("03-29", "03-29T01:00"), ("10-25", "10-25T00:30")] {
        let back = format!("{day}T12:00");
        assert_eq!(runs("30 2 * * *", Missed::Once, ["01-01T12:00", &back, &back]), [first]);
    }
}

#[test]
fn a_takeover_misses_no_time() {
    let gap = ["06-01T12:00", "06-01T12:02:30", "06-01T12:03"];
    assert_eq!(runs("* * * * *", Missed::Skip, gap), ["06-01T12:01", "06-01T12:02", "06-01T12:03"]);
}

#[test]
fn changed_expression_or_zone_starts_no_run_from_before_its_deploy() {
    for missed in [Missed::Once, Missed::Skip] {
        for (cron, zone, first) in [
            ("0 17 * * *", "UTC", "05-06T17:00"),
            ("0 9,17 * * *", "UTC", "05-06T09:00"),
            ("59 6 * * *", "UTC", "05-07T06:59"),
            ("30 * * * *", "UTC", "05-06T07:30"),
            ("0 9 * * *", "America/New_York", "05-06T13:00"),
        ] {
            let (mut served, _) = Served::daily_at_nine(missed);
            let times = Times::new(cron, zone, missed).unwrap();
            assert_eq!(served.advance(&times, at("05-06T07:00")), Next::Commit, "none is missed");
            assert_eq!(served.runs(&times, "05-06T07:00", first), [first], "{cron} in {zone}");
        }
    }
}

#[test]
fn time_of_both_expressions_survives_a_deploy_that_spans_it() {
    for (missed, back) in [(Missed::Skip, "05-06T09:01"), (Missed::Once, "05-06T18:00")] {
        let (mut served, _) = Served::daily_at_nine(missed);
        assert_eq!(served.runs(&utc("0 9,17 * * *", missed), back, back), ["05-06T09:00"]);
    }
}

#[test]
fn moves_between_old_and_new_nodes_start_no_extra_run() {
    let (mut served, old) = Served::daily_at_nine(Missed::Once);
    let new = utc("0 17 * * *", Missed::Once);
    // Their clocks differ a little, too.
    for (times, now) in [(&new, "00:05"), (&new, "00:00"), (&old, "01:00"), (&new, "00:58")] {
        let now = format!("05-06T07:{now}");
        assert_eq!(served.runs(times, &now, &now), [""; 0]);
    }
    assert_eq!(served.runs(&new, "05-06T07:02", "05-06T18:00"), ["05-06T17:00"]);
    assert_eq!(served.runs(&old, "05-06T18:00", "05-07T18:00"), ["05-07T09:00"], "a rollback");
}

#[test]
fn schedule_that_was_removed_has_missed_nothing_meanwhile() {
    let (mut served, times) = Served::daily_at_nine(Missed::Once);
    assert!(served.mark_removed(at("05-05T13:00")) && !served.mark_removed(at("05-08T11:59")));
    assert_eq!(served.runs(&times, "05-08T12:00", "05-09T12:00"), ["05-09T09:00"]);
}

#[test]
fn short_stay_on_a_build_without_the_schedule_loses_no_missed_time() {
    let (mut served, times) = Served::daily_at_nine(Missed::Once);
    served.mark_removed(at("05-08T12:00"));
    assert_eq!(served.runs(&times, "05-08T12:01", "05-08T13:00"), ["05-08T09:00"]);
}

#[test]
fn state_of_5d8bce0_is_read_and_written_alike() {
    let recorded = include_bytes!("../../../tests/fixtures/v1/5d8bce0/schedule_state");
    let time = at("03-29T01:00");
    let served = Served {
        until: Some(time),
        due: Some(time),
        periods: vec![(time - DAY, time)],
        expression: Some(utc("0 9 * * *", Missed::Skip).expression().clone()),
        removed: Some(time + HOUR),
        visited: Vec::new(),
    };
    assert_eq!(handover::tasks::decode::<Served>(recorded).unwrap(), served);
    assert_eq!(handover::tasks::encode(&served).unwrap(), recorded);
}

#[test]
fn state_of_91730a90_is_read_and_written_alike() {
    let recorded = include_bytes!("../../../tests/fixtures/v1/91730a90/schedule_state");
    let served = Served { removed: Some(9), visited: vec![7, u64::MAX], ..Served::default() };
    assert_eq!(handover::tasks::decode::<Served>(recorded).unwrap(), served);
    assert_eq!(handover::tasks::encode(&served).unwrap(), recorded);
}

#[test]
fn state_of_466079c_keeps_its_missed_time_and_repeats_none() {
    let (served, times) = Served::daily_at_nine(Missed::Once);
    let released = || served.through_466079c();
    assert_eq!(released().runs(&times, "05-07T12:00", "05-07T13:00"), ["05-07T09:00"]);
    assert_eq!(released().runs(&times, "05-04T08:00", "05-06T13:00"), ["05-06T09:00"]);
    let later = utc("0 17 * * *", Missed::Once);
    assert_eq!(released().runs(&later, "05-06T07:00", "05-06T18:00"), ["05-06T17:00"]);
}

#[test]
fn neither_466079c_nor_this_build_refuses_the_state_of_the_other() {
    struct Old;
    impl handover::Task for Old {
        const KIND: &'static str = "handover.schedule";
        type Args = String;
        type State = Released;
        type Output = ();

        async fn step(
            &self,
            _: &mut handover::Cx,
            _: &String,
            _: &mut Released,
        ) -> handover::Result<handover::Step<()>> {
            Ok(handover::Step::Done(()))
        }
    }
    let states = tempfile::tempdir().unwrap();
    let write = |name, state: Vec<u8>| std::fs::write(states.path().join(name), state).unwrap();
    let (mut served, _) = Served::daily_at_nine(Missed::Once);
    served.mark_removed(at("05-06T00:00"));
    write("1.today", handover::tasks::encode(&served).unwrap());
    write(
        "1.released",
        handover::tasks::encode(&Released { until: Some(7), due: Some(7) }).unwrap(),
    );
    handover::tasks::assert_resumable(&Old, states.path());
    handover::tasks::assert_resumable(&crate::Schedules::default(), states.path());
}

#[test]
fn clock_that_jumps_and_returns_neither_silences_nor_repeats() {
    for missed in [Missed::Once, Missed::Skip] {
        for jump in [YEAR, DAY, HOUR, 60, -60, -HOUR, -DAY, -YEAR] {
            let (mut served, times) = (Served::default(), utc("*/30 * * * *", missed));
            let now = at("05-05T12:29:30");
            let mut runs = served.work(&times, now - 2 * DAY, now);
            runs.extend(served.work(&times, now + jump, now + jump + 60));
            runs.extend(served.work(&times, now + 60, now + 2 * DAY));
            let distinct = BTreeSet::from_iter(runs.iter().copied());
            assert_eq!(distinct.len(), runs.len(), "{missed:?} {jump}");
            assert_eq!(distinct.range(now..now + 2 * DAY).count(), 96, "{missed:?} {jump}");
        }
    }
}

#[test]
fn schedule_that_began_under_a_clock_a_year_ahead_runs_once_that_is_corrected() {
    let (mut served, times) = (Served::default(), utc("0 9 * * *", Missed::Once));
    served.work(&times, at("05-05T08:00") + YEAR, at("05-05T08:30") + YEAR);
    assert_eq!(served.runs(&times, "05-05T08:30", "05-05T10:00"), ["05-05T09:00"]);
}

#[test]
fn jump_beyond_the_last_time_ends_no_schedule() {
    let (mut served, times) = (Served::default(), utc("0 0 9 * * * 2026", Missed::Skip));
    served.runs(&times, "05-05T08:00", "05-05T08:00");
    served.work(&times, at("05-05T08:00") + YEAR, at("05-05T08:00") + YEAR);
    assert_eq!(served.runs(&times, "05-05T08:30", "05-05T10:00"), ["05-05T09:00"]);
}

#[test]
fn many_moves_to_a_node_a_year_ahead_keep_the_state_small_and_the_schedule_running() {
    let (mut served, times) = (Served::default(), utc("0 * * * *", Missed::Once));
    for day in 0..100 {
        let now = at("05-05T00:30") + day * DAY;
        assert!(served.work(&times, now, now + HOUR).contains(&(now + HOUR / 2)), "day {day}");
        served.work(&times, now + YEAR + HOUR, now + YEAR + 2 * HOUR);
        assert!(served.periods.len() <= MAX_PERIODS);
    }
}

/// Expressions that overlap, and that meet the changes to and from summer time.
const EXPRESSIONS: [(&str, &str); 5] = [
    ("0 * * * *", "UTC"),
    ("*/20 * * * *", "Europe/Berlin"),
    ("30 2 * * *", "Europe/Berlin"),
    ("30 2,14 * * *", "Europe/Berlin"),
    ("30 2 * * *", "America/New_York"),
];

fn any_times() -> impl Strategy<Value = Times> {
    let missed = prop::sample::select(vec![Missed::Once, Missed::Skip]);
    (prop::sample::select(EXPRESSIONS.to_vec()), missed)
        .prop_map(|((cron, zone), missed)| Times::new(cron, zone, missed).unwrap())
}

fn any_start() -> impl Strategy<Value = i64> {
    (prop::sample::select(vec![at("03-28T00:00"), at("10-24T00:00")]), 0..DAY)
        .prop_map(|(day, second)| day + second)
}

fn times_between(times: &Times, from: i64, to: i64) -> Vec<i64> {
    let all = std::iter::successors(times.after(from), |time| times.after(*time));
    all.take_while(|time| *time <= to).collect()
}

proptest! {
    /// The task stays on one node after another, each with its own expression and clock.
    #[test]
    fn no_time_runs_twice_and_each_that_the_clock_first_passes_runs(
        mut now in any_start(),
        stays in prop::collection::vec((
            any_times(),
            prop::sample::select(vec![0, 0, 0, 5, -5, HOUR, -HOUR, DAY, -DAY, YEAR, -YEAR]),
            0..6 * HOUR,
            prop::sample::select(vec![0, 0, 10, DAY]),
        ), 1..12),
    ) {
        let (mut served, mut all, mut seen) = (Served::default(), BTreeSet::new(), Vec::new());
        for (times, offset, lasts, downtime) in stays {
            let (from, to) = (now + offset, now + offset + lasts);
            let before = served.clone();
            let runs = served.work(&times, from, to);
            for run in &runs {
                prop_assert!(all.insert(*run), "{run} runs twice");
                prop_assert!(times.includes(*run) && *run <= to);
            }
            for time in times_between(&times, from, to) {
                prop_assert!(runs.contains(&time) || before.period_of(time).is_some());
            }
            // Only what a clock has shown, or a missed time that has run, is served: give or take
            // the distance between two times.
            seen.extend(runs.first().map(|run| *run..=run + 2 * DAY));
            seen.push(from - 2 * DAY..=to + 2 * DAY);
            for (first, last) in &served.periods {
                let mut hours = (*first..=*last).step_by(HOUR as usize);
                prop_assert!(hours.all(|hour| seen.iter().any(|it| it.contains(&hour))));
            }
            now += lasts + downtime;
        }
    }

    #[test]
    fn each_expression_applies_exactly_while_it_is_deployed(
        mut now in any_start(),
        deploys in prop::collection::vec((any_times(), 0..DAY), 1..8),
    ) {
        let mut served = Served::default();
        for (times, lasts) in deploys {
            let expected = times_between(&times, now, now + lasts);
            prop_assert_eq!(served.work(&times, now, now + lasts), expected);
            now += lasts;
        }
    }

    #[test]
    fn after_downtime_only_the_last_time_of_both_expressions_runs(
        now in any_start(), old in any_times(), new in any_times(), down in 0..3 * DAY,
    ) {
        let (mut served, back) = (Served::default(), now + down);
        served.work(&old, now, now);
        let mut shared = times_between(&new, now, back);
        shared.retain(|time| old.includes(*time));
        let runs_late = |time: &i64| new.missed() == Missed::Once || *time >= back - 120;
        let expected = Vec::from_iter(shared.pop().filter(runs_late));
        prop_assert_eq!(served.work(&new, back, back), expected);
    }
}
