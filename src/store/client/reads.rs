//! Reads, permits and the other calls that users can make by the thousand. Each kind has a queue.
//!
//! An operator's calls are here too, so that no caller's runtime opens a connection that others share.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use uuid::Uuid;

use super::Client;
use super::batcher::Batcher;
use crate::rules::controls::Controls;
use crate::rules::ids::{Kind, Name};
use crate::rules::rates::Rate;
use crate::store::call::too_large;
use crate::store::{
    Action, ActiveRuns, Applied, Checkpoint, CommandLog, ControlChange, Count, Filter, Listing,
    Permits, Record, Sample, Session, StoreError, StoredSignal, Summary, Watched,
};

/// The maximum number of requests in one call.
const BATCH: usize = 256;

pub(super) struct Reads {
    records: Batcher<Name, Option<Record>>,
    large_records: Batcher<Name, Option<Record>>,
    summaries: Batcher<Name, Option<Summary>>,
    signals: Batcher<(Name, Uuid, Vec<i64>), Vec<StoredSignal>>,
    checkpoints: Batcher<(Name, Uuid), Option<Checkpoint>>,
    prefixes: Batcher<(Name, Uuid, usize), Option<Bytes>>,
    large_prefixes: Batcher<(Name, Uuid, usize), Option<Bytes>>,
    commands: Batcher<(Name, Uuid), CommandLog>,
    sessions: Batcher<(), Vec<Session>>,
    active: Batcher<(Vec<String>, Filter), ActiveRuns>,
    permits: Batcher<(Name, Rate, u32), (Permits, Instant)>,
    deferrals: Batcher<(Kind, Name, Duration), ()>,
    watches: Batcher<(Name, Uuid), Watched>,
    listings: Batcher<Filter, Listing>,
    counts: Batcher<(), Vec<Count>>,
    controls: Batcher<(), (u64, Controls)>,
    control_changes: Batcher<ControlChange, ()>,
    bulk_commands: Batcher<(Filter, Action), Applied>,
    dismissals: Batcher<Vec<Summary>, Applied>,
    retries: Batcher<(Summary, Checkpoint), Applied>,
    samples: Batcher<(u32, u32), Vec<Sample>>,
}

/// A [`Batcher`] that sends one request at a time.
macro_rules! singly {
    (|$store:ident, $request:pat_param| $answer:expr) => {
        Batcher::new(1, |client, requests| {
            let ($store, $request) = (&client.store, &requests[0]);
            Box::pin(async move { vec![$answer.await] })
        })
    };
}

impl Default for Reads {
    fn default() -> Self {
        Self {
            records: Batcher::new(BATCH, |client, names| client.store.read_many(names)),
            large_records: Batcher::for_large(|client, names| client.store.read_many(names)),
            summaries: Batcher::new(BATCH, |client, names| client.store.describe_many(names)),
            signals: Batcher::new(BATCH, |client, runs| client.store.signals_many(runs)),
            checkpoints: singly!(|store, (name, run)| store.checkpoint(name, *run)),
            prefixes: Batcher::new(BATCH, |client, runs| client.store.checkpoint_prefix_many(runs)),
            large_prefixes: Batcher::for_large(|client, runs| {
                client.store.checkpoint_prefix_many(runs)
            }),
            commands: singly!(|store, (name, run)| store.commands(name, *run)),
            sessions: singly!(|store, ()| store.sessions()),
            active: singly!(|store, (sessions, filter)| store.list_active(sessions, filter)),
            permits: Batcher::new(BATCH, |client, keys| {
                Box::pin(async move {
                    let sent = Instant::now();
                    let answers = client.store.reserve_many(keys).await.into_iter();
                    answers.map(|answer| answer.map(|permits| (permits, sent))).collect()
                })
            }),
            deferrals: Batcher::new(BATCH, |client, keys| {
                Box::pin(async move { vec![client.store.hold_back(keys).await; keys.len()] })
            }),
            watches: Batcher::new(BATCH, |client, runs| client.store.watch(&client.session, runs)),
            listings: singly!(|store, filter| store.list(filter)),
            counts: singly!(|store, ()| store.counts()),
            controls: singly!(|store, ()| store.controls()),
            control_changes: Batcher::without_repeats(singly!(
                |store, change| store.control(change)
            )),
            bulk_commands: Batcher::counting_changes(singly!(
                |store, (filter, action)| store.command_all(filter, action)
            )),
            dismissals: Batcher::counting_changes(singly!(
                |store, failures| store.dismiss(failures)
            )),
            retries: Batcher::counting_changes(singly!(
                |store, (failure, checkpoint)| store.retry_from(failure, checkpoint)
            )),
            samples: singly!(|store, (first, minutes)| store.samples(*first, *minutes)),
        }
    }
}

