//! Arguments and signals with the mark of JSON, as 62782459 wrote them: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use serde_json::Value;

use super::decode_or_json;
use super::json::{from_text, is_marked};
use crate::fuzz::survives;
use crate::released::check;

#[test]
fn marked_json_of_the_fifth_release_is_read_and_written_alike() {
    let texts = [
        ("number", "7"),
        ("negative", "-7"),
        ("text", r#""a""#),
        ("list", "[null,true,1.5]"),
        ("object", r#"{"7":"a"}"#),
    ];
    let read = |bytes| {
        assert!(is_marked(bytes));
        decode_or_json::<Value>(bytes).unwrap().to_string()
    };
    let write = |text: &String| from_text(text).to_vec();
    check("62782459/json", texts.map(|(label, text)| (label, text.to_owned())), write, read);
    survives("62782459/json", |damaged| drop(decode_or_json::<Value>(damaged)));

    let long = BTreeMap::from([(7_u8, u128::MAX)]);
    let write = |map: &BTreeMap<u8, u128>| from_text(&serde_json::to_string(map).unwrap()).to_vec();
    check("62782459/json_digits", [("long", long)], write, |bytes| decode_or_json(bytes).unwrap());
}
