//! The record of a flow's run, for operators: which steps it keeps, its commands, and what remains after the end.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::branch::{Header, Trail, TrailStep};
use crate::forward_compat::grows;
use crate::limits;

/// The number of steps at the beginning of a run that are always kept. Every commit carries them.
const KEPT_FIRST: usize = 8;
/// The most steps that a trail keeps in addition to its last [`Trail::MAX`].
const MAX_EARLIER: usize = 32;
/// The most bytes of error text in a trail's last steps together. `EarlierSteps` has the same limit of its own.
const ERROR_BYTES: usize = 1536;

/// Appended to a step's name to form the name of its undo.
pub const UNDO_SUFFIX: &str = " (undo)";

/// The type of a flow's call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum CallKind {
    /// A step, or a call of a type that this build does not know.
    #[default]
    #[serde(rename = "s")]
    Step,
    #[serde(rename = "w")]
    Sleep,
    /// A wait for a signal.
    #[serde(rename = "g")]
    Signal,
    /// A call that starts one child or many.
    #[serde(rename = "c")]
    Child,
    #[serde(rename = "u")]
    Undo,
    /// Not a call: an entry for an error of the flow's function or of its run.
    #[serde(rename = "e")]
    Error,
}

grows!(CallKind, "s");

impl CallKind {
    pub(crate) fn is_step(&self) -> bool {
        *self == Self::Step
    }
}

/// The steps before the last [`Trail::MAX`], as [`TrailStep::earlier_steps`] holds them.
#[derive(Default, Serialize, Deserialize)]
struct EarlierSteps(
    #[serde(deserialize_with = "limits::list::<_, _, MAX_EARLIER>")] Vec<TrailStep>,
);

impl EarlierSteps {
    /// Returns no steps if the bytes are damaged, so that the rest of the trail stays readable.
    fn decode(bytes: &[u8]) -> Vec<TrailStep> {
        decode::<Self>(bytes).unwrap_or_default().0
    }
}

impl TrailStep {
    /// The step's priority when old steps are dropped from a trail. Zero for a step that simply succeeded.
    fn importance(&self) -> u8 {
        match self {
            Self { has_failed: true, .. } | Self { is_interrupted: true, .. } => 3,
            Self { kind: CallKind::Undo, .. } => 2,
            _ => u8::from(self.retries > 0 || !self.error.is_empty()),
        }
    }

    /// Counts `dropped`, the step right before this one, as left out.
    const fn count_omitted(&mut self, dropped: &Self) {
        self.omitted_before =
            self.omitted_before.saturating_add(dropped.omitted_before).saturating_add(1);
    }
}

impl Trail {
    /// The length in bytes to which an error is truncated.
    pub const MAX_ERROR: usize = 240;
    /// The length in bytes to which a signal's name is truncated.
    pub const MAX_SIGNAL: usize = 64;
    /// The maximum size of [`TrailStep::earlier_steps`]. Each step takes less than 512 bytes without its error.
    pub(crate) const MAX_EARLIER_BYTES: usize = MAX_EARLIER * 512 + ERROR_BYTES;

    /// All kept steps, the oldest first.
    pub fn kept_steps(&self) -> impl Iterator<Item = TrailStep> {
        let earlier = self.0.first().map(|first| EarlierSteps::decode(&first.earlier_steps));
        let all = earlier.into_iter().flatten().chain(self.0.iter().cloned());
        all.map(|step| TrailStep { earlier_steps: Bytes::new(), ..step })
    }

    /// The number of steps, kept or not.
    pub fn total_steps(&self) -> u64 {
        self.kept_steps()
            .fold(0, |sum, step| step.omitted_before.saturating_add(1).saturating_add(sum))
    }

    /// Adds a step. A step that drops out of the last [`Trail::MAX`] is still kept if it is among the first of the run,
    /// or if it was an undo, was interrupted, or had an error.
    pub fn push(&mut self, step: TrailStep) {
        self.0.push(step);
        if self.0.len() <= Self::MAX {
            return;
        }
        let mut oldest = self.0.remove(0);
        let next = &mut self.0[0];
        next.earlier_steps = std::mem::take(&mut oldest.earlier_steps);
        // Fast path without decoding, because a run can have millions of successful steps.
        if oldest.omitted_before > 0 && oldest.importance() == 0 {
            return next.count_omitted(&oldest);
        }
        let mut earlier = EarlierSteps::decode(&next.earlier_steps);
        earlier.push(oldest);
        // Among equally important steps, drop the later one: the first failure often causes the others.
        let later = earlier.iter().enumerate().skip(KEPT_FIRST).rev();
        let least =
            later.map(|(at, step)| (step.importance(), at)).min_by_key(|(weight, _)| *weight);
        if let Some((_, at)) =
            least.filter(|(weight, _)| *weight == 0 || earlier.len() > MAX_EARLIER)
        {
            let dropped = earlier.remove(at);
            earlier.get_mut(at).unwrap_or(next).count_omitted(&dropped);
        }
        shorten_errors(&mut earlier);
        next.earlier_steps =
            rmp_serde::to_vec_named(&EarlierSteps(earlier)).unwrap_or_default().into();
    }

