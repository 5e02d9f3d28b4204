//! How much one node has on its way to a process on another one: who sends faster than that one takes has to wait.
//!
//! Messages to a process are numbered, and who sent them is told from time to time up to which they are out of its mailbox.
//! Each such word makes up for those before it that were lost, and who waits for long asks. (Cumulative acknowledgement and
//! a window, as TCP has; RFC 9293, 3.8.)

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::mutex::Mutex;
use crate::rules::ids::{Name, SessionId};

/// Messages of one node that are on their way to a process elsewhere or wait for it.
pub(super) const WINDOW: u64 = 256;
/// Of so many messages one is acknowledged.
const TOLD: u64 = WINDOW / 8;
/// What is taken in of one node at most: it can have forgotten what it sent long ago.
pub(super) const MOST: u64 = WINDOW * 4;
/// The bytes of large messages in a window, so that a stuck receiver leaves its node's memory to others.
const BYTES: usize = 32 << 20;
/// A sender that has waited this long for capacity asks the receiver for it.
const CAPACITY_QUERY_DELAY: Duration = Duration::from_millis(250);
/// A cast that is older than this when its link breaks has arrived long before.
const IN_FLIGHT_WINDOW: Duration = Duration::from_secs(30);
/// Fewer windows to one node than this are never looked through.
const FEW: usize = 1024;

/// A router's flow control: one window for each process elsewhere to which messages are sent.
pub(super) struct Windows {
    to: DashMap<SessionId, To, RandomState>,
    /// No window that was forgotten had higher numbers, nor had any of a router that was closed.
    forgotten: Arc<AtomicU64>,
}

/// Those to one node.
#[derive(Default)]
struct To {
    names: HashMap<Name, Arc<Window>>,
    /// Once there are so many, those that nobody has used lately are forgotten.
    many: usize,
}

impl Windows {
    pub(super) fn new(forgotten: Arc<AtomicU64>) -> Self {
        Self { to: DashMap::default(), forgotten }
    }

    pub(super) fn to(&self, session: &SessionId, name: &Name) -> Arc<Window> {
        if let Some(window) = self.known(session, name) {
            window.used.store(true, Ordering::Relaxed);
            return window;
        }
        let mut to = self.to.entry(session.clone()).or_default();
        if to.names.len() >= to.many.max(FEW) {
            to.names.retain(|_, window| {
                // Somebody may wait in it.
                let used =
                    window.used.swap(false, Ordering::Relaxed) || Arc::strong_count(window) > 1;
                if !used {
                    self.forget(window);
                }
                used
            });
            to.many = to.names.len() * 2;
        }
        let new = || Arc::new(Window::after(self.forgotten.load(Ordering::Relaxed)));
        to.names.entry(name.clone()).or_insert_with(new).clone()
    }

    /// So far messages are out of a mailbox.
    pub(super) fn taken(&self, session: &SessionId, name: &Name, upto: u64) {
        if let Some(window) = self.known(session, name) {
            // Who errs gives no more places than there are.
            let upto = upto.min(window.sent.load(Ordering::Relaxed));
            if window.taken.fetch_max(upto, Ordering::Relaxed) < upto {
                window.told.notify_waiters();
            }
        }
    }

    /// Nothing goes there now, or never again: whoever waits for a place finds out.
    pub(super) fn on_link_down(&self, session: &SessionId, is_gone: bool) {
        if let Some(to) = self.to.get(session) {
            to.names.values().for_each(|window| window.told.notify_waiters());
        }
        if is_gone && let Some((_, to)) = self.to.remove(session) {
            to.names.values().for_each(|window| self.forget(window));
        }
    }

    /// Returns each receiver on a node that has not acknowledged recent messages, with their number.
    /// No message is counted twice.
    pub(super) fn take_unacknowledged(&self, session: &SessionId) -> Vec<(Name, u64)> {
        let Some(to) = self.to.get(session) else { return Vec::new() };
        let unacknowledged = |(name, window): (&Name, &Arc<Window>)| {
            let recent = window
                .notes
                .lock()
                .recent
                .take()
                .filter(|it| it.last.elapsed() < IN_FLIGHT_WINDOW)?;
            let after = recent.after.max(window.taken.load(Ordering::Relaxed));
            let count = window.sent.load(Ordering::Relaxed).saturating_sub(after);
            (count > 0).then(|| (name.clone(), count))
        };
        let mut all: Vec<_> = to.names.iter().filter_map(unacknowledged).collect();
        all.sort_unstable();
        all
    }

    /// Nobody is reached any more.
    pub(super) fn close(&self) {
        self.to.retain(|_, to| {
            for window in to.names.values() {
                window.told.notify_waiters();
                self.forget(window);
            }
            false
        });
    }

    #[cfg(test)]
    pub(super) fn nodes(&self) -> usize {
        self.to.len()
    }

    fn known(&self, session: &SessionId, name: &Name) -> Option<Arc<Window>> {
        self.to.get(session)?.names.get(name).cloned()
    }

