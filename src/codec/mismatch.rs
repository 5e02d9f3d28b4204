//! Says why a value does not fit a type, without quoting the value.
//!
//! These texts reach the log and the read token, and users' values may hold secrets. serde's
//! messages quote strings, numbers and keys, and a type's own message may quote anything. So a
//! description has only words that come from the code: the names of fields, variants and types.

use std::any::type_name;
use std::fmt;

use serde::{Deserialize, Deserializer};

use super::buffered::Plan;
use super::trail::{Recorder, Trail};

/// serde's word for what it has found, and ours.
const FOUND: [(&str, &str); 10] = [
    ("boolean", "a boolean"),
    ("integer", "an integer"),
    ("floating point", "a float"),
    ("character", "a character"),
    ("string", "a string"),
    ("byte array", "bytes"),
    ("unit value", "null"),
    ("null", "null"),
    ("sequence", "a list"),
    ("map", "a map"),
];

/// The first place at which a value does not fit its type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mismatch {
    /// Such as `items[2].price`, with `*` for the key of a map. Empty for the whole value.
    pub(crate) path: String,
    problem: String,
}

impl Mismatch {
    /// Decodes a value that has failed to decode once more, to find the place.
    pub(super) fn find<'de, T: Deserialize<'de>>(
        from: impl Deserializer<'de>,
        plan: Option<Plan>,
    ) -> Self {
        let trail = Trail::recording(plan);
        let error = T::deserialize(Recorder(&trail).follow(from)).err();
        Self::at(&trail, error.map(|error| error.to_string()).as_deref(), type_name::<T>())
    }

    fn at(trail: &Trail, message: Option<&str>, whole_type: &str) -> Self {
        let mut problem = message.and_then(without_value).unwrap_or_else(|| {
            let expected = short_type_name(trail.type_name().unwrap_or(whole_type));
            format!("{expected} does not accept the value")
        });
        if trail.ends_in_buffer() {
            problem += message.and_then(|it| limit_of_buffers(it, trail)).unwrap_or_default();
        }
        Self { path: trail.path(), problem }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            "" => f.write_str(&self.problem),
            path => write!(f, "in `{path}`: {}", self.problem),
        }
    }
}

/// The limit of serde's buffers that can cause this message.
fn limit_of_buffers(message: &str, trail: &Trail) -> Option<&'static str> {
    if message.ends_with("128 is not supported") {
        return Some("; inside `tag`, `untagged` and `flatten`, serde reads no 128-bit integer");
    }
    let is_json = trail.buffers.plan.is_none();
    let found = message.strip_prefix("invalid ").and_then(|it| it.split_once(": "));
    let is_compact = found.is_some_and(|(_, found)| {
        ["integer", "byte array", "sequence", "map"].iter().any(|it| found.starts_with(it))
    });
    (!is_json && (is_compact || message.contains("untagged enum"))).then_some(
        "; inside `tag`, `untagged` and `flatten`, serde cannot read a type that has a binary form besides its text",
    )
}

/// One of serde's own messages, without the value. `None` for any other message.
fn without_value(message: &str) -> Option<String> {
    let has_no_value =
        ["missing field `", "duplicate field `", "data did not match any variant of untagged"];
    if has_no_value.iter().any(|start| message.starts_with(start)) {
        return Some(message.to_owned());
    }
    let problems =
        ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];
    let problem = problems.into_iter().find(|problem| message.starts_with(problem))?;
    // The value may contain the separator, but only the code's words follow the last one.
    let is_empty_type = [", there are no variants", ", there are no fields"];
    if is_empty_type.iter().any(|end| message.ends_with(end)) {
        return Some(problem.to_owned());
    }
    let (found, expected) = message.strip_prefix(problem)?.rsplit_once(", expected ")?;
    let found = found.strip_prefix(": ").unwrap_or_default();
    Some(match FOUND.iter().find(|(word, _)| found.starts_with(word)) {
        Some((_, found)) => format!("{problem}: {found}, expected {expected}"),
        None => format!("{problem}, expected {expected}"),
    })
}

