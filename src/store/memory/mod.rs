//! The model of a store.

mod aside;
mod commands;
mod crashes;
mod forwarding;
mod listing;
#[cfg(test)]
mod model_check;
mod polls;
mod row;
mod samples;
mod sessions;
mod undo;
mod versions;
mod watches;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use uuid::Uuid;

use self::row::{Epochs, Row};
use self::sessions::LastBeat;
use super::timings::DEFAULT_RETENTION;
use super::{
    Action, ActiveRuns, Answer, Applied, Change, Checkpoint, Command, Count, Filter,
    GENERATION_SHIFT, Listing, MAX_PAYLOAD, Poll, Polled, Record, Report, Sample, Session, Stage,
    Stats, Store, StoreError, StoredSignal, Summary, Watched, Write, Written,
};
use crate::clock::{SharedClock, SystemClock, ms};
use crate::mutex::Mutex;
use crate::rules::controls::{ControlChange, Controls};
use crate::rules::family::Parent;
use crate::rules::ids::{Kind, Name};
use crate::rules::inbox::SignalFilter;
use crate::rules::lease::Fence;
use crate::rules::rates::{Pacer, Permits, Rate};
use crate::rules::record::NodeRecord;
use crate::rules::time::Time;

/// An in-memory [`Store`]: the model against which Postgres is checked, and its substitute
/// in tests. Clones share their records. The cost of a poll grows with the total number of records.
#[derive(Clone, Debug)]
pub struct MemoryStore {
    tables: Arc<Mutex<Tables>>,
    wakes: watch::Sender<()>,
    clock: SharedClock,
}

#[derive(Clone, Debug, Default)]
struct Tables {
    rows: BTreeMap<Name, Row>,
    beats: BTreeMap<String, u64>,
    last_beats: BTreeMap<String, LastBeat>,
    epochs: Epochs,
    /// The first Unix millisecond after the last failover. A poll claims no older run.
    claims_from_ms: u64,
    /// Counts the records that were made.
    made: u64,
    notices: Vec<Notice>,
    /// Each session with a run whose end it waits for.
    watches: BTreeSet<(String, Name, Uuid)>,
    controls: Controls,
    controls_version: u64,
    start_turns: Pacer,
    call_turns: Pacer,
    /// No run of the kind with the key starts before this Unix millisecond.
    deferred: BTreeMap<(Kind, Name), u64>,
    samples: BTreeMap<(u32, Kind), Stats>,
    retentions: BTreeMap<Kind, Duration>,
    /// The time of the current request, in Unix milliseconds.
    now_ms: u64,
}

impl Tables {
    /// Turns follow the wall clock, because each simulated host has a boot clock of its own.
    const fn now(&self) -> Time {
        Time::from_micros(self.now_ms.saturating_mul(1000))
    }
}

/// Whether the store keeps a kind's failures until they are resolved, given the retention that a node has noted: the
/// default, or that of a kind with declared tasks. `handover.keeps_failures` is the same.
fn keeps_failures(noted: Option<Duration>) -> bool {
    noted.is_none_or(|it| it == DEFAULT_RETENTION || it >= NodeRecord::MAX_RETENTION)
}

/// A cancellation or a command that the run's assignee has not fetched yet.
#[derive(Clone, Debug)]
struct Notice {
    assignee: String,
    name: Name,
    run: Uuid,
    at_ms: u64,
    is_command: bool,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::with_clock(Arc::new(SystemClock))
    }
}

impl MemoryStore {
    /// Creates an empty store that uses this clock for start times and retention.
    pub fn with_clock(clock: SharedClock) -> Self {
        Self { tables: Arc::default(), wakes: watch::Sender::new(()), clock }
    }

    /// Returns a snapshot of the current records, for [`MemoryStore::fail_over`].
    #[must_use]
    pub fn standby(&self) -> Self {
        Self { tables: Arc::new(Mutex::new(self.tables.lock().clone())), ..self.clone() }
    }

