//! Messages from authenticated but faulty peers: nothing panics, and memory stays bounded.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::Union;

use super::world::World;
use crate::branch::{Ancestor, Header, Position};
use crate::claim::{Claim, Phase, RunCommand, Spec};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::interface::{Action, CallError, Cause, Event, Gone, Now, Stop};
use crate::laws::{claim, desired, name, phase, run, session};
use crate::lease::Epoch;
use crate::machine::Machine;
use crate::machine::task::Task;
use crate::message::{
    Answer, Message, NameHistory, Question, Refusal, Rejection, RelayedHeader, Verdict,
};
use crate::record::NodeState;

fn epoch() -> impl Strategy<Value = Epoch> {
    prop_oneof![0..6u64, Just(u64::MAX - 1), Just(u64::MAX), any::<u64>()].prop_map(Epoch)
}

fn position() -> impl Strategy<Value = Position> {
    (epoch(), prop_oneof![0..5u64, Just(u64::MAX)]).prop_map(|(epoch, seq)| Position { epoch, seq })
}

fn wild_claim() -> impl Strategy<Value = Claim> {
    (claim(), epoch(), phase(), any::<u64>()).prop_map(|(claim, epoch, phase, number)| Claim {
        epoch,
        phase,
        number,
        ..claim
    })
}

fn spec() -> impl Strategy<Value = Spec> {
    (name(), run(), prop_oneof![Just("count"), Just("other")]).prop_map(|(name, run, kind)| Spec {
        name,
        run,
        kind: Kind::new(kind).unwrap(),
        args: Bytes::new(),
        nodes: None,
        context: None,
    })
}

fn header() -> impl Strategy<Value = Header> {
    let ancestor = (epoch(), session(), 0..5u64).prop_map(|(epoch, writer, seq)| Ancestor {
        epoch,
        writer,
        seq,
    });
    let lineage = prop::collection::vec(ancestor, 0..3);
    (name(), run(), position(), session(), lineage, 0..3u64, 0..4u32).prop_map(
        |(name, run, position, writer, lineage, len, state_version)| Header {
            name,
            run,
            kind: Kind::new("count").unwrap(),
            position,
            writer,
            lineage,
            state_version,
            revision: String::new(),
            wall_ms: 0,
            len,
            hash: 0,
            progress: None,
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            trail: None,
            children: None,
            more_handled: None,
            declared: None,
            failure: None,
            attachment: None,
        },
    )
}

fn question() -> impl Strategy<Value = Question> {
    (wild_claim(), spec(), prop::option::of(session())).prop_map(|(claim, spec, from)| Question {
        needs_crash_report: claim.number % 2 == 0,
        claim,
        spec,
        previous_owner: from,
    })
}

fn cause() -> impl Strategy<Value = Cause> {
    prop_oneof![Just(Cause::Drain), Just(Cause::Rollback), Just(Cause::Unparked)]
}

fn refusal() -> impl Strategy<Value = Refusal> {
    prop_oneof![
        Just(Refusal::Incompatible),
        Just(Refusal::Full),
        Just(Refusal::NotUp),
        epoch().prop_map(Refusal::Held),
    ]
}

fn verdict() -> impl Strategy<Value = Verdict> {
    prop_oneof![
        Just(Verdict::Ok),
        Just(Verdict::Yields),
        wild_claim().prop_map(|claim| Verdict::Held(Box::new(claim))),
        Just(Verdict::Forgotten),
    ]
}

fn state() -> impl Strategy<Value = Bytes> {
    (0..3usize).prop_map(|len| Bytes::from(vec![0; len]))
}

