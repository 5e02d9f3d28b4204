//! Nothing starts without settling: Rule 13.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::rules_claims::{claim, publish};
use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{Kind, NodeId, RunId, SessionId};
use crate::interface::{Action, Cause, Event};
use crate::lease::Epoch;
use crate::message::{Answer, Message, NameHistory, Question, Refusal, Verdict};
use crate::nodes::Nodes;
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);

/// Starts of one name on two nodes within a few milliseconds of each other.
fn race(world: &mut World, a: &SessionId, b: &SessionId, apart: u32) -> [(SessionId, u64); 2] {
    let first = world.start(a, "a");
    world.run_for(MS / 5 * apart);
    let second = world.start(b, "a");
    [(a.clone(), first), (b.clone(), second)]
}

fn assert_one_run(world: &World, calls: &[(SessionId, u64)], seed: u64) {
    assert_eq!(world.running("a").len(), 1, "seed {seed}");
    world.assert_no_overlap();
    let runs: Vec<_> = calls.iter().map(|(n, c)| world.nodes[n].replies.get(c).cloned()).collect();
    assert!(runs[0].is_some() && runs.windows(2).all(|w| w[0] == w[1]), "seed {seed}: {runs:?}");
}

/// Questions are relayed over one hop where two nodes cannot reach each other.
#[test]
fn a_partial_partition_does_not_hide_a_claimant() {
    for seed in 0..15 {
        let (mut world, nodes) = World::cluster(seed, 3);
        world.partition_pair(&nodes[0], &nodes[2]);
        world.run_for(S * 6);
        let calls = race(&mut world, &nodes[0], &nodes[2], seed as u32);
        world.run_for(S * 5);
        assert_one_run(&world, &calls, seed);
    }
}

/// An answer names all other askers that the peer knows, so two claimants that have never met find each other.
#[test]
fn a_third_node_names_the_other_asker() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        let a = world.boot("n0", Setup::default(), Disk::default());
        world.boot("n1", Setup::default(), Disk::default());
        world.run_for(S * 4);
        world.partition_pair(&a, &SessionId::new(NodeId::new("n2").unwrap(), a.nonce));
        let c = world.boot("n2", Setup::default(), Disk::default());
        world.run_for(S * 15);
        let calls = race(&mut world, &a, &c, seed as u32);
        world.run_for(S * 5);
        assert_one_run(&world, &calls, seed);
    }
}

/// *Held* carries the holder's claim, and `run` returns the holder's run.
#[test]
fn a_late_start_returns_the_holders_run() {
    let (mut world, nodes) = World::cluster(1, 3);
    let first = world.start(&nodes[0], "a");
    world.run_for(S);
    let run = world.nodes[&nodes[0]].replies[&first].clone();
    for node in &nodes {
        let call = world.start(node, "a");
        world.run_for(S);
        assert_eq!(world.nodes[node].replies[&call], run);
    }
    world.assert_no_overlap();
}

/// If all answers are lost, two copies may start in the end, and Rule 21 stops one.
#[test]
fn lost_answers_delay_a_start_and_a_double_start_ends() {
    let setup = Setup::default().without_majority();
    for seed in 0..5 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &setup);
        world.goal = 100_000;
        world.blocked = Some(|_, _, m| matches!(m, Message::Ask { .. } | Message::Answers { .. }));
        let began = world.now;
        world.start(&nodes[0], "a");
        world.start(&nodes[1], "a");
        world.run_for(S * 75);
        let first = world.stretches.iter().find(|s| s.name == name("a")).unwrap();
        assert!(first.start.since(began) >= setup.timing.alone_after, "the peers live");
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
        let longest = world.overlaps().into_iter().map(|(.., by)| by).max().unwrap_or_default();
        assert!(longest < S * 4, "{longest:?}");
    }
}