    /// Simulates a failover: discards all changes since `standby` was taken, and begins a new
    /// generation.
    pub fn fail_over(&self, standby: &Self) {
        let mut copy = standby.tables.lock().clone();
        let mut tables = self.tables.lock();
        copy.epochs.generation = tables.epochs.generation + 1;
        copy.claims_from_ms = self.clock.wall_ms().saturating_add(1);
        copy.controls_version = copy.epochs.generation << GENERATION_SHIFT;
        *tables = copy;
    }

    /// Runs `effect` if `fence` is the task's current fencing token, and returns `None` otherwise.
    /// Claims wait until `effect` returns, as they wait for a fenced transaction.
    pub fn fenced<T>(&self, name: &str, fence: &Fence, effect: impl FnOnce() -> T) -> Option<T> {
        let tables = self.tables.lock();
        let is_held = |row: &Row| {
            let owner = row.sure_owner(&tables.epochs).filter(|_| row.end.is_none());
            owner.is_some_and(|(by, held)| (by, held.epoch) == (&fence.session, fence.epoch))
        };
        let name = Name::new(name).ok()?;
        let began_so = |now, row: &Row| Parent::of(now, writes::tag(row.run)).name == name;
        let is_current = tables.rows.get(&name).is_some_and(is_held)
            || tables.rows.iter().any(|(now, row)| is_held(row) && began_so(now, row));
        is_current.then(effect)
    }

    /// Locks the tables for one request.
    fn begin(&self) -> MutexGuard<'_, Tables> {
        let mut tables = self.tables.lock();
        tables.now_ms = self.clock.wall_ms();
        tables
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn admit(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    async fn announce(
        &self,
        _: &str,
        _: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        Err(StoreError::new("this store does not list nodes: give the node other `seeds`"))
    }

    async fn write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        let mut tables = self.begin();
        let answers: Vec<_> =
            writes.iter().map(|write| tables.write(session, revision, write)).collect();
        let is_news = |(write, answer): (&Write, &Answer)| {
            matches!(write.change, Change::Enqueue(..) | Change::End { .. })
                || matches!((&write.change, answer), (Change::Keep { .. }, Answer::Ended(..)))
        };
        if writes.iter().zip(&answers).any(is_news) {
            self.wakes.send_replace(());
        }
        let is_granted = |(write, answer): &(&Write, &Answer)| {
            matches!(
                (&write.change, answer),
                (Change::Claim(_), Answer::Holds(_) | Answer::HoldsFrom(..))
            )
        };
        let granted = writes.iter().zip(&answers).filter(is_granted).map(|(write, _)| &write.name);
        let suspects = granted
            .filter_map(|name| Some((name.clone(), tables.rows.get(name)?.suspect()?)))
            .collect();
        Ok(Written { answers, suspects })
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        let tables = self.begin();
        let Some(row) = tables.rows.get(name) else { return Ok(None) };
        let stage = match &row.end {
            Some((end, _)) => Stage::Ended(end.clone()),
            None if row.started => Stage::Started,
            None => Stage::Waiting(row.waits(tables.now_ms, |key| tables.started_with(key))),
        };
        Ok(Some(Record { run: row.run, work: row.work.clone(), stage }))
    }

