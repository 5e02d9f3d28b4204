#![allow(clippy::unwrap_used, clippy::expect_used)]

use proptest::prelude::*;

use super::*;
use crate::msgpack::{decode, encode};
use crate::rules::interface::Cause;

const NOON: u64 = 1_800_000_000_000;

fn node() -> NodeId {
    NodeId::new("a").unwrap()
}

fn record(at_ms: u64, what: Happened) -> Record {
    Record { at_ms, node: node(), task: Some(Name::new("t").unwrap()), what }
}

fn conflict(at_ms: u64) -> Record {
    record(
        at_ms,
        Happened::Conflict {
            kept: node(),
            stopped: node(),
            overlap_ms: 7,
            twice: true,
            lock: false,
        },
    )
}

fn moved(at_ms: u64) -> Record {
    let (from, to, cause) = (node(), node(), Cause::Drain);
    record(at_ms, Happened::Moved { from, to, cause, gap_ms: Some(1), redone_ms: 0, step: None })
}

/// `to` asks `from` until it has everything, through the real encoding. Returns the number of pages.
fn pull(to: &mut Log, from: &Log, (to_ms, from_ms): (u64, u64)) -> usize {
    (1..)
        .find(|_| {
            let seen = decode(&encode(&to.seen()).unwrap()).unwrap();
            let page: Page = decode(&encode(&from.missing(&seen, from_ms)).unwrap()).unwrap();
            let more = page.more;
            to.merge(page, to_ms);
            !more
        })
        .unwrap()
}

fn conflicts(log: &Log, now_ms: u64) -> History {
    log.read(&HistoryQuery { conflicts: true, ..HistoryQuery::default() }, node(), now_ms)
}

#[test]
#[ignore = "slow"]
fn a_conflict_outlives_a_day_of_deploys_and_their_moves() {
    let mut log = Log::new(0, NOON);
    log.record(conflict(NOON + 1));
    let mut now = NOON;
    for process in 1..=10 {
        now += 24 * 360_000;
        (0..5000).for_each(|_| _ = log.record(moved(now)));
        let mut next = Log::new(process, now);
        assert!(pull(&mut next, &log, (now, now)) > 1);
        log = next;
        log.expire(now);
    }
    let history = conflicts(&log, now);
    assert_eq!((history.total, history.complete_since_unix_ms), (1, NOON));
    assert!(log.records.len() <= 22_501, "{}", log.records.len());
    let of_task = HistoryQuery { task: Name::new("t").ok(), ..HistoryQuery::default() };
    assert!(
        log.read(&of_task, node(), now).complete_since_unix_ms > NOON,
        "moves had to make room"
    );

    log.expire(now + ENTRY_TTL_MS + 1);
    assert_eq!((log.records.len(), log.seen.len(), log.counts), (0, 0, [0; 5]));
}

#[test]
fn a_young_history_says_so_rather_than_none() {
    let totals = conflicts(&Log::new(0, NOON), NOON + 180_000).totals;
    assert!(totals.text.ends_with("run twice: none (the history begins 3 min ago)"), "{totals:?}");
}

#[test]
fn a_wrong_clock_neither_hides_an_entry_nor_dates_it_wrongly() {
    for theirs in [NOON - 400 * 3_600_000, NOON + 400 * 3_600_000] {
        let (mut here, mut there) = (Log::new(0, NOON), Log::new(1, theirs - 9000));
        there.record(conflict(theirs - 1000));
        pull(&mut here, &there, (NOON, theirs));
        assert_eq!(conflicts(&here, NOON).entries[0].at_unix_ms, NOON - 1000);
    }
}

#[test]
fn a_crash_that_two_nodes_record_counts_once() {
    let crash = |at_ms| {
        record(at_ms, Happened::Crashed { node: node(), process: 7, silent: false, tasks: 1 })
    };
    let (mut here, mut there) = (Log::new(0, NOON), Log::new(1, NOON));
    here.record(crash(NOON));
    there.record(crash(NOON + 30));
    pull(&mut here, &there, (NOON + 40, NOON + 40));
    assert_eq!(conflicts(&here, NOON + 50).totals.crashes, 1);
}

#[test]
fn an_entry_of_a_later_release_costs_no_other() {
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Later {
        Eclipsed { by: u8 },
    }
    let bytes = encode(&Later::Eclipsed { by: 1 }).unwrap();
    assert_eq!(decode::<Happened>(&bytes).unwrap(), Happened::Later);
}

proptest! {
    /// Pushes may be lost; afterwards one pull in each direction makes the copies equal.
    #[test]
    fn copies_converge(script in prop::collection::vec((0..3usize, 0..3usize, 0..3u8), 0..60)) {
        let mut logs = [0, 1, 2].map(|me| Log::new(me, NOON));
        let mut recorded = 0;
        for (from, to, act) in script {
            let page = match act {
                0 => logs[from].missing(&logs[to].seen(), NOON),
                _ => {
                    recorded += 1;
                    logs[from].record(conflict(NOON));
                    logs[from].own_after(logs[from].recorded() - 1, 10, NOON).0
                }
            };
            if act < 2 {
                logs[to].merge(page, NOON);
            }
        }
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            let page = logs[from].missing(&logs[to].seen(), NOON);
            logs[to].merge(page, NOON);
        }
        prop_assert_eq!(logs.each_ref().map(|log| conflicts(log, NOON).total), [recorded; 3]);
    }
}
