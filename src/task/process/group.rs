//! The process groups of one task.

use std::io::PipeWriter;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio_util::sync::CancellationToken;

use crate::mutex::Mutex;
use crate::task::step_local::StepLocal;

/// A child, its descendants and their watchdog.
#[derive(Debug)]
pub(crate) struct Group {
    pub(super) id: Pid,
    /// The watchdog's pipe. None once the group has been killed, since its id may then be reused.
    lifeline: Mutex<Option<PipeWriter>>,
    step: Weak<StepLocal>,
    pub(super) has_child_exited: AtomicBool,
    pub(super) killed: CancellationToken,
    pub(super) gone: CancellationToken,
}

impl Group {
    pub(super) fn new(id: Pid, lifeline: PipeWriter, step: &Arc<StepLocal>) -> Self {
        Self {
            id,
            lifeline: Mutex::new(Some(lifeline)),
            step: Arc::downgrade(step),
            has_child_exited: false.into(),
            killed: CancellationToken::new(),
            gone: CancellationToken::new(),
        }
    }

    pub(super) fn belongs_to(&self, step: &Arc<StepLocal>) -> bool {
        self.step.as_ptr() == Arc::as_ptr(step)
    }

    /// Sends the signal itself, because somebody may have stopped or killed the watchdog.
    pub(super) fn kill(&self) {
        // The lock keeps the reaper from freeing the id before the signal is sent.
        let mut lifeline = self.lifeline.lock();
        if lifeline.take().is_some() {
            // An error means that no process is left which this user may kill.
            let _ = kill_process_group(self.id, Signal::KILL);
        }
        drop(lifeline);
        self.killed.cancel();
    }
}

/// The groups of a task's steps that may not be gone yet.
#[derive(Debug, Default)]
pub(crate) struct Processes(Mutex<Vec<Arc<Group>>>);

impl Processes {
    pub(super) fn add(&self, group: Arc<Group>) {
        let mut groups = self.0.lock();
        groups.retain(|it| !it.gone.is_cancelled());
        groups.push(group);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.find(|_| true).is_none()
    }

    /// Whether any child has yet to exit.
    #[cfg_attr(not(any(test, feature = "testing")), allow(dead_code))]
    pub(crate) fn any_runs(&self) -> bool {
        self.find(|group| !group.has_child_exited.load(Ordering::Relaxed)).is_some()
    }

    pub(crate) fn kill(&self, is_chosen: impl Fn(&Group) -> bool) {
        self.0.lock().iter().filter(|it| is_chosen(it)).for_each(|it| it.kill());
    }

    pub(crate) async fn gone(&self, is_chosen: impl Fn(&Group) -> bool) {
        while let Some(group) = self.find(&is_chosen) {
            group.gone.cancelled().await;
        }
    }

    /// Kills the chosen groups, and waits until they are gone.
    pub(crate) async fn end(&self, is_chosen: impl Fn(&Group) -> bool) {
        while let Some(group) = self.find(&is_chosen) {
            self.kill(&is_chosen);
            group.gone.cancelled().await;
        }
    }

    fn find(&self, is_chosen: impl Fn(&Group) -> bool) -> Option<Arc<Group>> {
        self.0.lock().iter().find(|it| !it.gone.is_cancelled() && is_chosen(it)).cloned()
    }
}
