//! What a later build may say, read by this one. Each test writes a frame of today and puts something new in its place.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::checkpoint::testing::{claim, name, run, session, spec};
use crate::node::wire::salvage::salvage;
use crate::node::wire::{self, Query, Wire, decode, encode};
use crate::rules::branch::{Header, Position};
use crate::rules::claim::{Claim, DesiredState, Phase, RunCommand, UnreadableBy};
use crate::rules::deaths::Deaths;
use crate::rules::ids::Name;
use crate::rules::interface::{Cause, Gone};
use crate::rules::lease::Epoch;
use crate::rules::limits;
use crate::rules::message::{
    Answer, Message, NameHistory, Question, Refusal, Rejection, Verdict, Vote,
};
use crate::rules::mode::Mode;
use crate::rules::names::{self, Scope};
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::rules::votes::Denial;

/// A variant that this build does not know, without a value and with each kind of one.
#[derive(Clone, Copy, Serialize)]
enum New {
    Plain,
    Value(u64),
    Values(u64, [u8; 3]),
    Fields { since: Duration, more: [Option<u8>; 2] },
}

const NEW: [New; 4] = [
    New::Plain,
    New::Value(7),
    New::Values(7, [1, 2, 3]),
    New::Fields { since: Duration::from_secs(1), more: [None, Some(1)] },
];

/// Writes a value with another part in place of one.
fn with(whole: &impl Serialize, part: &impl Serialize, new: &impl Serialize) -> Bytes {
    let [whole, part, new] = [encode(whole), encode(part), encode(new)].map(Result::unwrap);
    let at = whole.windows(part.len()).rposition(|found| found == part).expect("it has the part");
    [&whole[..at], &new, &whole[at + part.len()..]].concat().into()
}

/// A variant that is not known is read as another one, and all else of the message stays.
fn reads_as(said: Message, part: &impl Serialize, read: Message) {
    let said = Wire::Core(Box::new(said));
    for new in NEW {
        let bytes = with(&said, part, &new);
        let found = Wire::read(&bytes).unwrap_or_else(|error| panic!("{read:?}: {error}"));
        assert_eq!(found, Wire::Core(Box::new(read.clone())));
    }
}

fn answers(phase: Phase, verdict: Verdict, past: NameHistory) -> Message {
    let answer = |verdict, known| Answer {
        name: name("t"),
        epoch: Epoch(3),
        verdict,
        askers: Vec::new(),
        known_claims: known,
        newest_copy: None,
        only_copy_hash: None,
        crash_report: None,
        history: past,
        deaths: Deaths::default(),
    };
    let known = vec![claim("t", 1, phase)];
    Message::Answers { answers: vec![answer(verdict, known), answer(Verdict::Yields, Vec::new())] }
}

#[test]
fn an_unknown_variant_costs_no_message() {
    let answer = |phase| answers(phase, Verdict::Ok, NameHistory::Unknown);
    reads_as(answer(Phase::Recovering), &Phase::Recovering, answer(Phase::Running));
    let answer = |verdict| answers(Phase::Running, verdict, NameHistory::Unknown);
    reads_as(answer(Verdict::Forgotten), &Verdict::Forgotten, answer(Verdict::Later));

    let refused = |why| Message::StartReply { call: 1, result: Err(why) };
    reads_as(refused(Refusal::Full), &Refusal::Full, refused(Refusal::Later));
    let gone =
        |why| Message::Gone { sessions: vec![(session("a"), why), (session("b"), Gone::Left)] };
    reads_as(gone(Gone::Superseded), &Gone::Superseded, gone(Gone::Silent));
    let state = |state| Message::State {
        state,
        version: 1,
        unstoppable: vec![],
        blocking: vec![],
        overloaded: false,
    };
    reads_as(state(NodeState::Fenced), &NodeState::Fenced, state(NodeState::Cordoned));
    let offer = |cause| Message::Offer {
        claim: claim("t", 1, Phase::Running),
        epoch: Epoch(2),
        spec: spec("t", 1),
        desired: None,
        idle: false,
        state_version: None,
        cause,
    };
    reads_as(offer(Cause::Rollback), &Cause::Rollback, offer(Cause::Moved));
    let wants = |want| Message::Command {
        desired: DesiredState {
            name: name("t"),
            run: run(1),
            version: 1,
            writer: session("a"),
            command: want,
            log: Default::default(),
            pauses: Default::default(),
            failure: None,
        },
    };
    reads_as(wants(RunCommand::Pause), &RunCommand::Pause, wants(RunCommand::Run));
    let denied = |why| Message::Votes {
        votes: vec![Vote {
            name: name("t"),
            epoch: Epoch(1),
            sent_at: Time::ZERO,
            result: Err(why),
        }],
    };
    let other = Denial::Held(session("c"));
    reads_as(denied(other.clone()), &other, denied(Denial::Full));
}

