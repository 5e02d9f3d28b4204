//! Collects the concurrent calls of one kind, and sends them to the store together.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::{CALL_TIMEOUT, Client, FAILURE_BACKOFF};
use crate::mutex::Mutex;
use crate::store::StoreError;
use crate::store::call::{self, Lane};

/// A request that fails within this time is sent once more, so that one broken connection does not
/// fail hundreds of callers.
const QUICK_FAILURE_THRESHOLD: Duration = Duration::from_secs(1);

type Answered<A> = Result<A, StoreError>;

/// Asks the store. The answers are for the first requests, and there is at least one.
pub(super) type Call<R, A> = for<'a> fn(&'a Client, &'a [R]) -> BoxFuture<'a, Vec<Answered<A>>>;

/// The queue of one kind of request. By default, equal requests in a batch share an answer.
pub(super) struct Batcher<R, A> {
    call: Call<R, A>,
    max_batch: usize,
    repeats: bool,
    shares: bool,
    /// `None` unless [`Batcher::serve`] runs. Each entry has a caller, or is dropped with the next batch.
    queue: Mutex<Option<Queue<R, A>>>,
    queued: Notify,
    /// The number of calls that the store has answered.
    progress: AtomicU64,
    /// Has the progress of the call that is on its way.
    calls: Arc<call::Call>,
}

type Queue<R, A> = VecDeque<(R, oneshot::Sender<Answered<A>>)>;

/// The callers who wait for one request of a batch.
struct Callers<A> {
    senders: Vec<oneshot::Sender<Answered<A>>>,
    has_failed: bool,
}

impl<R: Clone + PartialEq, A: Clone> Batcher<R, A> {
    pub(super) fn new(max_batch: usize, call: Call<R, A>) -> Self {
        let (queue, queued, progress, calls) = Default::default();
        Self { call, max_batch, repeats: true, shares: true, queue, queued, progress, calls }
    }

    /// For the requests that a batcher of the small lane has found to be [large](call::too_large).
    pub(super) fn for_large(call: Call<R, A>) -> Self {
        Self { calls: call::Call::new(Lane::Large), ..Self::new(1, call) }
    }

    /// For writes whose order matters. A request that has failed can still reach the store, and
    /// undo a later one, so its caller must learn of the failure.
    pub(super) const fn without_repeats(mut self) -> Self {
        self.repeats = false;
        self
    }

    /// For writes whose answer counts their changes. Of two equal ones, only one may claim those.
    pub(super) const fn counting_changes(mut self) -> Self {
        self.shares = false;
        self.without_repeats()
    }

    /// Returns the answer of a call that begins after this one. Waits in the queue for as long as
    /// the store keeps answering other requests, or makes progress. Cancel-safe.
    pub(super) async fn ask(&self, client: &Client, request: R) -> Answered<A> {
        let (sender, mut answer) = oneshot::channel();
        if let Some(queue) = &mut *self.queue.lock() {
            queue.push_back((request.clone(), sender));
            self.queued.notify_one();
        } else {
            drop(sender);
        }
        loop {
            let before = self.progress.load(Ordering::Relaxed);
            match self.calls.wait(CALL_TIMEOUT, &mut answer).await {
                Ok(Ok(answer)) => return answer,
                // The node is starting, or has ended.
                Ok(Err(_)) => return self.send(client, &[request]).await.swap_remove(0),
                Err(_) if self.progress.load(Ordering::Relaxed) != before => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the queue, for ever.
    pub(super) async fn serve(&self, client: &Client) {
        let _serving = Serving::begin(&self.queue);
        let (mut requests, mut callers) = (Vec::new(), Vec::new());
        loop {
            self.fill(&mut requests, &mut callers);
            if requests.is_empty() {
                self.queued.notified().await;
                continue;
            }
            let sent = Instant::now();
            let mut answers = self.send(client, &requests).await.into_iter();
            let (may_repeat, mut repeats) =
                (self.repeats && sent.elapsed() < QUICK_FAILURE_THRESHOLD, false);
            let batch = std::mem::take(&mut requests).into_iter().zip(std::mem::take(&mut callers));
            for (request, mut waiting) in batch {
                match answers.next() {
                    Some(Err(error))
                        if may_repeat && !waiting.has_failed && error != call::too_large() =>
                    {
                        (waiting.has_failed, repeats) = (true, true);
                    }
                    Some(answer) => {
                        waiting.senders.drain(..).for_each(|to| drop(to.send(answer.clone())));
                    }
                    None => {}
                }
                if waiting.senders.iter().any(|sender| !sender.is_closed()) {
                    requests.push(request);
                    callers.push(waiting);
                }
            }
            match repeats {
                true => sleep(FAILURE_BACKOFF.first()).await,
                // A store in memory never waits, and the control loop shares this thread.
                false => tokio::task::yield_now().await,
            }
        }
    }

    /// Moves requests from the queue into the batch, until that is full.
    fn fill(&self, requests: &mut Vec<R>, callers: &mut Vec<Callers<A>>) {
        while let Some((request, sender)) = self.pop() {
            match requests.iter().position(|known| self.shares && *known == request) {
                _ if sender.is_closed() => {}
                Some(at) => callers[at].senders.push(sender),
                None if requests.len() < self.max_batch => {
                    requests.push(request);
                    callers.push(Callers { senders: vec![sender], has_failed: false });
                }
                None => {
                    return self.queue.lock().get_or_insert_default().push_front((request, sender));
                }
            }
        }
    }

    /// Returns at least one answer.
    async fn send(&self, client: &Client, requests: &[R]) -> Vec<Answered<A>> {
        let error = match self.calls.run(CALL_TIMEOUT, (self.call)(client, requests)).await {
            Ok(answers) if (1..=requests.len()).contains(&answers.len()) => {
                self.progress
                    .fetch_add(answers.iter().any(Result::is_ok).into(), Ordering::Relaxed);
                return answers;
            }
            Ok(_) => StoreError::new("the number of answers does not fit the number of requests"),
            Err(error) => error,
        };
        vec![Err(error); requests.len()]
    }

    fn pop(&self) -> Option<(R, oneshot::Sender<Answered<A>>)> {
        self.queue.lock().as_mut()?.pop_front()
    }
}

/// Keeps a queue open.
struct Serving<'a, Q>(&'a Mutex<Option<Q>>);

impl<'a, Q: Default> Serving<'a, Q> {
    fn begin(queue: &'a Mutex<Option<Q>>) -> Self {
        *queue.lock() = Some(Q::default());
        Self(queue)
    }
}

impl<Q> Drop for Serving<'_, Q> {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}
