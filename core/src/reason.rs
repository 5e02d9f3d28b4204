//! Why a task starts where it does, where its cause alone leaves that open.

use serde::Serialize;

/// Why a task started on a node, in more detail than [`Cause`](super::io::Cause).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StartReason {
    /// The process that had the task has ended: its host refuses connections to it.
    Died,
    /// The node that had the task was silent for the silence floor: its process stands still, its host is lost, or the
    /// network is cut.
    Silent,
    /// The node that had the task was draining, and ended or fell silent before it could hand the task over.
    DrainCut,
    /// The task's code did not stop when its node told it to, so that only the end of the process freed the task.
    Unstoppable,
    /// The node that had the task reported that no other node heard it, and has had the time to stop its tasks.
    Fenced,
    /// A newer process of the same node has replaced the one that had the task.
    Replaced,
    /// Somebody has resumed the task.
    Resumed,
}

impl StartReason {
    /// As in events and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Died => "died",
            Self::Silent => "silent",
            Self::DrainCut => "drain_cut",
            Self::Unstoppable => "unstoppable",
            Self::Fenced => "fenced",
            Self::Replaced => "replaced",
            Self::Resumed => "resumed",
        }
    }

    /// For people.
    #[doc(hidden)]
    pub const fn why(self) -> &'static str {
        match self {
            Self::Died => "the process that had the task has ended",
            Self::Silent => {
                "the node that had the task is silent: its process stands still, its host is lost, or the network is cut"
            }
            Self::DrainCut => {
                "the node that had the task ended or fell silent in its drain: give the drain more time"
            }
            Self::Unstoppable => {
                "the task's code did not stop when its node was told to: look for a closure that does not end"
            }
            Self::Fenced => "no other node heard the one that had the task, which has stopped it",
            Self::Replaced => "a newer process of its node has replaced the one that had the task",
            Self::Resumed => "somebody has resumed the task",
        }
    }
}
