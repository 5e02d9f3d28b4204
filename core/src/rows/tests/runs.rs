use super::*;
use crate::claim::Phase;
use crate::rows::claimant::{self, Claimant, Terms};
use crate::rows::owner::{Observer, Owner, RowOf, row_overrules_end};
use crate::rows::placement::{Origin, Placed, Placement, Step};
use crate::rows::stale::{ClaimReview, Verdict};

fn shown(run: Uuid, state: Shown) -> Gossiped {
    Gossiped { run, state, has_row: true, expired: false }
}

fn row(run: Uuid, session: &str) -> Row {
    Row { run, is_ended: false, is_asleep: false, session: Some(session.into()) }
}

#[test]
fn a_claim_is_dropped_only_after_two_contradicting_reads_in_a_row() {
    // `s` contradicts the claim of "a", `c` confirms it, and `?` does neither.
    let reads = [
        ('s', None),
        ('s', Some(row(LATER, "a"))),
        ('s', Some(Row { is_ended: true, ..row(RUN, "a") })),
        ('s', Some(Row { is_asleep: true, ..row(RUN, "a") })),
        ('s', Some(row(RUN, "winner"))),
        ('c', Some(row(RUN, "a"))),
        ('c', Some(Row { is_ended: true, ..row(EARLIER, "winner") })),
        ('?', Some(row(RUN, "other"))),
        ('?', Some(Row { session: None, ..row(RUN, "a") })),
    ];
    let mut open =
        vec![(String::new(), ClaimReview::begin(RUN, "a".into(), &Phase::Running).unwrap())];
    while let Some((before, review)) = open.pop() {
        for (sign, row) in &reads {
            let (path, verdict) =
                (format!("{before}{sign}"), review.clone().judge(row.as_ref(), Some("winner")));
            assert_eq!(verdict == Verdict::Drop, path.ends_with("ss"), "{path}");
            let is_over = path.ends_with("ss") || *sign == 'c' || path.len() == 5;
            assert_eq!(matches!(verdict, Verdict::ReadAgain(_)), !is_over, "{path}");
            if let Verdict::ReadAgain(review) = verdict {
                open.push((path, review));
            }
        }
    }
}

#[test]
fn a_claimant_overrides_only_a_holder_that_gossip_has_reached_throughout() {
    let overrides_at = |is_reachable: fn(u64) -> bool| {
        let mut claimant = Claimant::new(Terms { settles_in: BEAT * 10, ..Terms::default() });
        (0..100).find(|second| {
            let (now, is_reachable) = (at(second * 1000).boot, is_reachable(*second));
            let claim = claimant.step(now, claimant::Input::Ready);
            claimant.step(now, claimant::Input::HeldBy { holder: "b".into(), is_reachable });
            claim == claimant::Step::Claim { over: Some("b".into()), revives: false }
        })
    };
    assert_eq!(overrides_at(|_| true), Some(12));
    assert_eq!(overrides_at(|second| second != 9), Some(22));
    assert_eq!(overrides_at(|_| false), None);
}

#[test]
fn a_placement_after_a_suspend_asks_the_store_again() {
    let mut placement = Placement::new(RUN, Origin::Queued, Time::ZERO, true);
    let resumed = Clocks { boot: at(6000).boot, ..at(10) };
    assert!(placement.may_use_grant(at(10), None) && !placement.may_use_grant(resumed, None));
    assert_eq!(placement.step(resumed, None), Step::End(Placed::Doubtful));
}

#[test]
fn a_placement_drops_a_running_claim_only_if_its_run_has_slept_or_was_replaced() {
    let drops = |origin, run| {
        let step = Placement::new(RUN, origin, Time::ZERO, true)
            .step(at(0), Some(shown(run, Shown::Running)));
        matches!(step, Step::AwaitNews { drops_claim: true, .. })
    };
    assert_eq!([EARLIER, RUN, LATER].map(|run| drops(Origin::Queued, run)), [true, false, false]);
    assert_eq!([EARLIER, RUN, LATER].map(|run| drops(Origin::Woken, run)), [true, true, false]);
}

#[test]
fn an_earlier_run_replaces_a_followed_run_only_once_that_was_seen() {
    let (mut observer, earlier) = (Observer::default(), shown(EARLIER, Shown::Running));
    assert_eq!(observer.by_gossip(Some(RUN), earlier), Owner::Unknown);
    assert_eq!(observer.by_row(Some(RUN), &row(EARLIER, "a")), RowOf::EarlierRun);
    assert_eq!(observer.by_gossip(Some(RUN), shown(RUN, Shown::Running)), Owner::RunningOnNode);
    observer.saw_open_row();
    assert_eq!(observer.by_gossip(Some(RUN), earlier), Owner::Replaced);
    assert_eq!(observer.by_row(Some(RUN), &row(EARLIER, "a")), RowOf::OtherRun);
}

#[test]
fn a_retry_in_a_row_overrules_an_end_but_a_lagging_queue_does_not() {
    let failure = shown(RUN, Shown::Failed);
    assert!(row_overrules_end(Some(RUN), failure, &row(RUN, "a")));
    assert!(!row_overrules_end(Some(RUN), Gossiped { has_row: false, ..failure }, &row(RUN, "a")));
    assert!(!row_overrules_end(Some(RUN), failure, &row(LATER, "a")));
    assert!(row_overrules_end(None, failure, &row(LATER, "a")));
}