#[test]
fn a_checkpoint_refused_for_a_new_reason_is_refused() {
    let reply = |why| Message::CheckpointReply {
        name: name("t"),
        run: run(1),
        position: Position::default(),
        result: Err(why),
    };
    let why = Rejection::Unavailable("full".into());
    for new in NEW {
        let bytes = with(&reply(why.clone()), &why, &new);
        let Message::CheckpointReply { result, .. } = decode(&bytes).unwrap() else { panic!() };
        assert!(matches!(result, Err(Rejection::Unavailable(why)) if why.contains("later build")));
    }
}

#[test]
fn an_unknown_word_alone_is_read_with_care() {
    for new in NEW {
        let bytes = encode(&new).unwrap();
        assert_eq!(decode::<NameHistory>(&bytes).unwrap(), NameHistory::Awaited);
        let scope: Scope = decode(&bytes).unwrap();
        assert!(matches!(scope, Scope::Joined(name) if name.as_str().contains("later build")));
    }
}

#[test]
fn a_new_question_is_answered() {
    for new in NEW {
        let asks = Wire::Query { id: 7, query: Query::Yielded { name: name("t") } };
        let bytes = with(&asks, &Query::Yielded { name: name("t") }, &new);
        assert_eq!(Wire::read(&bytes).unwrap(), Wire::Query { id: 7, query: Query::Later });
    }
}

#[test]
fn a_new_answer_ends_the_waiting() {
    let answer = |answer| Wire::Answer { id: 7, answer: Some(answer) };
    let known = wire::Answer::RunsFor(Duration::ZERO);
    for new in NEW {
        let bytes = with(&answer(known.clone()), &known, &new);
        assert_eq!(Wire::read(&bytes).unwrap(), answer(wire::Answer::Later));
    }
}

/// Reads a frame in which the last `part` has a form that this build cannot read at all.
fn reshaped(frame: &Wire, part: &impl Serialize) -> Wire {
    let bytes = with(frame, part, &New::Value(7));
    assert!(!Wire::read(&bytes).unwrap_err().is_foul());
    salvage(&bytes).expect("the rest is read")
}

fn reshaped_message(message: Message, part: &impl Serialize) -> Message {
    let Wire::Core(message) = reshaped(&Wire::Core(Box::new(message)), part) else { panic!() };
    *message
}

fn question(task: &str) -> Question {
    Question {
        claim: claim(task, 1, Phase::Claimed),
        spec: spec(task, 1),
        previous_owner: None,
        needs_crash_report: false,
    }
}

#[test]
fn an_unreadable_item_costs_no_other_item_of_its_list() {
    type List = fn(&[&str]) -> Message;
    let asks: List = |tasks| Message::Ask { asks: tasks.iter().copied().map(question).collect() };
    let found: List = |tasks| Message::FoundOnDisk {
        runs: tasks.iter().map(|task| (name(task), run(1), None)).collect(),
    };
    let votes: List = |tasks| {
        let vote =
            |task| Vote { name: name(task), epoch: Epoch(1), sent_at: Time::ZERO, result: Ok(()) };
        Message::Votes { votes: tasks.iter().copied().map(vote).collect() }
    };
    let (all, rest) = (["first", "odd", "last"], ["first", "last"]);
    for list in [asks, found, votes] {
        assert_eq!(reshaped_message(list(&all), &"odd"), list(&rest));
    }
    let relayed = |message| Message::Relay {
        from: session("a"),
        to: session("b"),
        message: Box::new(message),
    };
    assert_eq!(reshaped_message(relayed(asks(&all)), &"odd"), relayed(asks(&rest)));

    let delta = |held: &[&str]| {
        let change = |held| {
            names::Written(1, name(held), names::WireRecord(5, 6, names::Meta::default()), None)
        };
        let delta = names::Message::Delta {
            of: session("a"),
            after: 0,
            upto: 1,
            start_head: 0,
            pruned_upto: 0,
            pruned_epoch: 0,
            ack: false,
            more: false,
            changes: held.iter().copied().map(change).collect(),
            kinds: Default::default(),
        };
        Wire::Names(Scope::All, Some(delta))
    };
    assert_eq!(reshaped(&delta(&all), &"odd"), delta(&rest));
}

