//! Keeps planned stops back while a protected step runs, and hurries the cancel of a step with a child process.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Runner;
use crate::rules::ids::Name;
use crate::rules::interface::Stop;
use crate::rules::lease::Epoch;
use crate::task::protection::Protected;

/// A step that polls `Cx::stopping` notices a cancel within this time.
const PROCESS_GRACE: Duration = Duration::from_millis(500);

/// The runner's record of a task that may have protected steps.
#[derive(Debug, Default)]
pub(super) struct Watched {
    /// The step that was last reported.
    step: Option<Protected>,
    /// The stop that follows that step.
    stop: Option<Stop>,
}

/// The protection of a task's step has begun, changed or ended.
#[derive(Debug)]
pub(crate) struct ProtectionChange {
    pub(crate) name: Name,
    pub(crate) epoch: Epoch,
    pub(crate) step: Option<Protected>,
}

impl Runner {
    /// Like [`Runner::stop`], but waits for a protected step. Returns whether it does: the stop then takes effect in a
    /// later call of [`Runner::review_protections`].
    pub(crate) fn stop_after_step(&mut self, name: &Name, how: Stop) -> bool {
        if let Some(entry) = self.tasks.get_mut(name).filter(|it| !it.is_over())
            && let Some(watched) = &mut entry.watched
            && entry.shared.wind_down_if_protected()
        {
            watched.stop = Some(how);
            return true;
        }
        self.halt(name, how, false);
        false
    }

    /// Tells a loop that its stop is a cancel. Call it before [`Runner::stop`], which ends a wait in `Cx::leaving`.
    pub(crate) fn note_cancel(&self, name: &Name) {
        let Some(entry) = self.tasks.get(name).filter(|it| !it.shared.is_undoing()) else { return };
        entry.commands.send_modify(|commands| commands.is_cancelled = true);
        // A child process would work on for the whole grace. A step that waits in `Cx::leaving` ends its child by itself.
        if !entry.shared.processes.is_empty() && !entry.shared.account.lock().awaits_leaving() {
            self.halt(name, Stop::AtStepEnd { grace: PROCESS_GRACE }, true);
        }
    }

    /// Carries out the stops whose steps have ended. Returns what has changed, and whether any stop still waits.
    /// Passes over all tasks.
    pub(crate) fn review_protections(&mut self) -> (Vec<ProtectionChange>, bool) {
        let (mut changes, mut due, mut waits) = (Vec::new(), Vec::new(), false);
        for (name, entry) in &mut self.tasks {
            let Some(watched) = &mut entry.watched else { continue };
            let step = entry.shared.protected().filter(|_| !entry.over.load(Ordering::Acquire));
            if std::mem::replace(&mut watched.step, step) != step {
                let epoch = entry.commands.borrow().lease.epoch;
                changes.push(ProtectionChange { name: name.clone(), epoch, step });
            }
            due.extend(watched.stop.take_if(|_| step.is_none()).map(|how| (name.clone(), how)));
            waits |= watched.stop.is_some();
        }
        due.into_iter().for_each(|(name, how)| self.halt(&name, how, false));
        (changes, waits)
    }

    /// The protection of one task, whether or not it has changed.
    pub(crate) fn report_protection(&mut self, name: &Name) -> Option<ProtectionChange> {
        let entry = self.tasks.get_mut(name)?;
        let step = entry.shared.protected();
        let epoch = entry.commands.borrow().lease.epoch;
        entry.watched.as_mut()?.step = step;
        Some(ProtectionChange { name: name.clone(), epoch, step })
    }

    /// The steps for which a planned stop would wait.
    pub(crate) fn protected_steps(&self) -> impl Iterator<Item = (&Name, Protected)> {
        let watched = self.tasks.iter().filter(|(_, it)| it.watched.is_some() && !it.is_over());
        watched.filter_map(|(name, entry)| Some((name, entry.shared.protected()?)))
    }

    /// Whether the stop of a task has interrupted a protected step.
    pub(crate) fn has_cut_protected_step(&self, name: &Name) -> bool {
        self.tasks.get(name).is_some_and(|it| it.shared.account.lock().protections.lost.is_some())
    }
}
