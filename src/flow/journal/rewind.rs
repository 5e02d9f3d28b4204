//! The retry of a failed flow: what it would run, and how it forgets steps.

use std::collections::BTreeSet;

use super::{Entry, EntryKind, Journal, Stage, join};
use crate::codec;
use crate::flow::engine::encode;
use crate::flow::step::OUTCOME_UNKNOWN;
use crate::task::rewind::{FlowRetry, LastState, NoRewind, Obstacle, ObstacleKind, Rewind};
use crate::task::timeouts::RUN;
use crate::task::undo::UndoState;

/// The number of characters by which a stored error is recognised in the run's error, which is shorter.
const QUOTED: usize = 80;

/// An entry with its path.
type Stored<'a> = (&'a String, &'a Entry);

impl Rewind for LastState<'_> {
    fn plan(self, from: Option<&str>) -> Option<Result<FlowRetry, NoRewind>> {
        Some(codec::decode::<Journal>(self.state).ok()?.retry(self.error, from))
    }
}

impl Entry {
    const fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Begun(_) | Stage::Waiting(_))
    }

    const fn has_failed(&self) -> bool {
        matches!(self.stage, Stage::Failed(_))
    }

    fn is_joined_with(&self, other: &Self) -> bool {
        self.join.is_some() && self.join == other.join
    }
}

/// The name by which operators know a step.
fn label<'a>((path, entry): Stored<'a>) -> &'a str {
    entry.label.as_deref().unwrap_or(path)
}

impl Journal {
    /// Notes what only the function knows of a call, and a retry needs. Returns whether that is new.
    pub(in crate::flow) fn describe(&mut self, path: &str, label: &str, is_once: bool) -> bool {
        let label = Some(label).filter(|label| *label != path);
        let Some(entry) = self.entries.get_mut(path) else { return false };
        let is_new = (entry.label.as_deref(), entry.is_once) != (label, is_once);
        if is_new {
            (entry.label, entry.is_once) = (label.map(str::to_owned), is_once);
        }
        is_new
    }

    /// Notes that these calls run side by side, so that none is later than another.
    pub(in crate::flow) fn mark_joined(&mut self, paths: &[&str]) {
        let first = paths.iter().filter_map(|path| Some(self.get(path)?.number)).min();
        for path in paths {
            self.entries.entry((*path).to_owned()).and_modify(|entry| entry.join = first);
        }
    }

    fn retry(mut self, error: &str, from: Option<&str>) -> Result<FlowRetry, NoRewind> {
        let (mut children, mut state, mut obstacle) = (Vec::new(), None, None);
        match (self.undo_state(), from) {
            (UndoState::Done(_), _) => return Err(NoRewind::Undone),
            (UndoState::Begun(_), Some(_)) => return Err(NoRewind::Undoing),
            (UndoState::Begun(_), None) => {
                return Ok(FlowRetry { state, obstacle, children, keeps_error: true });
            }
            (_, Some(step)) => {
                children = self.forget_from(step)?;
                state = Some(encode(&self).map_err(|it| NoRewind::Unencodable(it.to_string()))?);
            }
            (_, None) => obstacle = self.obstacle(error),
        }
        let has_children = |it: &Entry| matches!(it.kind, EntryKind::Child | EntryKind::Children);
        let open = self.open_calls().into_iter().filter(|(_, entry)| has_children(entry));
        children.extend(open.map(|(path, _)| path.clone()));
        Ok(FlowRetry { state, obstacle, children, keeps_error: self.source_of(error).is_some() })
    }