/// A node that answered OK refuses offers at or below that claim.
#[test]
fn a_node_that_answered_ok_refuses_lower_offers() {
    let (mut world, nodes) = World::cluster(2, 3);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    let owner = world.runner("a");
    let others: Vec<_> = nodes.iter().filter(|n| **n != owner).cloned().collect();
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    let spec = world.nodes[&owner].machine.spec(&name("a")).unwrap().clone();
    // Another node claims far above, and gets the answer OK.
    let epoch = Epoch(mine.epoch.0 + 10);
    let asked = Claim {
        session: others[0].clone(),
        number: 99,
        epoch,
        phase: Phase::Claimed,
        ..mine.clone()
    };
    let ask = Message::Ask {
        asks: vec![Question {
            claim: asked,
            spec: spec.clone(),
            previous_owner: None,
            needs_crash_report: false,
        }],
    };
    world.record_messages = true;
    world.give(&others[1], Event::Message { from: others[0].clone(), message: ask });
    for offered in [mine.epoch.next(), epoch] {
        let offer = Message::Offer {
            claim: mine.clone(),
            epoch: offered,
            spec: spec.clone(),
            desired: None,
            idle: false,
            state_version: None,
            cause: Cause::Drain,
        };
        world.give(&others[1], Event::Message { from: owner.clone(), message: offer });
    }
    let ok = |m: &Message| match m {
        Message::Answers { answers } => answers.iter().any(|a| a.verdict == Verdict::Ok),
        _ => false,
    };
    assert!(world.sent.iter().any(|(_, from, _, m)| *from == others[1] && ok(m)));
    let refused = world.sent.iter().filter(|(_, from, _, m)| {
        *from == others[1]
            && matches!(m, Message::OfferReply { result: Err(Refusal::Held(held)), .. } if *held == epoch)
    });
    assert_eq!(refused.count(), 2);
}

/// A released claim does not cause the answer *Held*. The answer names that claim, and the asker claims above it.
#[test]
fn a_released_name_is_claimed_above_its_release() {
    let (mut world, nodes) = World::cluster(3, 3);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    let owner = world.runner("a");
    let before = world.claim_of(&owner, "a").unwrap().epoch;
    world.drain(&owner, Duration::ZERO);
    world.run_for(S * 3);
    let taker = world.runner("a");
    assert_ne!(taker, owner);
    assert!(world.claim_of(&taker, "a").unwrap().epoch > before);
    world.assert_no_overlap();
}

/// A node that answers keeps the claim and the spec as if gossiped, so it can take over if the claimant dies.
#[test]
fn an_asked_name_survives_its_claimant() {
    let (mut world, nodes) = World::cluster(4, 3);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world
        .run_until(S, "somebody claims it", |w| nodes.iter().any(|n| w.claim_of(n, "a").is_some()));
    world.run_for(MS);
    let claimant = nodes.iter().find(|n| world.claim_of(n, "a").is_some()).unwrap().clone();
    world.crash(&claimant);
    world.run_for(S * 15);
    assert_eq!(world.running("a").len(), 1);
}

/// A joining node is asked too, since it may be up by now, and answers at once.
#[test]
fn a_joining_node_is_asked_and_answers() {
    let (mut world, nodes) = World::cluster(5, 2);
    world.goal = 100_000;
    let joining = world.boot("n2", Setup::default(), Disk::default());
    world.run_for(MS * 300);
    assert_eq!(world.nodes[&joining].machine.state(), NodeState::Joining);
    world.record_messages = true;
    let began = world.now;
    world.start(&nodes[0], "a");
    world.run_for(MS * 10);
    assert_eq!(world.running("a").len(), 1, "at once: {:?}", world.now.since(began));
    let asked = |m: &Message| matches!(m, Message::Ask { .. });
    assert!(world.sent.iter().any(|(_, _, to, m)| *to == joining && asked(m)));
}

/// A joining node that does not answer delays a start only until it is found unresponsive (Rule 36).
#[test]
fn a_joining_node_that_does_not_answer_is_not_waited_for() {
    let (mut world, nodes) = World::cluster(5, 2);
    world.goal = 100_000;
    let joining = world.boot("n2", Setup::default(), Disk::default());
    world.run_for(MS * 300);
    world.pause(&joining, S * 60);
    let began = world.now;
    world.start(&nodes[0], "a");
    world.run_until(S * 3, "it runs", |world| !world.running("a").is_empty());
    let waited = world.now.since(began);
    assert!((MS * 500..S).contains(&waited), "{waited:?}");
}

/// Nodes that have just become up, and do not know that of each other, start no second copy. `run` returns the same run
/// on all of them.
#[test]
fn nodes_that_are_up_at_the_same_time_start_a_name_once() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        world.goal = 100_000;
        // A node that becomes up announces that only in the header of its next datagram.
        world.blocked = Some(|_, _, m| matches!(m, Message::State { .. }));
        let nodes: Vec<SessionId> = (0..3)
            .map(|i| world.boot(&format!("n{i}"), Setup::default(), Disk::default()))
            .collect();
        let mut calls = Vec::new();
        while calls.len() < nodes.len() {
            world.run_for(MS);
            for node in &nodes {
                let up = world.nodes[node].machine.state() == NodeState::Up;
                if up && calls.iter().all(|(at, _)| at != node) {
                    calls.push((node.clone(), world.start(node, "a")));
                }
            }
        }
        world.run_for(S * 5);
        assert_one_run(&world, &calls, seed);
    }
}

