//! One node's connection to the store, which a test can break.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use crate::Name;
use crate::controls::{Controls, Rate};
use crate::store::{
    Action, Answer, Applied, Assigned, Change, Checkpoint, Command, ControlChange, Count, Filter,
    Ledger, Listing, MemoryStore, Permits, Poll, Polled, Record, Sample, Store, StoreError,
    StoredSignal, Summary, Write,
};

#[derive(Clone, Debug)]
pub(crate) struct Connection {
    store: MemoryStore,
    is_broken: Arc<AtomicBool>,
    /// With false, the node sees a ledger that was written for 0.2.0.
    pub(super) has_versions: bool,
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
            has_versions: true,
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

    fn reach(&self) -> Result<&MemoryStore, StoreError> {
        match self.is_broken.load(Ordering::Relaxed) {
            true => Err(StoreError::new("connection refused")),
            false => Ok(&self.store),
        }
    }
}

#[async_trait]
impl Store for Connection {
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
        let claims = writes.iter().filter(|it| matches!(it.change, Change::Claim(_)));
        self.claims.fetch_add(claims.count(), Ordering::Relaxed);
        if !self.write_delay.is_zero() {
            sleep(self.write_delay).await;
        }
        let answers = self.reach()?.write(session, writes).await;
        if self.answers_late.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(80)).await;
        }
        answers
    }

    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
        self.reach()?.poll(session, poll).await
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        self.reach()?.read(name).await
    }

    async fn announce(
        &self,
        session: &str,
        _: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        // As in Postgres, an announcement records its session.
        self.assign(session, &Poll { beat: true, ..Poll::default() }).await.map(|_| Vec::new())
    }

    fn wakes(&self) -> watch::Receiver<()> {
        self.store.wakes()
    }

    fn ledger(&self) -> Option<&dyn Ledger> {
        Some(self)
    }
}

#[async_trait]
impl Ledger for Connection {
    fn passes_signals_on(&self) -> bool {
        self.has_versions
    }

    fn versions_commands(&self) -> bool {
        self.has_versions
    }

    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        self.reach()?.apply(session, commands).await
    }

    async fn assign(&self, session: &str, poll: &Poll) -> Result<Assigned, StoreError> {
        self.assign_and_claim(session, "", poll, &[]).await
    }

    async fn assign_and_claim(
        &self,
        session: &str,
        _: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Assigned, StoreError> {
        if poll.beat && !self.session_delay.is_zero() {
            let (store, session, poll) = (self.store.clone(), session.to_owned(), poll.clone());
            return self.delayed(async move { store.assign(&session, &poll).await }).await;
        }
        let claims = if self.has_versions { claims } else { &[] };
        let assigned = self.reach()?.assign_and_claim(session, "", poll, claims).await?;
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

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.describes.fetch_add(1, Ordering::Relaxed);
        if self.fails_describes.load(Ordering::Relaxed) {
            return Err(StoreError::new("connection reset"));
        }
        self.reach()?.describe(name).await
    }

    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError> {
        self.reach()?.signals(name, run, known).await
    }

    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError> {
        self.reach()?.checkpoint(name, run).await
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        self.reach()?.list(filter).await
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        self.reach()?.counts().await
    }

    async fn apply_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.reach()?.apply_all(filter, action).await
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.reach()?.command_all(filter, action).await
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Option<Applied>, StoreError> {
        self.reach()?.retry_from(failure, checkpoint).await
    }

    async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        self.reach()?.controls().await
    }

    async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        self.reach()?.control(change).await
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError> {
        self.reach()?.reserve(key, rate, wanted).await
    }

    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        self.reach()?.add_samples(samples).await
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
        self.reach()?.samples(first, minutes).await
    }
}