    /// The entries that the function asks for by name, the oldest first.
    fn calls(&self) -> Vec<Stored<'_>> {
        let is_item = |path: &str| {
            let call = path.rsplit_once('/').and_then(|(call, _)| self.get(call));
            call.is_some_and(|call| call.kind == EntryKind::All)
        };
        let calls = self.entries.iter().filter(|(path, entry)| !entry.is_past && !is_item(path));
        let mut calls = Vec::from_iter(calls);
        calls.sort_by_key(|(_, entry)| entry.number);
        calls
    }

    /// The calls that a plain retry continues. A join with a stored error continues none.
    fn open_calls(&self) -> Vec<Stored<'_>> {
        let mut calls = self.calls();
        let failed = calls.iter().filter(|(_, entry)| entry.has_failed());
        let failed_joins = BTreeSet::from_iter(failed.filter_map(|(_, entry)| entry.join));
        calls
            .retain(|(_, it)| it.is_open() && it.join.is_none_or(|it| !failed_joins.contains(&it)));
        calls
    }

    /// The call whose stored error, or whose stored error of an item, the run has failed with.
    fn source_of(&self, error: &str) -> Option<Stored<'_>> {
        self.calls().into_iter().rfind(|&call @ (_, entry)| match (&entry.stage, entry.kind) {
            (Stage::Failed(stored), _) => {
                let text = stored.to_string();
                let quote = text.chars().take_while(|it| !it.is_control()).take(QUOTED);
                error.contains(&String::from_iter(quote))
            }
            (Stage::Done(_), EntryKind::All | EntryKind::Children) => {
                error.starts_with(&format!("step \"{}/", label(call)))
            }
            _ => false,
        })
    }

    fn obstacle(&self, error: &str) -> Option<Obstacle> {
        let at = |call, kind| Some(Obstacle { step: label(call).to_owned(), kind });
        let (open, has_timed_out) = (self.open_calls(), error.starts_with(RUN));
        if let Some(&once) = open.iter().find(|(_, entry)| entry.is_once) {
            return match error.contains(OUTCOME_UNKNOWN) {
                _ if has_timed_out => at(once, ObstacleKind::InterruptedOnce),
                true => at(once, ObstacleKind::UnknownOutcome),
                false => at(once, ObstacleKind::FailedOnce),
            };
        }
        if has_timed_out {
            return None;
        }
        let is_of = |&call: &Stored<'_>| error.starts_with(&format!("step \"{}\"", label(call)));
        if let Some(source) = self.source_of(error).filter(|_| !open.iter().any(is_of)) {
            return at(source, ObstacleKind::StoredError);
        }
        if let Some(&last @ (_, entry)) = open.last() {
            return at(last, ObstacleKind::MissedDeadline)
                .filter(|_| entry.kind == EntryKind::Signal);
        }
        // The entry of a cheap step may not have been kept, and a retryable error may pass.
        if error.starts_with("step \"") || error.starts_with("gave up after attempt") {
            return None;
        }
        at(self.calls().into_iter().rfind(|(_, it)| it.has_failed())?, ObstacleKind::EarlierError)
    }

    /// Finds a call by its path or its label, or else by its own name if no other call has that.
    fn find_call(&self, step: &str) -> Result<Stored<'_>, NoRewind> {
        let (calls, escaped) = (self.calls(), join("", step));
        let only = |is_meant: &dyn Fn(&str) -> bool| {
            let mut found = calls.iter().filter(|&&call| is_meant(call.0) || is_meant(label(call)));
            found.next().filter(|_| found.next().is_none()).copied()
        };
        let has_name =
            |path: &str| path.rsplit('/').next().is_some_and(|it| it == step || it == escaped);
        (calls.iter().find(|&&call| label(call) == step).copied())
            .or_else(|| only(&|path| path == step || path == escaped))
            .or_else(|| only(&has_name))
            .ok_or_else(|| {
                NoRewind::UnknownStep(calls.iter().map(|&it| label(it).into()).collect())
            })
    }

    /// Forgets a call and all later ones. Returns the paths under which they may have had children.
    fn forget_from(&mut self, step: &str) -> Result<Vec<String>, NoRewind> {
        let (target, from) = self.find_call(step)?;
        let is_forgotten = |(path, entry): &Stored<'_>| match entry.is_joined_with(from) {
            true => *path == target || !matches!(entry.stage, Stage::Done(_)),
            false => entry.number >= from.number,
        };
        let forgotten = self.entries.iter().filter(is_forgotten);
        let forgotten = BTreeSet::from_iter(forgotten.map(|(path, _)| path.clone()));
        self.keep_undos_of(&forgotten);
        self.rewinds = self.rewinds.wrapping_add(1);
        let has_children = |it: Entry| {
            matches!(it.kind, EntryKind::Child | EntryKind::Children | EntryKind::Repeat)
        };
        Ok(forgotten
            .into_iter()
            .filter(|it| self.entries.remove(it).is_some_and(has_children))
            .collect())
    }
}
