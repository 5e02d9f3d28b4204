//! The way in which one loop of a task takes its messages.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep_until};

use super::mailbox::{Mailbox, Open, Review, Shortcut};
use super::request::Request;
use super::router::Router;
use super::serving_state::{ServingState, ServingStateOwner};
use crate::mutex::Mutex;
use crate::rules::branch::Wait;

/// The longest wait of a message for a commit that its predecessor has delayed.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(1);

/// The ways in which a wait for a message may end without one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Until {
    pub(crate) deadline: Option<Instant>,
    /// The task has work in memory, and so is never idle.
    pub(crate) is_busy: bool,
}

/// The mailbox and the serving state of a running task.
pub(crate) struct Inbox {
    router: Arc<Router>,
    serving_state: Arc<ServingState>,
    /// Empty until the task first looks for a message: most tasks never do.
    mailbox: OnceLock<Mailbox>,
    /// Concurrent readers are served in order.
    turn: tokio::sync::Mutex<()>,
    /// The present step has looked for a message.
    was_read: AtomicBool,
    has_left: AtomicBool,
    /// The task waits to move, and gets no new messages meanwhile.
    is_held: AtomicBool,
    /// It gets those that have arrived after all, because an open request may depend on them.
    is_reopened: AtomicBool,
    /// None unless the task may become a row when it is idle.
    idleness: Mutex<Option<Box<Idleness>>>,
}

struct Idleness {
    after: Duration,
    /// When the task is idle, unless a message comes first.
    at: Instant,
    /// The present step was told that the task is idle.
    is_reported: bool,
    /// The deadline of the wait that has reported it.
    wakes_at: Option<Instant>,
}

impl Inbox {
    pub(crate) fn new(router: Arc<Router>, owner: ServingStateOwner) -> Self {
        Self {
            serving_state: ServingState::new(owner, router.context()),
            router,
            mailbox: OnceLock::new(),
            turn: tokio::sync::Mutex::new(()),
            was_read: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
            is_reopened: AtomicBool::new(false),
            idleness: Mutex::new(None),
        }
    }

    pub(crate) const fn serving_state(&self) -> &Arc<ServingState> {
        &self.serving_state
    }

    /// Lets subscribers read the task's events. Call it once the loop has the task's checkpoint.
    pub(crate) fn open_serving_state(&self) {
        self.router.open_serving_state(&self.serving_state);
    }

    /// The next message, where one is there and nobody else waits for it.
    pub(crate) fn try_receive<M>(&self, open: Open<M>) -> Option<Request<M>> {
        self.take_in_turn(open, false)
    }

    /// Like [`Inbox::try_receive`], but a failure concerns the call as after [`Inbox::receive`].
    pub(crate) fn receive_waiting<M>(&self, open: Open<M>) -> Option<Request<M>> {
        self.take_in_turn(open, true)
    }

    fn take_in_turn<M>(&self, open: Open<M>, is_awaited: bool) -> Option<Request<M>> {
        self.was_read.store(true, Ordering::Relaxed);
        let _turn = self.turn.try_lock().ok()?;
        self.serving_state.park_current();
        self.take(open, is_awaited)
    }