fn plain() -> impl Strategy<Value = Message> {
    let node_state = (0..7u8).prop_map(|code| NodeState::from_code(code).unwrap());
    let result = prop_oneof![Just(Ok(())), refusal().prop_map(Err)];
    let kept = prop_oneof![
        Just(Ok(())),
        wild_claim().prop_map(|claim| Err(Rejection::Superseded(Box::new(claim)))),
        Just(Err(Rejection::Unavailable("full".to_owned()))),
    ];
    let ran = prop_oneof![run().prop_map(Ok), refusal().prop_map(Err)];
    let sessions = prop::collection::vec(session(), 0..4);
    let gone = prop::sample::select(vec![Gone::Left, Gone::Superseded, Gone::Dead, Gone::Silent]);
    let said = (session(), node_state.clone(), any::<u64>(), any::<u64>(), any::<bool>()).prop_map(
        |(session, state, version, watermark, linked)| RelayedHeader {
            session,
            version,
            state,
            watermark,
            released: vec![1, watermark, u64::MAX],
            linked,
        },
    );
    let answer = (name(), epoch(), verdict(), prop::collection::vec(session(), 0..4))
        .prop_flat_map(|(name, epoch, verdict, askers)| {
            prop::collection::vec(wild_claim(), 0..3).prop_map(move |known| Answer {
                deaths: Default::default(),
                newest_copy: None,
                only_copy_hash: None,
                crash_report: None,
                history: NameHistory::Known,
                name: name.clone(),
                epoch,
                verdict: verdict.clone(),
                askers: askers.clone(),
                known_claims: known,
            })
        });
    let all: Vec<BoxedStrategy<Message>> = vec![
        (node_state.clone(), 0..4u64)
            .prop_map(|(state, version)| Message::State {
                state,
                version,
                unstoppable: vec![],
                blocking: vec![],
                overloaded: false,
            })
            .boxed(),
        prop::collection::vec(session(), 0..4)
            .prop_map(|sessions| Message::AskHeaders { sessions })
            .boxed(),
        prop::collection::vec(said, 0..3)
            .prop_map(|said| Message::RelayedHeaders { headers: said })
            .boxed(),
        Just(Message::Leave).boxed(),
        Just(Message::LeaveAck).boxed(),
        session().prop_map(|session| Message::Dead { session }).boxed(),
        prop::collection::vec((session(), gone), 0..4)
            .prop_map(|sessions| Message::Gone { sessions })
            .boxed(),
        sessions.prop_map(|sessions| Message::Forgotten { sessions }).boxed(),
        header().prop_map(|header| Message::Obsolete { header }).boxed(),
        (0..3u64, spec()).prop_map(|(call, spec)| Message::Start { call, spec }).boxed(),
        (0..3u64, ran).prop_map(|(call, result)| Message::StartReply { call, result }).boxed(),
        prop::collection::vec(question(), 0..4).prop_map(|asks| Message::Ask { asks }).boxed(),
        prop::collection::vec(answer, 0..3)
            .prop_map(|answers| Message::Answers { answers })
            .boxed(),
        (wild_claim(), epoch(), spec(), prop::option::of(desired()), any::<bool>(), cause())
            .prop_map(|(claim, epoch, spec, desired, idle, cause)| Message::Offer {
                claim,
                epoch,
                spec,
                desired,
                idle,
                state_version: idle.then_some(1),
                cause,
            })
            .boxed(),
        (name(), epoch(), result)
            .prop_map(|(name, epoch, result)| Message::OfferReply { name, epoch, result })
            .boxed(),
        (name(), epoch()).prop_map(|(name, epoch)| Message::Withdraw { name, epoch }).boxed(),
        (wild_claim(), spec(), header(), state(), any::<Duration>())
            .prop_map(|(claim, spec, header, state, in_step)| Message::Checkpoint {
                claim,
                spec,
                header,
                state,
                time_in_step: in_step,
            })
            .boxed(),
        (name(), run(), position(), kept)
            .prop_map(|(name, run, position, result)| Message::CheckpointReply {
                name,
                run,
                position,
                result,
            })
            .boxed(),
        (name(), run(), epoch(), prop::option::of(header()))
            .prop_map(|(name, run, epoch, final_checkpoint)| Message::Transferred {
                holders: Vec::new(),
                name,
                run,
                epoch,
                final_checkpoint,
            })
            .boxed(),
        (name(), epoch()).prop_map(|(name, epoch)| Message::Taken { name, epoch }).boxed(),
        (name(), run()).prop_map(|(name, run)| Message::FindState { name, run }).boxed(),
        (name(), run(), prop::collection::vec(header(), 0..12))
            .prop_map(|(name, run, headers)| Message::States { name, run, headers })
            .boxed(),
        (name(), run(), position(), session())
            .prop_map(|(name, run, position, writer)| Message::GetState {
                name,
                run,
                position,
                writer,
            })
            .boxed(),
        (header(), prop::option::of(state()))
            .prop_map(|(header, state)| Message::StateData { header, state })
            .boxed(),
        (wild_claim(), spec(), prop::option::of(state()))
            .prop_map(|(claim, spec, output)| Message::Ended {
                claim,
                spec,
                output: output.clone(),
                record: output.clone(),
                last_state: output,
                age: Duration::MAX,
            })
            .boxed(),
        (name(), run()).prop_map(|(name, run)| Message::EndedReply { name, run }).boxed(),
        desired().prop_map(|desired| Message::Command { desired }).boxed(),
        desired().prop_map(|desired| Message::CommandReply { desired }).boxed(),
        prop::collection::vec((name(), run(), prop::option::of(position())), 0..4)
            .prop_map(|offers| Message::FoundOnDisk { runs: offers })
            .boxed(),
    ];
    Union::new(all)
}

