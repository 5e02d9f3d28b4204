//! A push carries this node's newest changes to all peers, without an exchange of digests.
//!
//! A push is chitchat's `Ack` message, which every release applies without having asked for it. It is
//! encoded and compressed once for all peers. Later rounds find equal versions and send nothing, so
//! a record travels once. chitchat has no public way to build an `Ack`.

use std::time::Duration;

use bytes::Bytes;
use chitchat::{Chitchat, ChitchatId, NodeState, Serializable, VersionedValue};
use tokio::time::Instant;

use super::digest::read;

/// The magic number, the protocol version and the type of an `Ack`.
const ACK: [u8; 4] = [0x53, 0xb0, 0, 2];
// The tags of blocks.
const END: u8 = 0;
const COMPRESSED: u8 = 1;
const PLAIN: u8 = 2;
// The tags of the operations in a block, and the status of a key that is not deleted.
const NODE: u8 = 0;
const KEY: u8 = 1;
const SET: u8 = 0;

/// A block ends once it has this many bytes.
const BLOCK: usize = 16 << 10;
/// A shorter block fits into one datagram without compression.
const WORTH_COMPRESSING: usize = 700;
/// The limits of one message, and the most messages in a push. Exchanges carry the rest, at a higher
/// cost: chitchat scans all keys of a session for each of them.
const MAX_BYTES: usize = 65_000;
const MAX_BLOCKS: usize = 64;
const MAX_MESSAGES: usize = 8;
/// The limits of one push to all peers together. Rounds serve the remaining peers.
const MAX_TOTAL_BYTES: usize = 1 << 20;
const MAX_PEERS: usize = 200;

/// The bounds of the time between two pushes, and its growth with the cluster.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(100);
const INTERVAL_PER_PEER: Duration = Duration::from_millis(5);

/// The pace of pushes. Each push wakes every peer, so a busy node of a larger cluster batches more.
pub(super) struct Pacer {
    /// The time of the next push at the sustained rate.
    due: Instant,
    pub(super) earliest: Instant,
}

impl Pacer {
    pub(super) const fn new(now: Instant) -> Self {
        Self { due: now, earliest: now }
    }

    pub(super) fn note_push(&mut self, now: Instant, peers: usize) {
        let interval = (INTERVAL_PER_PEER * peers.min(MAX_PEERS) as u32).min(MAX_INTERVAL);
        // One push may be early, so that a quiet node reports a task's start and its end promptly.
        self.earliest = self.due.clamp(now + MIN_INTERVAL, now + MAX_INTERVAL);
        self.due = self.due.max(now) + interval;
    }
}

/// The number of peers that get a push of `len` bytes.
pub(super) fn max_receivers(len: usize) -> usize {
    (MAX_TOTAL_BYTES / len.max(1)).min(MAX_PEERS)
}

pub(super) struct Push {
    /// Each message continues at the version at which the previous one ends.
    pub(super) messages: Vec<Bytes>,
    /// False if the newest changes did not fit.
    pub(super) is_whole: bool,
}

/// Encodes the changes of `state` after the version `from`, or as many of the oldest as fit. `keys`
/// must name all keys that have changed. Returns `None` if none has.
pub(super) fn encode<'a>(
    state: &NodeState,
    mut from: u64,
    peers: usize,
    keys: impl Iterator<Item = &'a str>,
) -> Option<Push> {
    let values = keys.filter_map(|key| Some((key, state.get_versioned(key)?)));
    let mut changes: Vec<(&str, &VersionedValue)> =
        values.filter(|(_, value)| value.version > from).collect();
    changes.sort_unstable_by_key(|(_, value)| value.version);
    let max = (MAX_TOTAL_BYTES / MAX_BYTES / peers.max(1)).clamp(1, MAX_MESSAGES);
    let (mut messages, mut rest) = (Vec::new(), changes.as_slice());
    while !rest.is_empty() && messages.len() < max {
        let (message, count) = encode_message(state, from, rest);
        messages.push(message);
        from = rest[..count].last().map_or(from, |(_, value)| value.version);
        rest = &rest[count..];
    }
    (!messages.is_empty()).then_some(Push { messages, is_whole: rest.is_empty() })
}

/// Returns a message with as many of the first changes as fit, and their number.
fn encode_message(state: &NodeState, from: u64, all: &[(&str, &VersionedValue)]) -> (Bytes, usize) {
    // In a block of its own, so that a receiver can read it without decompressing.
    let mut block = vec![NODE];
    state.chitchat_id().serialize(&mut block);
    state.last_gc_version().serialize(&mut block);
    from.serialize(&mut block);
    let mut message = ACK.to_vec();
    append(&mut message, &block);

    let (mut changes, mut count) = (all.iter().peekable(), 0);
    for _ in 0..MAX_BLOCKS {
        block.clear();
        while let Some((key, value)) = changes.next_if(|_| block.len() < BLOCK) {
            block.push(KEY);
            key.serialize(&mut block);
            value.value.serialize(&mut block);
            value.version.serialize(&mut block);
            block.push(SET);
        }
        if block.is_empty() || !append(&mut message, &block) {
            break;
        }
        count = all.len() - changes.len();
    }
    message.push(END);
    (message.into(), count)
}

/// Returns false if the block does not fit into the message.
fn append(message: &mut Vec<u8>, block: &[u8]) -> bool {
    let compressed = (block.len() >= WORTH_COMPRESSING).then(|| zstd::bulk::compress(block, 1));
    let (tag, bytes) = match &compressed {
        Some(Ok(compressed)) => (COMPRESSED, compressed.as_slice()),
        _ => (PLAIN, block),
    };
    let fits = message.len() + bytes.len() <= MAX_BYTES;
    if fits {
        message.push(tag);
        (bytes.len() as u16).serialize(message);
        message.extend_from_slice(bytes);
    }
    fits
}

/// The session whose changes a push carries, and the version that they follow.
pub(super) struct Base {
    pub(super) id: ChitchatId,
    version: u64,
}

impl Base {
    /// Returns `None` for a message that is not a push.
    pub(super) fn of(message: &[u8]) -> Option<Self> {
        let mut rest = message.strip_prefix(&ACK)?.strip_prefix(&[PLAIN])?;
        let len: u16 = read(&mut rest).ok()?;
        let mut block = rest.get(..len.into())?.strip_prefix(&[NODE])?;
        let id = read(&mut block).ok()?;
        let _last_gc_version: u64 = read(&mut block).ok()?;
        let version = read(&mut block).ok()?;
        block.is_empty().then_some(Self { id, version })
    }

    /// Whether the engine lacks earlier changes, and so cannot apply the push.
    pub(super) fn is_missing_in(&self, engine: &Chitchat) -> bool {
        engine.node_state(&self.id).is_none_or(|state| state.max_version() < self.version)
    }
}
