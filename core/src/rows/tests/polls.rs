use super::*;
use crate::claim::Spec;
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::lease::Epoch;
use crate::rows::placement::{Origin, PlacementResult};

fn name() -> Name {
    Name::new("task").unwrap()
}

fn assigned(run: Uuid, grant: Option<Epoch>) -> Answer {
    let (kind, id) = (Kind::new("job").unwrap(), RunId { number: 0, uuid: run });
    let spec = Spec {
        name: name(),
        run: id,
        kind: kind.clone(),
        args: Vec::new().into(),
        nodes: None,
        context: None,
    };
    let origin = Origin::Queued;
    let run = Assignment { name: name(), run, kind, spec: Ok(spec), origin, grant };
    Answer { runs: vec![run], ..Answer::default() }
}

struct Node {
    reconciler: Reconciler,
    cluster: ClusterSurvey,
    slots: usize,
    kind: &'static str,
}

impl Node {
    fn new() -> Self {
        let sessions = ["a", "b"].map(|it| (it.to_owned(), Liveness::Reachable)).into();
        let settings =
            Settings { max_woken: 64, max_announced: MAX_ANNOUNCED, ..Settings::default() };
        Self {
            reconciler: Reconciler::new(settings),
            cluster: ClusterSurvey { sessions, ..ClusterSurvey::default() },
            slots: 4,
            kind: "job",
        }
    }

    fn poll(&mut self, ms: u64) -> Option<Poll> {
        let (kind, slots) = (Kind::new(self.kind).unwrap(), self.slots);
        let kind = KindCapacity {
            kind,
            slots,
            waiting_for_slot: 0,
            share: PollShare::Even { least_load: 0 },
            short_ends: 0,
            is_shared: false,
        };
        let capacity = Capacity {
            slots,
            load: 0,
            quiet_runs: 0,
            kinds: vec![kind],
            takes_sleepers: true,
            is_store_up: true,
        };
        match self.reconciler.handle(at(ms), Input::Capacity(capacity)).pop()? {
            Output::Poll(poll) => Some(poll),
            other => panic!("{other:?}"),
        }
    }

    /// Answers the poll that must be due.
    fn answer(&mut self, ms: u64, answer: Answer) -> (Poll, Vec<Output>) {
        let (poll, answer) =
            (self.poll(ms).unwrap(), Answer { received_at: at(ms).timer, ..answer });
        let mut outputs = self.reconciler.handle(at(ms), Input::Answered(poll.clone(), answer));
        let Some(Output::ExchangeCommands { fetched, .. }) = outputs.pop() else { panic!() };
        let exchanged = Input::CommandsExchanged { fetched, has_stored_pause: false };
        outputs.extend(self.reconciler.handle(at(ms), exchanged));
        if let Some(Output::Survey(beat)) = outputs.pop_if(|it| matches!(it, Output::Survey(_))) {
            outputs.extend(
                self.reconciler.handle(at(ms), Input::Surveyed(beat, self.cluster.clone())),
            );
        }
        (poll, outputs)
    }

    fn beat(&mut self, second: u64) -> (Poll, Vec<Output>) {
        self.answer(second * 1000, Answer::default())
    }
}

#[test]
fn a_notification_causes_a_poll_that_claims_and_a_beat_claims_nothing() {
    let mut node = Node::new();
    assert!(node.beat(0).0.claims.is_empty());
    assert_eq!(node.poll(10), None);
    node.reconciler.handle(at(20), Input::Notified);
    assert_eq!(node.poll(20).unwrap().claims, [1]);
}

#[test]
fn a_full_node_polls_for_commands_five_times_a_second_at_most() {
    let mut node = Node { slots: 0, ..Node::new() };
    node.beat(0);
    node.reconciler.handle(at(10), Input::Notified);
    assert_eq!(node.poll(10), None);
    assert_eq!(node.reconciler.wait(at(10), true).until, at(200).timer);
    assert_eq!(node.poll(200).unwrap().room, 0);
}

#[test]
fn a_node_beats_quickly_only_with_tasks_and_a_store_that_answers() {
    let mut node = Node::new();
    node.cluster.trusts_refusals = true;
    node.beat(0);
    assert_eq!(node.reconciler.wait(at(0), true).until, at(1000).timer);
    node.reconciler.handle(at(10), Input::TaskStarted);
    assert_eq!(node.reconciler.wait(at(10), false).until, at(1000).timer);
    assert_eq!(node.reconciler.wait(at(10), true).until, at(150).timer);
    assert!(node.poll(150).unwrap().beat);
}

