//! What nodes of the first release tell each other: see [`crate::released`].

use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::Uuid;

use super::super::wire::{Answer, Query, Wire};
use super::*;
use crate::checkpoint::testing::{claim, header, name, position, run, session, spec};
use crate::node::wire::records::Named;
use crate::released::check_wire;
use crate::rules::branch::{Ancestor, Header, Progress};
use crate::rules::claim::{
    Claim, DesiredState, FailedAttempts, InterruptedStep, Phase, Revision, RunCommand, Spec,
    UnreadableBy,
};
use crate::rules::deaths::{Death, Deaths};
use crate::rules::ids::{Kind, Label, NodeId};
use crate::rules::interface::{Cause, Gone};
use crate::rules::lease::Epoch;
use crate::rules::message::{
    Answer as Reply, CrashReport, Message, NameHistory, Question, Refusal, Rejection,
    RelayedHeader, Verdict, Vote,
};
use crate::rules::mode::{Mode, TakeoverTerms};
use crate::rules::names::{Message as Registrar, Meta, Scope, WireRecord, Written};
use crate::rules::nodes::Nodes;
use crate::rules::record::{Load, NodeRecord, Versions};
use crate::rules::stored::{RunningProcess, StoredDeaths};
use crate::rules::time::Time;
use crate::rules::votes::{Ballot, Denial};

fn ancestor() -> Ancestor {
    Ancestor { epoch: Epoch(2), writer: session("w"), seq: 9 }
}

/// With a value in each field that can be absent.
fn full_claim() -> Claim {
    Claim {
        terms: TakeoverTerms {
            mode: Mode::Lonely,
            silence_floor: Duration::from_secs(10),
            fence_after: Duration::from_millis(7500),
            stop_grace: Duration::from_secs(2),
        },
        replicas: vec![NodeId::new("r").unwrap()],
        floor: Some(ancestor()),
        strikes: 2,
        note: "why".into(),
        parked_at_version: 4,
        output_expired: true,
        is_waiting: true,
        state_lost: true,
        ..claim("t", 3, Phase::Parked { until_resumed: true })
    }
}

fn full_spec() -> Spec {
    let nodes = Nodes::all().labelled(["gpu"]).unwrap().only(["a"]).unwrap().except(["b"]).unwrap();
    Spec { nodes: Some(Box::new(nodes)), ..spec("t", 1) }
}

fn full_header() -> Header {
    let progress = Progress { done: 1, total: 2, note: "half".into() };
    Header { lineage: vec![ancestor()], progress: Some(progress), ..header("t", 3, 10, "w", b"s") }
}

fn desired(want: RunCommand) -> DesiredState {
    DesiredState {
        name: name("t"),
        run: run(1),
        version: 2,
        writer: session("w"),
        command: want,
        log: Default::default(),
        pauses: Default::default(),
        failure: None,
    }
}

#[test]
fn claims_of_the_first_release_are_read_and_written_alike() {
    let phases = [
        ("claimed", Phase::Claimed),
        ("incoming", Phase::Incoming { from: session("a") }),
        ("recovering", Phase::Recovering),
        ("running", Phase::Running),
        ("paused", Phase::Paused),
        ("parked", Phase::Parked { until_resumed: false }),
        ("quarantined", Phase::Quarantined),
        ("transferred", Phase::Transferred { to: session("b"), epoch: Epoch(4) }),
        ("released", Phase::Released),
        ("superseded", Phase::Superseded),
        ("finished", Phase::Finished),
        ("failed", Phase::Failed),
        ("cancelled", Phase::Cancelled),
    ];
    let plain = phases.into_iter().map(|(label, phase)| (label, claim("t", 3, phase)));
    check_wire("claims", plain.chain([("with_all_fields", full_claim())]));
    let claims = crate::fuzz::items("claims");
    crate::fuzz::all_survive("outlines", &claims, |damaged| drop(Claim::outline(damaged)));
}

