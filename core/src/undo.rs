//! How a run's undo shows in its checkpoints, its error and its commands (Rule 39).
//!
//! The undo has no fields of its own, on disk or on the wire. It is encoded in the state version, the error text and
//! the command's version.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use crate::branch::Header;
use crate::claim::{Claim, DesiredState, RunCommand};
use crate::limits;
use crate::record::Versions;

/// How far a run is with undoing its work. Each stage has a reserved state version, which no task's own
/// state has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UndoStage {
    /// The run has begun work that a cancel must undo.
    Pending,
    /// The run is undoing its work.
    Begun,
    /// The run has undone all its work.
    Done,
}

impl UndoStage {
    /// The state version of a checkpoint in this stage.
    #[doc(hidden)]
    pub const fn version(self) -> u32 {
        // Later stages have lower versions: a higher one would make replicas keep the earlier stage for a rollback.
        match self {
            Self::Pending => 1_000_003,
            Self::Begun => 1_000_002,
            Self::Done => 1_000_001,
        }
    }

    /// The stage that a state version stands for.
    #[doc(hidden)]
    pub fn of_version(version: u32) -> Option<Self> {
        [Self::Pending, Self::Begun, Self::Done].into_iter().find(|it| it.version() == version)
    }
}

/// The error of a final failure or of a timeout, after which a run undoes its work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct FinalFailure(Arc<String>);

impl From<String> for FinalFailure {
    /// Truncates the error to the length of a claim's note.
    fn from(error: String) -> Self {
        Self(Arc::new(limits::clipped(error, Claim::MAX_NOTE)))
    }
}

impl From<FinalFailure> for String {
    fn from(failure: FinalFailure) -> Self {
        Arc::unwrap_or_clone(failure.0)
    }
}

impl Header {
    /// The run's undo stage. `None` if the run has never had anything to undo.
    pub fn undo_stage(&self) -> Option<UndoStage> {
        UndoStage::of_version(self.state_version)
    }
}

impl Versions {
    /// The versions of a kind whose runs can undo their work. Its other states have version 1.
    pub const UNDOING: Self = Self { oldest: 1, newest: UndoStage::Pending.version() };

    /// The range without the versions that are reserved for undo stages, which are not formats of the task's state.
    #[must_use]
    pub fn without_undo(self) -> Self {
        if self == Self::UNDOING { Self { newest: self.oldest, ..self } } else { self }
    }
}

/// The prefix of the note of a run that is parked because an undo has given up.
pub const FAILED_PREFIX: &str = "an undo has failed: ";

impl<P> Claim<P> {
    /// The note if it reports an undo that has given up, or else an empty string. The next owner keeps such a note.
    pub(crate) fn failed_undo_note(&self) -> String {
        if self.note.starts_with(FAILED_PREFIX) { self.note.clone() } else { String::new() }
    }
}

/// The suffix of the error of a failed run whose work is not undone.
const PENDING_SUFFIX: &str = " (the run's steps are not undone)";

/// Adds to a failed run's error that its work is not undone.
pub fn mark_pending(error: String) -> String {
    let error =
        limits::clipped(without_mark(&error).to_owned(), Claim::MAX_NOTE - PENDING_SUFFIX.len());
    error + PENDING_SUFFIX
}

pub fn is_pending(error: &str) -> bool {
    error.ends_with(PENDING_SUFFIX)
}

/// Removes the suffix that `mark_pending` adds. It can repeat, because a parent's error can end with its child's.
pub fn without_mark(error: &str) -> &str {
    error.trim_end_matches(PENDING_SUFFIX)
}

impl RunCommand {
    /// Whether the run is to end, with or without undoing its work.
    pub const fn is_cancel(self) -> bool {
        self.rank() > 0
    }

    /// Whether the run is to undo its work first.
    pub const fn is_undo(self) -> bool {
        matches!(self, Self::Undo | Self::RetryUndo)
    }

    /// A command replaces all commands of a lower rank, whatever their versions.
    pub(crate) const fn rank(self) -> u8 {
        match self {
            Self::Run | Self::Pause => 0,
            Self::Cancel => 1,
            Self::Undo | Self::RetryUndo => 2,
            Self::CancelWithoutUndo => 3,
        }
    }