fn message() -> impl Strategy<Value = Message> {
    let relay = (session(), session(), plain()).prop_map(|(from, to, message)| Message::Relay {
        from,
        to,
        message: Box::new(message),
    });
    prop_oneof![8 => plain(), 1 => relay]
}

/// A task that no hostile message names.
const STEADY: &str = "steady";

thread_local! {
    static CLUSTER: (World, Vec<SessionId>) = {
        let (mut world, nodes) = World::cluster(1, 3);
        world.goal = 1_000_000;
        for task in ["a", STEADY] {
            world.start(&nodes[0], task);
            world.run_for(Duration::from_secs(2));
            // Cordon the other nodes, so that both tasks run on one node.
            let owner = world.runner("a");
            for node in nodes.iter().filter(|node| **node != owner) {
                world.give(node, Event::Cordon(true));
            }
            world.run_for(Duration::from_secs(2));
        }
        assert_eq!(world.running("a"), world.running(STEADY));
        for node in &nodes {
            world.give(node, Event::Cordon(false));
        }
        world.run_for(Duration::from_secs(2));
        (world, nodes)
    };
}

fn machine() -> (Machine, Now, Vec<SessionId>) {
    CLUSTER.with(|(world, nodes)| {
        let owner = world.running("a")[0].clone();
        (world.nodes[&owner].machine.clone(), world.clock(), nodes.clone())
    })
}

/// The replies to `run` and `pause`, and whether the paused task is asked to stop, while all peers answer correctly.
#[derive(Debug, Default)]
struct Replies {
    run: Option<Result<RunId, CallError>>,
    pause: Option<Result<RunId, CallError>>,
    stops: bool,
}

fn run_and_pause(machine: &mut Machine, mut now: Now, nodes: &[SessionId]) -> Replies {
    let (steady, me) = (super::world::name(STEADY), machine.env.config.me.clone());
    let spec = Spec {
        name: super::world::name("fresh"),
        run: RunId { number: 0, uuid: uuid::Uuid::from_u128(99) },
        kind: Kind::new("count").unwrap(),
        args: Bytes::new(),
        nodes: None,
        context: None,
    };
    let mut replies = Replies::default();
    let mut run = Some(Event::Run { call: 1, spec, is_rerun: false });
    machine.handle(
        now,
        Event::Command { call: 2, name: steady.clone(), run: None, command: RunCommand::Pause },
    );
    for _ in 0..300 {
        // No datagram has come for a while. As a node does, the caller waits until the peers are heard again.
        if let Some(run) = run.take_if(|_| machine.env.has_majority()) {
            machine.handle(now, run);
        }
        let mut answers = Vec::new();
        while let Some(action) = machine.poll() {
            match action {
                Action::Reply { call: 1, result } => replies.run = Some(result),
                Action::Reply { call: 2, result } => replies.pause = Some(result),
                Action::Stop { name, how: Stop::AtStepEnd { .. } } if name == steady => {
                    replies.stops = true;
                }
                Action::Send { to, message: Message::Start { call, spec } } => {
                    answers.push((to, Message::StartReply { call, result: Ok(spec.run) }));
                }
                Action::Send { to, message: Message::Command { desired } } => {
                    answers.push((to, Message::CommandReply { desired }));
                }
                Action::Send { to, message: Message::Ask { asks } } => {
                    let ok = |ask: &Question| Answer {
                        deaths: Default::default(),
                        newest_copy: None,
                        only_copy_hash: None,
                        crash_report: None,
                        history: NameHistory::Known,
                        name: ask.claim.name.clone(),
                        epoch: ask.claim.epoch,
                        verdict: Verdict::Ok,
                        askers: Vec::new(),
                        known_claims: Vec::new(),
                    };
                    let answers_all = asks.iter().map(ok).collect();
                    answers.push((to, Message::Answers { answers: answers_all }));
                }
                _ => {}
            }
        }
        for (from, message) in answers.into_iter().filter(|(from, _)| nodes.contains(from)) {
            machine.handle(now, Event::Message { from, message });
        }
        for peer in nodes.iter().filter(|peer| **peer != me) {
            let heard = Event::Datagram {
                from: peer.clone(),
                state: NodeState::Up,
                version: u64::MAX,
                watermark: 0,
                released: Vec::new(),
                echoed_at: Some(now.at),
            };
            machine.handle(now, heard);
        }
        now.at = now.at + Duration::from_millis(100);
        machine.handle(now, Event::Tick);
    }
    replies
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: 200,
        max_shrink_iters: 2_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_message_panics_the_machine_or_makes_it_answer_without_bound(
        messages in prop::collection::vec((0..3usize, message(), 0..800u64), 1..40),
    ) {
        let (mut machine, mut now, nodes) = machine();
        for (from, message, wait) in messages {
            now.at = now.at + Duration::from_millis(wait);
            machine.handle(now, Event::Message { from: nodes[from].clone(), message });
            let mut actions = 0;
            while let Some(action) = machine.poll() {
                actions += 1;
                let stops = matches!(&action, Action::Stop { name, .. } if name.as_str() == STEADY);
                prop_assert!(!stops, "nobody spoke of it");
            }
            prop_assert!(actions < 500, "one message makes {actions} actions");
        }
        // The node still runs its task, and still serves calls.
        let steady = super::world::name(STEADY);
        let owner = machine.view().owner(&steady).unwrap();
        prop_assert_eq!((&owner.session, &owner.phase), (&machine.env.config.me, &Phase::Running));
        let run = owner.run;
        let replies = run_and_pause(&mut machine, now, &nodes);
        prop_assert_eq!(replies.pause, Some(Ok(run)));
        prop_assert!(replies.stops, "it is to be paused");
        // An invented peer never answers, and if all other peers have said goodbye, the node has no evidence against it
        // (S2). The caller's own timeout ends that wait.
        let live = |node: &SessionId| *node != machine.env.config.me && !machine.env.members.is_gone(node);
        match replies.run {
            None => prop_assert!(!nodes.iter().any(live), "somebody could have answered"),
            Some(result) => prop_assert!(result.is_ok(), "{result:?}"),
        }
    }
}