/// Fields that came after the first release: released builds say them, too.
#[test]
fn fields_that_came_later_are_read_and_written_alike() {
    let cut = Claim {
        interrupted_step: Some(InterruptedStep { step: 4, times: 3 }),
        ..claim("t", 3, Phase::Released)
    };
    let unread = UnreadableBy {
        revisions: vec![Revision("r2".into())],
        error: "no such field".into(),
        only_args: false,
    };
    let parked = Phase::Parked { until_resumed: false };
    let unread = Claim { unreadable_by: Some(Box::new(unread)), ..claim("t", 3, parked) };
    let failed = FailedAttempts { count: 8, nodes: vec![NodeId::new("a").unwrap()], delay: None };
    let failed = Claim { failed_attempts: Some(Box::new(failed)), ..claim("t", 3, Phase::Running) };
    let mut deaths = Deaths::default();
    let node = NodeId::new("a").unwrap();
    let death = Death {
        epoch: Epoch(3),
        node,
        lifetime_ms: 700,
        revision: 5,
        process: 6,
        in_isolated_retry: true,
    };
    deaths.add(death);
    let mut known = deaths.clone();
    let deaths =
        Claim { deaths: deaths.with_isolated_retry(true), ..claim("t", 4, Phase::Running) };
    let unkept = Claim { release_reported: true, ..claim("t", 3, Phase::Released) };
    let claims = [
        ("cut", cut),
        ("unread", unread),
        ("failed", failed),
        ("deaths", deaths),
        ("unkept", unkept),
    ];
    check_wire("claims_with_later_fields", claims);
    let running = RunningProcess {
        nonce: Uuid::from_u128(9),
        epoch: Epoch(3),
        revision_hash: 5,
        since_secs: 1_700_000_000,
        subsec_ms: Some(250),
    };
    let of_builds_before = RunningProcess { subsec_ms: None, ..running.clone() };
    let row = |running| StoredDeaths { running: Some(running), ..StoredDeaths::default() };
    let rows = [("running", row(running)), ("running_in_seconds", row(of_builds_before))];
    check_wire("deaths_on_disk", rows);

    let state = Message::State {
        state: NodeState::Up,
        version: 2,
        unstoppable: vec![(name("t"), Epoch(3))],
        blocking: vec![name("u")],
        overloaded: false,
    };
    let checkpoint = Message::Checkpoint {
        claim: claim("t", 3, Phase::Running),
        spec: spec("t", 1),
        header: header("t", 3, 10, "w", b"s"),
        state: Bytes::from_static(b"s"),
        time_in_step: Duration::from_millis(7),
    };
    let ended = Message::Ended {
        claim: claim("t", 3, Phase::Failed),
        spec: spec("t", 1),
        output: None,
        last_state: Some(Bytes::from_static(b"s")),
        record: None,
        age: Duration::ZERO,
    };
    let messages = [("state", state), ("checkpoint", checkpoint), ("ended", ended)];
    check_wire("messages_with_later_fields", messages);

    known.forgive_before(Epoch(4), Some(8));
    let answer = Reply {
        name: name("t"),
        epoch: Epoch(4),
        verdict: Verdict::Ok,
        askers: Vec::new(),
        known_claims: Vec::new(),
        newest_copy: None,
        history: NameHistory::Known,
        deaths: known,
        only_copy_hash: Some(7),
        crash_report: None,
    };
    let crash_report = Some(Box::new(CrashReport { strikes: 1, deaths: answer.deaths.clone() }));
    let answers = vec![Reply { crash_report, ..answer.clone() }];
    let claim = Claim { retried_epoch: Some(Epoch(2)), ..claim("t", 4, Phase::Claimed) };
    let asks = vec![Question {
        claim,
        spec: spec("t", 1),
        previous_owner: Some(session("a")),
        needs_crash_report: true,
    }];
    check_wire(
        "testimonies",
        [("ask", Message::Ask { asks }), ("answers", Message::Answers { answers })],
    );
    check_wire("answers_with_later_fields", [("with_all_fields", answer)]);
}

