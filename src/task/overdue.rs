//! Commits that the control loop makes for a task loop that cannot run, because a step blocks its thread (Rule 19).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::commands::Permit;
use crate::messaging::ServingState;
use crate::mutex::Mutex;
use crate::rules::branch::{Header, Position};
use crate::rules::ids::Name;
use crate::rules::interface::Event;
use crate::rules::mode::Mode;
use crate::rules::time::Time;

/// A task loop may be this late with its commit. The control loop tries again after the same time.
const COMMIT_GRACE: Duration = Duration::from_millis(100);

/// The uncommitted states of a node's tasks, by the time at which they are overdue.
#[derive(Clone, Debug, Default)]
pub(super) struct Overdue(Arc<Mutex<Deadlines>>);

type Deadlines = BTreeMap<(Time, Name), (Mode, Weak<Mutex<Deposit>>)>;

#[derive(Debug, Default)]
enum Deposit {
    #[default]
    Empty,
    Waiting {
        deadline: Time,
        checkpoint: Box<(Header, Bytes, Arc<ServingState>)>,
    },
    Committed(Position, Time),
}

/// One task loop's access to [`Overdue`].
#[derive(Debug)]
pub(super) struct Depositor {
    overdue: Overdue,
    mode: Mode,
    deposit: Arc<Mutex<Deposit>>,
    /// The deadline that `overdue` knows, so that most steps take no lock that other tasks need.
    listed: Option<Time>,
}

impl Overdue {
    pub(super) fn depositor(&self, mode: Mode) -> Depositor {
        Depositor { overdue: self.clone(), mode, deposit: Arc::default(), listed: None }
    }

    /// Commits the overdue states. They take the task loops' channel, so a task's events stay in order.
    pub(super) fn commit(&self, now: Time, permit: Permit, events: &mpsc::Sender<Event>) {
        let mut deadlines = self.0.lock();
        while let Some(first) = deadlines.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, name), (mode, weak)) = first.remove_entry();
            let Some(deposit) = weak.upgrade() else { continue };
            let mut deposit = deposit.lock();
            let (header, state, serving_state) = match &*deposit {
                Deposit::Waiting { deadline, checkpoint } if *deadline <= now => &**checkpoint,
                _ => continue,
            };
            if now < permit.until.min(permit.fences.for_mode(mode))
                && let Ok(reserved) = events.try_reserve()
            {
                let (position, mut header, mut state) =
                    (header.position, header.clone(), state.clone());
                serving_state.attach_to(&mut header, &mut state);
                reserved.send(Event::Committed { header, state, is_forced: false });
                *deposit = Deposit::Committed(position, now);
            } else {
                deadlines.insert((now + COMMIT_GRACE, name), (mode, weak));
            }
        }
    }
}

impl Depositor {
    /// Lets the control loop commit a state, unless it is withdrawn soon after `due`. Withdraw the previous state first.
    pub(super) fn deposit(
        &mut self,
        checkpoint: &(Header, Bytes),
        serving_state: &Arc<ServingState>,
        due: Time,
        now: Time,
    ) {
        let deadline = due.max(now) + COMMIT_GRACE;
        *self.deposit.lock() = Deposit::Waiting {
            deadline,
            checkpoint: Box::new((
                checkpoint.0.clone(),
                checkpoint.1.clone(),
                Arc::clone(serving_state),
            )),
        };
        if self.listed.replace(deadline) != Some(deadline) {
            let key = (deadline, checkpoint.0.name.clone());
            self.overdue.0.lock().insert(key, (self.mode, Arc::downgrade(&self.deposit)));
        }
    }

    /// Takes the state back. Returns its position and the time, if the control loop has committed it.
    pub(super) fn withdraw(&self) -> Option<(Position, Time)> {
        match std::mem::take(&mut *self.deposit.lock()) {
            Deposit::Committed(position, at) => Some((position, at)),
            Deposit::Empty | Deposit::Waiting { .. } => None,
        }
    }
}

impl Drop for Depositor {
    /// No commit may follow the task's last event, even after a panic of its loop.
    fn drop(&mut self) {
        self.withdraw();
    }
}
