//! What a chitchat message says of heartbeats and versions, checked before chitchat believes it.
//!
//! chitchat keeps its digests to itself but publishes its codec. A SYN and a SYN-ACK begin with
//! magic number (2 bytes), protocol version, type, number of entries (2), and then per entry an id
//! and three numbers: heartbeat, last collected version, newest version.
//!
//! The engine's digest has to fit into one message, and lists dead sessions for some time. Each node that joins
//! restarts that time, so while nodes keep joining, dead sessions are gossiped forever. Therefore, once the digest is
//! large, it admits no session that this node knows only as dead. It never admits a session that the engine has
//! dropped. Peers that keep sending such sessions are answered with [`Declined`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chitchat::{ChitchatId, Deserializable, Serializable};

use crate::rate::LogThrottle;
use crate::rules::ids::SessionId;
use crate::rules::time::Time;

use super::declined::Declined;
use super::rejected::Rejected;
use super::view::session_of;

/// Which step of the handshake a message is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Syn,
    SynAck,
    Ack,
    Other,
}

pub(super) const COUNT_AT: usize = 4;

/// Reads the step of a serialized message.
pub(super) fn step(message: &[u8]) -> Step {
    match message.get(3) {
        Some(0) => Step::Syn,
        Some(1) => Step::SynAck,
        Some(2) => Step::Ack,
        _ => Step::Other,
    }
}

/// A heartbeat grows with every message a node takes in, and no node takes in more per second.
const HEARTBEATS_PER_SECOND: u64 = 20_000;

/// How far ahead of this node's clock a generation may be, in milliseconds.
pub(crate) const GENERATION_SKEW: u64 = 24 * 3600 * 1000;

/// The engine fills a block with 16 KiB before it compresses it; pages do not shrink to a tenth.
const MAX_BLOCKS: usize = 256;

/// The share of the digest limit from which on every new id is warned about.
const WARN_AT: f64 = 0.75;

/// The share of the digest limit from which on nobody is let in whose heart does not beat.
const CROWDED_AT: f64 = 0.5;

/// Ids remembered, listed or not.
const MOST_IDS: usize = 10_000;

/// Watches what digests claim: heartbeats that jump, generations from the future, too many ids.
pub(super) struct Screen {
    ids: BTreeMap<ChitchatId, Seen>,
    /// The bytes of those that the engine's digest lists.
    bytes: usize,
    limit: usize,
    /// News of a live session arrives at least this often.
    beat: Duration,
    /// This node's clock when it started, Unix milliseconds, and the same moment in boot time. A
    /// clock that is set while the node runs changes nothing.
    origin: (u64, Time),
    /// One digest can hold thousands of bad ids, and each comes again with every round.
    implausible: LogThrottle,
    full: LogThrottle,
    nearly_full: LogThrottle,
}

struct Seen {
    heartbeat: u64,
    /// When that was news.
    at: Time,
    /// When a peer told of it last.
    told: Time,
    /// Since when the engine's digest lists it, if it does.
    listed: Option<Time>,
}

/// The entries of a message's digest that are left, and those that are not.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Screened {
    pub(super) shown: Vec<DigestEntry>,
    pub(super) declined: Vec<Declined>,
    /// Some of these may live: who catches up does not know everybody yet.
    pub(super) undecided: bool,
}

/// One entry of a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DigestEntry {
    pub(super) id: ChitchatId,
    pub(super) version: u64,
}

impl Screen {
    /// The engine's digests stay below `limit` bytes: chitchat panics when one exceeds a message. News of whoever
    /// lives arrives within `beat`.
    pub(super) fn new(limit: usize, beat: Duration, unix_ms: u64, now: Time) -> Self {
        Self {
            ids: BTreeMap::new(),
            bytes: 0,
            limit,
            beat,
            origin: (unix_ms, now),
            implausible: LogThrottle::default(),
            full: LogThrottle::default(),
            nearly_full: LogThrottle::default(),
        }
    }

