//! Args, states and outputs as bytes: MessagePack with field names, so that fields can be added and
//! removed between revisions in both directions.

use std::panic::catch_unwind;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{self, json};
use crate::rules::limits;

/// The part of a task that is encoded or decoded. Each part has its own size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Value {
    /// A task's arguments, which are gossiped to every node. At most 4 KiB, or 1 MiB with a store.
    Args,
    /// A task's state, which is replicated and handed over. At most 64 MiB.
    State,
    /// A task's output, which several nodes keep for the retention period. At most 64 KiB, or
    /// 1 MiB with a store.
    Output,
}

impl Value {
    pub(crate) const fn noun(self) -> &'static str {
        match self {
            Self::Args => "args",
            Self::State => "a state",
            Self::Output => "an output",
        }
    }

    const fn advice_for_mismatch(self) -> &'static str {
        match self {
            Self::Args => "start the task with other args, or deploy a build that reads these",
            Self::State => {
                "a field that only one build has needs a default; any other change needs a new version of the state"
            }
            Self::Output => "a field that only one build has needs a default",
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Args => "put the data where every node can read it and pass its address",
            Self::State => "keep bulk data in a file or a store and checkpoint its address",
            Self::Output => {
                "store the result where its readers can reach it and return its address"
            }
        }
    }
}

/// The longest encodings allowed, in bytes (Rule 26).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Of args.
    pub args: usize,
    /// Of a state.
    pub state: usize,
    /// Of an output.
    pub output: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { args: limits::ARGS, state: limits::STATE, output: limits::OUTPUT }
    }
}

impl Limits {
    const fn of(&self, value: Value) -> usize {
        match value {
            Value::Args => self.args,
            Value::State => self.state,
            Value::Output => self.output,
        }
    }
}

/// Why a value could not be encoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The encoded value exceeds its size limit.
    #[error("{} over the limit of {limit} bytes: {}", what.noun(), what.advice())]
    TooLarge {
        /// The part of the task that is too large.
        what: Value,
        /// The limit in bytes.
        limit: usize,
    },
    /// Serialization failed, or the value could not be decoded again.
    #[error("{} cannot be encoded: {why}; check its Serialize implementation", what.noun())]
    Refused {
        /// The part of the task that could not be encoded.
        what: Value,
        /// The cause of the failure.
        why: String,
    },
}

/// Why bytes could not be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The bytes exceed the size limit, so nothing was decoded.
    #[error("{} of {len} bytes over the limit of {limit} bytes: {}", what.noun(), what.advice())]
    TooLarge {
        /// The part of the task that is too large.
        what: Value,
        /// The length of the encoded value, in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The bytes cannot be deserialized as the expected type.
    #[error(
        "{} of {len} bytes does not fit the type of this build ({why}): {}",
        what.noun(),
        what.advice_for_mismatch()
    )]
    Mismatch {
        /// The part of the task that could not be decoded.
        what: Value,
        /// The length of the encoded value, in bytes.
        len: usize,
        /// The field that does not fit, and the expected type. The text quotes no value.
        why: String,
    },
}

/// Whether an encoding of `len` bytes may be kept.
pub(crate) const fn check_len(len: usize, what: Value, limits: &Limits) -> Result<(), EncodeError> {
    let limit = limits.of(what);
    if len > limit { Err(EncodeError::TooLarge { what, limit }) } else { Ok(()) }
}

/// Encodes a value; never holds more than its limit in memory.
pub(crate) fn encode<T: Serialize>(
    value: &T,
    what: Value,
    limits: &Limits,
) -> Result<Bytes, EncodeError> {
    let limit = limits.of(what);
    codec::encode(value, limit).map_err(|error| match error {
        codec::EncodeError::TooLarge { limit } => EncodeError::TooLarge { what, limit },
        codec::EncodeError::Unencodable(why) => EncodeError::Refused { what, why },
    })
}

