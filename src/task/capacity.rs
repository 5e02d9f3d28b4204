//! The slots of `max_running`. A task holds one while its step runs, and none while it waits.
//!
//! The machine admits tasks by counts that lag. This module enforces the limits, without a round
//! trip to the control loop.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use tokio::sync::Notify;

use super::undo_queue::UndoQueue;
use crate::mutex::Mutex;
use crate::rules::ids::Kind;

/// A limit whose slots are all taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// `NodeBuilder::max_running`.
    Node(usize),
    /// `Task::max_running`.
    Kind(usize),
}

/// Free slots go to waiting tasks in this order, and then first come, first served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// The run has made an attempt at a step.
    Begun,
    New,
}

type Ticket = (Rank, u64);

/// The slots of one node.
#[derive(Debug)]
pub(super) struct Capacity {
    state: Mutex<State>,
    /// A task is queued. Read without the lock at each step boundary.
    is_contended: AtomicBool,
    freed: Notify,
}

#[derive(Debug, Default)]
struct State {
    limit: usize,
    held: usize,
    queued: usize,
    kinds: Vec<OfKind>,
    tickets: u64,
    /// The idle counts may differ from those that the control loop has read.
    is_unread: bool,
    /// The control loop wants to be woken when a task becomes idle.
    is_watched: bool,
}

#[derive(Debug)]
struct OfKind {
    kind: Kind,
    limit: usize,
    held: usize,
    idle: usize,
    queue: BTreeMap<Ticket, Waker>,
    undos: Arc<UndoQueue>,
}

/// One task's use of the slots.
#[derive(Debug)]
pub(crate) struct SlotHandle {
    capacity: Arc<Capacity>,
    /// An index into [`State::kinds`].
    kind: usize,
    /// Locked before the capacity's state.
    status: Mutex<Status>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// The task has not asked for a slot yet.
    Starting,
    /// The task holds a slot as soon as its ticket has left the queue.
    Queued(Ticket),
    Holding,
    /// The task neither holds nor wants a slot.
    Idle,
    /// The task is of one of the library's kinds, or its loop has ended.
    Exempt,
}

impl Capacity {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        let state = Mutex::new(State { limit, ..State::default() });
        Arc::new(Self { state, is_contended: AtomicBool::new(false), freed: Notify::new() })
    }

    /// Returns the handle for a task that starts. A task that `waits` counts as idle from the start.
    pub(super) fn slot_handle(
        self: &Arc<Self>,
        kind: &Kind,
        limit: Option<usize>,
        waits: bool,
    ) -> SlotHandle {
        let mut state = self.state.lock();
        let index = state.kinds.iter().position(|of| of.kind == *kind).unwrap_or_else(|| {
            let (kind, limit) = (kind.clone(), limit.unwrap_or(usize::MAX));
            state.kinds.push(OfKind {
                kind,
                limit,
                held: 0,
                idle: 0,
                queue: BTreeMap::new(),
                undos: Arc::default(),
            });
            state.kinds.len() - 1
        });
        state.kinds[index].idle += usize::from(waits);
        state.is_unread = true;
        let status = Mutex::new(if waits { Status::Idle } else { Status::Starting });
        SlotHandle { capacity: Arc::clone(self), kind: index, status }
    }

    /// Returns the handle for a task that needs no slot.
    pub(super) fn exempt(self: &Arc<Self>) -> SlotHandle {
        SlotHandle { capacity: Arc::clone(self), kind: 0, status: Mutex::new(Status::Exempt) }
    }

    /// The number of idle tasks of each kind that has some; none if that is as at the last call.
    pub(super) fn take_idle(&self) -> Option<BTreeMap<Kind, usize>> {
        let mut state = self.state.lock();
        state.is_watched = false;
        let is_unread = std::mem::take(&mut state.is_unread);
        let idle = state.kinds.iter().filter(|of| of.idle > 0);
        is_unread.then(|| idle.map(|of| (of.kind.clone(), of.idle)).collect())
    }

    /// The number of tasks of a kind that are queued for a slot.
    pub(super) fn queued(&self, kind: &Kind) -> usize {
        self.state.lock().kinds.iter().find(|of| of.kind == *kind).map_or(0, |of| of.queue.len())
    }

    /// Completes when a task may have become idle since [`Capacity::take_idle`]. Cancel-safe.
    pub(super) async fn freed(&self) {
        let is_unread = {
            let mut state = self.state.lock();
            state.is_watched = true;
            state.is_unread
        };
        if !is_unread {
            self.freed.notified().await;
        }
    }

    /// Changes the state, and gives the slots that are free then to queued tasks.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let served: Vec<Waker> = std::iter::from_fn(|| state.serve_next()).collect();
        self.is_contended.store(state.queued > 0, Ordering::Relaxed);
        drop(state);
        served.into_iter().for_each(Waker::wake);
        result
    }
}

