//! The transfer slots of a node, and the tasks that wait for one (Rule 18).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::window::TransferWindow;

/// A reserved slot is freed if its task has not stopped within this time. A step that is slow to
/// end must not keep other tasks from leaving.
const RESERVATION_TTL: Duration = Duration::from_millis(10);

/// A slot waits at most this long for an store, which may hang.
const STORE_TIMEOUT: Duration = Duration::from_millis(50);

/// The cost to a task of waiting for a slot. Slots are reserved in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The task may begin no further step, so the wait is part of its gap.
    Stalled,
    /// The task works on or sleeps meanwhile.
    Unhurried,
}

/// A task takes a slot when it stops; the control loop frees the slot when the transfer is decided.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    state: Arc<Mutex<State>>,
    /// Where reservations expire.
    runtime: Handle,
}

/// A place in the queue: by urgency, then first come, first served.
type Ticket = (Urgency, u64);

#[derive(Debug)]
struct State {
    window: TransferWindow,
    /// Slots in the window whose tasks have not stopped yet.
    reserved: BTreeMap<Name, Ticket>,
    queue: BTreeMap<Ticket, Waiter>,
    tickets: u64,
}

#[derive(Debug)]
struct Waiter {
    name: Name,
    len: usize,
    wake: oneshot::Sender<()>,
}

/// Leaves the queue when it is dropped.
struct Queued<'a>(&'a Slots, Ticket);

impl Slots {
    pub(crate) fn new(slots: usize, runtime: Handle) -> Self {
        let state = State {
            window: TransferWindow::new(slots),
            reserved: BTreeMap::new(),
            queue: BTreeMap::new(),
            tickets: 0,
        };
        Self { state: Arc::new(Mutex::new(state)), runtime }
    }

    /// Takes the task's reserved slot, or a free one, for a state of `len` bytes.
    pub(crate) fn try_take(&self, name: &Name, len: usize) -> bool {
        self.change(|state| {
            state.reserved.remove(name);
            // A step that waits does not know the size of its state, so its reservation may have
            // been too small. The window is checked again.
            let takes = state.window.admits(name);
            match takes {
                true => state.window.charge(name, len),
                false => state.window.free(name),
            }
            takes
        })
    }

    /// Waits until a slot is reserved for the task's next [`Slots::try_take`]. Cancel-safe.
    pub(crate) async fn reserve(&self, name: &Name, len: usize, urgency: Urgency) {
        let (wake, woken) = oneshot::channel();
        let _queued = self.change(|state| {
            state.tickets += 1;
            let ticket = (urgency, state.tickets);
            state.queue.insert(ticket, Waiter { name: name.clone(), len, wake });
            Queued(self, ticket)
        });
        // The sender is dropped unused only when this future is.
        let _ = woken.await;
    }

    /// Turns the task's slot, if it has one, back into a reservation, which expires.
    pub(crate) fn lend(&self, name: &Name) {
        let mut state = self.state.lock();
        if state.window.contains(name) {
            state.tickets += 1;
            let ticket = (Urgency::Stalled, state.tickets);
            state.reserved.insert(name.clone(), ticket);
            self.runtime.spawn(self.clone().expire(name.clone(), ticket));
        }
    }

    /// Corrects the size of the task's slot, if it has one. Eight light transfers share a slot.
    pub(crate) fn resize(&self, name: &Name, len: usize, is_light: bool) {
        self.change(|state| match (state.window.contains(name), is_light) {
            (false, _) => {}
            (true, false) => state.window.charge(name, len),
            (true, true) => state.window.charge_lightly(name, len),
        });
    }

    pub(crate) fn widen(&self) {
        self.change(|state| state.window.widen());
    }

    pub(crate) fn free(&self, name: &Name) {
        self.change(|state| {
            state.reserved.remove(name);
            state.window.free(name);
        });
    }

    /// Frees the task's slot once the store has `answered`.
    pub(crate) fn free_after(&self, name: &Name, answered: impl Future + Send + 'static) {
        let (slots, name) = (self.clone(), name.clone());
        self.runtime.spawn(async move {
            drop(timeout(STORE_TIMEOUT, answered).await);
            slots.free(&name);
        });
    }

    pub(crate) fn free_all(&self) {
        self.change(|state| {
            state.reserved.clear();
            state.window.clear();
        });
    }

    /// Changes the state, and reserves what is free then for the tasks that wait.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let served: Vec<_> = std::iter::from_fn(|| state.serve_next()).collect();
        drop(state);
        for (ticket, Waiter { name, wake, .. }) in served {
            // If the task has stopped waiting, its reservation expires.
            let _ = wake.send(());
            self.runtime.spawn(self.clone().expire(name, ticket));
        }
        result
    }

    async fn expire(self, name: Name, ticket: Ticket) {
        sleep(RESERVATION_TTL).await;
        self.change(|state| {
            if state.reserved.get(&name) == Some(&ticket) {
                state.reserved.remove(&name);
                state.window.free(&name);
            }
        });
    }
}

impl State {
    /// Reserves a slot for the first task in the queue, if one is free.
    fn serve_next(&mut self) -> Option<(Ticket, Waiter)> {
        let (_, first) = self.queue.first_key_value()?;
        if !self.window.admits(&first.name) {
            return None;
        }
        let (ticket, waiter) = self.queue.pop_first()?;
        self.window.charge(&waiter.name, waiter.len);
        self.reserved.insert(waiter.name.clone(), ticket);
        Some((ticket, waiter))
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.state.lock().queue.remove(&self.1);
    }
}
