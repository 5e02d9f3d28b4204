//! The bytes that releases wrote to other nodes and to disks, as files in `tests/fixtures/v1`. Every later
//! build reads these bytes, and writes the same bytes for the same values: a release shares
//! clusters with later builds, and reads their files after a rollback.
//!
//! To record something new, call [`check`] with a new file name, and run its test with `RECORD=1`. A file that exists is
//! never written again.

#![allow(clippy::unwrap_used)]

use std::fmt::{Debug, Write as _};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::checkpoint::testing::{name, run, session};
use crate::fuzz::survives;
use crate::msgpack;
use crate::rules::archive::Tombstone;
use crate::rules::branch::{Trail, TrailStep};
use crate::rules::claim::{FailedAttempts, Phase, RetryDelay};
use crate::rules::controls::{ControlChange, Settings, Target};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::machine::LastRun;
use crate::rules::rates::Rate;
use crate::rules::restart::StopRecord;
use crate::rules::timeline::{CallKind, CommandLog, FlowRecord};
use crate::rules::trace::TraceContext;

/// The bytes of each named item of a file. `write` is asked for the bytes of a file that does not exist.
pub(crate) fn recorded(
    file: &str,
    write: impl FnOnce() -> Vec<(String, Vec<u8>)>,
) -> Vec<(String, Vec<u8>)> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v1").join(file);
    if std::env::var_os("RECORD").is_some() && !path.exists() {
        let mut text = String::new();
        for (name, bytes) in write() {
            let hex = bytes.iter().fold(String::new(), |mut hex, byte| {
                write!(hex, "{byte:02x}").unwrap();
                hex
            });
            writeln!(text, "{name} {hex}").unwrap();
        }
        File::create_new(&path).unwrap().write_all(text.as_bytes()).unwrap();
    }
    let text = fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}: record it with RECORD=1", path.display()));
    let items = text.lines().map(|line| {
        let (name, hex) = line.split_once(' ').unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (name.to_owned(), (0..hex.len()).step_by(2).map(byte).collect())
    });
    items.collect()
}