#[test]
fn a_flood_of_names_sessions_and_askers_does_not_fill_memory() {
    let (mut machine, now, nodes) = machine();
    machine.env.config.max_names = 50;
    for i in 0..11_000u64 {
        let name = Name::new(format!("x{i}")).unwrap();
        let run = RunId { number: 1, uuid: uuid::Uuid::from_u128(u128::from(i)) };
        let spec = Spec {
            name: name.clone(),
            run,
            kind: Kind::new("count").unwrap(),
            args: Bytes::new(),
            nodes: None,
            context: None,
        };
        let mine = machine.view().claims(&super::world::name("a")).next().unwrap().clone();
        let claim = Claim { name: name.clone(), session: nodes[1].clone(), run, number: i, ..mine };
        let invented = SessionId::new(nodes[1].node.clone(), run.uuid);
        let messages = [
            Message::Ask {
                asks: vec![Question {
                    claim: claim.clone(),
                    spec: spec.clone(),
                    previous_owner: None,
                    needs_crash_report: false,
                }],
            },
            Message::FoundOnDisk { runs: vec![(name.clone(), run, None)] },
            Message::Ended {
                claim,
                spec,
                output: None,
                last_state: None,
                record: None,
                age: Duration::ZERO,
            },
            Message::Dead { session: invented.clone() },
            Message::Relay {
                from: invented.clone(),
                to: machine.env.config.me.clone(),
                message: Box::new(Message::Leave),
            },
            Message::Forgotten { sessions: vec![invented] },
        ];
        for message in messages {
            machine.handle(now, Event::Message { from: nodes[1].clone(), message });
            while machine.poll().is_some() {}
        }
    }
    let count = |has: fn(&&Task) -> bool| machine.tasks.iter().filter(has).count();
    let specs = count(|task| task.spec.is_some());
    assert!(specs <= 60, "{specs} specs");
    assert!(machine.view().len() <= 60, "{} names", machine.view().len());
    let askers = count(|task| !task.rare.askers.is_empty());
    assert!(askers <= 60, "{askers} askers");
    assert!(machine.env.members.iter().count() <= 4_096);
    let ends = count(|task| task.end.is_some());
    assert!(ends <= 60, "{ends} ends");
    let replies = run_and_pause(&mut machine, now, &nodes);
    assert!(matches!(replies.pause, Some(Ok(_))) && replies.stops, "{replies:?}");
    // Either the node answers that it has too many names, or another node has taken the task.
    assert!(replies.run.is_some(), "{replies:?}");
}

