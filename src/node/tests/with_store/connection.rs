//! One node's connection to the store, which a test can break.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use tokio::time::sleep;

use crate::store::proxy::Proxy;
use crate::store::{Change, MemoryStore, Poll, Polled, Store, StoreError, Summary, Write, Written};
use crate::tasks::Name;

#[derive(Clone, Debug)]
pub(crate) struct Connection {
    store: MemoryStore,
    is_broken: Arc<AtomicBool>,
    /// The time that the answer to a poll is on its way.
    pub(super) poll_delay: Duration,
    /// The time that a heartbeat or an announcement is on its way. It arrives even if its caller gives up.
    pub(super) session_delay: Duration,
    /// The time that a write is on its way.
    pub(crate) write_delay: Duration,
    /// Delays the answers to writes by 80 ms.
    pub(super) answers_late: Arc<AtomicBool>,
    /// The number of claims that were written.
    pub(super) claims: Arc<AtomicUsize>,
    /// Loses the answer to the next poll that claims a run.
    pub(super) loses_claim: Arc<AtomicBool>,
    /// Loses the answer to the next poll that reports a cancelled run.
    pub(super) loses_cancel: Arc<AtomicBool>,
    /// The number of calls of `describe`.
    pub(super) describes: Arc<AtomicUsize>,
    /// Fails those calls, and no others.
    pub(super) fails_describes: Arc<AtomicBool>,
}

impl Connection {
    pub(crate) fn to(store: &MemoryStore) -> Self {
        let (is_broken, poll_delay, write_delay, claims, loses_claim) = Default::default();
        Self {
            store: store.clone(),
            is_broken,
            poll_delay,
            session_delay: Duration::ZERO,
            write_delay,
            claims,
            loses_claim,
            loses_cancel: Arc::default(),
            answers_late: Arc::default(),
            describes: Arc::default(),
            fails_describes: Arc::default(),
        }
    }

    /// A connection with the same delays and counters, which breaks separately.
    pub(super) fn another(&self) -> Self {
        Self { is_broken: Arc::default(), ..self.clone() }
    }

    pub(crate) fn set_broken(&self, is_broken: bool) {
        self.is_broken.store(is_broken, Ordering::Relaxed);
    }

    async fn delayed<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> T {
        tokio::spawn(sleep(self.session_delay).then(|()| request)).await.unwrap()
    }
}

#[async_trait]
impl Proxy for Connection {
    fn inner(&self) -> &MemoryStore {
        &self.store
    }

    fn reach(&self) -> Result<&MemoryStore, StoreError> {
        match self.is_broken.load(Ordering::Relaxed) {
            true => Err(StoreError::new("connection refused")),
            false => Ok(&self.store),
        }
    }

    async fn on_write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        let claims = writes.iter().filter(|it| matches!(it.change, Change::Claim(_)));
        self.claims.fetch_add(claims.count(), Ordering::Relaxed);
        if !self.write_delay.is_zero() {
            sleep(self.write_delay).await;
        }
        let answers = self.reach()?.write(session, revision, writes).await;
        if self.answers_late.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(80)).await;
        }
        answers
    }

    async fn on_announce(
        &self,
        session: &str,
        _: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        // As in Postgres, an announcement records its session.
        self.on_poll(session, "", &Poll { beat: true, ..Poll::default() }, &[])
            .await
            .map(|_| Vec::new())
    }

    async fn on_poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        if poll.beat && !self.session_delay.is_zero() {
            let (store, session, poll) = (self.store.clone(), session.to_owned(), poll.clone());
            return self.delayed(async move { store.poll(&session, "", &poll, &[]).await }).await;
        }
        let assigned = self.reach()?.poll(session, revision, poll, claims).await?;
        if !self.poll_delay.is_zero() {
            sleep(self.poll_delay).await;
        }
        let has_claimed = assigned.admitted.iter().any(|it| it.epoch.is_some());
        let is_lost = (has_claimed && self.loses_claim.swap(false, Ordering::Relaxed))
            || (!assigned.cancelled.is_empty() && self.loses_cancel.swap(false, Ordering::Relaxed));
        match is_lost {
            true => Err(StoreError::new("connection reset")),
            false => Ok(assigned),
        }
    }

    async fn on_describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.describes.fetch_add(1, Ordering::Relaxed);
        if self.fails_describes.load(Ordering::Relaxed) {
            return Err(StoreError::new("connection reset"));
        }
        self.reach()?.describe(name).await
    }
}