impl State {
    fn limit_reached(&self, kind: usize) -> Option<Limit> {
        let of = &self.kinds[kind];
        let of_kind = (of.held >= of.limit).then_some(Limit::Kind(of.limit));
        of_kind.or_else(|| (self.held >= self.limit).then_some(Limit::Node(self.limit)))
    }

    fn serve_next(&mut self) -> Option<Waker> {
        if self.queued == 0 || self.held >= self.limit {
            return None;
        }
        let open = self.kinds.iter().enumerate().filter(|(_, of)| of.held < of.limit);
        let (_, kind) =
            open.filter_map(|(kind, of)| Some((of.queue.keys().next()?, kind))).min()?;
        let (_, waker) = self.kinds[kind].queue.pop_first()?;
        self.queued -= 1;
        self.hold(kind);
        Some(waker)
    }

    fn hold(&mut self, kind: usize) -> Status {
        self.held += 1;
        self.kinds[kind].held += 1;
        Status::Holding
    }

    fn enqueue(&mut self, kind: usize, rank: Rank) -> Status {
        (self.tickets, self.queued) = (self.tickets + 1, self.queued + 1);
        let ticket = (rank, self.tickets);
        self.kinds[kind].queue.insert(ticket, Waker::noop().clone());
        Status::Queued(ticket)
    }

    /// Takes a task out of the count that its status stands for.
    fn remove(&mut self, kind: usize, status: Status) {
        let of = &mut self.kinds[kind];
        match status {
            Status::Queued(ticket) if of.queue.remove(&ticket).is_some() => self.queued -= 1,
            Status::Queued(_) | Status::Holding => {
                of.held -= 1;
                self.held -= 1;
            }
            Status::Idle => {
                of.idle -= 1;
                self.is_unread = true;
            }
            Status::Starting | Status::Exempt => {}
        }
    }
}

impl SlotHandle {
    /// Takes a free slot, or else queues the task. Returns whether the task holds a slot.
    pub(super) fn take(&self, rank: Rank) -> bool {
        let mut status = self.status.lock();
        match *status {
            Status::Holding | Status::Exempt => {}
            Status::Queued(ticket) => {
                if !self.capacity.state.lock().kinds[self.kind].queue.contains_key(&ticket) {
                    *status = Status::Holding;
                }
            }
            // Queued tasks get a slot as soon as it is free, so this overtakes none that could run.
            Status::Starting | Status::Idle => {
                self.shift(&mut status, |state| match state.limit_reached(self.kind) {
                    Some(_) => state.enqueue(self.kind, rank),
                    None => state.hold(self.kind),
                });
            }
        }
        !matches!(*status, Status::Queued(_))
    }