    /// What the clock shows by now: it may have been far behind when the node started. One that is set back changes
    /// nothing.
    pub(super) fn set_clock(&mut self, unix_ms: u64, now: Time) {
        if unix_ms > self.unix_ms(now) {
            self.origin = (unix_ms, now);
        }
    }

    fn unix_ms(&self, now: Time) -> u64 {
        self.origin.0.saturating_add(now.since(self.origin.1).as_millis() as u64)
    }

    /// Removes implausible and surplus entries from the digest in a message of `from`, and caps heartbeats at what the
    /// elapsed time explains. The message itself is accepted, or one bad id that peers have admitted would isolate this
    /// node from them.
    pub(super) fn check(
        &mut self,
        message: &mut Vec<u8>,
        from: &SessionId,
        now: Time,
    ) -> Result<Screened, Rejected> {
        let mut rest = message.get(COUNT_AT..).ok_or(Rejected::Malformed)?;
        match step(message) {
            Step::Syn | Step::SynAck => {}
            Step::Ack => return check_blocks(rest).map(|()| Screened::default()),
            Step::Other => return Ok(Screened::default()),
        }
        let count = read::<u16>(&mut rest)?;
        let mut kept: u16 = 0;
        let mut digest = Vec::with_capacity(message.len());
        let mut screened = Screened::default();
        for _ in 0..count {
            let id = read::<ChitchatId>(&mut rest)?;
            let heartbeat = read::<u64>(&mut rest)?;
            let collected = read::<u64>(&mut rest)?;
            let version = read::<u64>(&mut rest)?;
            // One that declines says nothing of the session itself.
            let declines = heartbeat == Declined::HEARTBEAT;
            let admitted = self.admit(&id, heartbeat, from, now);
            let refused = admitted.map_err(Rejected::count).is_err();
            let Ok(Some(heartbeat)) = admitted else {
                if !declines {
                    // Many peers tell of the same: its text is kept once.
                    let (id, still) = match self.ids.get_key_value(&id) {
                        Some((id, seen)) => (id.clone(), now.since(seen.at) > self.beat),
                        None => (id, false),
                    };
                    screened.undecided |= !(refused || still);
                    screened.declined.push(Declined { id, collected, version, still });
                }
                continue;
            };
            id.serialize(&mut digest);
            heartbeat.serialize(&mut digest);
            collected.serialize(&mut digest);
            version.serialize(&mut digest);
            kept += 1;
            if !declines {
                screened.shown.push(DigestEntry { id, version });
            }
        }
        if step(message) == Step::SynAck {
            check_blocks(rest)?;
        }
        let mut whole = Vec::with_capacity(message.len());
        whole.extend_from_slice(message.get(..COUNT_AT).unwrap_or_default());
        kept.serialize(&mut whole);
        whole.extend_from_slice(&digest);
        whole.extend_from_slice(rest);
        *message = whole;
        Ok(screened)
    }

    /// The heartbeat to believe; none if the engine has no need of the entry.
    fn admit(
        &mut self,
        id: &ChitchatId,
        heartbeat: u64,
        from: &SessionId,
        now: Time,
    ) -> Result<Option<u64>, Rejected> {
        let declines = heartbeat == Declined::HEARTBEAT;
        if let Some(seen) = self.ids.get_mut(id) {
            if !declines {
                seen.told = now;
            }
            let elapsed = now.since(seen.at) + Duration::from_secs(1);
            let plausible = seen.heartbeat.saturating_add(heartbeats(elapsed));
            if heartbeat > plausible {
                Rejected::Implausible.count();
                return Ok(seen.listed.map(|_| seen.heartbeat));
            }
            let beats = heartbeat > seen.heartbeat;
            if beats {
                seen.heartbeat = heartbeat;
                seen.at = now;
            }
            if seen.listed.is_some() {
                return Ok(Some(heartbeat));
            }
            return if beats { self.list(id, heartbeat, now).map(Some) } else { Ok(None) };
        }
        if declines {
            return Ok(None);
        }
        let latest = self.unix_ms(now).saturating_add(GENERATION_SKEW);
        let age = Duration::from_millis(latest.saturating_sub(id.generation_id));
        if id.generation_id > latest || heartbeat > heartbeats(age) {
            if let Some(unsaid) = self.implausible.speak(now) {
                tracing::warn!(
                    target: "handover::gossip",
                    ?id,
                    heartbeat,
                    unsaid,
                    "a node's generation or heartbeat is in the future: check its clock"
                );
            }
            return Err(Rejected::Implausible);
        }
        let crowded = (self.bytes + entry_len(id)) as f64 > self.limit as f64 * CROWDED_AT;
        if crowded && session_of(id).as_ref() != Some(from) {
            if self.ids.len() < MOST_IDS {
                self.ids.insert(id.clone(), Seen { heartbeat, at: now, told: now, listed: None });
            }
            return Ok(None);
        }
        self.list(id, heartbeat, now).map(Some)
    }

