//! Whether a run has work to undo, and why it undoes that work.

use serde::{Deserialize, Serialize};

/// The reason for which a run undoes its work. It is part of a flow's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UndoCause {
    Cancel,
    /// A final failure or the run's timeout, with the error's text.
    Failure(String),
}

/// How far a run is with undoing its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UndoState {
    /// A cancel can drop the run.
    Nothing,
    /// The run has begun a step that a cancel must undo.
    Pending,
    Begun(UndoCause),
    Done(UndoCause),
}