#[test]
fn a_failed_poll_is_made_up_for_at_once_and_after_it_may_have_arrived_late() {
    for check in [Output::RefreshSignals(None), Output::CheckGrants] {
        let mut node = Node::new();
        node.poll(0).unwrap();
        node.reconciler.handle(at(0), Input::PollFailed);
        let checks = (1..70).filter(|second| node.beat(*second).1.contains(&check));
        assert_eq!(checks.collect::<Vec<_>>(), [1, 5], "{check:?}");
    }
}

#[test]
fn each_lost_task_or_failed_write_gets_an_extra_review() {
    let mut node = Node::new();
    let reviews = (0..70).filter(|second| {
        node.cluster.has_lost_task = *second == 10;
        node.cluster.write_failed_at = (*second >= 12).then_some(Time::ZERO);
        node.beat(*second).0.again
    });
    assert_eq!(reviews.collect::<Vec<_>>(), [15, 17, 60]);
}

/// While a node is cut off, its gossip may show a run as released that has since fallen asleep on another node. The
/// placement of that run ends as taken, and no node starts it.
#[test]
fn a_link_that_comes_back_gets_an_extra_review() {
    let (mut node, peer) = (Node::new(), SessionId::new(NodeId::new("b").unwrap(), RUN));
    let reviews = (0..70).filter(|second| {
        node.cluster.relinked = (*second == 10).then(|| peer.clone()).into_iter().collect();
        node.beat(*second).0.again
    });
    assert_eq!(reviews.collect::<Vec<_>>(), [15, 60]);
}

#[test]
fn grants_are_checked_after_a_missed_beat_and_after_a_failover() {
    let mut node = Node::new();
    let checks = [(0, 0), (1, 0), (3, 0), (4, 0), (5, 1)].map(|(second, generation)| {
        node.answer(second * 1000, Answer { generation, ..Answer::default() })
            .1
            .contains(&Output::CheckGrants)
    });
    assert_eq!(checks, [false, false, true, false, true]);
}

#[test]
fn a_relink_during_a_review_gets_the_next_review() {
    let (mut node, peer) = (Node::new(), SessionId::new(NodeId::new("b").unwrap(), RUN));
    let review = Output::ReviewClaims([peer.clone()].into());
    (node.cluster.relinked, node.cluster.is_reviewing_claims) = ([peer].into(), true);
    assert!(!node.beat(0).1.contains(&review));
    node.cluster = Node::new().cluster;
    assert_eq!([1, 2].map(|second| node.beat(second).1.contains(&review)), [true, false]);
}

#[test]
fn a_later_run_of_a_name_that_is_being_placed_is_fetched_again() {
    for (second_run, refetch) in [(RUN, false), (LATER, true)] {
        let mut node = Node::new();
        node.answer(0, assigned(RUN, None));
        let (poll, outputs) = node.answer(1000, assigned(second_run, None));
        assert_eq!((poll.room, &outputs[0]), (3, &Output::ReleaseAndReport(name(), second_run)));
        node.reconciler.handle(at(1500), Input::Placed(name(), PlacementResult::Taken));
        assert_eq!(node.beat(2).0.again, refetch);
    }
}

#[test]
fn a_polls_grant_is_released_while_the_node_may_miss_a_pause() {
    for knows_controls in [false, true] {
        let (_, outputs) =
            Node::new().answer(0, Answer { knows_controls, ..assigned(RUN, Some(Epoch(1))) });
        assert_eq!(outputs.contains(&Output::ReleaseGrant(name(), RUN)), !knows_controls);
    }
}

#[test]
fn fetched_runs_count_against_all_kinds_also_after_a_slow_exchange_of_commands() {
    let mut node = Node::new();
    let answer = Input::Answered(node.poll(0).unwrap(), assigned(RUN, None));
    let output = node.reconciler.handle(at(0), answer).pop();
    let Some(Output::ExchangeCommands { fetched, .. }) = output else { panic!("{output:?}") };
    node.reconciler.handle(at(3000), Input::CommandsExchanged { fetched, has_stored_pause: false });
    node.kind = "other";
    assert_eq!(node.poll(3000).unwrap().room, 3);
}
