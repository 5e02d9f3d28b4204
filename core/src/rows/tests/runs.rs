use super::*;
use crate::claim::Phase;
use crate::rows::claimant::{self, ClaimContext, Claimant};
use crate::rows::owner::{Observer, Owner, RowMatch, row_overrules_end};
use crate::rows::placement::{Origin, Placement, PlacementResult, Step};
use crate::rows::stale::{ClaimReview, ReviewOutcome};

fn gossiped(run: Uuid, state: GossipedState) -> GossipedRun {
    GossipedRun { run, state, has_row: true, is_expired: false }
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
            assert_eq!(verdict == ReviewOutcome::Drop, path.ends_with("ss"), "{path}");
            let is_over = path.ends_with("ss") || *sign == 'c' || path.len() == 5;
            assert_eq!(matches!(verdict, ReviewOutcome::ReadAgain(_)), !is_over, "{path}");
            if let ReviewOutcome::ReadAgain(review) = verdict {
                open.push((path, review));
            }
        }
    }
}

#[test]
fn a_claimant_overrides_only_a_holder_that_gossip_has_reached_throughout() {
    let overrides_at = |is_reachable: fn(u64) -> bool| {
        let mut claimant = Claimant::new(ClaimContext {
            conflict_timeout: BEAT_INTERVAL * 10,
            ..ClaimContext::default()
        });
        (0..100).find(|second| {
            let (now, is_reachable) = (at(second * 1000).boot, is_reachable(*second));
            let claim = claimant.step(now, claimant::Input::Ready);
            claimant.step(now, claimant::Input::HeldBy { holder: "b".into(), is_reachable });
            claim
                == claimant::Step::Claim { take_from: Some("b".into()), reopens_failed_run: false }
        })
    };
    assert_eq!(overrides_at(|_| true), Some(12));
    assert_eq!(overrides_at(|second| second != 9), Some(22));
    assert_eq!(overrides_at(|_| false), None);
}

#[test]
fn a_placement_after_a_suspend_asks_the_store_again() {
    let mut placement = Placement::new(RUN, Origin::Queued, Time::ZERO);
    let resumed = Clocks { boot: at(6000).boot, ..at(10) };
    assert!(placement.may_start_here(at(10), None) && !placement.may_start_here(resumed, None));
    assert_eq!(placement.step(resumed, None), Step::End(PlacementResult::Unverified));
}

#[test]
fn a_placement_drops_a_running_claim_only_if_its_run_has_slept_or_was_replaced() {
    let drops = |origin, run| {
        let step = Placement::new(RUN, origin, Time::ZERO)
            .step(at(0), Some(gossiped(run, GossipedState::Running)));
        matches!(step, Step::AwaitGossip { drops_claim: true, .. })
    };
    assert_eq!([EARLIER, RUN, LATER].map(|run| drops(Origin::Queued, run)), [true, false, false]);
    assert_eq!([EARLIER, RUN, LATER].map(|run| drops(Origin::Woken, run)), [true, true, false]);
}

#[test]
fn an_earlier_run_replaces_a_followed_run_only_once_that_was_seen() {
    let (mut observer, earlier) = (Observer::default(), gossiped(EARLIER, GossipedState::Running));
    assert_eq!(observer.owner_by_gossip(Some(RUN), earlier), Owner::Unknown);
    assert_eq!(observer.match_row(Some(RUN), &row(EARLIER, "a")), RowMatch::EarlierRun);
    assert_eq!(
        observer.owner_by_gossip(Some(RUN), gossiped(RUN, GossipedState::Running)),
        Owner::RunningOnNode
    );
    observer.record_open_row();
    assert_eq!(observer.owner_by_gossip(Some(RUN), earlier), Owner::Replaced);
    assert_eq!(observer.match_row(Some(RUN), &row(EARLIER, "a")), RowMatch::OtherRun);
}

#[test]
fn a_retry_in_a_row_overrules_an_end_but_a_lagging_queue_does_not() {
    let failure = gossiped(RUN, GossipedState::Failed);
    assert!(row_overrules_end(Some(RUN), failure, &row(RUN, "a")));
    assert!(!row_overrules_end(
        Some(RUN),
        GossipedRun { has_row: false, ..failure },
        &row(RUN, "a")
    ));
    assert!(!row_overrules_end(Some(RUN), failure, &row(LATER, "a")));
    assert!(row_overrules_end(None, failure, &row(LATER, "a")));
}