    /// Whether this command satisfies a request for `asked`.
    pub(crate) fn fulfils(self, asked: Self) -> bool {
        self == asked || (matches!(asked, Self::Cancel | Self::Undo) && self.rank() >= asked.rank())
    }
}

/// The low bits of an encoded version that hold its value. The high bits mark a command of `LEGACY_ENCODINGS`.
const VERSION_BITS: u32 = 52;

/// Each command without a code of its own, the high bits that mark it in the version, and the command written instead.
///
/// An undo is encoded as `Run` for the run with the next lower uuid. Stored commands have this form, and 0.5.0 reads no
/// other.
const LEGACY_ENCODINGS: [(RunCommand, u64, RunCommand); 3] = [
    (RunCommand::Undo, 0x7A1, RunCommand::Run),
    (RunCommand::RetryUndo, 0x7A2, RunCommand::Run),
    (RunCommand::CancelWithoutUndo, 0x7A3, RunCommand::Cancel),
];

impl DesiredState {
    /// The form in which the command is sent and stored, if it has no code of its own.
    fn to_legacy(&self) -> Option<Self> {
        let (_, mark, command) = LEGACY_ENCODINGS.into_iter().find(|it| it.0 == self.command)?;
        let version = (mark << VERSION_BITS) | self.version.min((1 << VERSION_BITS) - 1);
        let mut run = self.run;
        run.uuid = Uuid::from_u128(run.uuid.as_u128().wrapping_sub(self.command.is_undo().into()));
        Some(Self { run, version, command, ..self.clone() })
    }

    fn decode_legacy(mut self) -> Self {
        let read = (self.version >> VERSION_BITS, self.command);
        if let Some((command, ..)) = LEGACY_ENCODINGS.into_iter().find(|it| (it.1, it.2) == read) {
            let uuid = self.run.uuid.as_u128().wrapping_add(command.is_undo().into());
            (self.command, self.run.uuid) = (command, Uuid::from_u128(uuid));
            self.version &= (1 << VERSION_BITS) - 1;
        }
        self
    }
}

impl Serialize for DesiredState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self.to_legacy().as_ref().unwrap_or(self), serializer)
    }
}

impl<'de> Deserialize<'de> for DesiredState {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer).map(Self::decode_legacy)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use proptest::prelude::*;

    use super::*;
    use crate::ids::{Name, NodeId, RunId, SessionId};

    fn desired(uuid: u128, version: u64, command: RunCommand) -> DesiredState {
        let writer = SessionId::new(NodeId::new("a").unwrap(), Uuid::nil());
        let run = RunId { number: 1, uuid: Uuid::from_u128(uuid) };
        DesiredState {
            name: Name::new("t").unwrap(),
            run,
            version,
            writer,
            command,
            log: Default::default(),
            pauses: Default::default(),
            failure: None,
        }
    }

    proptest! {
        #[test]
        fn a_command_survives_its_legacy_encoding(uuid: u128, version in 0..1u64 << 52, at in 0..3usize) {
            let command = desired(uuid, version, LEGACY_ENCODINGS[at].0);
            prop_assert_eq!(command.to_legacy().unwrap().decode_legacy(), command);
        }

        #[test]
        fn an_encoded_undo_ranks_above_every_cancel_of_its_run_and_below_those_of_the_next(
            uuid in 1..u128::MAX, version: u64,
        ) {
            let undo = desired(uuid, 1, RunCommand::Undo).to_legacy().unwrap();
            let mut cancel = desired(uuid, version, RunCommand::Cancel);
            prop_assert!(undo.replaces(&cancel) && undo.run != cancel.run && undo.command == RunCommand::Run);
            cancel.run.number += 1;
            prop_assert!(cancel.replaces(&undo));
        }

        #[test]
        fn a_marked_error_fits_into_a_claim(error in ".{0,600}") {
            let marked = mark_pending(error);
            prop_assert!(is_pending(&marked) && marked.len() <= Claim::MAX_NOTE);
            prop_assert!(!is_pending(without_mark(&marked)));
        }
    }
}