    fn forget(&self, window: &Window) {
        self.forgotten.fetch_max(window.sent.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// The messages to one process.
pub(super) struct Window {
    /// The number of the last one that was sent.
    sent: AtomicU64,
    /// All up to this one are out of the mailbox, or lost.
    taken: AtomicU64,
    told: Notify,
    /// One after the other.
    turn: Semaphore,
    used: AtomicBool,
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    /// When [`Window::try_place`] last said that it is time to ask.
    asked: Option<Instant>,
    recent: Option<Recent>,
    /// The number and the length of each large message that may still be in the mailbox.
    large: VecDeque<(u64, usize)>,
}

/// The messages since the last pause of [`IN_FLIGHT_WINDOW`].
struct Recent {
    /// The number before the first of them.
    after: u64,
    /// When the last one was sent.
    last: Instant,
}

impl Window {
    fn after(number: u64) -> Self {
        Self {
            sent: AtomicU64::new(number),
            taken: AtomicU64::new(number),
            told: Notify::new(),
            turn: Semaphore::new(1),
            used: AtomicBool::new(true),
            notes: Mutex::default(),
        }
    }

    /// The number of the next message, unless `most` are waiting or it would exceed [`BYTES`]. Then
    /// the number of the last one that was sent.
    fn place(&self, len: usize, most: u64) -> Result<u64, u64> {
        let Notes { recent, large, .. } = &mut *self.notes.lock();
        let (last, taken) = (self.sent.load(Ordering::Relaxed), self.taken.load(Ordering::Relaxed));
        large.drain(..large.partition_point(|(number, _)| *number <= taken));
        let is_too_long = || large.iter().map(|(_, len)| len).sum::<usize>() + len > BYTES;
        if last >= taken + most || (is_large(len) && is_too_long()) {
            return Err(last);
        }
        let (number, now) = (last + 1, Instant::now());
        self.sent.store(number, Ordering::Relaxed);
        large.extend(is_large(len).then_some((number, len)));
        let after =
            recent.take().filter(|it| now - it.last < IN_FLIGHT_WINDOW).map_or(last, |it| it.after);
        *recent = Some(Recent { after, last: now });
        Ok(number)
    }

    /// As [`Window::place`], but the error has that number only if it is time to ask.
    pub(super) fn try_place(&self, len: usize, most: u64) -> Result<u64, Option<u64>> {
        self.place(len, most).map_err(|last| {
            let asked = &mut self.notes.lock().asked;
            let is_due = asked.is_none_or(|at| at.elapsed() >= CAPACITY_QUERY_DELAY);
            is_due.then(|| *asked = Some(Instant::now())).map(|()| last)
        })
    }

    /// Waits until those have a place that wanted one before. Cancel-safe.
    pub(super) async fn turn(&self) -> SendTurn<'_> {
        // It is never closed.
        SendTurn { window: self, _permit: self.turn.acquire().await.ok() }
    }
}

/// The next place is for whoever has this.
pub(super) struct SendTurn<'a> {
    window: &'a Window,
    _permit: Option<SemaphorePermit<'a>>,
}

impl SendTurn<'_> {
    /// The number of the message that has the next place. If there is none for long, the number of the last one that was
    /// sent: it is time to ask. Cancel-safe: a number that is not used is one that was lost.
    pub(super) async fn place(
        &self,
        len: usize,
        may_wait: impl FnOnce() -> bool,
    ) -> Result<u64, u64> {
        let mut told = pin!(self.window.told.notified());
        // What is said from here on is not missed.
        told.as_mut().enable();
        let placed = self.window.place(len, WINDOW);
        if placed.is_ok() || !may_wait() {
            return placed;
        }
        // Told of something else, as of the link's end, it asks as well.
        let _ = timeout(CAPACITY_QUERY_DELAY, told).await;
        self.window.place(len, WINDOW)
    }
}

/// Whether a message counts against [`BYTES`]. A window of smaller ones cannot exceed that.
pub(super) const fn is_large(len: usize) -> bool {
    len > BYTES / MOST as usize
}

/// Whether who sent it is told that it is taken out.
pub(super) const fn is_told(number: u64, len: usize) -> bool {
    number.is_multiple_of(TOLD) || is_large(len)
}

/// What waits in a mailbox, by the node that it came from.
#[derive(Default)]
pub(super) struct Waiting(Mutex<HashMap<SessionId, Held>>);

struct Held {
    messages: u64,
    /// The last one that was taken out, or the one before the first.
    taken: u64,
}

impl Waiting {
    /// A message has come; false if its sender has far too many there.
    pub(super) fn came(&self, from: &SessionId, number: u64) -> bool {
        let mut waiting = self.0.lock();
        let held = Held { messages: 0, taken: number.saturating_sub(1) };
        let held = waiting.entry(from.clone()).or_insert(held);
        let has_capacity = held.messages < MOST;
        held.messages += u64::from(has_capacity);
        has_capacity
    }

    /// It is out of the mailbox.
    pub(super) fn went(&self, from: &SessionId, number: u64) {
        if let Entry::Occupied(mut held) = self.0.lock().entry(from.clone()) {
            let Held { messages, taken } = held.get_mut();
            (*messages, *taken) = (messages.saturating_sub(1), number);
            if *messages == 0 {
                held.remove();
            }
        }
    }

    /// Up to which message all are out, of those that were sent up to one: it has come, or it is lost.
    pub(super) fn taken(&self, from: &SessionId, sent: u64) -> u64 {
        self.0.lock().get(from).map_or(sent, |held| held.taken)
    }
}