    fn wakes(&self) -> watch::Receiver<()> {
        self.wakes.subscribe()
    }

    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        let mut tables = self.begin();
        self.wakes.send_replace(());
        Ok(commands.iter().map(|command| tables.apply(session, command)).collect())
    }

    async fn poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        let mut tables = self.begin();
        let mut assigned = tables.assign(session, poll);
        tables.claim_assigned((session, revision), poll, claims, &mut assigned);
        if !poll.evict.is_empty() {
            self.wakes.send_replace(());
        }
        Ok(assigned)
    }

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        let tables = self.begin();
        Ok(tables.rows.get(name).map(|row| tables.summary(name, row)))
    }

    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError> {
        let filter =
            SignalFilter { known: known.iter().copied().collect(), ..SignalFilter::default() };
        let tables = self.tables.lock();
        let row = tables.rows.get(name).filter(|row| row.run == run);
        let news = row
            .iter()
            .flat_map(|row| row.inbox.missing_signals(&filter).filter(|it| !row.hides(it)));
        Ok(news.cloned().collect())
    }

    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError> {
        let tables = self.tables.lock();
        let row = tables.rows.get(name).filter(|row| row.run == run);
        Ok(row.and_then(|row| row.checkpoint.clone()).filter(|it| it.bytes.len() <= MAX_PAYLOAD))
    }

    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        let tables = self.tables.lock();
        let row = tables.rows.get(name).filter(|row| row.run == run);
        let checkpoint = row.and_then(|row| row.checkpoint.as_ref().or(row.remains.as_ref()));
        Ok(checkpoint.map(|it| it.bytes.slice(..len.min(it.bytes.len()))))
    }

    async fn commands(&self, name: &Name, run: Uuid) -> Result<super::CommandLog, StoreError> {
        let tables = self.tables.lock();
        let row = tables.rows.get(name).filter(|row| row.run == run);
        Ok(row.map(|row| row.commands.clone()).unwrap_or_default())
    }

    async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        Ok(self.begin().sessions())
    }

    async fn report(
        &self,
        session: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        Ok(self.begin().report(session, reports))
    }

    async fn list_active(
        &self,
        sessions: &[String],
        filter: &Filter,
    ) -> Result<ActiveRuns, StoreError> {
        Ok(self.begin().list_active(sessions, filter))
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        Ok(self.begin().list(filter))
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        Ok(self.begin().counts())
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        let applied = self.begin().command_all(filter, action);
        self.wakes.send_replace(());
        Ok(applied)
    }

    async fn dismiss(&self, failures: &[Summary]) -> Result<Applied, StoreError> {
        let Tables { rows, retentions, now_ms, .. } = &mut *self.begin();
        let dismiss = |it: &&Summary| {
            rows.get_mut(&it.name).is_some_and(|row| {
                let noted = retentions.get(&row.work.kind).copied();
                row.dismiss(it, *now_ms, noted)
            })
        };
        Ok(Applied { changed: failures.iter().filter(dismiss).count(), ..Applied::default() })
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError> {
        let changed = usize::from(self.begin().retry_from(failure, checkpoint));
        self.wakes.send_replace(());
        Ok(Applied { changed, ..Applied::default() })
    }

    async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        let tables = self.tables.lock();
        Ok((tables.controls_version, tables.controls.clone()))
    }

    async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        let tables = &mut *self.begin();
        if !tables.controls.has_capacity_for(change) {
            return Err(StoreError::new("the cluster has too many pauses and rates: remove some"));
        }
        tables.controls.apply(change.clone(), tables.now_ms);
        tables.controls_version += 1;
        self.wakes.send_replace(());
        Ok(())
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError> {
        let mut tables = self.begin();
        let now = tables.now();
        Ok(tables.call_turns.reserve(key, rate, wanted, now))
    }

    async fn note_retentions(&self, kinds: &[(Kind, Duration)]) -> Result<(), StoreError> {
        self.tables.lock().retentions.extend(kinds.iter().cloned());
        Ok(())
    }

    async fn hold_back(&self, keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError> {
        let Tables { deferred, now_ms, .. } = &mut *self.begin();
        deferred.retain(|_, until_ms| until_ms > now_ms);
        for (kind, key, delay) in keys {
            let until_ms = deferred.entry((kind.clone(), key.clone())).or_default();
            *until_ms = now_ms.saturating_add(ms(*delay)).max(*until_ms);
        }
        Ok(())
    }

    async fn watch(
        &self,
        session: &str,
        runs: &[(Name, Uuid)],
    ) -> Vec<Result<Watched, StoreError>> {
        let mut tables = self.tables.lock();
        runs.iter().map(|(name, run)| Ok(tables.watch(session, name, *run))).collect()
    }

    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        self.begin().add_samples(samples);
        Ok(())
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
        Ok(self.tables.lock().samples(first, minutes))
    }
}