#[test]
fn an_unreadable_claim_in_a_message_holds_its_name() {
    let odd = Claim { note: "odd".into(), ..claim("t", 4, Phase::Released) };
    let holds = |read: &Claim| {
        assert_eq!(
            (read.lease(), &read.phase, read.terms.mode),
            (odd.lease(), &Phase::Running, Mode::Unknown)
        );
    };
    let asks = vec![Question { claim: odd.clone(), ..question("t") }, question("u")];
    let Message::Ask { asks } = reshaped_message(Message::Ask { asks }, &"odd") else { panic!() };
    holds(&asks[0].claim);
    assert_eq!(asks[1], question("u"));

    let held = answers(Phase::Running, Verdict::Held(Box::new(odd.clone())), NameHistory::Known);
    let Message::Answers { answers } = reshaped_message(held, &"odd") else { panic!() };
    let Verdict::Held(read) = &answers[0].verdict else { panic!("{answers:?}") };
    holds(read);
}

#[test]
fn an_unreadable_answer_is_no_consent() {
    let found = Verdict::Found(Box::new(spec("odd", 1)), None);
    let said = answers(Phase::Running, found, NameHistory::Known);
    let Message::Answers { answers } = reshaped_message(said, &"odd") else { panic!() };
    let read: Vec<_> = answers.into_iter().map(|answer| (answer.epoch, answer.verdict)).collect();
    assert_eq!(read, [(Epoch(3), Verdict::Later), (Epoch(3), Verdict::Yields)]);
}

#[test]
fn frames_of_the_first_release_are_salvaged_whole_and_damaged_ones_safely() {
    let framed = |message: Vec<u8>| encode(&Wire::Core(decode(&message).unwrap())).unwrap().into();
    let mut frames = crate::fuzz::items("frames");
    frames.extend(crate::fuzz::items("messages").into_iter().map(framed).collect::<Vec<Vec<u8>>>());
    for frame in &frames {
        assert_eq!(salvage(frame), Some(Wire::read(frame).unwrap()));
    }
    crate::fuzz::all_survive("salvaged_frames", &frames, |damaged| drop(salvage(damaged)));
}

/// An older build drops a frame of a kind that it does not know, and its sender waits in vain.
#[test]
fn no_frame_is_of_a_kind_that_the_first_release_does_not_know() {
    let messages = "Relay State Unheard Hearsay Leave LeaveHeard Dead Gone Buried Obsolete Start StartReply Ask Answers \
                    Offer OfferReply Move Withdraw Checkpoint CheckpointReply Transferred Taken FindState States GetState \
                    StateData Ended EndedReply Desire Desired Vote Votes Found Restart AskRoster Roster Retired ArchiveOffer ArchivePull \
                    ArchivePage";
    for (today, first) in [
        // `AskRoster` and `Roster` go only to peers with `Feature::Rosters`.
        (words(Message::deserialize), messages),
        (words(Wire::deserialize), "c n v q a x h e m d w"),
        (words(names::Message::deserialize), "h d q r w y p k l s"),
        (words(crate::messaging::WireMessage::deserialize), "p a t r v m"),
        (words(crate::messaging::Purpose::deserialize), "k r c e f m"),
    ] {
        assert_eq!(
            today, first,
            "send a new kind only to peers that say that they read it: CONTRIBUTING.md"
        );
    }
}

#[test]
fn tuples_take_further_elements() {
    let offer = (name("t"), run(1), Some(Position::default()));
    let gone = (session("a"), Gone::Left);
    let stopped = (name("t"), Epoch(4));
    let longer = [
        (
            Message::FoundOnDisk { runs: vec![offer.clone(); 2] },
            encode(&offer).unwrap(),
            encode(&(&offer.0, &offer.1, &offer.2, "more", [1, 2])).unwrap(),
        ),
        (
            Message::Gone { sessions: vec![gone.clone(); 2] },
            encode(&gone).unwrap(),
            encode(&(&gone.0, &gone.1, 9)).unwrap(),
        ),
        (
            Message::Vote { ballots: Vec::new(), stopped: vec![stopped.clone(); 2] },
            encode(&stopped).unwrap(),
            encode(&(&stopped.0, &stopped.1, New::Value(1))).unwrap(),
        ),
    ];
    for (message, part, new) in longer {
        let whole = encode(&message).unwrap();
        let at = whole.windows(part.len()).position(|found| found == part).unwrap();
        let bytes = [&whole[..at], &new, &whole[at + part.len()..]].concat();
        assert_eq!(decode::<Message>(&bytes).unwrap(), message);
    }

    let held = names::WireRecord(5, 6, names::Meta::default());
    let change = names::Written(7, name("t"), held.clone(), None);
    let more = (7, name("t"), (5, 6, names::Meta::default(), "more"), None::<bool>, "and more");
    assert_eq!(decode::<names::Written>(&encode(&more).unwrap()).unwrap(), change);
}

