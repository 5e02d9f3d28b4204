//! The error with which a call returns to the flow's function.

use serde::{Deserialize, Serialize};

use crate::error::Error;

/// A call of a flow has failed for good. Every error of a [`Call`](super::Call) is fatal, and
/// [`Error::downcast_ref`] returns this value from it.
///
/// If the function continues with another call, the error is stored like a result. So only the text
/// of the original error is available. To branch on details, return them from the step as a value.
///
/// A step whose error is stored runs again only after
/// [`Handle::retry_from`](crate::Handle::retry_from).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("step \"{step}\": {message}")]
#[non_exhaustive]
pub struct StepError {
    /// The step's name, after those of its loops, as in `pages#3/copy`.
    pub step: String,
    /// The kind of failure.
    pub kind: StepErrorKind,
    /// The last error, truncated to 4 KiB.
    pub message: String,
}

/// The kind of a [`StepError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StepErrorKind {
    /// The step returned a fatal error or used up its attempts, or a child failed or was cancelled.
    Failed,
    /// No signal came before the deadline, or the step's last attempt exceeded its time limit.
    TimedOut,
    /// A step that runs [at most once](super::Call::at_most_once) was interrupted.
    OutcomeUnknown,
}

impl StepError {
    pub(super) fn into_fatal(self) -> Error {
        Error::from(self).into_fatal()
    }
}
