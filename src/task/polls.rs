//! Sees from outside of the user's runtime which code does not return to it: a step that computes, or waits for a lock,
//! without an `await`. Such code cannot be stopped, and keeps a thread from everything else.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use crate::mutex::Mutex;

/// Counts the beginnings and the ends of the polls of one future: odd while one is under way. That costs a poll some ten
/// nanoseconds; no clock is read.
#[derive(Debug, Default)]
struct PollCounter(AtomicU64);

/// What is being polled now; ends with it, also by a panic.
struct PollGuard<'a>(&'a PollCounter);

impl PollCounter {
    /// The one who polls is the only one who writes.
    fn count(&self) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    fn begin(&self) -> PollGuard<'_> {
        self.count();
        PollGuard(self)
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.0.count();
    }
}

/// The futures of one task.
#[derive(Debug, Default)]
pub(crate) struct Polls {
    seen: Mutex<Vec<Seen>>,
    /// Its state is being written.
    writing: AtomicBool,
}

/// One of them, as last looked at.
#[derive(Debug)]
struct Seen {
    turns: Weak<PollCounter>,
    at: u64,
    /// At so many looks in a row it was within the same poll.
    same: u32,
}

/// What a look at the futures of a task shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Look {
    /// At so many looks in a row, this one included, one of them has been within the same poll.
    pub(crate) within: u32,
    /// One of them was polled since the last look.
    pub(crate) moved: bool,
}

impl Polls {
    /// Has a future be looked at for as long as it lives.
    pub(crate) fn watch<F: Future>(&self, future: F) -> Watched<F> {
        let turns = Arc::<PollCounter>::default();
        let mut seen = self.seen.lock();
        // There may be very many between two looks.
        if seen.len() == seen.capacity() {
            seen.retain(|seen| seen.turns.strong_count() > 0);
        }
        if seen.is_empty() {
            // Most tasks have only their loop, and a vector would allocate for four.
            seen.reserve_exact(1);
        }
        seen.push(Seen { turns: Arc::downgrade(&turns), at: 0, same: 0 });
        drop(seen);
        Watched { turns, future: Box::pin(future) }
    }

    /// Writes the task's state, which takes long where the state is.
    pub(crate) fn writing<T>(&self, write: impl FnOnce() -> T) -> T {
        self.writing.store(true, Ordering::Relaxed);
        let written = write();
        self.writing.store(false, Ordering::Relaxed);
        written
    }

    /// Whether that is what it does now.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.load(Ordering::Relaxed)
    }

    /// To be called at regular intervals.
    pub(crate) fn look(&self) -> Look {
        let mut look = Look::default();
        self.seen.lock().retain_mut(|seen| {
            let Some(turns) = seen.turns.upgrade() else {
                look.moved = true;
                return false;
            };
            let at = turns.0.load(Ordering::Relaxed);
            let is_same = std::mem::replace(&mut seen.at, at) == at;
            look.moved |= !is_same;
            seen.same = match at % 2 {
                0 => 0,
                _ if is_same => seen.same.saturating_add(1),
                _ => 1,
            };
            look.within = look.within.max(seen.same);
            true
        });
        look
    }
}

/// See [`Polls::watch`].
pub(crate) struct Watched<F> {
    turns: Arc<PollCounter>,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for Watched<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self { turns, future } = &mut *self;
        let _turn = turns.begin();
        future.as_mut().poll(cx)
    }
}
