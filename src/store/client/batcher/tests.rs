//! Bursts of reads from a store with one connection, in virtual time.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::*;
use crate::checkpoint::testing::session;
use crate::clock::SystemClock;
use crate::rules::ids::{Kind, Name};
use crate::store::proxy::Proxy;
use crate::store::{MemoryStore, Record, Stage, Work};

/// A store that has only single reads. The record of a number has that number as its run.
#[derive(Debug)]
struct OneConnection {
    store: MemoryStore,
    connection: Semaphore,
    round_trip: Duration,
    /// This many of the first reads fail.
    failures: u64,
    reads: AtomicU64,
}

#[async_trait]
impl Proxy for OneConnection {
    fn inner(&self) -> &MemoryStore {
        &self.store
    }

    async fn on_read(&self, name: &Name) -> Answered<Option<Record>> {
        let _turn = self.connection.acquire().await;
        sleep(self.round_trip).await;
        if self.reads.fetch_add(1, Ordering::Relaxed) < self.failures {
            return Err(StoreError::new("the connection broke"));
        }
        let run = Uuid::from_u128(name.as_str().parse().map_err(StoreError::new)?);
        let (args, nodes) = Default::default();
        let work = Work { kind: Kind::new("k").unwrap(), args, nodes };
        Ok(Some(Record { run, work, stage: Stage::Started }))
    }
}

/// Reads all names at once. Returns the numbers that were found, and the number of the store's reads.
async fn burst(
    round_trip: Duration,
    failures: u64,
    names: impl IntoIterator<Item = impl ToString>,
) -> (Vec<Option<u128>>, u64) {
    let (connection, reads) = (Semaphore::new(1), AtomicU64::new(0));
    let store = Arc::new(OneConnection {
        store: MemoryStore::default(),
        connection,
        round_trip,
        failures,
        reads,
    });
    let client = Client::new(
        store.clone(),
        (&session("a"), "r1".into()),
        Arc::new(SystemClock),
        Duration::MAX,
    );
    let read = async |name: String| {
        Some(client.read(&Name::new(name).unwrap()).await.ok()??.run.as_u128())
    };
    tokio::select! {
        biased;
        () = client.read_all() => unreachable!(),
        found = join_all(names.into_iter().map(|name| read(name.to_string()))) => {
            (found, store.reads.load(Ordering::Relaxed))
        }
    }
}

#[tokio::test(start_paused = true)]
async fn time_in_the_queue_does_not_count_towards_the_timeout() {
    let began = Instant::now();
    let (found, _) = burst(Duration::from_millis(20), 0, 0..1500).await;
    assert!(found.into_iter().eq((0..1500).map(Some)));
    assert!(began.elapsed() > CALL_TIMEOUT * 5);
}

#[tokio::test(start_paused = true)]
async fn whole_queue_fails_within_one_timeout_if_the_store_hangs() {
    let began = Instant::now();
    let (found, _) = burst(Duration::from_secs(3600), 0, 0..1000).await;
    assert_eq!((found, began.elapsed()), (vec![None; 1000], CALL_TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn equal_requests_share_one_read() {
    let (found, reads) = burst(Duration::from_millis(2), 0, [7; 100]).await;
    assert_eq!(found, [Some(7); 100]);
    assert!(reads <= 2, "{reads}");
}

#[tokio::test(start_paused = true)]
async fn broken_connection_fails_no_caller_and_a_bad_record_only_its_own() {
    let (found, _) = burst(Duration::from_millis(2), 3, ["1", "bad", "3"]).await;
    assert_eq!(found, [Some(1), None, Some(3)]);
}
