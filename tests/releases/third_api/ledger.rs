//! The second part of a store's interface.

use std::fmt::Debug;
use std::hash::Hash;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use handover::controls::{Controls, Rate};
use handover::store::{
    Action, Admitted, Answer, Applied, Assigned, Checkpoint, Command, ControlChange, Count, Filter,
    Held, INBOX_FULL, Ledger, Limit, Listing, MAX_INBOX_BYTES, MAX_INLINE_ARGS, MAX_PAYLOAD,
    MAX_SIGNALS, MAX_WOKEN, MemoryStore, Order, Permits, Poll, Polled, Sample, Sleep, State, Stats,
    Status, Store, StoreError, StoredSignal, Summary,
};
use handover::trace::TraceContext;
use handover::{Kind, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::yields;

implement! {
    MemoryStore: Ledger;
    Command: Clone, Debug, Eq;
    Action: Clone, Debug, Eq;
    Sleep: Clone, Debug, Eq;
    Summary: Clone, Debug, Eq;
    Status: Clone, Debug, Eq;
    Count: Clone, Debug, Eq;
    Applied: Clone, Debug, Default, Eq;
    Assigned: Clone, Debug, Default, Eq;
    Admitted: Clone, Debug, Default, Eq;
    Filter: Clone, Debug, Default, Eq;
    Listing: Clone, Debug, Default, Eq;
    State: Copy, Debug, Hash, Ord;
    Order: Copy, Debug, Default, Eq;
    Stats: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    Permits: Copy, Debug, Eq, Serialize, DeserializeOwned;
    Sample: Clone, Debug, Eq, Serialize, DeserializeOwned;
    StoredSignal: Clone, Debug, Eq, Serialize, DeserializeOwned;
}

structs_with! {
    Applied { changed: usize, locked: usize, last: Option<Name> }
    Command { name: Name, run: Uuid, action: Action }
    Sleep {
        held: Held, checkpoint: Checkpoint, delay: Duration, listens: bool, signals: Vec<Name>,
        error: Option<String>
    }
    Assigned {
        polled: Polled, retried: Vec<Name>, woken: Vec<Name>, cancelled: Vec<(Name, Uuid)>,
        signalled: Vec<Name>, admitted: Vec<Admitted>, controls_version: u64
    }
    Admitted { key: Option<Name>, waited: Option<Duration> }
    Summary {
        name: Name, run: Uuid, kind: Kind, status: Status, note: String, signals: Vec<Name>,
        key: Option<Name>, nodes: Bytes, ended_ms: Option<u64>, has_children: bool
    }
    Filter {
        prefix: String, kinds: Vec<Kind>, states: Vec<State>, with_note: bool, key: Option<Name>,
        since_ms: Option<u64>, until_ms: Option<u64>, sleeping: Option<bool>, without_queued: bool,
        folded: bool, after: Option<Name>, order: Order, descending: bool, offset: usize,
        limit: usize, ignores_total: bool
    }
    Listing { runs: Vec<Summary>, total: usize }
    Count {
        kind: Kind, state: State, runs: usize, sleeping: usize, blocked: usize,
        due_since_ms: Option<u64>
    }
    Stats {
        started: u64, wait_sum_ms: u64, wait_max_ms: u64, finished: u64, failed: u64,
        failed_attempts: u64, backlog: u64
    }
    Sample { kind: Kind, minute: u32, stats: Stats }
    Permits { delay: Duration, count: u32 }
    StoredSignal { id: i64, name: Name, value: Bytes, trace: Option<TraceContext> }
}

enums_with! {
    Action {
        Sleep { 0: Sleep }, Wake {}, Pause {}, Quarantine { 0: String }, Resume {},
        Cancel { retention: Duration }, Retry {}, Signal { 0: StoredSignal },
        Consume { 0: Vec<i64> }
    }
    Status {
        Scheduled { 0: u64 }, Blocked { 0: Limit }, Ready {}, Sleeping { 0: u64 }, Active {},
        Cancelling {}, Paused {}, Quarantined {}, Finished {}, Failed {}, Cancelled {}
    }
    State { Paused {}, Quarantined {}, Finished {}, Failed {}, Cancelled {}, Waiting {} }
    Order { Name {}, Kind {}, State {}, Created {}, Time {} }
}

const _: [usize; 5] = [MAX_INBOX_BYTES, MAX_INLINE_ARGS, MAX_PAYLOAD, MAX_SIGNALS, MAX_WOKEN];
const _: Answer = INBOX_FULL;
const _: fn(Name, Uuid, Action) -> Command = Command::new;
const _: fn(Held, Checkpoint, Duration) -> Sleep = Sleep::new;
const _: fn(Name, Uuid, Kind, Status, String) -> Summary = Summary::new;
const _: fn(Kind, State, usize) -> Count = Count::new;
const _: fn(Kind, u32, Stats) -> Sample = Sample::new;
const _: fn(Duration, u32) -> Permits = Permits::new;
const _: fn(i64, Name, Bytes) -> StoredSignal = StoredSignal::new;
const _: fn(&Status) -> bool = Status::is_ended;
const _: fn(&Status) -> Option<State> = Status::state;
const _: fn(&mut Stats, &Stats) = Stats::add;

fn _store(store: &dyn Store, address: SocketAddr) -> Option<impl Ledger> {
    yields::<Result<(), StoreError>>(store.admit("cluster"));
    yields::<Result<Vec<Option<SocketAddr>>, StoreError>>(store.announce("session", address));
    store.ledger().map(_OwnLedger)
}

/// Has the methods that 5d8bce0 asks for, and no others.
struct _OwnLedger<'a>(&'a dyn Ledger);

#[async_trait]
impl Ledger for _OwnLedger<'_> {
    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        self.0.apply(session, commands).await
    }

    async fn assign(&self, session: &str, poll: &Poll) -> Result<Assigned, StoreError> {
        self.0.assign(session, poll).await
    }

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.0.describe(name).await
    }

    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError> {
        self.0.signals(name, run, known).await
    }

    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError> {
        self.0.checkpoint(name, run).await
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        self.0.list(filter).await
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        self.0.counts().await
    }

    async fn apply_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.0.apply_all(filter, action).await
    }

    async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        self.0.controls().await
    }

    async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        self.0.control(change).await
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError> {
        self.0.reserve(key, rate, wanted).await
    }

    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        self.0.add_samples(samples).await
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
        self.0.samples(first, minutes).await
    }
}