/// Rules 2 and 13: a header can release a claim before gossip says that its run has ended. A caller that follows the
/// claim starts no other run meanwhile.
#[test]
fn a_header_that_overtakes_an_end_causes_no_second_run() {
    let (mut world, nodes) = World::cluster(6, 3);
    let (at, claimant) = (&nodes[0], nodes[1].clone());
    let run = RunId { number: 1, uuid: Uuid::from_u128(7) };
    let spec = Spec {
        name: name("a"),
        run,
        kind: Kind::new("count").unwrap(),
        args: Bytes::new(),
        nodes: None,
        context: None,
    };
    let claimed = Claim { session: claimant.clone(), ..claim("a", run, 5, "n1", Phase::Claimed) };
    let ask = Message::Ask {
        asks: vec![Question {
            claim: claimed.clone(),
            spec,
            previous_owner: None,
            needs_crash_report: false,
        }],
    };
    world.give(at, Event::Message { from: claimant.clone(), message: ask });
    let call = world.start(at, "a");
    world.run_for(MS * 100);
    assert_eq!(world.nodes[at].replies.get(&call), None, "it is not settled");
    let heard = Event::Datagram {
        from: claimant.clone(),
        state: NodeState::Up,
        version: 1_000,
        watermark: 1,
        released: Vec::new(),
        echoed_at: None,
    };
    world.give(at, heard);
    world.run_for(MS * 100);
    assert_eq!(world.nodes[at].replies.get(&call), None, "it has only stopped");
    let finished = Claim { version: 9, phase: Phase::Finished, ..claimed };
    let changes = vec![(name("a"), Some(finished))];
    world.give(at, Event::Claims { of: claimant, changes });
    assert_eq!(world.nodes[at].replies.get(&call), Some(&Ok(run)));
    world.run_for(S * 3);
    assert!(world.stretches.is_empty());
}

/// Rule 8: concurrent reruns return the same run.
#[test]
fn two_reruns_at_once_are_one_run() {
    for apart in 0..25 {
        let (mut world, nodes) = World::cluster(apart, 3);
        world.goal = 10;
        world.start(&nodes[0], "a");
        world.run_for(S * 3);
        let calls: Vec<_> = nodes
            .iter()
            .map(|node| {
                let call = world.start_kind(node, "a", "count", true);
                world.run_for(MS / 5 * apart as u32);
                (node.clone(), call)
            })
            .collect();
        world.run_for(S * 5);
        let runs: Vec<_> = calls.iter().map(|(n, c)| world.nodes[n].replies[c].clone()).collect();
        assert!(runs.windows(2).all(|w| w[0] == w[1]), "{apart}: {runs:?}");
        assert_eq!(runs[0].as_ref().unwrap().number, 2, "{apart}");
        let ended: Vec<u64> = world.finished[&name("a")].iter().map(|end| end.0.number).collect();
        assert_eq!(ended, [1, 2], "{apart}");
    }
}

/// Rules 8 and 13: a superseded run does not start when the winning run ends.
#[test]
fn a_run_that_stepped_back_never_starts() {
    for apart in 0..25 {
        let (mut world, nodes) = World::cluster(apart, 3);
        world.goal = 10;
        world.start(&nodes[0], "a");
        world.run_for(MS / 5 * apart as u32);
        // The second node's clock is behind, so its later run counts as the older one.
        let spec = Spec {
            name: name("a"),
            run: RunId { number: 0, uuid: Uuid::from_u128(1) },
            kind: Kind::new("count").unwrap(),
            args: Bytes::new(),
            nodes: None,
            context: None,
        };
        world.give(&nodes[1], Event::Run { call: 1_000, spec, is_rerun: false });
        world.run_for(S * 20);
        assert_eq!(world.finished[&name("a")].len(), 1, "{apart}");
        assert!(world.running("a").is_empty());
        for node in &nodes {
            assert_eq!(world.owner(node, "a").unwrap().phase, Phase::Finished, "{apart}");
        }
    }
}

