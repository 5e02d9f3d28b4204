//! MessagePack as nodes write it to each other.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Nothing we send nests deeper; a hostile frame must not be able to exhaust the stack.
const MAX_DEPTH: usize = 32;

/// Encodes with field names, so that fields can be added (unknown ones are skipped, absent ones default).
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, rmp_serde::encode::Error> {
    // As long as most are: growing takes longer than writing.
    let mut bytes = Vec::with_capacity(256);
    rmp_serde::encode::write_named(&mut bytes, value)?;
    Ok(bytes.into())
}

/// Decodes one value. Trailing bytes are an error.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    // From a slice texts are read where they stand; from a reader each would be copied first.
    let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
    decoder.set_max_depth(MAX_DEPTH);
    let value = T::deserialize(&mut decoder)?;
    match bool::deserialize(&mut decoder) {
        Err(rmp_serde::decode::Error::InvalidMarkerRead(_)) => Ok(value),
        _ => Err(rmp_serde::decode::Error::Uncategorized("bytes after the value".to_owned())),
    }
}

/// Decodes the first value, and leaves the bytes after it.
pub(crate) fn decode_next<T: DeserializeOwned>(
    rest: &mut &[u8],
) -> Result<T, rmp_serde::decode::Error> {
    let mut decoder = rmp_serde::Deserializer::new(rest);
    decoder.set_max_depth(MAX_DEPTH);
    T::deserialize(&mut decoder)
}