/// Encodes the arguments of a new run, in a form that their type reads.
pub(crate) fn encode_args<T: Serialize + DeserializeOwned>(
    args: &T,
    limits: &Limits,
) -> Result<Bytes, EncodeError> {
    // A decoder's panic is reported by the task's node, and must not reach the caller.
    let mismatch = |bytes: &[u8]| catch_unwind(|| codec::decode_or_json::<T>(bytes).err()).ok()?;
    let compact = encode(args, Value::Args, limits)?;
    let Some(why) = mismatch(&compact) else { return Ok(compact) };
    match json::instead_of(&compact, serde_json::to_value(args), limits.args) {
        Some((json, _)) if mismatch(&json).is_none() => Ok(json),
        _ => Err(EncodeError::Refused {
            what: Value::Args,
            why: format!("the type cannot read what it writes ({why})"),
        }),
    }
}

/// Decodes a value; bytes over the limit are refused unread.
pub(crate) fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    what: Value,
    limits: &Limits,
) -> Result<T, DecodeError> {
    let (len, limit) = (bytes.len(), limits.of(what));
    if len > limit {
        return Err(DecodeError::TooLarge { what, len, limit });
    }
    codec::decode(bytes).map_err(|error| DecodeError::Mismatch {
        what,
        len,
        why: error.into_cause(),
    })
}

/// Decodes a task's arguments, which a store may have converted from JSON. A run that has begun
/// may owe that to the wider reading of 0.3.0, and keeps it.
pub(crate) fn decode_args<T: DeserializeOwned>(
    bytes: &[u8],
    has_begun: bool,
    limits: &Limits,
) -> Result<T, DecodeError> {
    let (what, len, limit) = (Value::Args, bytes.len(), limits.args);
    if len > limit {
        return Err(DecodeError::TooLarge { what, len, limit });
    }
    codec::decode_or_json(bytes)
        .or_else(|why| match json::unmarked(bytes) {
            Some(released) if has_begun => codec::decode_or_json(&released).or(Err(why)),
            _ => Err(why),
        })
        .map_err(|why| DecodeError::Mismatch { what, len, why })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        read: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        #[serde(default)]
        written: u64,
        read: u64,
    }

    #[test]
    fn an_added_field_survives_an_upgrade_and_a_rollback() {
        let limits = Limits::default();
        let old = encode(&Old { read: 7 }, Value::State, &limits).unwrap();
        let up: New = decode(&old, Value::State, &limits).unwrap();
        assert_eq!(up, New { written: 0, read: 7 });
        let new = encode(&New { written: 3, read: 8 }, Value::State, &limits).unwrap();
        let down: Old = decode(&new, Value::State, &limits).unwrap();
        assert_eq!(down, Old { read: 8 });
    }

    #[test]
    fn a_value_at_its_limit_passes_and_one_byte_more_says_what_to_do() {
        let limits = Limits::default();
        let fits = "x".repeat(limits.args - 3);
        assert_eq!(encode(&fits, Value::Args, &limits).unwrap().len(), 4096);
        let error = encode(&format!("{fits}x"), Value::Args, &limits).unwrap_err();
        assert_eq!(
            error.to_string(),
            "args over the limit of 4096 bytes: put the data where every node can read it and pass its address"
        );
    }

    #[test]
    fn only_a_run_that_has_begun_reads_a_number_in_json_as_a_variant() {
        #[derive(Deserialize)]
        enum Decision {
            Approve,
        }
        for has_begun in [false, true] {
            let read =
                decode_args::<Decision>(&json::from_text("0"), has_begun, &Limits::default());
            assert_eq!(read.is_ok(), has_begun);
        }
    }

    #[test]
    fn bytes_over_the_limit_are_refused_unread() {
        let limits = Limits { output: 8, ..Limits::default() };
        let error = decode::<String>(&[0xff; 9], Value::Output, &limits).unwrap_err();
        assert!(matches!(error, DecodeError::TooLarge { len: 9, limit: 8, .. }));
    }

    #[test]
    fn an_unknown_variant_is_an_error_and_no_other_variant() {
        #[derive(Serialize)]
        enum Newer {
            Added,
        }
        #[derive(Debug, Deserialize)]
        enum Older {
            #[allow(dead_code)]
            Known,
        }
        let limits = Limits::default();
        let bytes = encode(&Newer::Added, Value::State, &limits).unwrap();
        let error = decode::<Older>(&bytes, Value::State, &limits).unwrap_err();
        assert!(matches!(error, DecodeError::Mismatch { .. }), "{error}");
    }
}
