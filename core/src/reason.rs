//! The detailed reasons why a task starts on a node.

use serde::Serialize;

/// Why a task started on a node, in more detail than [`Cause`](super::io::Cause).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StartReason {
    /// The previous owner's process has ended: its host refuses connections to it.
    Died,
    /// The previous owner was silent for the failure timeout (`silence_floor`). Possible causes are
    /// a stalled process, a lost host, or a network partition.
    Silent,
    /// The previous owner was draining, and ended or became silent before it could hand the task
    /// over.
    DrainCut,
    /// The task's code did not stop on request, so the task became free only when its process
    /// ended.
    Unstoppable,
    /// The previous owner reported that its heartbeats were not acknowledged, and has had enough
    /// time to stop its tasks.
    Fenced,
    /// A newer process of the same node has replaced the previous owner.
    Replaced,
    /// An operator or a program called `resume`.
    Resumed,
}

impl StartReason {
    /// Returns the name that events and metrics use for this reason.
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

    /// The explanation for logs.
    #[doc(hidden)]
    pub const fn why(self) -> &'static str {
        match self {
            Self::Died => "the previous owner's process has ended",
            Self::Silent => {
                "the previous owner is silent: its process may have stalled, its host may be \
                 lost, or the network may be partitioned"
            }
            Self::DrainCut => {
                "the previous owner ended or became silent during its drain: if it was killed, \
                 give the drain more time"
            }
            Self::Unstoppable => {
                "the task's code did not stop on request: look for a closure that does not \
                 return"
            }
            Self::Fenced => {
                "the previous owner stopped the task, because no peer acknowledged its \
                 heartbeats"
            }
            Self::Replaced => "a newer process of the same node has replaced the previous owner",
            Self::Resumed => "the task was resumed on request",
        }
    }
}