/// Rule 13: a run starts when all peers have answered its current claim. Other nodes may have claimed since they
/// answered an earlier one.
#[test]
fn an_answer_to_an_earlier_claim_does_not_settle_a_later_one() {
    let (mut world, nodes) = World::cluster_of(8, 2, &Setup::default().without_majority());
    world.goal = 100_000;
    world.await_no_late_answers();
    world.blocked = Some(|_, _, m| matches!(m, Message::Answers { .. }));
    world.start(&nodes[0], "a");
    world.run_for(MS);
    let claimant = nodes.iter().find(|n| world.claim_of(n, "a").is_some()).unwrap().clone();
    let peer = nodes.iter().find(|n| **n != claimant).unwrap().clone();
    let first = world.claim_of(&claimant, "a").unwrap().clone();
    let above = claim("a", first.run, first.epoch.0 + 10, "ghost", Phase::Released);
    publish(&mut world, std::slice::from_ref(&claimant), &above);
    let begun = world.now;
    assert!(world.claim_of(&claimant, "a").unwrap().epoch > above.epoch, "it asks anew");
    let late = Answer {
        deaths: Default::default(),
        newest_copy: None,
        only_copy_hash: None,
        crash_report: None,
        history: NameHistory::Known,
        name: name("a"),
        epoch: first.epoch,
        verdict: Verdict::Ok,
        askers: Vec::new(),
        known_claims: Vec::new(),
    };
    let message = Message::Answers { answers: vec![late] };
    world.give(&claimant, Event::Message { from: peer, message });
    world.run_until(S * 5, "it runs unanswered", |w| !w.running("a").is_empty());
    let waited = world.now.since(begun);
    assert!(waited >= S * 2, "it started on an answer to another question, after {waited:?}");
}

/// Rule 13: a claimant asks every node that has asked it, even one that is not listed as live. Gossip from before that
/// question does not change this.
#[test]
fn a_claimant_asks_every_node_that_has_asked_it() {
    let (world, nodes) = World::cluster(7, 2);
    let (me, peer, now) = (&nodes[0], &nodes[1], world.clock());
    let mut machine = world.nodes[me].machine.clone();
    let stranger = SessionId::new(NodeId::new("stranger").unwrap(), Uuid::from_u128(9));
    let spec = |uuid| Spec {
        name: name("a"),
        run: RunId { number: 1, uuid: Uuid::from_u128(uuid) },
        kind: Kind::new("count").unwrap(),
        args: Bytes::new(),
        nodes: None,
        context: None,
    };
    let relayed = |message| Message::Relay {
        from: stranger.clone(),
        to: me.clone(),
        message: Box::new(message),
    };
    let theirs = Claim {
        session: stranger.clone(),
        number: 2,
        ..claim("a", spec(7).run, 5, "stranger", Phase::Claimed)
    };
    let question = Question {
        claim: theirs.clone(),
        spec: spec(7),
        previous_owner: None,
        needs_crash_report: false,
    };
    let message = relayed(Message::Ask { asks: vec![question] });
    machine.handle(now, Event::Message { from: peer.clone(), message });
    // The stranger had retracted an earlier claim of the name.
    let changes = vec![(name("a"), None)];
    machine.handle(now, Event::Claims { of: stranger.clone(), changes });
    assert!(
        machine.members().peers_to_ask().all(|session| *session != stranger),
        "it is not listed"
    );
    let start = Message::Start { call: 1, spec: spec(8) };
    machine.handle(now, Event::Message { from: peer.clone(), message: start });
    let mine = machine.view().get(&name("a"), me).unwrap().clone();
    assert_eq!(mine.phase, Phase::Claimed);
    let answer = |verdict| Message::Answers {
        answers: vec![Answer {
            deaths: Default::default(),
            newest_copy: None,
            only_copy_hash: None,
            crash_report: None,
            history: NameHistory::Known,
            name: name("a"),
            epoch: mine.epoch,
            verdict,
            askers: Vec::new(),
            known_claims: Vec::new(),
        }],
    };
    let message = answer(Verdict::Ok);
    machine.handle(now, Event::Message { from: peer.clone(), message });
    assert_eq!(machine.view().get(&name("a"), me).unwrap().phase, Phase::Claimed, "not settled");
    let message = relayed(answer(Verdict::Held(Box::new(theirs))));
    machine.handle(now, Event::Message { from: peer.clone(), message });
    let asks = |m: &Message| matches!(m, Message::Ask { .. });
    let (mut asked, mut started) = (false, false);
    while let Some(action) = machine.poll() {
        match action {
            Action::Send { message: Message::Relay { to, message, .. }, .. } => {
                asked |= to == stranger && asks(&message);
            }
            Action::Start { .. } => started = true,
            _ => {}
        }
    }
    assert!(asked && !started);
}

