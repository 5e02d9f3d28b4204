//! Arguments and signals that were given as JSON, and are to decode as with `serde_json`.
//!
//! They travel as MessagePack. Their mark is a first header that is wider than needed: encoders
//! never write one, and released nodes read and copy it like any other. Null, booleans, floats and
//! headers that are the widest anyway get no mark.

use bytes::Bytes;
use rmpv::{Value as Packed, ValueRef};
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;

use super::mismatch::Mismatch;
use super::{DecodeError, check, encode, read, try_decode};

/// The extension type for the digits of a number that may be a 128-bit integer, if a float would
/// change them.
pub(crate) const DIGITS: i8 = 1;

/// Converts the text of a `jsonb`. JSON that Rust refuses, such as 1e999, is passed as a text, which
/// its task then cannot decode.
pub(crate) fn from_text(text: &str) -> Bytes {
    match serde_json::from_str(&quote_long_numbers(text)) {
        Ok(value) => marked(&written(&pack(value))),
        Err(_) => written(&text.into()).into(),
    }
}

fn written(value: &Packed) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Writing to a vector cannot fail.
    let _ = rmpv::encode::write_value(&mut bytes, value);
    bytes
}

/// Whether a number is in the range that only 128-bit integers have.
fn is_long(number: &Value) -> bool {
    let range = i64::MAX as f64..=u128::MAX as f64 * 2.0;
    number.is_f64() && number.as_f64().is_some_and(|it| range.contains(&it.abs()))
}

/// Turns each number for [`DIGITS`] into a text that begins with NUL, which no `jsonb` contains.
fn quote_long_numbers(text: &str) -> String {
    let is_numeric = |it: char| it.is_ascii_digit() || "-.".contains(it);
    let loses_digits = |digits: &str| {
        let number = serde_json::from_str(digits).ok().filter(is_long);
        // A lone float could have no mark.
        number
            .and_then(|it| it.as_f64())
            .is_some_and(|it| it.to_string() != digits || digits == text)
    };
    let (mut out, mut is_text, mut is_escaped) = (String::with_capacity(text.len()), false, false);
    for part in text.split_inclusive(|it| !is_numeric(it)) {
        let (digits, end) = part.split_at(part.trim_end_matches(|it| !is_numeric(it)).len());
        match !is_text && digits.len() > 18 && loses_digits(digits) {
            true => out.extend(["\"\\u0000", digits, "\"", end]),
            false => out.push_str(part),
        }
        is_text ^= end == "\"" && !is_escaped;
        is_escaped = end == "\\" && !is_escaped;
    }
    out
}

fn pack(value: Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(it) => it.into(),
        Value::Number(it) => (it.as_u64().map(Packed::from))
            .or_else(|| it.as_i64().map(Packed::from))
            .unwrap_or_else(|| it.as_f64().unwrap_or(f64::INFINITY).into()),
        Value::String(it) => match it.strip_prefix('\0') {
            Some(digits) => Packed::Ext(DIGITS, digits.into()),
            None => it.into(),
        },
        Value::Array(it) => Packed::Array(it.into_iter().map(pack).collect()),
        Value::Object(it) => {
            Packed::Map(it.into_iter().map(|(key, it)| (key.into(), pack(it))).collect())
        }
    }
}

/// The JSON of a checked value, with all digits of its long numbers.
fn to_text(mut bytes: &[u8]) -> String {
    fn text(value: &ValueRef<'_>) -> String {
        match value {
            ValueRef::Nil | ValueRef::Binary(_) => "null".to_owned(),
            ValueRef::F64(it) if !is_long(&Value::from(*it)) => Value::from(*it).to_string(),
            ValueRef::String(it) => Value::from(it.as_str()).to_string(),
            ValueRef::Ext(_, digits) => String::from_utf8_lossy(digits).into_owned(),
            ValueRef::Array(it) => format!("[{}]", Vec::from_iter(it.iter().map(text)).join(",")),
            ValueRef::Map(it) => {
                let entries = it.iter().map(|(key, it)| format!("{}:{}", text(key), text(it)));
                format!("{{{}}}", Vec::from_iter(entries).join(","))
            }
            scalar => scalar.to_string(),
        }
    }
    rmpv::decode::read_value_ref(&mut bytes).map(|it| text(&it)).unwrap_or_default()
}

pub(crate) fn marked(bytes: &[u8]) -> Bytes {
    let mut rest = bytes;
    let sized = |marker: u8, len: u32| [&[marker][..], &len.to_be_bytes()].concat();
    let header = match bytes.first() {
        Some(0x80..=0x8f | 0xde) => {
            rmp::decode::read_map_len(&mut rest).ok().map(|it| sized(0xdf, it))
        }
        Some(0x90..=0x9f | 0xdc) => {
            rmp::decode::read_array_len(&mut rest).ok().map(|it| sized(0xdd, it))
        }
        Some(0xa0..=0xbf | 0xd9 | 0xda) => {
            rmp::decode::read_str_len(&mut rest).ok().map(|it| sized(0xdb, it))
        }
        _ => rmp::decode::read_int(&mut rest)
            .ok()
            .map(|it: i64| [&[if it < 0 { 0xd3 } else { 0xcf }][..], &it.to_be_bytes()].concat()),
    };
    header.map_or_else(|| bytes.to_vec(), |header| [&header[..], rest].concat()).into()
}

pub(crate) fn is_marked(bytes: &[u8]) -> bool {
    match bytes {
        [0xdb | 0xdd | 0xdf, 0, 0, ..]
        | [0xcf, 0, 0, 0, 0, ..]
        | [0xd3, 0xff, 0xff, 0xff, 0xff, 0x80..=0xff, ..] => true,
        [0xc7, _, kind, digits @ ..] => {
            i8::try_from(*kind) == Ok(DIGITS)
                && serde_json::from_slice(digits).is_ok_and(|it| is_long(&it))
        }
        _ => false,
    }
}

