//! Reports the waits of a task that has a crash against it, so that another crash during a wait does not count (Rule 28).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, OptionFuture};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::idle::Woken;
use super::suspicion::Suspicion;
use crate::rules::backoff::Backoff;
use crate::rules::interface::Event;
use crate::task::cx::Shared;

/// Shorter waits are not reported: each report is a new version of the task's claim.
pub(super) const MIN_REPORTED_WAIT: Duration = Duration::from_secs(1);

/// The first wait after a start is reported sooner, because the next crash may be near.
const REPORT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), MIN_REPORTED_WAIT);

/// A task leaves its wait after this time, even if no replica or store has answered.
const WAKE_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) struct Waits {
    shared: Arc<Shared>,
    events: mpsc::Sender<Event>,
    /// How long a step must be idle to be reported.
    threshold: Duration,
    /// A wait was reported, and its end was not.
    is_resting: bool,
    /// Set if the store counts crashes against the task.
    store: Option<Suspicion>,
}

impl Waits {
    pub(super) fn new(shared: Arc<Shared>, events: mpsc::Sender<Event>) -> Box<Self> {
        Box::new(Self {
            shared,
            events,
            threshold: REPORT_BACKOFF.first(),
            is_resting: false,
            store: None,
        })
    }

    /// Reports the waits to the store too, until the task is cleared there.
    pub(super) fn report_to(&mut self, store: Suspicion) {
        self.store = Some(store);
    }

    pub(super) const fn is_resting(&self) -> bool {
        self.is_resting
    }

    /// Reports that the task waits.
    pub(super) async fn begin(&mut self) {
        (self.is_resting, self.threshold) = (true, MIN_REPORTED_WAIT);
        self.store.take_if(|it| it.is_cleared());
        self.store.iter_mut().for_each(Suspicion::report_wait);
        self.report(true).await;
    }

    /// Reports that the task wakes, and returns once a replica and the store know.
    pub(super) async fn end(&mut self) {
        if let Some(store) = self.store.as_mut().filter(|it| !it.is_cleared()) {
            store.take_turn(Duration::ZERO).await;
        }
        let mut commands = self.shared.commands.clone();
        let before = commands.borrow().wakes;
        let stored = OptionFuture::from(self.store.as_ref().map(Suspicion::report_work));
        self.report(false).await;
        let known = async {
            stored.await;
            drop(commands.wait_for(|commands| commands.wakes != before).await);
        };
        let _ = timeout(WAKE_TIMEOUT, known).await;
        self.is_resting = false;
    }

    /// Whether the task still has a crash against it, as of the last wake.
    pub(super) fn is_needed(&self) -> bool {
        let is_blamed = self.shared.commands.borrow().is_blamed;
        is_blamed || self.store.as_ref().is_some_and(|it| !it.is_cleared())
    }

    async fn report(&self, resting: bool) {
        let (name, epoch) =
            (self.shared.spec.name.clone(), self.shared.commands.borrow().lease.epoch);
        // Nobody receives once the node has closed, and the task is dropped next.
        let _ = self.events.send(Event::BlamedWait { name, epoch, is_waiting: resting }).await;
    }

    /// Runs a step, and reports while it only waits in a call of the library. Whatever wakes the step, a branch of a
    /// `select!` too, none of its code runs before the end of the wait is reported.
    async fn watch<F: Future>(&mut self, mut step: Pin<&mut F>) -> F::Output {
        let woken = Arc::<Woken>::default();
        while self.is_needed() {
            if let Poll::Ready(output) = woken.poll(step.as_mut()) {
                return output;
            }
            while timeout(self.threshold, woken.wait()).await.is_err() {
                if self.only_waits() {
                    self.begin().await;
                    woken.wait().await;
                    self.end().await;
                    break;
                }
                self.threshold = REPORT_BACKOFF.after(self.threshold);
            }
        }
        step.await
    }

    fn only_waits(&self) -> bool {
        self.shared.account.lock().waits() && !self.shared.has_background_work()
    }
}

/// Runs a step, and reports its waits if the task has a crash against it.
pub(super) fn watched<'a, F: Future>(
    waits: Option<&'a mut Waits>,
    step: Pin<&'a mut F>,
) -> impl Future<Output = F::Output> + 'a {
    match waits {
        // Boxed, so that the future of a task without a crash stays small.
        Some(waits) => Either::Left(Box::pin(waits.watch(step))),
        None => Either::Right(step),
    }
}