#[test]
fn records_of_the_first_release_are_read_and_written_alike() {
    check_wire("specs", [("anywhere", spec("t", 1)), ("on_some_nodes", full_spec())]);
    let wants =
        [("run", RunCommand::Run), ("pause", RunCommand::Pause), ("cancel", RunCommand::Cancel)];
    check_wire("desires", wants.map(|(label, want)| (label, desired(want))));
    let node = NodeRecord {
        declared: Default::default(),
        address: ([127, 0, 0, 1], 7000).into(),
        revision: "r1".into(),
        since_ms: 5,
        rollout: None,
        kinds: BTreeMap::from([(Kind::new("k").unwrap(), Versions { oldest: 1, newest: 2 })]),
        max_running: 100,
        predecessor: None,
        durable: None,
        voters_digest: None,
        labels: Vec::new(),
        location: Default::default(),
        retention: BTreeMap::new(),
        inspects: false,
        retires: false,
        tells_runs: false,
        applies_deltas: false,
        serves: false,
        orders_holders: false,
        shares_roster: false,
        reads_commands: false,
        dismisses: false,
        reports_lost: false,
        orders_restarts: false,
    };
    let full = NodeRecord {
        rollout: Some(6),
        predecessor: Some(Uuid::from_u128(8)),
        durable: None,
        voters_digest: Some(9),
        labels: vec![Label::new("gpu").unwrap()],
        ..node.clone()
    };
    let durable = NodeRecord { durable: Some(true), ..node.clone() };
    check_wire("nodes_with_later_fields", [("durable", durable)]);
    let retention = BTreeMap::from([(Kind::new("k").unwrap(), Duration::from_secs(7))]);
    let inspects = NodeRecord { retention, inspects: true, ..node.clone() };
    check_wire("nodes_that_inspect", [("with_retention", inspects)]);
    check_wire("nodes", [("plain", node), ("with_all_fields", full)]);
    check_wire("loads", [("full", Load { running: 3, full: true, ..Load::default() })]);
}

