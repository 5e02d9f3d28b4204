//! Computes a delta from the hashes of the base's chunks, without a copy of the base.
//!
//! A rolling hash chooses the chunk boundaries, as in FastCDC, so the later boundaries move along with an insertion. A
//! chunk whose hash also occurs in the base is copied from there.

use std::collections::HashMap;
use std::ops::Range;

use foldhash::fast::FixedState;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Delta, MAX_LEN, MAX_PIECES, Piece};

/// The bounds of a chunk's length. With [`BOUNDARY_BITS`], a chunk has 112 bytes on average.
const MIN_CHUNK: usize = 48;
const MAX_CHUNK: usize = 1024;
/// A chunk ends where this many of the rolling hash's high bits are zero.
const BOUNDARY_BITS: u32 = 6;
/// The number of bytes on which the rolling hash depends.
const HASH_WINDOW: usize = u32::BITS as usize;

/// After this many versions in a row without a useful delta, only one version in [`PROBE_EVERY`] is scanned.
const MAX_MISSES: u32 = 4;
const PROBE_EVERY: u32 = 16;

/// A random number for each byte value, for the rolling "gear" hash. The generator is SplitMix64.
static GEAR_TABLE: [u32; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < table.len() {
        let mut x = (byte as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[byte] = (x >> 32) as u32;
        byte += 1;
    }
    table
};

/// What a sender remembers of a base: 12 bytes for each chunk, or about a tenth of the base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    seed: u64,
    /// The hash of each chunk. `chunk_ends` has each chunk's end offset.
    hashes: Vec<u64>,
    chunk_ends: Vec<u32>,
    /// The number of versions in a row, up to this one, that had no useful delta.
    misses: u32,
}

impl Signature {
    /// Computes the signature of `bytes`. A random `seed` keeps an attacker who supplies some of the bytes from
    /// preparing two chunks with one hash.
    pub fn new(bytes: &[u8], seed: u64) -> Self {
        Self::empty(seed, 0).diff(bytes).1
    }

    /// Returns the delta from this signature's bytes to `bytes`, if it saves at least a quarter, and
    /// the signature of `bytes`.
    pub fn diff(&self, bytes: &[u8]) -> (Option<Delta>, Self) {
        let misses = self.misses.wrapping_add(1);
        let mut next = Self::empty(self.seed, misses);
        // Scan rarely after many misses: a compressed or encrypted state changes throughout, and has no useful delta.
        let is_paused = self.hashes.is_empty() && misses > MAX_MISSES;
        if bytes.len() > MAX_LEN || (is_paused && !misses.is_multiple_of(PROBE_EVERY)) {
            return (None, next);
        }
        let pieces = self.scan(bytes, &mut next);
        let delta = delta_if_useful(pieces, bytes);
        if delta.is_some() {
            next.misses = 0;
        } else if misses > MAX_MISSES && !is_paused {
            next = Self::empty(self.seed, misses);
        }
        (delta, next)
    }

    const fn empty(seed: u64, misses: u32) -> Self {
        Self { seed, hashes: Vec::new(), chunk_ends: Vec::new(), misses }
    }

    /// Splits `bytes` into pieces that are copied from the base or literal, and records their chunks in `next`.
    fn scan(&self, bytes: &[u8], next: &mut Self) -> Vec<Piece> {
        let hash_of = |chunk| xxh3_64_with_seed(chunk, self.seed);
        let (mut pieces, mut index, mut expected, mut at) = (Vec::new(), None, 0, 0);
        while at < bytes.len() {
            let rest = &bytes[at..];
            // Most chunks come in the same order as in the base, so guess the next one before searching for a boundary.
            // The base's last chunk is never guessed, because it does not end at a real boundary.
            let guess = (expected + 1 < self.hashes.len())
                .then(|| rest.get(..self.range(expected).len()))
                .flatten()
                .filter(|chunk| hash_of(chunk) == self.hashes[expected]);
            let (len, hash, found) = if let Some(chunk) = guess {
                (chunk.len(), self.hashes[expected], Some(expected))
            } else {
                let len = chunk_len(rest);
                let hash = hash_of(&rest[..len]);
                let found = index.get_or_insert_with(|| self.by_hash()).get(&hash).copied();
                (len, hash, found.filter(|chunk| self.range(*chunk).len() == len))
            };
            expected = found.map_or(expected, |chunk| chunk + 1);
            let from = found.map(|chunk| self.range(chunk).start as u32);
            append(&mut pieces, Piece { from, len: len as u32 });
            at += len;
            next.hashes.push(hash);
            next.chunk_ends.push(at as u32);
        }
        next.hashes.shrink_to_fit();
        next.chunk_ends.shrink_to_fit();
        pieces
    }

    fn range(&self, chunk: usize) -> Range<usize> {
        let start = chunk.checked_sub(1).map_or(0, |before| self.chunk_ends[before]);
        start as usize..self.chunk_ends[chunk] as usize
    }

    /// Maps each hash to the index of the first chunk that has it.
    fn by_hash(&self) -> HashMap<u64, usize, FixedState> {
        self.hashes.iter().copied().enumerate().rev().map(|(chunk, hash)| (hash, chunk)).collect()
    }

    /// The signature's heap size in bytes.
    #[cfg(test)]
    pub(super) const fn size(&self) -> usize {
        self.hashes.capacity() * 8 + self.chunk_ends.capacity() * 4
    }
}

fn chunk_len(bytes: &[u8]) -> usize {
    let (end, mut hash) = (bytes.len().min(MAX_CHUNK), 0_u32);
    // A short repeating pattern may have no boundary. Then cut at the lowest hash, which also depends only on content.
    let (mut lowest, mut fallback) = (u32::MAX, end);
    for (at, byte) in bytes[..end].iter().enumerate().skip(MIN_CHUNK - HASH_WINDOW) {
        hash = (hash << 1).wrapping_add(GEAR_TABLE[usize::from(*byte)]);
        if hash <= lowest && at >= MIN_CHUNK {
            if hash >> (u32::BITS - BOUNDARY_BITS) == 0 {
                return at + 1;
            }
            (lowest, fallback) = (hash, at + 1);
        }
    }
    if end < MAX_CHUNK { end } else { fallback }
}

/// Appends a piece, or lengthens the last piece if the new one continues it.
fn append(pieces: &mut Vec<Piece>, new: Piece) {
    match pieces.last_mut() {
        Some(last) if last.from.map(|from| from + last.len) == new.from => last.len += new.len,
        _ => pieces.push(new),
    }
}

/// Builds the delta from these pieces of `bytes`, unless it has too many pieces or saves less than a quarter.
fn delta_if_useful(pieces: Vec<Piece>, bytes: &[u8]) -> Option<Delta> {
    let (mut literals, mut at) = (Vec::new(), 0);
    for piece in &pieces {
        let range = at..at + piece.len as usize;
        at = range.end;
        literals.extend(piece.from.is_none().then(|| &bytes[range]));
    }
    let weight = literals.iter().map(|it| it.len()).sum::<usize>() + Piece::WEIGHT * pieces.len();
    let is_useful = pieces.len() <= MAX_PIECES && weight < bytes.len() / 4 * 3;
    is_useful.then(|| Delta { pieces, literals: literals.concat().into() })
}