    /// Lets the engine list an id from now on, unless the digest is full.
    fn list(&mut self, id: &ChitchatId, heartbeat: u64, now: Time) -> Result<u64, Rejected> {
        let bytes = self.bytes + entry_len(id);
        let listed = || self.ids.values().filter(|seen| seen.listed.is_some()).count();
        if bytes > self.limit {
            if let Some(unsaid) = self.full.speak(now) {
                tracing::error!(
                    target: "handover::gossip",
                    ?id,
                    known = listed(),
                    unsaid,
                    "too many nodes, including recently dead ones: new nodes are refused until dead ones are forgotten"
                );
            }
            return Err(Rejected::Limit);
        }
        if bytes as f64 > self.limit as f64 * WARN_AT
            && let Some(unsaid) = self.nearly_full.speak(now)
        {
            tracing::warn!(
                target: "handover::gossip",
                known = listed() + 1,
                unsaid,
                "the number of nodes, including recently dead ones, is close to the limit of gossip"
            );
        }
        self.bytes = bytes;
        self.ids.insert(id.clone(), Seen { heartbeat, at: now, told: now, listed: Some(now) });
        Ok(heartbeat)
    }

    /// Notes what the engine's digest lists. What it was given since `before` it may not have taken in yet; and who was
    /// told of since then is remembered, so that the dead are not taken for new.
    pub(super) fn retain(&mut self, listed: &BTreeSet<ChitchatId>, before: Time) {
        for id in listed {
            match self.ids.get_mut(id) {
                Some(seen) if seen.listed.is_some() => continue,
                Some(seen) => seen.listed = Some(before),
                None => {
                    let seen =
                        Seen { heartbeat: 0, at: before, told: before, listed: Some(before) };
                    self.ids.insert(id.clone(), seen);
                }
            }
            self.bytes += entry_len(id);
        }
        let bytes = &mut self.bytes;
        self.ids.retain(|id, seen| {
            if seen.listed.is_some_and(|since| since < before) && !listed.contains(id) {
                seen.listed = None;
                *bytes -= entry_len(id);
            }
            seen.listed.is_some() || seen.told >= before
        });
    }

    /// The engine starts with nothing, and is told of the dead again.
    pub(super) fn engine_restarted(&mut self, now: Time) {
        self.ids.retain(|_, seen| seen.listed.is_some());
        for seen in self.ids.values_mut() {
            seen.listed = Some(now);
        }
    }
}

/// A delta is a sequence of blocks, each a kind (0 ends it), a length and as many bytes, mostly
/// compressed. Bounding their number bounds what unpacking allocates, at 64 KiB each.
fn check_blocks(mut delta: &[u8]) -> Result<(), Rejected> {
    for _ in 0..MAX_BLOCKS {
        if read::<u8>(&mut delta)? == 0 {
            return Ok(());
        }
        let len = usize::from(read::<u16>(&mut delta)?);
        delta = delta.get(len..).ok_or(Rejected::Malformed)?;
    }
    Err(Rejected::Limit)
}

fn heartbeats(elapsed: Duration) -> u64 {
    (elapsed.as_millis() as u64).saturating_mul(HEARTBEATS_PER_SECOND / 1000)
}

pub(super) fn entry_len(id: &ChitchatId) -> usize {
    id.serialized_len() + 3 * size_of::<u64>()
}