    /// Completes when the task is no longer queued. Dropping the future keeps the task's place.
    pub(super) async fn granted(&self) {
        poll_fn(|cx| {
            let mut status = self.status.lock();
            let Status::Queued(ticket) = *status else { return Poll::Ready(()) };
            if let Some(waker) = self.capacity.state.lock().kinds[self.kind].queue.get_mut(&ticket)
            {
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            *status = Status::Holding;
            Poll::Ready(())
        })
        .await;
    }

    /// Takes a slot over the limits, so that a step can end because its task must stop.
    pub(super) fn overdraw(&self) {
        self.shift(&mut self.status.lock(), |state| state.hold(self.kind));
    }

    /// The number of slots that the tasks of this kind can hold together.
    pub(crate) fn limit(&self) -> usize {
        let (Limit::Node(slots) | Limit::Kind(slots)) = self.tightest_limit();
        slots
    }

    pub(super) fn tightest_limit(&self) -> Limit {
        let state = self.capacity.state.lock();
        let of_kind = state.kinds.get(self.kind).filter(|of| of.limit < state.limit);
        of_kind.map_or(Limit::Node(state.limit), |of| Limit::Kind(of.limit))
    }

    /// Whether no slot is free for another task of this kind.
    pub(super) fn is_full(&self) -> bool {
        let state = self.capacity.state.lock();
        self.kind < state.kinds.len() && state.limit_reached(self.kind).is_some()
    }

    pub(super) fn undo_queue(&self) -> Option<Arc<UndoQueue>> {
        self.capacity.state.lock().kinds.get(self.kind).map(|of| Arc::clone(&of.undos))
    }

    /// Whether other tasks are queued for a slot.
    pub(crate) fn is_contended(&self) -> bool {
        self.capacity.is_contended.load(Ordering::Relaxed)
    }

    /// Between two steps: lets queued tasks that have begun go first.
    pub(super) fn take_turns(&self) {
        if !self.is_contended() {
            return;
        }
        let mut status = self.status.lock();
        if *status == Status::Holding {
            self.shift(&mut status, |state| state.enqueue(self.kind, Rank::Begun));
        }
    }

    /// The task waits, and needs no slot until it wakes.
    pub(super) fn release(&self) {
        let mut status = self.status.lock();
        if *status == Status::Idle {
            return;
        }
        self.shift(&mut status, |state| {
            state.kinds[self.kind].idle += 1;
            state.is_unread = true;
            if std::mem::take(&mut state.is_watched) {
                self.capacity.freed.notify_one();
            }
            Status::Idle
        });
    }

    /// The task's loop has ended.
    pub(super) fn leave(&self) {
        self.shift(&mut self.status.lock(), |_| Status::Exempt);
    }

    /// Whether the task is idle or holds a slot; none if neither is so.
    pub(super) fn is_idle(&self) -> Option<bool> {
        let status = *self.status.lock();
        matches!(status, Status::Idle | Status::Holding).then_some(status == Status::Idle)
    }

    /// The limit for which the task is queued.
    pub(super) fn queued_for(&self) -> Option<Limit> {
        let Status::Queued(ticket) = *self.status.lock() else { return None };
        let state = self.capacity.state.lock();
        state.kinds[self.kind].queue.get(&ticket).and_then(|_| state.limit_reached(self.kind))
    }

    fn shift(&self, status: &mut Status, to: impl FnOnce(&mut State) -> Status) {
        if *status != Status::Exempt {
            *status = self.capacity.change(|state| {
                state.remove(self.kind, *status);
                to(state)
            });
        }
    }
}

impl Drop for SlotHandle {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Decides from one sample a second whether a task mostly waits. Each change is a new version of
/// the task's claim, so a task that wakes for a moment keeps the mark.
#[derive(Debug, Default)]
pub(super) struct YieldHistory {
    reported: Option<bool>,
    /// Samples in a row in which the task held a slot.
    busy: u8,
}

impl YieldHistory {
    /// A task no longer counts as waiting after this many busy samples in a row.
    const BUSY: u8 = 5;

    /// Returns whether the task waits, if that is to be reported.
    pub(super) fn sample(&mut self, slot_handle: &SlotHandle) -> Option<bool> {
        let is_idle = slot_handle.is_idle()?;
        self.busy = if is_idle { 0 } else { self.busy.saturating_add(1) };
        let is_clear = is_idle || self.busy >= Self::BUSY;
        (is_clear && self.reported.replace(is_idle) != Some(is_idle)).then_some(is_idle)
    }
}