impl Client {
    /// Sends the queues, for ever. Before and after this future runs, each caller asks by itself.
    pub(crate) async fn read_all(&self) {
        let reads = &self.reads;
        tokio::join!(
            reads.records.serve(self),
            reads.large_records.serve(self),
            reads.large_prefixes.serve(self),
            reads.summaries.serve(self),
            reads.signals.serve(self),
            reads.checkpoints.serve(self),
            reads.prefixes.serve(self),
            reads.commands.serve(self),
            reads.sessions.serve(self),
            reads.active.serve(self),
            reads.permits.serve(self),
            reads.deferrals.serve(self),
            reads.watches.serve(self),
            reads.listings.serve(self),
            reads.counts.serve(self),
            reads.controls.serve(self),
            reads.control_changes.serve(self),
            reads.bulk_commands.serve(self),
            reads.dismissals.serve(self),
            reads.retries.serve(self),
            reads.samples.serve(self),
        );
    }

    pub(crate) async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        match self.reads.records.ask(self, name.clone()).await {
            Err(error) if error == too_large() => {
                self.reads.large_records.ask(self, name.clone()).await
            }
            answer => answer,
        }
    }

    pub(crate) async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.reads.summaries.ask(self, name.clone()).await
    }

    pub(crate) async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: Vec<i64>,
    ) -> Result<Vec<StoredSignal>, StoreError> {
        self.reads.signals.ask(self, (name.clone(), run, known)).await
    }

    pub(crate) async fn checkpoint(
        &self,
        name: &Name,
        run: Uuid,
    ) -> Result<Option<Checkpoint>, StoreError> {
        self.reads.checkpoints.ask(self, (name.clone(), run)).await
    }

    pub(crate) async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        let request = (name.clone(), run, len);
        match self.reads.prefixes.ask(self, request.clone()).await {
            Err(error) if error == too_large() => {
                self.reads.large_prefixes.ask(self, request).await
            }
            answer => answer,
        }
    }

    pub(crate) async fn commands(&self, name: &Name, run: Uuid) -> Result<CommandLog, StoreError> {
        self.reads.commands.ask(self, (name.clone(), run)).await
    }

    pub(crate) async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        self.reads.sessions.ask(self, ()).await
    }

    pub(crate) async fn list_active(
        &self,
        sessions: &[String],
        filter: &Filter,
    ) -> Result<ActiveRuns, StoreError> {
        self.reads.active.ask(self, (sessions.to_vec(), filter.clone())).await
    }

    /// Returns the permits, and when their request left the queue. A key must have one caller at a
    /// time, because two callers would share the same turns.
    pub(crate) async fn reserve(
        &self,
        key: &Name,
        rate: Rate,
        wanted: u32,
    ) -> Result<(Permits, Instant), StoreError> {
        self.reads.permits.ask(self, (key.clone(), rate, wanted)).await
    }

    pub(crate) async fn hold_back(
        &self,
        kind: &Kind,
        key: &Name,
        delay: Duration,
    ) -> Result<(), StoreError> {
        self.reads.deferrals.ask(self, (kind.clone(), key.clone(), delay)).await
    }

    /// Subscribe with [`Client::ends_of`] first.
    pub(crate) async fn watch(&self, name: &Name, run: Uuid) -> Result<Watched, StoreError> {
        self.reads.watches.ask(self, (name.clone(), run)).await
    }

    pub(crate) async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        self.reads.listings.ask(self, filter.clone()).await
    }

    pub(crate) async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        self.reads.counts.ask(self, ()).await
    }

    pub(crate) async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        self.reads.controls.ask(self, ()).await
    }

    pub(crate) async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        self.reads.control_changes.ask(self, change.clone()).await
    }

    pub(crate) async fn command_all(
        &self,
        filter: &Filter,
        action: &Action,
    ) -> Result<Applied, StoreError> {
        self.reads.bulk_commands.ask(self, (filter.clone(), action.clone())).await
    }

    pub(crate) async fn dismiss(&self, runs: &[Summary]) -> Result<Applied, StoreError> {
        self.reads.dismissals.ask(self, runs.to_vec()).await
    }

    pub(crate) async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError> {
        self.reads.retries.ask(self, (failure.clone(), checkpoint.clone())).await
    }

    pub(crate) async fn samples(
        &self,
        first: u32,
        minutes: u32,
    ) -> Result<Vec<Sample>, StoreError> {
        self.reads.samples.ask(self, (first, minutes)).await
    }
}