/// Rule 13: if a peer lives, `run` returns only once a peer has the spec. Otherwise the run could vanish with its node.
#[test]
fn run_does_not_return_before_a_peer_knows_the_spec() {
    let (mut world, nodes) = World::cluster_of(9, 3, &Setup::default().without_majority());
    world.goal = 100_000;
    world.await_no_late_answers();
    world.blocked = Some(|_, _, m| matches!(m, Message::Answers { .. }));
    let call = world.start(&nodes[0], "a");
    world.run_until(S * 4, "it runs unanswered", |w| !w.running("a").is_empty());
    world.run_for(S);
    assert_eq!(world.nodes[&nodes[0]].replies.get(&call), None);
    world.blocked = None;
    world.run_for(S * 3);
    assert!(world.nodes[&nodes[0]].replies[&call].is_ok());
    world.assert_no_overlap();
}

/// Returns a cluster in which "a" is claimed and no answer arrives, with the claimant, another node and the claim.
fn unanswered(seed: u64, n: usize) -> (World, SessionId, SessionId, Claim) {
    let (mut world, nodes) = World::cluster(seed, n);
    world.goal = 100_000;
    world.blocked = Some(|_, _, m| matches!(m, Message::Answers { .. }));
    world.start(&nodes[0], "a");
    world.run_for(MS * 10);
    let claimant = nodes.iter().find(|n| world.claim_of(n, "a").is_some()).unwrap().clone();
    let other = nodes.into_iter().find(|node| *node != claimant).unwrap();
    let claim = world.claim_of(&claimant, "a").unwrap().clone();
    assert_eq!(claim.phase, Phase::Claimed);
    (world, claimant, other, claim)
}

/// Builds a peer's answer to a claim.
fn answered(claim: &Claim, verdict: Verdict, askers: Vec<SessionId>) -> Message {
    let (name, epoch) = (claim.name.clone(), claim.epoch);
    Message::Answers {
        answers: vec![Answer {
            deaths: Default::default(),
            newest_copy: None,
            only_copy_hash: None,
            crash_report: None,
            history: NameHistory::Known,
            name,
            epoch,
            verdict,
            askers,
            known_claims: Vec::new(),
        }],
    }
}

/// Rule 13.
#[test]
fn a_claimant_also_waits_for_the_askers_that_an_answer_names() {
    for named in [true, false] {
        let (mut world, claimant, peer, claim) = unanswered(10, 2);
        let stranger = SessionId::new(NodeId::new("stranger").unwrap(), Uuid::from_u128(9));
        let askers = if named { vec![stranger, claimant.clone()] } else { vec![claimant.clone()] };
        let message = answered(&claim, Verdict::Ok, askers);
        world.give(&claimant, Event::Message { from: peer, message });
        world.run_for(MS * 10);
        let settled = !world.running("a").is_empty();
        assert_eq!(settled, !named);
    }
}

/// Rule 13: the end arrives by gossip while no peer answers.
#[test]
fn a_claimant_steps_back_for_an_end_of_its_run() {
    let (mut world, claimant, _, mine) = unanswered(12, 3);
    let end = claim("a", mine.run, mine.epoch.0 - 1, "ghost", Phase::Finished);
    publish(&mut world, std::slice::from_ref(&claimant), &end);
    assert_eq!(world.claim_of(&claimant, "a").unwrap().phase, Phase::Released);
}

/// Rule 8: the claim must say that its run is over, or a node would take it over when the other run ends.
#[test]
fn a_claim_that_steps_back_for_another_run_is_superseded() {
    let (mut world, claimant, peer, mine) = unanswered(13, 3);
    let older = RunId { uuid: Uuid::from_u128(1), ..mine.run };
    for (run, phase) in [(mine.run, Phase::Released), (older, Phase::Superseded)] {
        let mut world = world.clone();
        let theirs = Claim {
            session: peer.clone(),
            ..claim("a", run, mine.epoch.0 + 1, "any", Phase::Running)
        };
        let message = answered(&mine, Verdict::Held(Box::new(theirs)), Vec::new());
        world.give(&claimant, Event::Message { from: peer.clone(), message });
        assert_eq!(world.claim_of(&claimant, "a").unwrap().phase, phase);
    }
    world.run_for(MS);
}

/// When the claimant wakes, its timeout is over, and the answers are still unread.
#[test]
fn a_claimant_that_stalled_while_it_settled_starts_no_second_copy() {
    for asleep in 0..2 {
        let (mut world, nodes) = World::cluster(1, 3);
        world.goal = 100_000;
        for node in &nodes[..2] {
            let only = Nodes::all().only([node.node.as_str()]).unwrap();
            world.start_on(node, "a", "count", false, Some(only));
        }
        world.run_for(MS / 10);
        world.pause(&nodes[asleep], S * 3);
        world.run_for(S * 10);
        assert_eq!(world.running("a").len(), 1);
        world.assert_no_overlap();
    }
}