#[test]
fn messages_of_the_first_release_are_read_and_written_alike() {
    let answer = |verdict, past| Reply {
        name: name("t"),
        epoch: Epoch(3),
        verdict,
        askers: vec![session("a")],
        known_claims: vec![claim("t", 2, Phase::Released)],
        newest_copy: Some(position(2, 9)),
        history: past,
        only_copy_hash: None,
        crash_report: None,
        deaths: Default::default(),
    };
    let held = Verdict::Held(Box::new(claim("t", 4, Phase::Running)));
    let found = Verdict::Found(Box::new(spec("t", 1)), Some(position(2, 9)));
    let answers = vec![
        answer(Verdict::Ok, NameHistory::Known),
        answer(Verdict::Yields, NameHistory::Awaited),
        answer(held, NameHistory::Unknown),
        answer(Verdict::Forgotten, NameHistory::Known),
        answer(found, NameHistory::Known),
    ];
    let said = |state| RelayedHeader {
        session: session("a"),
        version: 2,
        state,
        watermark: 3,
        released: vec![5],
        linked: true,
    };
    let states = [
        NodeState::Joining,
        NodeState::Up,
        NodeState::Cordoned,
        NodeState::Draining,
        NodeState::Leaving,
        NodeState::Fencing,
        NodeState::Fenced,
    ];
    let offer = |cause| Message::Offer {
        claim: claim("t", 3, Phase::Running),
        epoch: Epoch(4),
        spec: spec("t", 1),
        desired: Some(desired(RunCommand::Pause)),
        idle: true,
        state_version: Some(1),
        cause,
    };
    let refused = |refusal| Message::StartReply { call: 1, result: Err(refusal) };
    let kept = |result| Message::CheckpointReply {
        name: name("t"),
        run: run(1),
        position: position(3, 10),
        result,
    };
    let vote =
        |result| Vote { name: name("t"), epoch: Epoch(3), sent_at: Time::from_micros(7), result };
    let ballot = Ballot {
        name: name("t"),
        epoch: Epoch(3),
        silence_floor: Duration::from_secs(10),
        stopped: vec![(session("a"), Epoch(2))],
        sent_at: Time::from_micros(7),
    };
    let ended = claim("t", 3, Phase::Finished);
    let gone = [Gone::Left, Gone::Superseded, Gone::Dead, Gone::Silent];
    let ask = Question {
        claim: full_claim(),
        spec: full_spec(),
        previous_owner: Some(session("a")),
        needs_crash_report: false,
    };
    check_wire(
        "messages",
        [
            (
                "relay",
                Message::Relay {
                    from: session("a"),
                    to: session("b"),
                    message: Box::new(Message::Leave),
                },
            ),
            (
                "state",
                Message::State {
                    state: NodeState::Up,
                    version: 2,
                    unstoppable: vec![],
                    blocking: vec![],
                    overloaded: false,
                },
            ),
            ("unheard", Message::AskHeaders { sessions: vec![session("a")] }),
            ("hearsay", Message::RelayedHeaders { headers: states.map(said).into() }),
            ("leave", Message::Leave),
            ("leave_heard", Message::LeaveAck),
            ("dead", Message::Dead { session: session("a") }),
            ("gone", Message::Gone { sessions: gone.map(|why| (session("a"), why)).into() }),
            ("buried", Message::Forgotten { sessions: vec![session("a")] }),
            ("obsolete", Message::Obsolete { header: full_header() }),
            ("start", Message::Start { call: 1, spec: spec("t", 1) }),
            ("start_reply", Message::StartReply { call: 1, result: Ok(run(1)) }),
            ("refusal_incompatible", refused(Refusal::Incompatible)),
            ("refusal_excluded", refused(Refusal::Excluded)),
            ("refusal_full", refused(Refusal::Full)),
            ("refusal_not_up", refused(Refusal::NotUp)),
            ("refusal_held", refused(Refusal::Held(Epoch(3)))),
            ("refusal_no_answer", refused(Refusal::NoAnswer)),
            ("refusal_too_many_names", refused(Refusal::TooManyNames)),
            ("refusal_other_kind", refused(Refusal::OtherKind(Kind::new("k").unwrap()))),
            ("ask", Message::Ask { asks: vec![ask] }),
            ("answers", Message::Answers { answers }),
            ("offer_start", offer(Cause::Start)),
            ("offer_drain", offer(Cause::Drain)),
            ("offer_moved", offer(Cause::Moved)),
            ("offer_rollback", offer(Cause::Rollback)),
            ("offer_crash", offer(Cause::Crash)),
            ("offer_released", offer(Cause::Released)),
            ("offer_boot", offer(Cause::Boot)),
            ("offer_unparked", offer(Cause::Unparked)),
            (
                "offer_reply",
                Message::OfferReply { name: name("t"), epoch: Epoch(4), result: Ok(()) },
            ),
            ("move", Message::Move { name: name("t"), run: run(1), to: session("b") }),
            ("withdraw", Message::Withdraw { name: name("t"), epoch: Epoch(4) }),
            (
                "checkpoint",
                Message::Checkpoint {
                    claim: claim("t", 3, Phase::Running),
                    spec: spec("t", 1),
                    header: full_header(),
                    state: Bytes::from_static(b"s"),
                    time_in_step: Duration::ZERO,
                },
            ),
            ("checkpoint_reply", kept(Ok(()))),
            ("rejection_superseded", kept(Err(Rejection::Superseded(Box::new(full_claim()))))),
            ("rejection_unavailable", kept(Err(Rejection::Unavailable("full".into())))),
            (
                "transferred",
                Message::Transferred {
                    name: name("t"),
                    run: run(1),
                    epoch: Epoch(4),
                    final_checkpoint: Some(full_header()),
                    holders: Vec::new(),
                },
            ),
            ("taken", Message::Taken { name: name("t"), epoch: Epoch(4) }),
            ("find_state", Message::FindState { name: name("t"), run: run(1) }),
            (
                "states",
                Message::States { name: name("t"), run: run(1), headers: vec![full_header()] },
            ),
            (
                "get_state",
                Message::GetState {
                    name: name("t"),
                    run: run(1),
                    position: position(3, 10),
                    writer: session("w"),
                },
            ),
            (
                "state_data",
                Message::StateData { header: full_header(), state: Some(Bytes::from_static(b"s")) },
            ),
            (
                "ended",
                Message::Ended {
                    claim: ended,
                    spec: spec("t", 1),
                    output: Some(Bytes::from_static(b"o")),
                    age: Duration::from_millis(1500),
                    last_state: None,
                    record: None,
                },
            ),
            ("ended_reply", Message::EndedReply { name: name("t"), run: run(1) }),
            ("desire", Message::Command { desired: desired(RunCommand::Pause) }),
            ("desired", Message::CommandReply { desired: desired(RunCommand::Pause) }),
            ("vote", Message::Vote { ballots: vec![ballot], stopped: vec![(name("u"), Epoch(1))] }),
            (
                "votes",
                Message::Votes {
                    votes: vec![
                        vote(Ok(())),
                        vote(Err(Denial::Held(session("a")))),
                        vote(Err(Denial::Outbid(Epoch(5)))),
                        vote(Err(Denial::Later(Duration::from_secs(1)))),
                        vote(Err(Denial::Full)),
                    ],
                },
            ),
            (
                "found",
                Message::FoundOnDisk { runs: vec![(name("t"), run(1), Some(position(3, 10)))] },
            ),
        ],
    );
}

