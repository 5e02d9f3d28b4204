//! Which changes of a type lose a part of what another build wrote, and which do not: a false alarm would keep a healthy
//! task from going on.
#![allow(clippy::unwrap_used, clippy::expect_used, dead_code)]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::*;

/// What is lost where a `B` reads what was written as an `A`: the names of fields.
fn lost<A: Serialize, B: Serialize + DeserializeOwned>(written: &A) -> Option<(String, String)> {
    let limits = Limits::default();
    let stored = encode(written, Value::State, &limits).unwrap();
    decode::<B>(&stored, Value::State, &limits).expect("it is read, which is the danger");
    let loss = loss::<B>(&stored, Value::State, &limits)?;
    match loss {
        Loss::Fields { dropped, filled } => Some((dropped.join(" "), filled.join(" "))),
        Loss::Unknown(fields) => Some((fields.join(" "), String::new())),
        Loss::Values(values) => Some((values.join(" "), String::new())),
    }
}

fn some(dropped: &str, filled: &str) -> Option<(String, String)> {
    Some((dropped.to_owned(), filled.to_owned()))
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Import {
    file: String,
    line: u64,
}

fn import() -> Import {
    Import { file: "a.csv".into(), line: 1_294 }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Renamed {
    file: String,
    offset: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Aliased {
    file: String,
    #[serde(alias = "line")]
    offset: u64,
}

#[test]
fn a_renamed_field_with_a_default_is_a_loss_and_its_alias_reads_it() {
    assert_eq!(lost::<_, Renamed>(&import()), some("line", "offset"));
    assert_eq!(lost::<_, Aliased>(&import()), None);
    // After a rollback the older build knows nothing of the new name.
    let written = Aliased { file: "a.csv".into(), offset: 1_294 };
    assert_eq!(lost::<_, Import>(&written), some("offset", "line"));
}

#[test]
fn a_field_that_was_merely_added_or_merely_removed_is_no_loss() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct More {
        file: String,
        line: u64,
        column: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Less {
        line: u64,
    }
    assert_eq!(lost::<_, More>(&import()), None);
    assert_eq!(lost::<_, Less>(&import()), None);
    let more = More { file: "a.csv".into(), line: 7, column: 3 };
    assert_eq!(lost::<_, Import>(&more), None, "nor after a rollback");
}

/// Nothing has been done yet that could be lost.
#[test]
fn a_renamed_field_that_says_nothing_yet_is_no_loss() {
    assert_eq!(lost::<_, Renamed>(&Import { file: "a.csv".into(), line: 0 }), None);
    assert_eq!(lost::<_, Renamed>(&Import::default()), None);
}

#[test]
fn an_alias_does_not_hide_another_field_that_is_lost() {
    #[derive(Serialize)]
    struct Old {
        line: u64,
        paid: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct OneLost {
        #[serde(alias = "line")]
        offset: u64,
        settled: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct OneRemoved {
        #[serde(alias = "line")]
        offset: u64,
    }
    assert_eq!(lost::<_, OneLost>(&Old { line: 5, paid: 3 }).unwrap().0, "paid");
    assert_eq!(lost::<_, OneLost>(&Old { line: 0, paid: 3 }).unwrap().0, "paid");
    assert_eq!(lost::<_, OneRemoved>(&Old { line: 5, paid: 3 }), None);
    assert_eq!(lost::<_, OneRemoved>(&Old { line: 0, paid: 3 }), None);
}

#[derive(Debug, Serialize, Deserialize)]
enum Stage<I> {
    Idle,
    Reading(I),
    Writing { to: String, at: I },
}

#[derive(Serialize, Deserialize)]
struct Deep<I> {
    stages: Vec<Stage<I>>,
    by_name: BTreeMap<String, I>,
    last: Option<Box<I>>,
    pair: (I, u8),
}

fn deep<I: Clone>(of: &I) -> Deep<I> {
    Deep {
        stages: vec![
            Stage::Idle,
            Stage::Writing { to: "b".into(), at: of.clone() },
            Stage::Reading(of.clone()),
        ],
        by_name: BTreeMap::from([("line".into(), of.clone()), ("x".into(), of.clone())]),
        last: Some(Box::new(of.clone())),
        pair: (of.clone(), 3),
    }
}

#[test]
fn a_renamed_field_is_found_inside_enums_maps_lists_and_options() {
    let (dropped, filled) = lost::<_, Deep<Renamed>>(&deep(&import())).unwrap();
    assert!(dropped.split(' ').all(|name| name == "line") && filled.contains("offset"));
    assert_eq!(lost::<_, Deep<Aliased>>(&deep(&import())), None);
    assert_eq!(lost::<_, Deep<Import>>(&deep(&import())), None);
}

#[test]
fn a_field_that_has_moved_into_another_struct_is_a_loss() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Inner {
        file: String,
        line: u64,
    }
    #[derive(Serialize)]
    struct Old {
        line: u64,
        inner: Only,
    }
    #[derive(Serialize)]
    struct Only {
        file: String,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct New {
        inner: Inner,
    }
    let old = Old { line: 9, inner: Only { file: "a".into() } };
    assert_eq!(lost::<_, New>(&old), some("line", "line"));

    #[derive(Serialize, Deserialize)]
    struct NewName {
        inner: Renamed,
    }
    assert_eq!(lost::<_, NewName>(&old), some("line", "offset"));
}

#[test]
fn keys_that_are_data_and_come_in_any_order_are_no_fields() {
    #[derive(Default, Serialize, Deserialize)]
    struct Seen {
        words: HashMap<String, HashSet<u64>>,
        by_number: HashMap<u64, Option<String>>,
        stages: HashSet<(String, u64)>,
    }
    let mut seen = Seen::default();
    for i in 0..500 {
        seen.words.entry(format!("w{}", i % 50)).or_default().insert(i);
        seen.by_number.insert(i, (i % 3 == 0).then(|| "x".into()));
        seen.stages.insert((format!("s{i}"), i));
    }
    assert_eq!(lost::<_, Seen>(&seen), None);
}

#[test]
fn fields_that_are_skipped_flattened_or_untagged_are_no_false_alarm() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Source {
        File { path: String },
        Url { url: String, etag: Option<String> },
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        One { a: u64 },
        Two { b: u64 },
    }
    #[derive(Serialize, Deserialize)]
    struct Old {
        #[serde(flatten)]
        at: Import,
        #[serde(flatten)]
        rest: BTreeMap<String, u64>,
        sources: Vec<Source>,
        tagged: Vec<Tagged>,
        note: Option<String>,
    }
    /// One field was added, and others are skipped now while they say nothing.
    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(flatten)]
        at: Import,
        #[serde(flatten)]
        rest: BTreeMap<String, u64>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        sources: Vec<Source>,
        tagged: Vec<Tagged>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        #[serde(default)]
        added: u64,
    }
    let old = |full: bool| Old {
        at: import(),
        rest: BTreeMap::from([("extra".into(), 4)]),
        sources: match full {
            true => {
                vec![Source::File { path: "p".into() }, Source::Url { url: "u".into(), etag: None }]
            }
            false => Vec::new(),
        },
        tagged: vec![Tagged::Two { b: 1 }, Tagged::One { a: 2 }],
        note: full.then(|| "n".into()),
    };
    for full in [true, false] {
        assert_eq!(lost::<_, New>(&old(full)), None, "full: {full}");
        assert_eq!(lost::<_, Old>(&old(full)), None, "full: {full}");
    }
}

#[test]
fn a_type_that_converts_old_fields_itself_loses_nothing() {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Either {
        line: Option<u64>,
        offset: u64,
    }
    #[derive(Clone, Deserialize, Serialize)]
    #[serde(from = "Either")]
    struct Converted {
        offset: u64,
    }
    impl From<Either> for Converted {
        fn from(either: Either) -> Self {
            Self { offset: either.line.map_or(either.offset, |line| line * 80) }
        }
    }
    assert_eq!(lost::<_, Converted>(&import()), None);
}

#[test]
fn a_field_of_text_under_its_old_name_is_read_whatever_its_length() {
    #[derive(Serialize)]
    struct Old {
        cursor: String,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct New {
        #[serde(alias = "cursor")]
        token: String,
    }
    for len in 0..40 {
        assert_eq!(lost::<_, New>(&Old { cursor: "x".repeat(len) }), None, "{len}");
    }
}

/// A state can have 64 MiB, of many small parts: the check is made once, where a task comes to another build.
#[test]
fn a_long_state_is_compared_in_a_few_times_what_reading_it_takes() {
    let many: Vec<Import> =
        (0..5_000).map(|line| Import { file: format!("{line}.csv"), line }).collect();
    let limits = Limits::default();
    let stored = encode(&many, Value::State, &limits).unwrap();
    // Processor time, which does not grow on a busy machine.
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let time = |work: &dyn Fn()| {
        (0..3)
            .map(|_| {
                let begun = used();
                work();
                used() - begun
            })
            .min()
    };
    let read = time(&|| drop(decode::<Vec<Renamed>>(&stored, Value::State, &limits).unwrap()));
    let compared =
        time(&|| assert!(loss::<Vec<Renamed>>(&stored, Value::State, &limits).is_some()));
    println!("{} bytes: read in {read:?}, compared in {compared:?}", stored.len());
    assert!(compared.unwrap() < read.unwrap() * 40 + Duration::from_millis(100));
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Phase {
    Load,
    Sum,
}

/// The same, with `Sum` renamed.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Later {
    Load,
    Total,
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum LaterAliased {
    Load,
    #[serde(alias = "Sum")]
    Total,
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct In<P> {
    file: String,
    phase: P,
    done: Vec<P>,
}

/// Reads any text in capitals.
#[derive(Debug, Serialize)]
struct Loud(String);

impl<'de> Deserialize<'de> for Loud {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Ok(Self(String::deserialize(d)?.to_uppercase()))
    }
}

#[derive(Serialize, Deserialize)]
struct Cached {
    line: u64,
    #[serde(skip_deserializing)]
    label: String,
}

#[test]
fn a_variant_that_a_catch_all_swallows_is_a_loss_and_its_alias_reads_it() {
    let state = |phase, done| In { file: "a.csv".to_owned(), phase, done };
    let moved_on = state(Phase::Sum, vec![Phase::Load]);
    assert_eq!(lost::<_, In<Later>>(&moved_on), some("`phase`", ""));
    assert_eq!(lost::<_, In<LaterAliased>>(&moved_on), None);
    assert_eq!(lost::<_, In<Later>>(&state(Phase::Load, vec![Phase::Sum])), some("`done[0]`", ""));
    assert_eq!(lost::<_, In<Later>>(&state(Phase::Load, vec![Phase::Load])), None);
    assert_eq!(lost::<_, Later>(&Phase::Sum), some("the enum", ""));
}

#[test]
fn texts_that_are_converted_or_never_read_are_no_loss() {
    assert_eq!(lost::<_, Loud>(&"sum"), None);
    assert_eq!(lost::<_, Vec<Loud>>(&["sum", "load"]), None);
    assert_eq!(lost::<_, Cached>(&Cached { line: 3, label: "third".to_owned() }), None);
}