/// The bytes to which 0.3.0 converts the same JSON. `None` for a value without the mark.
pub(crate) fn unmarked(bytes: &[u8]) -> Option<Bytes> {
    if !is_marked(bytes) || check(bytes).is_err() {
        return None;
    }
    let value: Value = try_decode(bytes).or_else(|| serde_json::from_str(&to_text(bytes)).ok())?;
    encode(&value, usize::MAX).ok()
}

/// Drops the mark of a value that exceeds a limit, because SQL has measured it without the mark.
pub(crate) fn within(bytes: Bytes, limit: usize) -> Bytes {
    if bytes.len() > limit { unmarked(&bytes).unwrap_or(bytes) } else { bytes }
}

/// Decodes a value as JSON, or describes the mismatch.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    check(bytes).map_err(DecodeError::into_cause)?;
    // A `Value` has no 128-bit integers, but a second parse may change a float's last bit.
    if let Some(value) = try_decode::<Value>(bytes).as_ref().and_then(read) {
        return Ok(value);
    }
    let text = to_text(bytes);
    serde_json::from_str(&text).map_err(|_| {
        Mismatch::find::<T>(&serde_json::from_str::<Value>(&text).unwrap_or_default(), None)
            .to_string()
    })
}

/// How the JSON of a Rust value relates to its MessagePack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Likeness {
    Same,
    /// Some part has a text form in JSON, which is the only form that serde's buffers read.
    Textual,
}

/// Encodes the JSON of a value, without the mark. `None` if that would lose something, such as a
/// NaN, or if a released node could misread it, as it may take a text for bytes.
pub(crate) fn instead_of(
    mut compact: &[u8],
    json: serde_json::Result<Value>,
    limit: usize,
) -> Option<(Bytes, Likeness)> {
    let json = json.ok()?;
    let mut value = rmpv::decode::read_value(&mut compact).ok()?;
    let likeness = take_texts(&mut value, &json)?;
    let bytes = written(&value);
    (marked(&bytes).len() <= limit).then(|| (bytes.into(), likeness))
}

/// Edits the compact form, because a `Value` has lost the order of a map's entries.
fn take_texts(compact: &mut Packed, json: &Value) -> Option<Likeness> {
    let worst = |a: Likeness, b: Option<Likeness>| Some(a.max(b?));
    let is_same = match (&mut *compact, json) {
        (Packed::Nil, Value::Null) | (Packed::Boolean(_), Value::Bool(_)) => true,
        (Packed::Integer(a), Value::Number(b)) => {
            (a.as_u64(), a.as_i64()) == (b.as_u64(), b.as_i64())
        }
        (Packed::F32(_) | Packed::F64(_), Value::Number(_)) => !is_long(json),
        (Packed::String(a), Value::String(b)) => a.as_str() == Some(b),
        (Packed::Binary(a), Value::String(b)) => {
            let is_uuid = Uuid::from_slice(a).is_ok_and(|it| it.to_string() == *b);
            *compact = b.as_str().into();
            is_uuid
        }
        (_, Value::String(text)) => {
            *compact = text.as_str().into();
            return Some(Likeness::Textual);
        }
        (Packed::Array(a), Value::Array(b)) if a.len() == b.len() => {
            return a
                .iter_mut()
                .zip(b)
                .map(|(a, b)| take_texts(a, b))
                .try_fold(Likeness::Same, worst);
        }
        (Packed::Map(a), Value::Object(b)) if a.len() == b.len() => {
            let mut fields = a.iter_mut().map(|(key, a)| match key {
                Packed::String(key) => take_texts(a, b.get(key.as_str()?)?),
                _ => None,
            });
            return fields.try_fold(Likeness::Same, worst);
        }
        _ => false,
    };
    is_same.then_some(Likeness::Same)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::codec::decode_or_json;

    #[test]
    fn released_nodes_read_marked_values_as_before() {
        let quoted = r#"["\\", "\" 20000000000000000001 ü", 20000000000000000000, 1.0]"#;
        for text in ["0", "-1", "-70000", "4294967295", r#""a""#, r#"{"a": [null, true]}"#, quoted]
        {
            let (bytes, value) = (from_text(text), serde_json::from_str::<Value>(text).unwrap());
            let released = rmp_serde::to_vec_named(&value).unwrap();
            assert!(is_marked(&bytes) && !is_marked(&released), "{text}");
            assert_eq!(rmp_serde::from_slice::<Value>(&bytes).unwrap(), value);
            assert_eq!(serde_json::from_str::<Value>(&to_text(&bytes)).unwrap(), value);
            assert_eq!(unmarked(&bytes).unwrap(), released);
        }
    }

    #[test]
    fn long_numbers_decode_as_with_serde_json() {
        let limits = [u128::MAX.to_string(), i128::MIN.to_string()];
        let round = ["20000000000000000000", "20000000000000000001", "20000000000000000000.5"];
        for number in round.into_iter().chain(limits.iter().map(String::as_str)) {
            let text = format!("[{number}]");
            let bytes = from_text(&text);
            assert_eq!(decode_or_json::<[u128; 1]>(&bytes).ok(), serde_json::from_str(&text).ok());
            assert_eq!(decode_or_json::<[i128; 1]>(&bytes).ok(), serde_json::from_str(&text).ok());
            assert_eq!(decode_or_json::<[f64; 1]>(&bytes).ok(), serde_json::from_str(&text).ok());
            assert_eq!(decode_or_json::<u128>(&from_text(number)).ok(), number.parse().ok());
        }
    }
}
