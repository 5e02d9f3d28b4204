//! The report of a drain.

use std::process::ExitCode;
use std::time::Duration;

use serde::Serialize;

use crate::rules::ids::Name;
use crate::rules::interface::CutStep;
use crate::signal::Signal;

/// The result of a drain.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct DrainReport {
    /// The number of tasks that moved to another node with their state.
    pub moved: usize,
    /// The number of tasks that are kept until a node can run them. Such a task is kept by another
    /// node, in the store, or on this node's disk.
    pub parked: usize,
    /// The number of parked tasks whose last committed state exists only on this node's disk, for
    /// example because no peer was left. These tasks resume only when a node starts with this data
    /// directory.
    pub only_on_disk: usize,
    /// The number of tasks that were stopped and released, with their last committed state on at
    /// least one replica.
    pub released: usize,
    /// The number of tasks that ended during the drain.
    pub ended: usize,
    /// The tasks whose code had not returned when the drain ended.
    ///
    /// Other nodes take these tasks over after this process has ended and has been silent for
    /// [`Timing::silence_floor`](crate::Timing::silence_floor). In a cluster of two nodes, the wait
    /// is [`Timing::alone_after`](crate::Timing::alone_after). Refused connections do not shorten
    /// the wait for a node that was draining (Rule 5 in `docs/internals/protocol.md`).
    pub unstoppable: Vec<Name>,
    /// The tasks that were not handed over. Either this node held the task until the end, or the
    /// task's last committed state is neither on another node nor on this node's disk. After this
    /// process ends, the task resumes from any checkpoint that a replica or a data directory has.
    /// The disk does not count if live replicas have failed to acknowledge that state.
    ///
    /// The list includes the failed runs that only this node's memory has, because nobody can retry
    /// them afterwards. [`Handle::dismiss`](crate::Handle::dismiss) gives such a run up.
    pub abandoned: Vec<Name>,
    /// The steps that were interrupted because the drain ran out of time, sorted by task.
    ///
    /// The task's next owner repeats the step. Nothing else is lost, so the drain still counts as
    /// [clean](DrainReport::is_clean), unless the step was protected. A step that is interrupted by
    /// every deploy never finishes: make it shorter, or set
    /// [`Task::uninterrupted_for`](crate::Task::uninterrupted_for).
    pub cut: Vec<CutStep>,
    /// The tasks in [`DrainReport::cut`] whose steps had
    /// [`uninterrupted_for`](crate::Task::uninterrupted_for). Such a step has outlasted that time, or
    /// the drain was hurried.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cut_protected: Vec<Name>,
    /// The duration of the drain.
    pub elapsed: Duration,
    /// The signal that shortened the drain, if any.
    pub forced: Option<Signal>,
    /// True if the node had closed before it could drain. The fate of its tasks is then unknown.
    pub unknown: bool,
}

impl DrainReport {
    /// Returns whether every task was handed over, or at least saved on this node's disk
    /// ([`DrainReport::only_on_disk`]), and no [protected step](DrainReport::cut_protected) was interrupted.
    pub const fn is_clean(&self) -> bool {
        self.unstoppable.is_empty()
            && self.abandoned.is_empty()
            && self.cut_protected.is_empty()
            && !self.unknown
    }

    /// Returns the exit code for the process.
    ///
    /// The code is 0 after a [clean](DrainReport::is_clean) drain, and 75 (`EX_TEMPFAIL`)
    /// otherwise. If a second signal shortened the drain, the code is 130 for SIGINT and 143 for
    /// SIGTERM.
    ///
    /// A code returned from `main` takes effect only after the runtime has shut down, and the
    /// runtime waits for blocking closures. If a task might be unstoppable, pass
    /// [`DrainReport::code`] to [`std::process::exit`] instead.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code())
    }

    /// Returns [`DrainReport::exit_code`] as a number.
    pub const fn code(&self) -> u8 {
        match self.forced {
            Some(Signal::Interrupt) => 130,
            Some(Signal::Terminate) => 143,
            None if self.is_clean() => 0,
            None => 75,
        }
    }

    pub(crate) const fn outcome(&self) -> &'static str {
        match self.forced {
            Some(_) => "forced",
            None if self.is_clean() => "clean",
            None => "incomplete",
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;

    #[test]
    fn the_exit_code_says_whether_all_is_in_other_hands() {
        let clean = DrainReport { moved: 3, ..DrainReport::default() };
        assert_eq!(clean.code(), 0);
        let abandoned = DrainReport { abandoned: vec![Name::new("t").unwrap()], ..clean.clone() };
        assert_eq!(abandoned.code(), 75);
        let unstoppable =
            DrainReport { unstoppable: vec![Name::new("t").unwrap()], ..clean.clone() };
        assert_eq!(unstoppable.code(), 75);
        let unknown = DrainReport { unknown: true, ..DrainReport::default() };
        assert_eq!(unknown.code(), 75);
        let forced = DrainReport { forced: Some(Signal::Terminate), ..abandoned };
        assert_eq!(forced.code(), 143);
        let interrupted = DrainReport { forced: Some(Signal::Interrupt), ..clean };
        assert_eq!(interrupted.code(), 130);
    }
}