pub(super) fn read<T: Deserializable>(bytes: &mut &[u8]) -> Result<T, Rejected> {
    T::deserialize(bytes).map_err(|_| Rejected::Malformed)
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use chitchat::ChitchatMessage;
    use proptest::prelude::*;
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};
    use uuid::Uuid;

    use super::*;
    use crate::rules::ids::NodeId;
    use crate::rules::timing::Timing;

    const NOW: u64 = 1_700_000_000_000;

    /// Counts what is logged.
    #[derive(Clone, Default)]
    struct Lines(Arc<AtomicUsize>);

    impl Subscriber for Lines {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn event(&self, _: &Event<'_>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    fn id(name: &str, generation: u64) -> ChitchatId {
        ChitchatId::new(name, generation, ([127, 0, 0, 1], 4000).into())
    }

    fn syn(entries: &[(ChitchatId, u64, u64)]) -> Vec<u8> {
        syn_in("cluster", entries)
    }

    /// A SYN whose digest says: heartbeat and version of each id.
    pub(in crate::gossip) fn syn_in(cluster: &str, entries: &[(ChitchatId, u64, u64)]) -> Vec<u8> {
        let mut out = Vec::new();
        45_139u16.serialize(&mut out);
        out.extend([0, 0]);
        (entries.len() as u16).serialize(&mut out);
        for (id, heartbeat, version) in entries {
            id.serialize(&mut out);
            heartbeat.serialize(&mut out);
            0u64.serialize(&mut out);
            version.serialize(&mut out);
        }
        cluster.to_string().serialize(&mut out);
        out
    }

    fn at(seconds: u64) -> Time {
        Time::from_micros(seconds * 1_000_000)
    }

    const BEAT: Duration = Duration::from_secs(2);

    fn screen() -> Screen {
        Screen::new(50_000, BEAT, NOW, at(0))
    }

    impl Screen {
        /// The word of others.
        fn receive(
            &mut self,
            message: &mut Vec<u8>,
            now: Time,
        ) -> Result<Vec<DigestEntry>, Rejected> {
            let somebody = SessionId::new(NodeId::new("somebody").unwrap(), Uuid::from_u128(1));
            self.check(message, &somebody, now).map(|screened| screened.shown)
        }
    }

    #[test]
    fn the_layout_is_the_one_of_the_engine() {
        let original = syn(&[(id("a", NOW), 7, 70), (id("b", NOW + 1), 8, 80)]);
        let parsed = ChitchatMessage::deserialize(&mut &original[..]).unwrap();
        assert_eq!(parsed.serialize_to_vec(), original);

        let mut message = original.clone();
        let shown = screen().receive(&mut message, at(1)).unwrap();
        assert_eq!(message, original);
        let versions: Vec<_> = shown.iter().map(|shown| shown.version).collect();
        assert_eq!(versions, [70, 80]);
    }

    #[test]
    fn a_forged_heartbeat_is_held_to_the_last_one() {
        let mut screen = screen();
        screen.receive(&mut syn(&[(id("a", NOW), 7, 1)]), at(1)).unwrap();
        let mut forged = syn(&[(id("a", NOW), u64::MAX, 1)]);
        screen.receive(&mut forged, at(2)).unwrap();
        assert_eq!(forged, syn(&[(id("a", NOW), 7, 1)]));
        let mut honest = syn(&[(id("a", NOW), 20, 1)]);
        screen.receive(&mut honest, at(3)).unwrap();
        assert_eq!(honest, syn(&[(id("a", NOW), 20, 1)]));
    }

    #[test]
    fn ids_from_the_future_are_taken_out_and_the_rest_stays() {
        let mut message = syn(&[
            (id("a", NOW), 7, 1),
            (id("b", NOW + 2 * GENERATION_SKEW), 7, 1),
            (id("c", NOW), u64::MAX, 1),
        ]);
        let shown = screen().receive(&mut message, at(1)).unwrap();
        assert_eq!(shown.len(), 1);
        assert_eq!(message, syn(&[(id("a", NOW), 7, 1)]));
        assert!(ChitchatMessage::deserialize(&mut &message[..]).is_ok());
    }

    #[test]
    fn bad_ids_without_number_make_few_lines_in_the_log() {
        let lines = Lines::default();
        let _every_place = crate::test_log::keep_callsites_enabled();
        tracing::subscriber::with_default(lines.clone(), || {
            let mut screen = screen();
            let future: Vec<_> = (0..500).map(|i| (id(&format!("n{i}"), u64::MAX), 1, 1)).collect();
            for second in 1..=20 {
                screen.receive(&mut syn(&future), at(second)).unwrap();
                let entry = |i| (id(&format!("node-{i}/{i:0200x}"), NOW), second, 1);
                let many: Vec<_> = (0..500).map(entry).collect();
                screen.receive(&mut syn(&many), at(second)).unwrap();
            }
        });
        let lines = lines.0.load(Ordering::Relaxed);
        assert!((3..=6).contains(&lines), "{lines} lines");
    }

    #[test]
    fn more_ids_than_a_digest_can_carry_are_refused_until_some_are_forgotten() {
        let mut screen = screen();
        let all: Vec<_> =
            (0..2000).map(|i| (id(&format!("node-{i}/{:032x}", i), NOW), 1, 1)).collect();
        let mut known = 0;
        for (id, ..) in &all {
            // The second time its heart has beaten.
            let shown = |beats| screen.receive(&mut syn(&[(id.clone(), beats, 1)]), at(1)).unwrap();
            known += [1, 2].map(shown).concat().iter().any(|shown| shown.id == *id) as usize;
        }
        assert!(known > 400 && known < 1000, "{known}");
        assert!(screen.bytes <= 50_000);
        screen.retain(&BTreeSet::new(), at(2));
        assert_eq!(screen.bytes, 0);
        let mut message = syn(&all[1999..]);
        assert_eq!(screen.receive(&mut message, at(3)).unwrap().len(), 1);
    }

    /// One node among a hundred sees a deploy that replaces a thousand pods, each under a new id: one every 600 ms. Its
    /// peers gossip dead sessions for as long as the first release does.
    #[test]
    #[ignore = "slow"]
    fn a_thousand_nodes_replaced_within_ten_minutes_block_no_newcomer() {
        let pod = |number: u32| id(&format!("shop-7d9f8b6c5d-{number:05}/{number:032x}"), NOW);
        let timing = Timing::default();
        let every = Duration::from_millis(600);
        // One that was there before, and one that joins when the most are dead.
        for joins_after in [0, 900] {
            let mut screen = Screen::new(48 << 10, BEAT, NOW, at(0));
            for replaced in joins_after..1000 {
                let now = at(10) + every * replaced;
                let among = |grace: Duration| {
                    let dead_for = move |number: u32| every * replaced.saturating_sub(number);
                    (0..replaced + 100).filter(move |number| dead_for(*number) < grace)
                };
                let entry = |number: u32| (pod(number), u64::from(1 + number.min(replaced)), 1);
                let told: Vec<_> = among(timing.dead_node_grace / 2).map(entry).collect();
                let shown = screen.receive(&mut syn(&told), now).unwrap();
                let is_shown = |number| shown.iter().any(|shown| shown.id == pod(number));
                // Once its heart is known to beat.
                assert!(replaced == joins_after || is_shown(replaced + 98), "after {replaced}");
                // The engine has what it was given, until that has been dead for long enough.
                let is_given =
                    |id: &ChitchatId| screen.ids.get(id).is_some_and(|seen| seen.listed.is_some());
                let listed = among(timing.told_of_dead()).map(pod).filter(is_given).collect();
                screen.retain(&listed, now.back(timing.silence_floor));
            }
        }
    }

    #[test]
    fn the_dead_are_told_of_to_whoever_joins_as_long_as_there_are_few() {
        let mut screen = screen();
        let dead: Vec<_> = (0..200).map(|i| (id(&format!("n{i}/{i:032x}"), NOW), 7, 1)).collect();
        assert_eq!(screen.receive(&mut syn(&dead), at(1)).unwrap().len(), 200);
    }

    #[test]
    fn whoever_joins_a_crowd_knows_all_that_live_before_it_has_caught_up() {
        let mut screen = screen();
        let somebody = SessionId::new(NodeId::new("somebody").unwrap(), Uuid::from_u128(1));
        let mut told = |second: u64| {
            // Every other one lives.
            let entry = |i: u64| (id(&format!("n{i}/{i:032x}"), NOW), 7 + i % 2 * second, 1);
            let mut message = syn(&(0..500).map(entry).collect::<Vec<_>>());
            let screened = screen.check(&mut message, &somebody, at(second)).unwrap();
            let living = (1..500).step_by(2).map(|i| entry(i).0);
            let known = |id: &ChitchatId| screened.shown.iter().any(|shown| shown.id == *id);
            (screened.undecided, living.filter(known).count())
        };
        let (undecided, known) = told(1);
        assert!(undecided && known < 200);
        assert_eq!(told(2), (true, 250), "the others may have had no time");
        assert_eq!(told(4), (false, 250));
    }

    #[test]
    fn whom_the_engine_has_done_with_is_declined_until_it_lives() {
        let mut screen = screen();
        let somebody = SessionId::new(NodeId::new("somebody").unwrap(), Uuid::from_u128(1));
        let mut told = |beats, now| {
            let mut message = syn(&[(id("a", NOW), beats, 70)]);
            let screened = screen.check(&mut message, &somebody, now).unwrap();
            screen.retain(&BTreeSet::new(), now.back(BEAT));
            (screened.shown.len(), screened.declined)
        };
        assert_eq!(told(7, at(1)), (1, vec![]));
        assert_eq!(told(7, at(4)), (1, vec![]));
        let declined = Declined { id: id("a", NOW), collected: 0, version: 70, still: true };
        assert_eq!(told(7, at(5)), (0, vec![declined]));
        // A node that declines it tells nothing of it: two that do would remind each other for ever.
        assert_eq!(told(0, at(6)), (0, vec![]));
        assert_eq!(told(8, at(6)), (1, vec![]));
    }

    #[test]
    fn a_delta_that_would_unpack_without_bound_is_refused() {
        let ack = |blocks: usize| {
            let mut message = vec![0x53, 0xb0, 0, 2];
            for _ in 0..blocks {
                message.extend([1, 2, 0, 9, 9]);
            }
            message.push(0);
            message
        };
        assert_eq!(screen().receive(&mut ack(100), at(1)), Ok(Vec::new()));
        assert_eq!(screen().receive(&mut ack(300), at(1)), Err(Rejected::Limit));
        let mut truncated = ack(3);
        truncated.truncate(12);
        assert_eq!(screen().receive(&mut truncated, at(1)), Err(Rejected::Malformed));
    }

    #[test]
    fn a_node_whose_clock_was_behind_at_its_start_accepts_peers_once_it_is_set() {
        let mut screen = Screen::new(50_000, BEAT, 0, at(0));
        let shown = |screen: &mut Screen| {
            screen.receive(&mut syn(&[(id("a", NOW), 7, 1)]), at(10)).unwrap().len()
        };
        assert_eq!(shown(&mut screen), 0);
        screen.set_clock(NOW, at(10));
        assert_eq!(shown(&mut screen), 1);
        let mut screen = self::screen();
        screen.set_clock(0, at(10));
        assert_eq!(shown(&mut screen), 1, "it is set back");
    }

    #[test]
    fn a_clock_set_while_the_node_runs_is_not_consulted() {
        let mut screen = screen();
        let mut later = syn(&[(id("a", NOW + 90 * GENERATION_SKEW), 7, 1)]);
        let ninety_days = at(90 * GENERATION_SKEW / 1000);
        assert_eq!(screen.receive(&mut later, ninety_days).unwrap().len(), 1);
    }

    proptest! {
        #[test]
        fn random_messages_never_panic(tail in proptest::collection::vec(any::<u8>(), 0..400)) {
            let mut message = vec![0x53, 0xb0, 0, 0];
            message.extend(tail);
            let _ = screen().receive(&mut message, at(1));
        }
    }
}