/// A relayed goodbye is only the relay's claim: a peer that still sends datagrams has not left.
#[test]
fn a_relayed_goodbye_does_not_outweigh_the_senders_own_datagrams() {
    let (machine, now, nodes) = machine();
    let me = machine.env.config.me.clone();
    let others: Vec<SessionId> = nodes.into_iter().filter(|node| *node != me).collect();
    let relayed = |of: &SessionId| Event::Message {
        from: others[0].clone(),
        message: Message::Relay {
            from: of.clone(),
            to: me.clone(),
            message: Box::new(Message::Leave),
        },
    };
    let says = |state, version| Event::Datagram {
        from: others[1].clone(),
        state,
        version,
        watermark: 0,
        released: Vec::new(),
        echoed_at: None,
    };
    let heard = |machine: &mut Machine| {
        std::iter::from_fn(|| machine.poll())
            .any(|action| format!("{action:?}").contains("LeaveAck"))
    };
    let mut lied_to = machine.clone();
    lied_to.handle(now, relayed(&others[1]));
    assert!(!lied_to.env.members.is_gone(&others[1]));
    assert!(!heard(&mut lied_to));

    // Here the peer's own header says that it is leaving.
    let mut replies = machine;
    replies.handle(now, says(NodeState::Leaving, 1_000));
    replies.handle(now, relayed(&others[1]));
    assert!(replies.env.members.is_gone(&others[1]));
    assert!(heard(&mut replies));
}

/// Rule 5 requires two observers, so one peer must not count twice by forging a relayed report.
#[test]
fn one_peer_cannot_stand_for_two_observers_of_a_death() {
    let (mut machine, now, nodes) = machine();
    let me = machine.env.config.me.clone();
    let third = SessionId::new(crate::ids::NodeId::new("n9").unwrap(), uuid::Uuid::max());
    let others: Vec<SessionId> = nodes.into_iter().filter(|node| *node != me).collect();
    let up = |of: &SessionId| Event::Datagram {
        from: of.clone(),
        state: NodeState::Up,
        version: 1,
        watermark: 0,
        released: Vec::new(),
        echoed_at: Some(now.at),
    };
    machine.handle(now, up(&third));
    assert!(machine.env.members.get(&third).is_some_and(|peer| peer.is_live()));
    let dead = Message::Dead { session: third.clone() };
    let relay = Message::Relay { from: others[1].clone(), to: me, message: Box::new(dead.clone()) };
    for message in [dead, relay] {
        machine.handle(now, Event::Message { from: others[0].clone(), message });
    }
    assert!(!machine.env.members.is_gone(&third));
    let second = Message::Dead { session: third.clone() };
    machine.handle(now, Event::Message { from: others[1].clone(), message: second });
    assert!(machine.env.members.is_gone(&third), "two observers are enough");
}

/// Checkpoints and specs of runs that no node runs are bounded, and those of the current run stay.
#[test]
fn invented_runs_of_a_name_evict_nothing_of_the_current_run() {
    let (owner, now, nodes) = machine();
    let local = owner.local("a").unwrap();
    let (claim, spec) = (local.claim(), local.spec.clone());
    let latest = local.latest.as_deref().cloned().unwrap();
    // Test a replica as well as the owner.
    let replica = CLUSTER.with(|(world, nodes)| {
        let held = |node: &&SessionId| {
            let machine = &world.nodes[*node].machine;
            machine.env.config.me != claim.session && !machine.at("a").branches.is_empty()
        };
        world.nodes[nodes.iter().find(held).unwrap()].machine.clone()
    });
    for mut machine in [owner, replica] {
        let from = nodes.iter().find(|node| **node != machine.env.config.me).unwrap().clone();
        for number in [0].into_iter().chain(2..200).chain([u64::MAX]) {
            let run = RunId { number, uuid: uuid::Uuid::from_u128(u128::from(number)) };
            let spec = Spec { run, ..spec.clone() };
            let header = Header { run, ..latest.clone() };
            let invented = SessionId::new(from.node.clone(), uuid::Uuid::max());
            let claim = Claim { run, session: invented, ..claim.clone() };
            let state = Bytes::from(vec![0; latest.len as usize]);
            let in_step = Duration::ZERO;
            let message = Message::Checkpoint {
                claim,
                spec: spec.clone(),
                header,
                state,
                time_in_step: in_step,
            };
            machine.handle(now, Event::Message { from: from.clone(), message });
            machine.handle(now, Event::Specs { specs: vec![spec] });
            while machine.poll().is_some() {}
        }
        let task = machine.at("a");
        let held = &task.branches;
        assert!(held.len() <= 4, "{} runs", held.len());
        assert!(held.get(&claim.run).is_some_and(|branches| !branches.is_empty()));
        assert!(task.rare.other_specs.len() <= 4);
        assert!(task.spec_of(claim.run).is_some());
    }
}
