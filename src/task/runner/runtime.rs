//! Watches the user's runtime: for code that blocks it, and for its shutdown.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::Runner;
use crate::rules::ids::Name;
use crate::rules::interface::Event;
use crate::rules::lease::Epoch;
use crate::task::commands::Halt;

/// Code of a task that does not return to its runtime.
#[derive(Debug)]
pub(crate) struct Blocking {
    pub(crate) name: Name,
    pub(crate) epoch: Epoch,
    /// For how many looks it has not.
    pub(crate) looks: u32,
    /// It was to have stopped by now.
    pub(crate) overdue: bool,
    /// It is the task's state that is being written.
    pub(crate) writes: bool,
}

impl Runner {
    /// Completes when the user's runtime has been shut down, and all tasks with it.
    pub(crate) async fn lost(&self) {
        self.pulse.lost().await;
    }

    /// Which code does not return to the user's runtime, and at how many looks in a row nothing has run there. To be called
    /// at regular intervals, on another thread: time that this process has stood still does not count.
    pub(crate) fn look(&mut self) -> (Vec<Blocking>, u32) {
        // A simulation has no other thread.
        if self.config.inline {
            return (Vec::new(), 0);
        }
        let (now, mut beats, mut blocking) = (self.config.clock.boot(), self.pulse.beats(), vec![]);
        for (name, entry) in &self.tasks {
            let look = entry.shared.polls.look();
            beats |= look.moved;
            // It may have begun just before the last one.
            if look.within > 1 {
                let is_protected = entry.shared.protected().is_some();
                let commands = entry.commands.borrow();
                blocking.push(Blocking {
                    name: name.clone(),
                    epoch: commands.lease.epoch,
                    looks: look.within - 1,
                    overdue: matches!(commands.halt, Some(Halt::By(at)) if now >= at)
                        && !is_protected,
                    writes: entry.shared.polls.is_writing(),
                });
            }
        }
        self.still = if beats { 0 } else { self.still.saturating_add(1) };
        (blocking, self.still)
    }

    /// The user's runtime has dropped every task: their last events are sent for them, once what can
    /// still run of them, closures, has returned. To be called on another runtime.
    pub(crate) fn reap(&mut self) {
        let grace = self.config.closure_grace;
        for (name, entry) in std::mem::take(&mut self.tasks) {
            if entry.told.load(Ordering::Acquire) {
                continue;
            }
            let events = self.events.clone();
            tokio::spawn(async move {
                let epoch = entry.commands.borrow().lease.epoch;
                let mut stopped = pin!(entry.cancel());
                if timeout(grace, &mut stopped).await.is_err() {
                    let _ = events.send(Event::Unstoppable { name: name.clone(), epoch }).await;
                    stopped.await;
                }
                let stopped = Event::Stopped {
                    name,
                    epoch,
                    final_checkpoint: None,
                    lost_work: Some(Duration::ZERO),
                };
                let _ = events.send(stopped).await;
            });
        }
        self.slots.free_all();
    }
}