/// Holds what is read and written today to a file of the first release.
pub(crate) fn check<T: PartialEq + Debug>(
    file: &str,
    values: impl IntoIterator<Item = (&'static str, T)>,
    write: impl Fn(&T) -> Vec<u8>,
    read: impl Fn(&'static [u8]) -> T,
) {
    let values: Vec<_> = values.into_iter().collect();
    let today = || values.iter().map(|(name, value)| ((*name).to_owned(), write(value))).collect();
    let recorded = recorded(file, today);
    let names = |(name, _): &(String, Vec<u8>)| name.clone();
    let expected: Vec<_> = values.iter().map(|(name, _)| *name).collect();
    assert_eq!(recorded.iter().map(names).collect::<Vec<_>>(), expected, "{file}");
    for ((name, value), (_, bytes)) in values.iter().zip(recorded) {
        let bytes: &'static [u8] = bytes.leak();
        assert_eq!(read(bytes), *value, "{file}: {name} of an earlier release is read otherwise");
        assert!(
            write(value) == bytes,
            "{file}: {name} is written otherwise than by an earlier release, whose nodes may not read it (\"How formats may \
             grow\" in CONTRIBUTING.md has the rules):\n{}\n{}",
            write(value).escape_ascii(),
            bytes.escape_ascii(),
        );
    }
}

/// As [`check`], for what nodes tell each other.
pub(crate) fn check_wire<T: PartialEq + Debug + Serialize + DeserializeOwned>(
    file: &str,
    values: impl IntoIterator<Item = (&'static str, T)>,
) {
    let write = |value: &T| msgpack::encode(value).unwrap().to_vec();
    check(file, values, write, |bytes| msgpack::decode(bytes).unwrap());
    survives(file, |damaged| drop(msgpack::decode::<T>(damaged)));
}

/// Reads the values of a file, and checks that today's build writes them back unchanged. The caller
/// checks their meaning. `record` gives the values for a file that does not exist.
pub(crate) fn round_trip<T: Serialize + DeserializeOwned, const N: usize>(
    file: &str,
    record: impl FnOnce() -> [(&'static str, T); N],
) -> [T; N] {
    let write = |value: &T| crate::tasks::encode(value).unwrap();
    let today = || record().iter().map(|(name, value)| ((*name).into(), write(value))).collect();
    let items: [_; N] = recorded(file, today).try_into().unwrap();
    survives(file, |damaged| drop(crate::tasks::decode::<T>(damaged)));
    items.map(|(name, bytes)| {
        let value = crate::tasks::decode(&bytes).unwrap();
        assert_eq!(
            write(&value).escape_ascii().to_string(),
            bytes.escape_ascii().to_string(),
            "{file}: {name} is written differently than by an earlier release: see \"How formats \
             may grow\" in CONTRIBUTING.md",
        );
        value
    })
}

/// Builds a value whose fields are private.
pub(crate) fn parse<T: DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// The trace context in the recordings.
pub(crate) fn trace() -> TraceContext {
    TraceContext::new("00-5d1e0c7a9b3f4e62a8c41f0b7d2e9a36-7c3b19e5f04d8a21-01", "a=b").unwrap()
}

/// The controls in the recordings: one of each topic, and a removed one.
pub(crate) fn settings() -> Settings {
    let mut settings = Settings::default();
    let changes = [
        ControlChange::Pause(Target::kind("k").unwrap(), "outage".into()),
        ControlChange::Pause(Target::key("customer/7").unwrap(), "migration".into()),
        ControlChange::Resume(Target::key("customer/8").unwrap()),
        ControlChange::SetRate(Name::new("geocoder").unwrap(), Some(Rate::per_minute(10))),
    ];
    for (unix_ms, change) in (1..).zip(changes) {
        settings.record_change(&change, unix_ms);
    }
    settings.set_long_steps(&Kind::new("k").unwrap(), Some(Duration::from_secs(40)), 5);
    settings
}

/// The failed attempts in the recordings, with their backoff.
pub(crate) fn failed_attempts() -> FailedAttempts {
    let backoff =
        RetryDelay { seq: 4, began_ms: 5, ms: 9000, is_requested: true, error: "why".into() };
    FailedAttempts { count: 2, nodes: Vec::new(), delay: Some(backoff) }
}

/// The timeline in the recordings: a call of each kind, and a command.
pub(crate) fn flow_record() -> FlowRecord {
    let call = |kind| TrailStep { name: "n".into(), began_ms: 5, kind, ..TrailStep::default() };
    let trail = Trail(vec![
        call(CallKind::Step),
        TrailStep { is_interrupted: true, ..call(CallKind::Sleep) },
        TrailStep { has_expired: true, signal: "s".into(), ..call(CallKind::Signal) },
        call(CallKind::Child),
        TrailStep { has_failed: true, error: "why".into(), ..call(CallKind::Error) },
        call(CallKind::Undo),
    ]);
    let mut commands = CommandLog::default();
    commands.push("cancel", 6);
    commands.left_out = 2;
    FlowRecord { trail: trail.into(), commands, results: "r".into(), evicted_steps: None }
}

/// The order of stops in the recordings, with every field.
pub(crate) fn stop_record() -> StopRecord {
    StopRecord {
        origin: Some(uuid::Uuid::from_u128(9)),
        is_planned: true,
        successors: [session("b").node].into(),
        companions: [session("c").node].into(),
        skipped: [session("d").node].into(),
        kinds_in_store: [Kind::new("k").unwrap()].into(),
    }
}

/// A name's last run in the recordings.
pub(crate) fn last_run() -> LastRun {
    parse(serde_json::json!({
        "run": run(1), "epoch": 3, "is_over": true, "is_expired": false, "kind": "k",
    }))
}

/// The tombstone of a run that was never in gossip.
pub(crate) fn quiet_tombstone() -> Tombstone {
    Tombstone {
        name: name("t"),
        run: run(1),
        kind: Kind::new("k").unwrap(),
        phase: Phase::Finished,
        epoch: Epoch(3),
        session: session("a"),
        age: Duration::from_millis(1500),
        retention: Duration::from_secs(60),
        checkpointed: false,
        pinned: false,
        in_store: true,
        is_closed_actor: false,
        is_resolved: false,
        was_quiet: true,
        body: None,
    }
}
