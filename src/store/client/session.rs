//! The requests that begin, continue and end a node's session in the store.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::SemaphorePermit;
use uuid::Uuid;

use super::{CALL_TIMEOUT, Caller, Client, SESSION_REQUESTS, START_CALL_TIMEOUT, patiently};
use crate::rules::ids::{Kind, Name};
use crate::store::{Poll, Polled, Report, StoreError};

impl Client {
    /// `claims` is as in `Store::poll`.
    pub(crate) async fn poll(&self, poll: &Poll, claims: &[usize]) -> Result<Polled, StoreError> {
        let _permit = self.session_permit().await?;
        self.send_poll(poll, claims).await
    }

    async fn session_permit(&self) -> Result<SemaphorePermit<'_>, StoreError> {
        self.session_requests.acquire().await.map_err(|_| StoreError::new("the node has left"))
    }

    /// Waits for the polls and announcements on their way, and blocks all later ones. A request that was only dropped
    /// could reach the store after `end_session`, and record the session again.
    pub(crate) async fn stop_polls(&self) {
        if let Ok(permits) = self.session_requests.acquire_many(SESSION_REQUESTS).await {
            permits.forget();
        }
    }

    /// Removes this session from the store, which frees its runs. After a failure, other nodes do that.
    /// Later polls and announcements fail, also if the wait of `stop_polls` was given up.
    pub(crate) async fn end_session(&self) {
        self.session_requests.close();
        let poll = Poll { evict: vec![self.session.clone()], ..Poll::default() };
        let _ = self.send_poll(&poll, &[]).await;
    }

    async fn send_poll(&self, poll: &Poll, claims: &[usize]) -> Result<Polled, StoreError> {
        let sent = self.clock.boot();
        let request = self.store.poll(&self.session, &self.revision, poll, claims);
        let polled = patiently(CALL_TIMEOUT, request).await;
        if let Ok(assigned) = &polled {
            self.store_clock.record(assigned.clock_us, sent, self.clock.boot());
            self.sleeper_news.report(assigned);
        }
        self.note(Caller::Polls, polled.as_ref().err());
        if let Err(error) = &polled
            && claims.iter().any(|claims| *claims > 0)
        {
            // The poll may be waiting for a standby. No other one follows it until a write commits.
            self.note(Caller::SmallWrites, Some(error));
            self.queued.notify_one();
        }
        self.ends.report(polled.as_ref().ok());
        polled
    }

    pub(crate) async fn report(
        &self,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        patiently(CALL_TIMEOUT, self.store.report(&self.session, reports)).await
    }

    pub(crate) async fn admit(&self, cluster: &str) -> Result<(), StoreError> {
        patiently(START_CALL_TIMEOUT, self.store.admit(cluster)).await
    }

    pub(crate) async fn note_retentions(
        &self,
        kinds: &[(Kind, Duration)],
    ) -> Result<(), StoreError> {
        patiently(START_CALL_TIMEOUT, self.store.note_retentions(kinds)).await
    }

    pub(crate) async fn announce(
        &self,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        let _permit = self.session_permit().await?;
        patiently(START_CALL_TIMEOUT, self.store.announce(&self.session, address)).await
    }
}
