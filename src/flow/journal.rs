//! A flow's state, and the rules by which a build's calls are matched with it. No I/O and no clock.

mod earlier;
mod misfit;
mod rewind;
mod rounds;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(super) use self::misfit::Misfit;
pub(super) use self::undo::UNDO;
use self::undo::UndoMark;
use super::StepError;
use super::hash_order::Reordered;
use super::inputs::Inputs;
use crate::task::codec::{Limits, Value};
use crate::task::erased;
use crate::task::undo::UndoCause;

/// The entries of a flow by path. A path is `NAME`, `LOOP#ROUND/PATH`, `NAME/ITEM` or `PATH~undo`.
/// Paths are part of idempotency keys, so they must never change.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal {
    /// Without a default, so that the state of a plain task is not taken for an empty journal.
    #[serde(rename = "flow")]
    entries: BTreeMap<String, Entry>,
    /// The number of entries that were ever created.
    created: u64,
    /// Once this is set, only undos run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    undoing: Option<UndoCause>,
    /// The entries from before each retry that has forgotten a step with an undo.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<earlier::Entries>,
    /// By the path of the call. A retry forgets entries, but not their children, so it keeps these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) inputs: BTreeMap<String, Inputs>,
    /// The output with which the run finishes once its work is undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) output: Option<Bytes>,
    /// The prefix of a round that depends on a hash order. Its undos may get other members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) misordered: Option<String>,
    /// The last executable that has asked for all entries, and `created` when it first did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    writer: Option<(u64, u64)>,
    /// The number of retries that have forgotten steps, which then ask their actors again.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) rewinds: u32,
    /// The executable that runs the function, if it is known.
    #[serde(skip)]
    pub(super) executable: Option<u64>,
    #[serde(skip)]
    pub(super) reordered: Reordered,
    /// The earlier round of each loop that was read last, with its value.
    #[serde(skip)]
    read_rounds: BTreeMap<String, (u64, Bytes)>,
    /// The stored entries that the function has not asked for since it was called. Empty while the
    /// flow undoes its work, because nothing new can run then.
    #[serde(skip)]
    unasked: BTreeSet<String>,
    /// Instead, the numbers of the entries that it has asked for on its way to an undo.
    #[serde(skip)]
    asked: BTreeSet<u64>,
    /// The highest number among the entries that it has asked for.
    #[serde(skip)]
    reached: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(rename = "n")]
    number: u64,
    #[serde(rename = "k")]
    kind: EntryKind,
    #[serde(rename = "s")]
    pub(super) stage: Stage,
    /// A build may ignore the entry: its step is `added`, or the operator has said so.
    #[serde(rename = "o", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_optional: bool,
    /// The operator has accepted that a build drops fields of the value.
    #[serde(rename = "l", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) may_lose_fields: bool,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    undo: Option<UndoMark>,
    /// The entry belongs to an earlier round or to a failed `all`, and is kept only for an undo.
    #[serde(rename = "p", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_past: bool,
    /// Only for concurrent steps. The task loop counts the failures of any other step.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub(super) failures: Option<Box<Failures>>,
    /// The path that operators see, if the step was renamed.
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    label: Option<String>,
    /// The step runs at most once.
    #[serde(rename = "m", default, skip_serializing_if = "std::ops::Not::not")]
    is_once: bool,
    /// The number of the first entry of the step's join.
    #[serde(rename = "j", default, skip_serializing_if = "Option::is_none")]
    join: Option<u64>,
    /// Part of the keys of the step's calls to actors.
    #[serde(rename = "r", default, skip_serializing_if = "is_zero")]
    pub(super) ask_round: u32,
}

const fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The failed attempts in a row of an item, or of a step of a join.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Failures {
    pub(super) count: u32,
    /// When the next attempt is due, in Unix milliseconds.
    pub(super) retry_at: u64,
    /// The last error was `Error::retry_after`, which does not count.
    pub(super) is_requested: bool,
    pub(super) error: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EntryKind {
    Step,
    Sleep,
    Signal,
    Child,
    Children,
    All,
    Repeat,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Stage {
    /// With the step's partial result.
    Begun(Option<Bytes>),
    /// With the deadline in Unix milliseconds.
    Waiting(Option<u64>),
    Done(Bytes),
    Failed(StepError),
    /// The number of a loop's round, and the loop's value at the beginning of that round.
    Round(u64, Bytes),
}

impl Journal {
    /// Encodes the journal for a commit. Its depth is fixed, so it needs no second pass to check that.
    pub(super) fn encode(&self, limits: &Limits) -> crate::Result<Bytes> {
        match rmp_serde::to_vec_named(self) {
            Ok(bytes) if bytes.len() <= limits.state => Ok(bytes.into()),
            _ => erased::encode(self, Value::State, limits),
        }
    }

    /// Prepares a decoded journal for a new call of the function.
    pub(super) fn rewound(mut self) -> Self {
        let asked = self.entries.iter().take_while(|_| self.undoing.is_none());
        let asked = asked.filter(|(_, it)| !it.is_past);
        (self.unasked, self.reached) = (asked.map(|(path, _)| path.clone()).collect(), 0);
        self.asked.clear();
        self
    }

    /// Returns the stage of an entry, if it is stored.
    pub(super) fn ask(&mut self, path: &str, asked: EntryKind) -> Result<Option<Stage>, Misfit> {
        let Some(entry) = self.entries.get(path) else { return Ok(None) };
        let is_first = match self.undoing {
            Some(_) => self.asked.insert(entry.number),
            None => self.unasked.remove(path),
        };
        if !is_first {
            return Err(Misfit::Repeated(path.to_owned()));
        }
        if entry.kind != asked {
            return Err(Misfit::OtherKind { path: path.to_owned(), stored: entry.kind, asked });
        }
        self.reached = self.reached.max(entry.number);
        Ok(Some(entry.stage.clone()))
    }

    /// Lets the function ignore an entry with its rounds or items. They stay for a rollback.
    pub(super) fn retire(&mut self, path: &str) {
        self.unasked.retain(|other| other != path && !is_inside(other, path));
    }

    /// Whether another build has already got further than the call `path`.
    pub(super) fn has_passed(&self, path: &str) -> bool {
        let later = self.reached.saturating_add(1)..=self.written_here_after().unwrap_or(u64::MAX);
        self.unasked()
            .any(|(other, entry)| later.contains(&entry.number) && !is_inside(other, path))
    }

    /// Whether a call has followed the present round of a loop. `round` is that round's prefix.
    pub(super) fn has_left(&self, of_loop: &str, round: &str) -> bool {
        let inside = self.inside(round.trim_end_matches('/')).map(|(_, entry)| entry);
        let last = inside.chain(self.get(of_loop)).map(|it| it.number).max();
        self.unasked().any(|(_, entry)| !entry.is_optional && Some(entry.number) > last)
    }

    /// Lets the function replay the round with this prefix.
    pub(super) fn ask_again(&mut self, round: &str) {
        let inside = self.inside(round.trim_end_matches('/')).filter(|(_, it)| !it.is_past);
        let inside = Vec::from_iter(inside.map(|(path, _)| path.clone()));
        self.unasked.extend(inside);
        self.reached = 0;
    }

    /// If this executable wrote the state, the number of the last entry from before that.
    pub(super) fn written_here_after(&self) -> Option<u64> {
        self.writer.filter(|(id, _)| Some(*id) == self.executable).map(|(_, created)| created)
    }

    /// Notes that this executable knows all entries.
    pub(super) fn adopt(&mut self) {
        self.writer = self.executable.map(|id| (id, self.created));
    }

    /// The oldest entry under `prefix` that the function still has to ask for.
    pub(super) fn first_unasked(&self, prefix: &str) -> Option<&str> {
        let required =
            self.unasked().filter(|(path, it)| !it.is_optional && path.starts_with(prefix));
        required.min_by_key(|(_, entry)| entry.number).map(|(path, _)| path.as_str())
    }

    /// Makes all unasked entries optional. The function may still ask for some of them.
    pub(super) fn waive_unasked(&mut self) {
        for (path, entry) in &mut self.entries {
            entry.is_optional |= self.unasked.contains(path);
        }
    }

    pub(super) fn create(&mut self, path: &str, kind: EntryKind, stage: Stage, is_optional: bool) {
        self.created = self.created.saturating_add(1);
        self.reached = self.created;
        let entry = Entry {
            number: self.created,
            kind,
            stage,
            is_optional,
            may_lose_fields: false,
            undo: None,
            is_past: false,
            failures: None,
            label: None,
            is_once: false,
            join: None,
            ask_round: 0,
        };
        let replaced = self.entries.insert(path.to_owned(), entry);
        debug_assert!(replaced.is_none(), "{path} is created twice");
    }

    /// Changes an entry's stage, and forgets its items or its last round, unless an undo needs them.
    pub(super) fn advance(&mut self, path: &str, stage: Stage) {
        let Some(entry) = self.entries.get_mut(path) else { return };
        let earlier = std::mem::replace(&mut entry.stage, stage);
        (entry.may_lose_fields, entry.failures) = (false, None);
        match earlier {
            Stage::Round(number, _) => {
                let round = Entry { stage: earlier, is_past: true, ..entry.clone() };
                let of_round = format!("{path}#{number}");
                let is_needed = self.inside(&of_round).any(|(_, entry)| entry.is_undo_due());
                self.close(&of_round, is_needed);
                if is_needed {
                    self.keep_round(path, round);
                }
            }
            _ if entry.kind == EntryKind::All => {
                let is_needed = entry.is_undo_due() && matches!(entry.stage, Stage::Failed(_));
                self.close(path, is_needed);
            }
            _ => {}
        }
    }

    /// The function will not ask for the entries inside a round or an `all` again.
    fn close(&mut self, path: &str, is_kept: bool) {
        let inside = Vec::from_iter(self.inside(path).map(|(path, _)| path.clone()));
        for path in inside {
            self.unasked.remove(&path);
            match self.entries.get_mut(&path) {
                Some(entry) if is_kept => entry.is_past = true,
                _ => {
                    self.remove(&path);
                    self.inputs.remove(&path);
                }
            }
        }
    }

    pub(super) fn inside(&self, path: &str) -> impl Iterator<Item = (&String, &Entry)> {
        // '0' follows '/'.
        self.entries.range(format!("{path}/")..format!("{path}0"))
    }

    pub(super) fn get(&self, path: &str) -> Option<&Entry> {
        self.entries.get(path)
    }

    pub(super) fn kind(&self, path: &str) -> Option<EntryKind> {
        Some(self.entries.get(path)?.kind)
    }

    /// The results of calls and the values of loops, in the order in which the calls began.
    pub(super) fn results(&self) -> Vec<(&str, EntryKind, &Bytes)> {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_by_key(|(_, entry)| entry.number);
        let results = entries.into_iter().filter_map(|(path, entry)| match &entry.stage {
            Stage::Round(_, value) if rounds::is_delta(value) => None,
            Stage::Done(value) | Stage::Round(_, value) => Some((path.as_str(), entry.kind, value)),
            _ => None,
        });
        results.collect()
    }

    pub(super) fn stage(&self, path: &str) -> Option<Stage> {
        self.get(path).map(|entry| entry.stage.clone())
    }

    pub(super) fn get_mut(&mut self, path: &str) -> Option<&mut Entry> {
        self.entries.get_mut(path)
    }

    pub(super) fn remove(&mut self, path: &str) {
        self.entries.remove(path);
    }

    fn unasked(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.unasked.iter().filter_map(|path| self.entries.get_key_value(path))
    }
}

fn is_inside(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.starts_with(['#', '/']))
}

/// The path of an item of `all`, or of a child of `children`.
pub(super) fn item_path(call: &str, item: &str) -> String {
    join(&format!("{call}/"), item)
}

/// Appends a name to a path. Escapes the characters that have a meaning in paths or task names.
pub(super) fn join(prefix: &str, name: &str) -> String {
    let mut path = prefix.to_owned();
    for c in name.chars() {
        if c.is_control() || "%/#~+".contains(c) {
            // Writing to a string cannot fail.
            let _ = write!(path, "%{:02X}", u32::from(c));
        } else {
            path.push(c);
        }
    }
    path
}

/// The name that [`join`] has escaped.
pub(super) fn unescaped(part: &str) -> String {
    let mut pieces = part.split('%');
    let mut name = pieces.next().unwrap_or_default().to_owned();
    for (code, rest) in pieces.filter_map(|piece| piece.split_at_checked(2)) {
        name.extend(u8::from_str_radix(code, 16).map(char::from));
        name.push_str(rest);
    }
    name
}
