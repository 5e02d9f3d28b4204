//! Stores, one of them written by a user, and tasks that wait.

use std::error::Error as StdError;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use handover::store::conformance::{self, Violation};
use handover::store::{
    Answer, Change, Checkpoint, Claim, End, Enqueue, GENERATION_SHIFT, Held, Limit, MAX_DEATHS,
    MemoryStore, Offer, Poll, Polled, Record, Stage, Store, StoreError, Waits, Work, Write,
};
use handover::{
    EncodeError, Epoch, Fence, InvalidName, Kind, Name, OutputError, RunError, SystemClock,
};
use tokio::sync::watch;
use uuid::Uuid;

use crate::{Double, alone, ready, soon};

implement! {
    Work: Clone, Debug, Eq;
    Checkpoint: Clone, Debug, Eq;
    End: Clone, Debug, Eq;
    Write: Clone, Debug, Eq;
    Change: Clone, Debug, Eq;
    Claim: Clone, Debug, Eq;
    Offer: Clone, Debug, Eq;
    Held: Copy, Debug, Eq;
    Answer: Clone, Debug, Eq;
    Poll: Clone, Debug, Default, Eq;
    Polled: Clone, Debug, Default, Eq;
    Record: Clone, Debug, Eq;
    Stage: Clone, Debug, Eq;
    Waits: Clone, Debug, Eq;
    Enqueue: Clone, Debug, Default, Eq;
    Limit: Clone, Debug, Eq;
}

structs_with! {
    Enqueue { priority: i32, not_before_ms: Option<u64>, limit: Option<Limit>, again: bool }
}

structs_of_exactly! {
    Work { kind: Kind, args: Bytes, nodes: Bytes }
    Checkpoint { seq: u64, bytes: Bytes }
    Write { name: Name, run: Uuid, change: Change }
    Claim { work: Work, lease: u64, over: Option<String>, offer: Option<Offer>, fresh: bool,
        revives: bool }
    Offer { writer: Option<String>, lease: u64, seq: u64 }
    Held { lease: u64, epoch: Epoch }
    Poll { beat: bool, evict: Vec<String>, again: bool, room: usize, kinds: Vec<(Kind, usize)> }
    Polled { generation: u64, beats: Vec<(String, u64)>, runs: Vec<(Name, Uuid, Work)>,
        next: Option<Duration> }
    Record { run: Uuid, work: Work, stage: Stage }
    Limit { key: Name, max: u32 }
}

enums_of_exactly! {
    End { Finished { 0: Bytes }, Failed { 0: String }, Cancelled {} }
    Change { Enqueue { 0: Work, 1: Enqueue }, Start { 0: Work }, Claim { 0: Claim }, Keep {
        held: Held, checkpoint: Option<Checkpoint>, release: bool }, End { held: Option<Held>,
        end: End, checkpoint: Option<Checkpoint>, retention: Duration }, Pause {} }
    Answer { Run { 0: Uuid, 1: Kind }, Holds { 0: Epoch }, HoldsFrom { 0: Epoch,
        1: Option<Checkpoint> }, HeldBy { 0: String }, Paused {}, Ended { 0: End,
        1: Option<Checkpoint> }, OtherRun {}, Busy {} }
    Stage { Waiting { 0: Waits }, Started {}, Ended { 0: End } }
    Waits { Time { 0: u64 }, Limit { 0: Limit }, Room {} }
}

implement! {
    MemoryStore: Clone, Default, Store;
    StoreError: Clone, Eq, StdError;
    Violation: StdError;
}

enums_with! {
    RunError { Store { 0: StoreError }, NoQueue { 0: Kind }, QueueFull {} }
}

// A user's store computes with them.
const _: () = assert!(GENERATION_SHIFT == 40 && MAX_DEATHS == 5);

const _: fn(&Fence) = |fence| {
    let store = MemoryStore::with_clock(Arc::new(SystemClock));
    store.fail_over(&store.standby());
    let _: Option<u8> = store.fenced("a", fence, || 1);
    let _: StoreError = StoreError::new("cause");
    let _: Result<Bytes, EncodeError> = Work::encode_args::<Double>(&1);
    let how = Enqueue::default().at(SystemTime::now());
    let _: Result<Enqueue, InvalidName> = how.limit_kind::<Double>(1);
};

/// Has the methods that 466079c asks for, and no others.
#[derive(Debug, Default)]
struct OwnStore(MemoryStore);

#[async_trait]
impl Store for OwnStore {
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
        self.0.write(session, writes).await
    }

    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
        self.0.poll(session, poll).await
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        self.0.read(name).await
    }

    fn wakes(&self) -> watch::Receiver<()> {
        self.0.wakes()
    }
}

#[tokio::test]
async fn own_store_conforms() {
    soon(conformance::check(&OwnStore::default(), 0..1)).await.unwrap();
}

#[tokio::test]
async fn enqueued_tasks_run_with_an_own_store_or_a_queue() {
    let with_store = alone().store(OwnStore::default()).store_grace(Duration::from_secs(30));
    for node in [with_store, alone().queue()] {
        let node = ready(node).await;
        let enqueue = async |name, number, how| {
            soon(node.enqueue::<Double>(name, number, how)).await.unwrap()
        };
        let how = Enqueue::default().priority(1).limit("customer/7", 1).unwrap();
        assert_eq!(soon(enqueue("a", 1, how.clone()).await.output()).await, Ok(2));
        assert_eq!(soon(enqueue("a", 2, how.clone()).await.output()).await, Ok(2));
        assert_eq!(soon(enqueue("a", 3, how.again()).await.output()).await, Ok(6));

        let later = enqueue("b", 1, Enqueue::default().after(Duration::from_secs(3600))).await;
        assert_eq!(soon(node.task("b").why()).await.unwrap().reason, "waits_for_time");
        soon(later.cancel()).await.unwrap();
        assert_eq!(soon(later.output()).await, Err(OutputError::Cancelled));
        soon(node.close()).await;
    }
}

#[tokio::test]
async fn enqueue_without_a_queue_is_refused() {
    let node = ready(alone()).await;
    let refused = soon(node.enqueue::<Double>("a", 1, Enqueue::default())).await;
    assert!(matches!(refused, Err(RunError::NoQueue(_))), "{refused:?}");
    soon(node.close()).await;
}