    /// Returns the next message. Concurrent callers are served in order. None if the step is to
    /// end: answers wait for its state, the task is idle, or the deadline has come. Cancel-safe.
    pub(crate) async fn receive<M>(&self, open: Open<M>, until: Until) -> Option<Request<M>> {
        self.was_read.store(true, Ordering::Relaxed);
        let _turn = self.turn.lock().await;
        self.serving_state.park_current();
        if self.serving_state.has_delayed_commit() {
            Box::pin(sleep_until(Instant::now() + COMMIT_TIMEOUT)).await;
        }
        loop {
            let (arrival, change) =
                (self.mailbox().map(Mailbox::arrival), self.serving_state.change());
            if self.serving_state.ends_step(false)
                || until.deadline.is_some_and(|at| at <= Instant::now())
            {
                return None;
            }
            if let Some(request) = self.take(open, true) {
                return Some(request);
            }
            if self.serving_state.ends_step(true) || self.next_suspect().is_some() {
                return None;
            }
            let idle_at =
                self.idleness.lock().as_ref().filter(|it| !it.is_reported).map(|it| it.at);
            // No message would end a short sleep.
            let is_long = |at: Instant| until.deadline.is_none_or(|end| end >= at + Wait::LONG);
            let idle_at = idle_at.filter(|at| !until.is_busy && is_long(*at));
            // Boxed, so that the wait of other tasks stays small.
            let timer = idle_at.or(until.deadline).map(|at| Box::pin(sleep_until(at)));
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(arrival) => {}
                () = change => {}
                Some(()) = OptionFuture::from(timer) => {
                    if let Some(it) = self.idleness.lock().as_mut().filter(|_| idle_at.is_some()) {
                        (it.is_reported, it.wakes_at) = (true, until.deadline);
                    }
                    return None;
                }
            }
        }
    }

    /// Returns the next message for a task that waits to move, if its open requests may need one.
    pub(crate) fn receive_while_leaving<M>(&self, open: Open<M>) -> Option<Request<M>> {
        self.is_reopened.load(Ordering::Relaxed).then(|| self.receive_waiting(open))?
    }

    /// Says whether a task that waits to move gets new messages in its next step.
    pub(crate) fn serve_while_leaving(&self, serves: bool) {
        self.is_held.store(!serves, Ordering::Relaxed);
        self.is_reopened.store(serves, Ordering::Relaxed);
    }

    fn take<M>(&self, open: Open<M>, is_awaited: bool) -> Option<Request<M>> {
        if self.is_held.load(Ordering::Relaxed) {
            return None;
        }
        loop {
            let review = Review {
                may_be_newer: &|sender| self.router.context().may_have_newer_build(sender),
                begin: &|mailbox| self.router.begin_review(mailbox),
            };
            let (message, reply) = self.mailbox()?.take(open, Some(&review))?;
            self.idleness.lock().iter_mut().for_each(|it| it.restart());
            let Some(reply) = reply else {
                self.serving_state.admit_cast();
                return Some(Request::cast(message));
            };
            if let Some(caller) = self.serving_state.admit(reply, is_awaited) {
                return Some(Request::call(message, Arc::clone(&self.serving_state), caller));
            }
        }
    }

    /// Resets [`Inbox::was_read`] and [`Inbox::idle_sleep`].
    pub(crate) fn begin_step(&self) {
        self.was_read.store(false, Ordering::Relaxed);
        self.idleness.lock().iter_mut().filter(|it| it.is_reported).for_each(|it| it.restart());
    }

    /// Whether the present or last step has looked for a message.
    pub(crate) fn was_read(&self) -> bool {
        self.was_read.load(Ordering::Relaxed)
    }

    /// Makes the task idle whenever it has had no message for `after`, or at the start for `first`.
    pub(crate) fn idle_after(&self, after: Duration, first: Duration) {
        let idleness =
            Idleness { after, at: Instant::now() + first, is_reported: false, wakes_at: None };
        *self.idleness.lock() = Some(Box::new(idleness));
    }

    /// If the last step has ended because the task is idle: how long it may sleep without a message.
    pub(crate) fn idle_sleep(&self) -> Option<Duration> {
        let wakes_at = self.idleness.lock().as_ref().filter(|it| it.is_reported)?.wakes_at;
        let length =
            wakes_at.map_or(Wait::ENDLESS, |at| at.saturating_duration_since(Instant::now()));
        (length >= Wait::LONG).then_some(length)
    }

    /// The time until the task is idle. None without [`Inbox::idle_after`].
    pub(crate) fn idle_in(&self) -> Option<Duration> {
        self.idleness.lock().as_ref().map(|it| it.at.saturating_duration_since(Instant::now()))
    }

    /// Accepts messages from now on.
    pub(crate) fn listen(&self) {
        self.mailbox();
    }

    /// Accepts an actor's messages from now on. Reads go to `shortcut`, and suspect calls wait to be admitted.
    pub(crate) fn screen(&self, shortcut: Shortcut) {
        self.mailbox().inspect(|mailbox| mailbox.screen(shortcut));
    }

    /// The key of the next call, if that waits for [`Inbox::admit_suspect`].
    pub(crate) fn next_suspect(&self) -> Option<u128> {
        self.mailbox.get().filter(|_| !self.is_held.load(Ordering::Relaxed))?.next_suspect()
    }

    /// Lets the suspect calls with this key pass, and no others.
    pub(crate) fn admit_suspect(&self, key: Option<u128>) {
        self.mailbox.get().inspect(|mailbox| mailbox.admit_suspect(key));
    }

    /// See `Context::suspects_turn`.
    pub(crate) fn suspects_turn(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.router.context().suspects_turn)
    }

    /// Completes once a message waits, or an answer waits for a step. Cancel-safe.
    pub(crate) async fn needs_step(&self) {
        loop {
            let (arrival, change) =
                (self.mailbox().map(Mailbox::arrival), self.serving_state.change());
            if !self.is_empty() || self.serving_state.waits_for_step() {
                return;
            }
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(arrival) => {}
                () = change => {}
            }
        }
    }

    /// The number of waiting messages. The task accepts messages from now on.
    pub(crate) fn waiting(&self) -> usize {
        self.mailbox().map_or(0, Mailbox::len)
    }

    /// Whether no message waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.has_left.load(Ordering::Acquire) || self.mailbox.get().is_none_or(Mailbox::is_empty)
    }

    /// None once the task takes no more messages here.
    fn mailbox(&self) -> Option<&Mailbox> {
        let attend = || self.router.attend(self.serving_state.name());
        (!self.has_left.load(Ordering::Acquire)).then(|| self.mailbox.get_or_init(attend))
    }

    /// The task takes no more messages here. Calls that wait go back to their callers.
    pub(crate) fn leave(&self) {
        if !self.has_left.swap(true, Ordering::AcqRel)
            && let Some(mailbox) = self.mailbox.get()
        {
            self.router.leave(mailbox);
        }
    }

    /// The task's loop has ended.
    pub(crate) fn close(&self) {
        self.leave();
        if self.serving_state.close() {
            self.router.close_serving_state(&self.serving_state);
        }
    }
}

impl Idleness {
    fn restart(&mut self) {
        (self.at, self.is_reported) = (Instant::now() + self.after, false);
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.close();
    }
}
