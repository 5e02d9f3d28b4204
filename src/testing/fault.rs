//! The faults, and what each does to the bench.

use std::time::Duration;

use super::harness::{Build, Harness, Timed};
use super::probe::Held;
use crate::inspect::words::count;
use crate::rules::ids::Name;
use crate::rules::timing::Timing;

/// An old copy runs or stalls this long beside the new copy.
const OVERLAP_TIME: Duration = Duration::from_secs(60);

/// Something that happens to tasks in production. Each new node builds the task's value again, and
/// decodes its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The node drains. The step may finish within the drain budget, and then the task moves.
    Handover,
    /// The step is dropped at its `await`, and another node repeats it.
    DroppedStep,
    /// The node crashes, and this many checkpoints are lost with it. A crash can lose the
    /// checkpoints of the last second, or of one second for each MiB of state, but none from before
    /// a forced checkpoint. With [lazy encoding](crate::Task::lazy_encoding), that time counts back
    /// from the start of the present step.
    Crash(usize),
    /// An effect happens, but its call returns an error.
    LostAnswer,
    /// In a network partition, a second copy starts from the last checkpoint. Both copies run for
    /// a minute, and then the first copy stops. Callers reach only the second copy.
    SecondCopy,
    /// The process is suspended, and a second copy starts. After a minute, the first copy finishes
    /// its step.
    StalledCopy,
    /// All tasks are handed over to the [new build](super::Trial::then_deploy).
    Deploy,
    /// Like `Deploy`, but the step is dropped, and the new build repeats it.
    DeployInStep,
    /// Like `Deploy`, but the tasks return to the old build after this many checkpoints.
    Rollback(usize),
    /// The trial's task is cancelled, and its present steps may finish. Like the next two faults,
    /// this is tried only if the undisturbed run has a step with an [undo](crate::flow::Call::undo).
    Cancel,
    /// Like `Cancel`, but the present steps are dropped.
    CancelInStep,
    /// A step or an item of a flow fails for good, before or after its work. Unless the run still
    /// finishes, or undoes its work by itself, it is then cancelled.
    FailedStep,
}

impl Fault {
    pub(super) const fn is_deploy(self) -> bool {
        matches!(self, Self::Deploy | Self::DeployInStep | Self::Rollback(_))
    }

    pub(super) const fn causes_undo(self) -> bool {
        matches!(self, Self::Cancel | Self::CancelInStep | Self::FailedStep)
    }
}

impl Harness {
    pub(super) fn strike(&mut self, fault: Fault, Held { task, place, release }: Held) {
        let text = match fault {
            Fault::Handover => "the node drains".to_owned(),
            Fault::DroppedStep => "the step is dropped".to_owned(),
            Fault::Crash(0) => "the node crashes".to_owned(),
            Fault::Crash(lost) => {
                format!("the node crashes and loses {}", count(lost, "checkpoint", "checkpoints"))
            }
            Fault::LostAnswer | Fault::FailedStep => return,
            Fault::Cancel => "the run is cancelled".to_owned(),
            Fault::CancelInStep => "the run is cancelled and the step is dropped".to_owned(),
            Fault::SecondCopy => "a partition starts a second copy".to_owned(),
            Fault::StalledCopy => "the process stalls for a minute".to_owned(),
            Fault::Deploy | Fault::Rollback(_) => "the new build is deployed".to_owned(),
            Fault::DeployInStep => "the new build is deployed and the step is dropped".to_owned(),
        };
        self.probe.lock().tell_fault(format!("{text}, with {task} {place}"));
        match fault {
            Fault::Handover => self.hand_over(&task),
            Fault::Crash(lost) => self.crash(&task, lost),
            Fault::DroppedStep | Fault::DeployInStep => {
                if fault == Fault::DeployInStep {
                    self.deploy(Build::New);
                }
                self.drop_step(&task, release);
            }
            Fault::SecondCopy | Fault::StalledCopy => {
                self.duplicate(&task);
                let stalled = (fault == Fault::StalledCopy).then_some(release);
                self.schedule(OVERLAP_TIME, Timed::StopOldCopy(task, stalled));
            }
            Fault::Deploy => self.deploy(Build::New),
            Fault::Rollback(after) => {
                self.until_rollback = Some(after);
                self.deploy(Build::New);
            }
            // A run that has ended refuses the cancel.
            Fault::Cancel => {
                _ = self.cancel_within(&self.setup.root.name.clone(), Timing::default().stop_grace);
            }
            Fault::CancelInStep => {
                _ = self.cancel_within(&self.setup.root.name.clone(), Duration::ZERO);
                if self.tasks[&task].is_cancelled {
                    self.drop_step(&task, release);
                }
            }
            Fault::LostAnswer | Fault::FailedStep => {}
        }
    }

    pub(super) fn deploy(&mut self, build: Build) {
        self.build = build;
        for task in self.tasks.keys().cloned().collect::<Vec<Name>>() {
            self.hand_over(&task);
        }
    }
}
