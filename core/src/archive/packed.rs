//! Tombstones as bytes in memory: a fixed head for scans, then the other fields as MessagePack.
//! These bytes never leave the process.

use std::time::Duration;

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{Body, Tombstone};
use crate::claim::Phase;
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

/// The head's fields: total length, name hash, identity hash, end time, retention and flags.
const HEAD_LEN: usize = 4 + 4 + 4 + 8 + 8 + 2;

const HAS_BODY: u16 = 1;
const PINNED: u16 = 2;
const CHECKPOINTED: u16 = 4;
const IN_STORE: u16 = 8;
/// With this flag, the packed tombstone's last four bytes are the length of its `FlowRecord`.
const HAS_RECORD: u16 = 16;
const WAS_QUIET: u16 = 32;
const CLOSED_ACTOR: u16 = 64;
const RESOLVED: u16 = 128;
const OPEN_FAILURE: u16 = 256;
const LARGE_OUTPUT: u16 = 512;

type Tail = (Name, u64, Uuid, Kind, Phase, Epoch, NodeId, Uuid, Option<Body>);

/// One tombstone inside a bucket.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packed<'a>(pub &'a [u8]);

/// The tombstones of a bucket, each with its offset.
pub(super) fn entries(bucket: &[u8]) -> impl Iterator<Item = (usize, Packed<'_>)> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let rest = bucket.get(offset..)?;
        let len = u32::from_le_bytes(*rest.first_chunk()?) as usize;
        let found = (offset, Packed(rest.get(..len.max(HEAD_LEN))?));
        offset += len.max(HEAD_LEN);
        Some(found)
    })
}

/// Encodes a tombstone. Its `age` is relative to `now`.
pub(super) fn pack(it: &Tombstone, now: Time) -> Vec<u8> {
    let (run, SessionId { node, nonce }) = (it.run, &it.session);
    let mut bytes = vec![0; HEAD_LEN];
    let tail =
        (&it.name, run.number, run.uuid, &it.kind, &it.phase, it.epoch, node, nonce, &it.body);
    // Writing these types to memory cannot fail.
    let _ = rmp_serde::encode::write_named(&mut bytes, &tail);
    if it.record_len() > 0 {
        bytes.extend((it.record_len() as u32).to_le_bytes());
    }
    let identity = rmp_serde::to_vec(&(&it.name, run, &it.phase, it.epoch)).unwrap_or_default();
    let at = now.back(it.age);
    let at = at.as_micros() as i64 - Time::ZERO.since(at).as_micros() as i64;
    let retention = u64::try_from(it.retention.as_micros()).unwrap_or(u64::MAX);
    let flags = [
        (it.body.is_some(), HAS_BODY),
        (it.pinned, PINNED),
        (it.checkpointed, CHECKPOINTED),
        (it.in_store, IN_STORE),
        (it.was_quiet, WAS_QUIET),
        (it.is_closed_actor, CLOSED_ACTOR),
        (it.record_len() > 0, HAS_RECORD),
        (it.is_resolved, RESOLVED),
        (it.is_open_failure(), OPEN_FAILURE),
        (it.has_large_output(), LARGE_OUTPUT),
    ];
    let flags: u16 = flags.into_iter().map(|(is_set, flag)| u16::from(is_set) * flag).sum();
    let head = [
        &(bytes.len() as u32).to_le_bytes()[..],
        &(it.name.digest() as u32).to_le_bytes(),
        &(xxh3_64(&identity) as u32).to_le_bytes(),
        &at.to_le_bytes(),
        &retention.to_le_bytes(),
        &flags.to_le_bytes(),
    ];
    bytes.splice(..HEAD_LEN, head.concat());
    bytes
}

impl Packed<'_> {
    fn field<const N: usize>(self, at: usize) -> [u8; N] {
        self.0.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
    }

    fn has_flag(self, flag: u16) -> bool {
        u16::from_le_bytes(self.field(28)) & flag != 0
    }

    /// Compares only the name's hash, without decoding: true for the name's own tombstone, and rarely for another.
    pub(super) fn may_match(self, name: &Name) -> bool {
        u32::from_le_bytes(self.field(4)) == name.digest() as u32
    }

    /// A hash of the name, the run and the outcome, which is the same on all nodes.
    pub(super) fn identity_hash(self) -> u32 {
        u32::from_le_bytes(self.field(8))
    }

    pub(super) fn ended_at(self) -> Time {
        let micros = i64::from_le_bytes(self.field(12));
        let distance = Duration::from_micros(micros.unsigned_abs());
        if micros < 0 { Time::ZERO.back(distance) } else { Time::ZERO + distance }
    }

    fn retention(self) -> Duration {
        Duration::from_micros(u64::from_le_bytes(self.field(20)))
    }

    pub(super) fn has_body(self) -> bool {
        self.has_flag(HAS_BODY)
    }

    /// The bytes that an eviction of the flow record would free.
    pub(super) fn record_len(self) -> usize {
        let last = self.0.last_chunk().filter(|_| self.has_flag(HAS_RECORD));
        last.map_or(0, |len| u32::from_le_bytes(*len) as usize)
    }

    pub(super) fn is_closed_actor(self) -> bool {
        self.has_flag(CLOSED_ACTOR)
    }

    pub(super) fn is_open_failure(self) -> bool {
        self.has_flag(OPEN_FAILURE)
    }

    pub(super) fn has_large_output(self) -> bool {
        self.has_flag(LARGE_OUTPUT)
    }

    pub(super) fn is_pinned(self) -> bool {
        self.has_flag(PINNED)
    }

    /// Whether the retention and a further `extra` have passed.
    pub(super) fn has_outlived(self, extra: Duration, now: Time) -> bool {
        now.since(self.ended_at()) >= self.retention().saturating_add(extra)
    }

    /// The tombstone as it is at `now`: without its body if that has expired.
    pub(super) fn unpack(self, now: Time) -> Option<Tombstone> {
        let tail: Tail = rmp_serde::from_slice(self.0.get(HEAD_LEN..)?).ok()?;
        let (name, number, uuid, kind, phase, epoch, node, nonce, body) = tail;
        Some(Tombstone {
            name,
            run: RunId { number, uuid },
            kind,
            phase,
            epoch,
            session: SessionId::new(node, nonce),
            age: now.since(self.ended_at()),
            retention: self.retention(),
            checkpointed: self.has_flag(CHECKPOINTED),
            pinned: self.is_pinned(),
            in_store: self.has_flag(IN_STORE),
            was_quiet: self.has_flag(WAS_QUIET),
            is_closed_actor: self.is_closed_actor(),
            is_resolved: self.has_flag(RESOLVED),
            body: body.filter(|_| self.is_pinned() || !self.has_outlived(Duration::ZERO, now)),
        })
    }
}