/// A type's name without its modules.
fn short_type_name(name: &str) -> String {
    // serde generates such a type for `deserialize_with`.
    if name.contains("::__") {
        return "the field's type".to_owned();
    }
    let parts = name.split_inclusive(|it: char| !(it.is_alphanumeric() || "_:".contains(it)));
    parts.filter_map(|part| part.rsplit("::").next()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, dead_code)]

    use std::collections::BTreeMap;

    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use uuid::Uuid;

    use super::*;
    use crate::codec::{decode, decode_or_json, encode};

    /// Also imitates the end of serde's messages.
    const SECRET: &str = "s3cret`, expected s3cret";

    #[derive(Debug, Default, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Order {
        id: Option<Uuid>,
        items: Vec<Item>,
        by_token: BTreeMap<String, Item>,
        payment: Option<Payment>,
        card: Option<Card>,
        never: Option<Never>,
        extra: Option<Extra>,
    }

    #[derive(Debug, Deserialize)]
    struct Item {
        count: u8,
    }

    #[derive(Debug, Deserialize)]
    enum Payment {
        Cash,
        Credit { limit: u32 },
    }

    #[derive(Debug, Deserialize)]
    enum Never {}

    #[derive(Debug, Deserialize)]
    struct Extra {
        pin: bool,
        #[serde(flatten)]
        rest: BTreeMap<String, u8>,
    }

    #[derive(Debug, Deserialize)]
    #[serde(try_from = "String")]
    struct Card;

    impl TryFrom<String> for Card {
        type Error = String;

        fn try_from(number: String) -> Result<Self, String> {
            Err(format!("{number} is no card"))
        }
    }

    fn told<T: DeserializeOwned + fmt::Debug>(value: &Value) -> String {
        decode::<T>(&encode(value, 1 << 20).unwrap()).unwrap_err().into_cause()
    }

    #[test]
    fn mismatch_names_the_field_and_the_type_but_no_value() {
        let of_item = |item| json!({"items": [{"count": 1}, item]});
        for (value, expected) in [
            (json!(SECRET), "invalid type: a string, expected struct Order"),
            (of_item(json!({})), "in `items[1]`: missing field `count`"),
            (
                of_item(json!({"count": 4711})),
                "in `items[1].count`: invalid value: an integer, expected u8",
            ),
            (
                json!({"by_token": {SECRET: true}}),
                "in `by_token.*`: invalid type: a boolean, expected struct Item",
            ),
            (
                json!({"payment": SECRET}),
                "in `payment`: unknown variant, expected `Cash` or `Credit`",
            ),
            (
                json!({"payment": {"Credit": {"limit": -4711}}}),
                "in `payment.Credit.limit`: invalid value: an integer, expected u32",
            ),
            (json!({"never": SECRET}), "in `never`: unknown variant"),
            (json!({"card": SECRET}), "in `card`: Option<Card> does not accept the value"),
            (
                json!({"extra": {"pin": 4711.5}}),
                "in `extra.pin`: invalid type: a float, expected a boolean",
            ),
            (
                json!({"extra": {"pin": true, SECRET: SECRET}}),
                "in `extra`: invalid type: a string, expected u8",
            ),
        ] {
            assert_eq!(told::<Order>(&value), expected);
            let both = decode_or_json::<Order>(&encode(&value, 1 << 20).unwrap()).unwrap_err();
            assert!(!both.contains("s3cret") && !both.contains("4711"), "{both}");
        }
        let unknown = told::<Order>(&json!({SECRET: 1}));
        assert!(unknown.starts_with("unknown field, expected one of `id`"), "{unknown}");
        assert!(!told::<()>(&json!(47)).contains("47"));
    }

    #[test]
    fn mismatch_behind_a_type_with_another_form_in_json_is_found() {
        let value = json!({"id": Uuid::nil(), "items": [{"count": SECRET}]});
        let why = decode_or_json::<Order>(&encode(&value, 1 << 20).unwrap()).unwrap_err();
        assert!(why.ends_with("in `items[0].count`: invalid type: a string, expected u8"), "{why}");
    }
}