    /// Adds the error that fails the run, unless the trail already shows it, as a step's error or by an undo.
    pub fn push_failure(&mut self, error: &str, now_ms: u64) {
        if error.starts_with("step \"") || self.0.iter().any(|step| step.kind == CallKind::Undo) {
            return;
        }
        self.push(TrailStep {
            name: "run".to_owned(),
            began_ms: now_ms,
            took_ms: Some(0),
            has_failed: true,
            kind: CallKind::Error,
            ..TrailStep::default()
        });
        self.set_error(self.0.len() - 1, error.to_owned());
    }

    pub fn set_error(&mut self, index: usize, error: String) {
        if let Some(step) = self.0.get_mut(index) {
            step.error = shortened(error, Self::MAX_ERROR);
            shorten_errors(&mut self.0);
        }
    }
}

/// Shortens the longest errors until all fit into `ERROR_BYTES`, so that no step loses its error altogether.
fn shorten_errors(steps: &mut [TrailStep]) {
    let mut most = Trail::MAX_ERROR;
    while steps.iter().map(|step| step.error.len()).sum::<usize>() > ERROR_BYTES {
        most -= most.div_ceil(8);
        for step in &mut *steps {
            step.error = shortened(std::mem::take(&mut step.error), most);
        }
    }
}

fn shortened(text: String, most: usize) -> String {
    const ELLIPSIS: &str = "…";
    match text.len() > most {
        true => limits::clipped(text, most.saturating_sub(ELLIPSIS.len())) + ELLIPSIS,
        false => text,
    }
}

/// The last commands that a run has been given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CommandLog {
    /// At most [`CommandLog::MAX`] commands, the oldest first.
    #[serde(rename = "l", deserialize_with = "limits::list::<_, _, { CommandLog::MAX }>")]
    pub last: Vec<LoggedCommand>,
    /// The number of commands before those.
    #[serde(rename = "o")]
    pub left_out: u64,
}

/// One entry of a [`CommandLog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoggedCommand {
    /// The command, such as `pause`, `resume`, `retry` or `cancel`.
    #[serde(rename = "n", deserialize_with = "limits::text::<_, { limits::PER_NAME }>")]
    pub name: String,
    /// When it was given, in Unix milliseconds.
    #[serde(rename = "t")]
    pub at_unix_ms: u64,
}

impl CommandLog {
    /// The maximum number of commands.
    pub const MAX: usize = 16;

    /// Adds a command, unless it repeats the last one. Each `retry` is added, because each follows a new failure.
    pub fn push(&mut self, name: &str, at_unix_ms: u64) {
        if name != "retry" && self.last.last().is_some_and(|last| last.name == name) {
            return;
        }
        if self.last.len() >= Self::MAX {
            self.last.remove(0);
            self.left_out = self.left_out.saturating_add(1);
        }
        let name = limits::clipped(name.to_owned(), limits::PER_NAME);
        self.last.push(LoggedCommand { name, at_unix_ms });
    }

    /// Whether no command was given.
    pub const fn is_empty(&self) -> bool {
        self.last.is_empty()
    }
}

/// The part of a flow's run that is kept after its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowRecord {
    #[serde(rename = "t")]
    pub trail: Arc<Trail>,
    /// The commands, unless a store has them.
    #[serde(rename = "c", skip_serializing_if = "CommandLog::is_empty")]
    pub commands: CommandLog,
    /// The steps' results as MessagePack: a map by step, or the flow's last state. Empty if none are
    /// kept. They are the task's data, and may hold secrets.
    #[serde(
        rename = "r",
        skip_serializing_if = "Bytes::is_empty",
        deserialize_with = "limits::bytes::<_, _, { FlowRecord::MAX_RESULTS }>"
    )]
    pub results: Bytes,
    /// Set if the record was evicted to save memory: only this number of steps remains.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub evicted_steps: Option<u64>,
}

impl FlowRecord {
    /// The maximum size of [`FlowRecord::results`]. The SQL function `handover.remains` has the same limit.
    pub const MAX_RESULTS: usize = 16 << 10;
    pub const MAX_BYTES: usize = 60 << 10;
    /// The maximum size of the result of [`FlowRecord::evict`], in bytes.
    pub(crate) const MAX_EVICTED: usize = 16;

    /// The record of a run that ends at this checkpoint. `None` unless the task is a flow.
    pub fn from_checkpoint(header: &Header, state: Option<&Bytes>) -> Option<Self> {
        let trail = header.trail.clone()?;
        let results = state.filter(|state| state.len() <= Self::MAX_RESULTS).cloned();
        Some(Self { trail, results: results.unwrap_or_default(), ..Self::default() })
    }

    /// Returns `None` if a peer's oversized trail makes the record exceed [`FlowRecord::MAX_BYTES`].
    pub fn encode(&self) -> Option<Bytes> {
        let bytes = rmp_serde::to_vec_named(self).ok().filter(|it| it.len() <= Self::MAX_BYTES)?;
        Some(bytes.into_boxed_slice().into())
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes)
    }

    /// Reduces an encoded record to the number of its steps.
    pub(crate) fn evict(bytes: &[u8]) -> Option<Bytes> {
        let steps = Self::decode(bytes)?.trail.total_steps();
        Self { evicted_steps: Some(steps), ..Self::default() }.encode()
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
    // Unknown fields of a peer must not be able to exhaust the stack.
    decoder.set_max_depth(16);
    T::deserialize(&mut decoder).ok()
}