/// Every node reads gossip, also those of the first release, to which a claim with another word in it says nothing.
#[test]
fn gossip_has_no_word_that_the_first_release_does_not_know() {
    let phases = "Claimed Incoming Recovering Running Paused Parked Quarantined Transferred Released Superseded \
                  Finished Failed Cancelled";
    assert_eq!(words(Phase::deserialize), phases);
    assert_eq!(words(RunCommand::deserialize), "r p c");
}

/// The variants of an enum, as they are written.
fn words<T>(read: impl FnOnce(Words) -> Result<T, serde::de::value::Error>) -> String {
    read(Words).err().map(|words| words.to_string()).unwrap_or_default()
}

struct Words;

impl<'de> serde::Deserializer<'de> for Words {
    type Error = serde::de::value::Error;

    fn deserialize_enum<V: serde::de::Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom(variants.join(" ")))
    }

    fn deserialize_any<V: serde::de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("no enum"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

/// Whatever is longer an older build refuses: it drops the record, or cuts the link.
#[test]
fn no_limit_is_above_that_of_a_release_that_may_be_in_the_cluster() {
    let limits = [
        ("name", Name::MAX_LEN, 255),
        ("args", limits::ARGS, 4 << 10),
        ("state", limits::STATE, 64 << 20),
        ("output", limits::OUTPUT, 64 << 10),
        ("text", limits::TEXT, 1 << 10),
        ("listed in a message", limits::PER_MESSAGE, 256),
        ("found", limits::FOUND_RUNS, 1000),
        ("listed of one name", limits::PER_NAME, 64),
        ("chosen nodes", limits::FILTER_ITEMS, 16),
        ("note of a claim", Claim::MAX_NOTE, 512),
        ("lineage", Header::MAX_LINEAGE, 32),
        ("deaths", Deaths::MAX, 8),
        ("builds that could not read a task", UnreadableBy::MAX, 8),
    ];
    for (what, now, first) in limits {
        assert!(
            now <= first,
            "{what}: {now} is more than the {first} that earlier releases take; \"How formats may grow\" in CONTRIBUTING.md"
        );
    }
}

/// A variant that an older build does not know must not cost what carries it: [`crate::rules::later`].
#[test]
fn every_enum_that_nodes_send_each_other_says_how_unknown_variants_are_read() {
    // Frames themselves: an unknown one is dropped whole, and is sent to nobody who does not know it.
    let frames = ["Message", "Wire", "WireMessage", "Purpose", "InboxRequest"];
    // These are in a user's query or its answer, or in what is read from a stopped node's directory: no node sends them to another.
    let unsent = ["Sort", "Window", "BulkCommand", "NameKind", "AtStart"];
    // These are in the state of a flow or an actor, which a build that cannot read it leaves to another (Rule 31).
    let in_state = ["Action", "EntryKind", "Stage", "StepErrorKind", "UndoCause", "UndoMark"];
    // An unknown one is refused, like a message without a handler.
    let messages = ["ActorCommand"];
    let exempt = [&frames[..], &unsent, &in_state, &messages].concat();
    let mut found = 0;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for source in ["src", "core/src"].iter().flat_map(|folder| sources(&root.join(folder))) {
        let source = source.split("mod tests {").next().unwrap();
        for (at, _) in source.match_indices("enum ") {
            let line = source[..at].rsplit('\n').next().unwrap();
            if !line.is_empty() && !line.starts_with("pub") {
                continue;
            }
            let name = source[at + 5..].split([' ', '<', '{']).next().unwrap();
            let before = source[..at].rsplit("\n\n").next().unwrap();
            if !before.contains("Deserialize") || exempt.contains(&name) {
                continue;
            }
            found += 1;
            let grows = source.contains(&format!("grows!({name}"))
                || source.contains(&format!("Public for {name}"))
// A number, of which every value is read.
|| before.contains(r#"from = "u8""#);
            assert!(
                grows,
                "{name}: mark it with `grows!`; \"How formats may grow\" in CONTRIBUTING.md"
            );
        }
    }
    assert!(found >= 15, "{found}");
}

/// All code in a folder, without the files of tests.
fn sources(path: &Path) -> Vec<String> {
    if path.file_name().unwrap().to_string_lossy().contains("test") {
        Vec::new()
    } else if path.is_dir() {
        fs::read_dir(path).unwrap().flat_map(|entry| sources(&entry.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        vec![fs::read_to_string(path).unwrap()]
    } else {
        Vec::new()
    }
}
