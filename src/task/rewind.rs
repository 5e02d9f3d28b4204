//! What a retry must know of a failed flow. The node that takes the call need not register the
//! flow's kind, so this interface works on bytes. `src/flow/journal/rewind.rs` implements it.

use bytes::Bytes;

/// The last state of a failed run, and its error.
#[derive(Clone, Copy)]
pub(crate) struct LastState<'a> {
    pub(crate) state: &'a [u8],
    pub(crate) error: &'a str,
}

pub(crate) trait Rewind {
    /// Works out a retry, which forgets the step `from` and all later ones. Returns `None` unless
    /// the state is a flow's.
    fn plan(self, from: Option<&str>) -> Option<Result<FlowRetry, NoRewind>>;
}

#[derive(Debug)]
pub(crate) struct FlowRetry {
    /// The state from which the run continues, if a step was forgotten.
    pub(crate) state: Option<Bytes>,
    pub(crate) obstacle: Option<Obstacle>,
    /// The paths of the calls whose children the flow will wait for again.
    pub(crate) children: Vec<String>,
    /// The run's error stays stored, so the flow will not look at its cause again.
    pub(crate) keeps_error: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NoRewind {
    /// With the names that are stored, the oldest first.
    UnknownStep(Vec<String>),
    Undoing,
    Undone,
    Unencodable(String),
}

/// A step that can keep a plain retry from running anything.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub(crate) step: String,
    pub(crate) kind: ObstacleKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObstacleKind {
    /// The step's error is stored, and is the run's error.
    StoredError,
    /// The step's error is stored, and the function has failed with an error of its own.
    EarlierError,
    /// The step runs at most once, and has failed.
    FailedOnce,
    /// The step runs at most once, and the function has not handled its unknown outcome.
    UnknownOutcome,
    /// The step runs at most once, and the run's time limit has interrupted it.
    InterruptedOnce,
    /// No signal came in time. A retry looks into the inbox once more.
    MissedDeadline,
}
