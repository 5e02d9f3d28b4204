//! A task's arguments, output and state as JSON, without the task's Rust types.

use rmpv::ValueRef;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::rules::ids::{Kind, Name};

/// The decoder counts each level twice. Most JSON parsers accept 100 levels.
const MAX_DEPTH: usize = 200;

/// A task's own data, which may hold secrets. See [`AnyTask::data`](crate::tasks::AnyTask::data).
///
/// Binary values appear as `"<12 bytes>"`, except that 16 bytes appear as a UUID.
///
/// Without a store, a finished [`Task`](crate::Task) keeps only its output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskData {
    /// The task's name.
    pub name: Name,
    /// The task's kind, or `None` until gossip has delivered it.
    pub kind: Option<Kind>,
    /// The run's arguments.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub args: Option<Value>,
    /// The output of a finished run.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub output: Option<Value>,
    /// The last checkpoint of a run that has failed or not ended, up to 1 MiB. The state of a
    /// [flow](crate::flow) is an object with the result of each step. A flow that has finished or
    /// was cancelled keeps up to 16 KiB of those results.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub state: Option<Value>,
    /// Sentences that explain missing values.
    pub notes: Vec<String>,
}

/// Keeps `null` apart from a missing value.
fn present<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(from).map(Some)
}

impl TaskData {
    /// Replaces the value of each field with one of these names by `"<redacted>"`, at any depth of
    /// the arguments, the output and the state. The comparison ignores case, `_` and `-`, so
    /// `api_key` also matches `apiKey`.
    pub fn redact(&mut self, fields: &[&str]) {
        let normal = |name: &str| name.replace(['_', '-'], "").to_lowercase();
        let fields: Vec<_> = fields.iter().copied().map(normal).collect();
        let mut open = Vec::from_iter(
            [&mut self.args, &mut self.output, &mut self.state].into_iter().flatten(),
        );
        while let Some(value) = open.pop() {
            match value {
                Value::Array(items) => open.extend(items),
                Value::Object(object) => {
                    for (name, value) in object {
                        match fields.contains(&normal(name)) {
                            true => *value = json!("<redacted>"),
                            false => open.push(value),
                        }
                    }
                }
                _ => {}
            }
        }
    }
}

/// Converts MessagePack. Returns `None` if the value is damaged or nested too deeply.
pub(crate) fn to_json(bytes: &[u8]) -> Option<Value> {
    let value = read(bytes)?;
    Some(flow_results(&value).unwrap_or_else(|| convert(&value)))
}

fn read(mut bytes: &[u8]) -> Option<ValueRef<'_>> {
    rmpv::decode::read_value_ref_with_max_depth(&mut bytes, MAX_DEPTH).ok()
}

fn convert(value: &ValueRef<'_>) -> Value {
    let float = |it: f64| if it.is_finite() { json!(it) } else { json!(it.to_string()) };
    match value {
        ValueRef::Nil => Value::Null,
        ValueRef::Boolean(it) => json!(it),
        ValueRef::Integer(it) => it.as_u64().map_or_else(|| json!(it.as_i64()), Value::from),
        // Through its text, or 0.1 would appear as 0.10000000149011612.
        ValueRef::F32(it) => float(it.to_string().parse().unwrap_or(f64::NAN)),
        ValueRef::F64(it) => float(*it),
        ValueRef::String(it) => json!(String::from_utf8_lossy(it.as_bytes())),
        ValueRef::Ext(crate::codec::json::DIGITS, it) => json!(String::from_utf8_lossy(it)),
        ValueRef::Binary(bytes) | ValueRef::Ext(_, bytes) => Uuid::from_slice(bytes)
            .map_or_else(|_| json!(format!("<{} bytes>", bytes.len())), |id| json!(id)),
        ValueRef::Array(items) => items.iter().map(convert).collect(),
        ValueRef::Map(fields) => {
            match fields.iter().map(|(name, _)| key(name)).collect::<Option<Vec<_>>>() {
                Some(names) => {
                    names.into_iter().zip(fields.iter().map(|it| convert(&it.1))).collect()
                }
                None => fields
                    .iter()
                    .map(|(name, it)| Value::from(vec![convert(name), convert(it)]))
                    .collect(),
            }
        }
    }
}

/// The text of a map's key. A map with lists or structs as keys becomes a list of pairs instead.
fn key(value: &ValueRef<'_>) -> Option<String> {
    let is_scalar = !matches!(value, ValueRef::Array(_) | ValueRef::Map(_));
    is_scalar
        .then(|| convert(value))
        .map(|it| it.as_str().map_or_else(|| it.to_string(), str::to_owned))
}

fn field<'a, 'b>(of: &'a ValueRef<'b>, name: &str) -> Option<&'a ValueRef<'b>> {
    let ValueRef::Map(fields) = of else { return None };
    fields.iter().find(|(key, _)| *key == ValueRef::from(name)).map(|(_, value)| value)
}

/// The steps' results, if the value is a flow's journal. Each result is MessagePack of its own.
fn flow_results(journal: &ValueRef<'_>) -> Option<Value> {
    fn nested<'a>(value: &ValueRef<'a>) -> Option<ValueRef<'a>> {
        if let ValueRef::Binary(bytes) = value { read(bytes) } else { None }
    }
    let ValueRef::Map(entries) = field(journal, "created").and(field(journal, "flow"))? else {
        return None;
    };
    let mut results = Map::new();
    for (path, entry) in entries {
        let stage = field(entry, "s")?;
        let round = field(stage, "Round").and_then(|it| it.as_array()?.last());
        // An earlier round may have a delta instead of its value.
        let round = round.filter(|it| !matches!(it, ValueRef::Binary([0xc1, ..])));
        let mut result = field(stage, "Done").or(field(stage, "Begun")).or(round).and_then(nested);
        if *field(entry, "k")? == ValueRef::from("Signal") {
            result = result.and_then(|signal| nested(field(&signal, "value")?));
        }
        results.extend(key(path).zip(result.as_ref().map(convert)));
    }
    Some(results.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn shown(value: impl Serialize) -> Value {
        to_json(&rmp_serde::to_vec_named(&value).unwrap()).unwrap()
    }

    #[test]
    fn shows_values_that_json_lacks() {
        assert_eq!(shown(BTreeMap::from([(7, 0.1f32)])), json!({ "7": 0.1 }));
        assert_eq!(shown(BTreeMap::from([((1, 2), f64::NAN)])), json!([[[1, 2], "NaN"]]));
        assert_eq!(
            shown((Uuid::max(), bytes::Bytes::from("abc"))),
            json!([Uuid::max(), "<3 bytes>"])
        );
        assert_eq!(to_json(&[0x91; 100_000]), None);
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<Option<i64>>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            ".{0,9}".prop_map(Value::from)
        ];
        leaf.prop_recursive(4, 30, 4, |inner| {
            let object = prop::collection::btree_map(".{0,4}", inner.clone(), 0..4)
                .prop_map(Value::from_iter);
            prop_oneof![prop::collection::vec(inner, 0..4).prop_map(Value::from), object]
        })
    }

    proptest! {
        #[test]
        fn json_survives_and_truncated_bytes_are_refused(value in any_json(), end: prop::sample::Index) {
            let bytes = rmp_serde::to_vec(&value).unwrap();
            prop_assert_eq!(to_json(&bytes), Some(value));
            prop_assert_eq!(to_json(&bytes[..end.index(bytes.len())]), None);
        }
    }
}
