//! The difference between two versions of a checkpoint's bytes, for replicas and for Postgres (Rule 38).
//!
//! A delta consists only of ranges of its base and of literal bytes, so SQL can apply it too.
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

mod signature;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

pub use self::signature::Signature;
use crate::limits;

/// Data up to this many bytes is always sent whole: a delta would cost more than it saves.
pub const MAX_WHOLE: usize = 4 << 10;
/// The longest base or result: the largest state, plus space for its header.
pub const MAX_LEN: usize = limits::STATE + (1 << 20);
/// The most pieces of one delta.
pub const MAX_PIECES: usize = 1 << 14;

/// Instructions that build new bytes from a base. A delta neither names its base nor verifies its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The parts of the result, in order.
    #[serde(rename = "p", deserialize_with = "limits::list::<_, _, MAX_PIECES>")]
    pub pieces: Vec<Piece>,
    /// The bytes of all literal pieces, in order.
    #[serde(rename = "l", deserialize_with = "limits::bytes::<_, _, MAX_LEN>")]
    pub literals: Bytes,
}

/// A part of a delta's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The offset in the base from which the piece is copied. `None` takes the next literal bytes instead.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u32>,
    /// The piece's length in bytes.
    #[serde(rename = "n")]
    pub len: u32,
}

impl Piece {
    /// The approximate encoded size of a piece, without its literal bytes.
    const WEIGHT: usize = 16;
}

/// Why a delta cannot be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDelta {
    /// A piece reaches past the end of the base or of the literals.
    #[error("a piece of the delta is out of range")]
    OutOfRange,
    /// The result would be longer than [`MAX_LEN`].
    #[error("the result of the delta is longer than any checkpoint")]
    TooLong,
}

impl Delta {
    /// Applies the delta to `base`, and returns the result.
    ///
    /// # Errors
    /// See [`InvalidDelta`]. The result is allocated only after all pieces are checked.
    pub fn apply(&self, base: &[u8]) -> Result<Vec<u8>, InvalidDelta> {
        let (mut slices, mut literals, mut total) = (Vec::new(), &self.literals[..], 0);
        for piece in &self.pieces {
            let len = piece.len as usize;
            let slice = match piece.from {
                Some(from) => base.get(from as usize..).and_then(|rest| rest.get(..len)),
                None => literals.split_off(..len),
            };
            slices.push(slice.ok_or(InvalidDelta::OutOfRange)?);
            total += len;
            if total > MAX_LEN {
                return Err(InvalidDelta::TooLong);
            }
        }
        Ok(slices.concat())
    }

    /// The approximate number of bytes needed to send or store the delta.
    pub fn weight(&self) -> usize {
        self.literals.len() + Piece::WEIGHT * self.pieces.len()
    }
}

/// A hash that identifies the base of a delta, and is the same in every process.
pub fn fingerprint(bytes: &[u8]) -> u128 {
    xxh3_128(bytes)
}