#[test]
fn what_registrars_of_the_first_release_say_is_read_and_written_alike() {
    let meta: Meta = wire::decode(&wire::encode(&Bytes::from_static(b"m")).unwrap()).unwrap();
    let written = |lost| Written(1, name("n"), WireRecord(2, 3, meta.clone()), lost);
    let delta = |forgotten, outdone| Registrar::Delta {
        of: session("a"),
        after: 1,
        upto: 2,
        start_head: 3,
        pruned_upto: forgotten,
        pruned_epoch: outdone,
        ack: true,
        more: false,
        changes: vec![written(None), written(Some(true))],
        kinds: Default::default(),
    };
    check_wire(
        "names",
        [
            (
                "have",
                Registrar::Position { of: session("a"), upto: 1, start_head: 2, wants_reply: true },
            ),
            ("delta", delta(0, 0)),
            ("delta_with_all_fields", delta(4, 5)),
            ("ask", Registrar::Ask { id: 1, registered_at: 2, names: vec![name("n")] }),
            ("answer", Registrar::Answer { id: 1, clock: 2, refused: vec![(0, session("b"))] }),
            ("withdraw", Registrar::Withdraw { names: vec![name("n")] }),
            ("concede", Registrar::Concede { names: vec![name("n")] }),
            ("passed", Registrar::DepartedEpoch { epoch: 3 }),
            ("kept", Registrar::Kept { names: vec![name("n")] }),
        ],
    );
}

#[test]
fn frames_of_the_first_release_are_read_and_written_alike() {
    let (id, t, run) = (7, || name("t"), run(1));
    let answer = |answer| Wire::Answer { id, answer };
    let registrar = || Some(Registrar::Kept { names: vec![name("n")] });
    let relayed = |scope| Wire::RelayedNames {
        from: session("a"),
        to: session("b"),
        scope,
        message: registrar(),
    };
    let progress = Progress { done: 1, total: 2, note: "half".into() };
    check_wire(
        "frames",
        [
            ("core", Wire::Core(Box::new(Message::Leave))),
            ("names", Wire::Names(Scope::All, registrar())),
            ("names_not_joined", Wire::Names(Scope::Joined(name("s")), None)),
            ("relayed_names", relayed(Scope::Tasks)),
            ("query_progress", Wire::Query { id, query: Query::Progress { name: t(), run } }),
            ("query_output", Wire::Query { id, query: Query::Output { name: t(), run } }),
            ("query_kind", Wire::Query { id, query: Query::Kind { name: t(), run } }),
            ("query_yielded", Wire::Query { id, query: Query::Yielded { name: t() } }),
            ("answer_none", answer(None)),
            ("answer_progress", answer(Some(Answer::Progress(progress)))),
            ("answer_output", answer(Some(Answer::Output(Bytes::from_static(b"o"))))),
            ("answer_kind", answer(Some(Answer::Kind(Kind::new("k").unwrap())))),
            ("answer_runs_for", answer(Some(Answer::RunsFor(Duration::from_millis(1500))))),
            (
                "conflict",
                Wire::Conflict {
                    number: 3,
                    oldest: 2,
                    name: t(),
                    kept: session("a"),
                    overlap: Duration::from_millis(1500),
                },
            ),
            ("conflict_heard", Wire::ConflictAck { number: 3 }),
        ],
    );
}

#[test]
fn tombstones_and_their_messages_are_read_and_written_alike() {
    use crate::rules::archive::{Body, Tombstone};

    let expired = Tombstone {
        name: name("t"),
        run: run(1),
        kind: Kind::new("k").unwrap(),
        phase: Phase::Finished,
        epoch: Epoch(3),
        session: session("a"),
        age: Duration::from_millis(1500),
        retention: Duration::from_secs(1),
        checkpointed: false,
        pinned: false,
        in_store: false,
        was_quiet: false,
        is_closed_actor: false,
        is_resolved: false,
        body: None,
    };
    let body = Some(Body {
        context: None,
        record: None,
        output: Some(Bytes::from_static(b"o")),
        note: "why".into(),
        args: Bytes::from_static(b"a"),
        nodes: Some(Box::default()),
        progress: Some(Progress { done: 1, total: 2, note: "half".into() }),
    });
    let (phase, checkpointed, pinned, in_store) = (Phase::Failed, true, true, true);
    let full = Tombstone { phase, checkpointed, pinned, in_store, body, ..expired.clone() };
    let up_to = Some(Duration::from_secs(9));
    check_wire(
        "tombstones",
        [
            ("retired", Message::Retired { tombstones: vec![full] }),
            ("archive_offer", Message::ArchiveOffer),
            ("archive_pull", Message::ArchivePull { from: 1, digests: vec![0, 7], max_age: up_to }),
            ("archive_page", Message::ArchivePage { from: 1, next: 3, tombstones: vec![expired] }),
        ],
    );
}
