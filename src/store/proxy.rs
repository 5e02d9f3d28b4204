//! Lets a test change a few calls of a [`MemoryStore`], and forwards the others.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use uuid::Uuid;

use super::{
    Action, ActiveRuns, Answer, Applied, Checkpoint, Command, CommandLog, ControlChange, Count,
    Filter, Listing, MemoryStore, Permits, Poll, Polled, Record, Report, Sample, Session, Store,
    StoreError, StoredSignal, Summary, Watched, Write, Written,
};
use crate::rules::controls::Controls;
use crate::rules::ids::{Kind, Name};
use crate::rules::rates::Rate;

/// Each proxy is a [`Store`]. A method `on_x` answers the store's call `x`.
#[async_trait]
pub(crate) trait Proxy: fmt::Debug + Send + Sync + 'static {
    fn inner(&self) -> &MemoryStore;

    /// The store for one forwarded call, or the error of that call.
    fn reach(&self) -> Result<&MemoryStore, StoreError> {
        Ok(self.inner())
    }

    async fn on_announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        self.reach()?.announce(session, address).await
    }

    async fn on_write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        self.reach()?.write(session, revision, writes).await
    }

    async fn on_apply(
        &self,
        session: &str,
        commands: &[Command],
    ) -> Result<Vec<Answer>, StoreError> {
        self.reach()?.apply(session, commands).await
    }

    async fn on_poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        self.reach()?.poll(session, revision, poll, claims).await
    }

    async fn on_read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        self.reach()?.read(name).await
    }

    async fn on_describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.reach()?.describe(name).await
    }
}

#[async_trait]
impl<P: Proxy> Store for P {
    fn wakes(&self) -> watch::Receiver<()> {
        self.inner().wakes()
    }

    async fn admit(&self, cluster: &str) -> Result<(), StoreError> {
        self.reach()?.admit(cluster).await
    }

    async fn announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        self.on_announce(session, address).await
    }

    async fn write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        self.on_write(session, revision, writes).await
    }

    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        self.on_apply(session, commands).await
    }

    async fn poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        self.on_poll(session, revision, poll, claims).await
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        self.on_read(name).await
    }

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.on_describe(name).await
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

    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        self.reach()?.checkpoint_prefix(name, run, len).await
    }

    async fn commands(&self, name: &Name, run: Uuid) -> Result<CommandLog, StoreError> {
        self.reach()?.commands(name, run).await
    }

    async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        self.reach()?.sessions().await
    }

    async fn list_active(
        &self,
        sessions: &[String],
        filter: &Filter,
    ) -> Result<ActiveRuns, StoreError> {
        self.reach()?.list_active(sessions, filter).await
    }

    async fn report(
        &self,
        session: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        self.reach()?.report(session, reports).await
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        self.reach()?.list(filter).await
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        self.reach()?.counts().await
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.reach()?.command_all(filter, action).await
    }

    async fn dismiss(&self, failures: &[Summary]) -> Result<Applied, StoreError> {
        self.reach()?.dismiss(failures).await
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError> {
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

    async fn note_retentions(&self, kinds: &[(Kind, Duration)]) -> Result<(), StoreError> {
        self.reach()?.note_retentions(kinds).await
    }

    async fn hold_back(&self, keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError> {
        self.reach()?.hold_back(keys).await
    }

    async fn watch(
        &self,
        session: &str,
        runs: &[(Name, Uuid)],
    ) -> Vec<Result<Watched, StoreError>> {
        match self.reach() {
            Ok(store) => store.watch(session, runs).await,
            Err(error) => vec![Err(error); runs.len()],
        }
    }
}
