//! When and how often the client writes to its store, in virtual time.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::client::Client;
use super::pace::MAX_WRITES;
use super::proxy::Proxy;
use super::*;
use crate::checkpoint::testing::session;
use crate::clock::SystemClock;
use crate::rules::ids::Name;
use crate::rules::lease::Epoch;

/// Accepts every write at once, except those of a locked name, which it counts.
#[derive(Debug, Default)]
struct Locking {
    store: MemoryStore,
    locked: Mutex<Option<Name>>,
    refused: AtomicU32,
}

#[async_trait]
impl Proxy for Locking {
    fn inner(&self) -> &MemoryStore {
        &self.store
    }

    async fn on_write(&self, _: &str, _: &str, writes: &[Write]) -> Result<Written, StoreError> {
        let answer = |write: &Write| {
            let is_locked = self.locked.lock().unwrap().as_ref() == Some(&write.name);
            self.refused.fetch_add(is_locked.into(), Ordering::Relaxed);
            if is_locked { Answer::Busy } else { Answer::Holds(Epoch(1)) }
        };
        Ok(Written::new(writes.iter().map(answer).collect()))
    }
}

/// Runs `test` beside the client's writer, and returns how long it took.
async fn with_client(store: Arc<dyn Store>, test: impl AsyncFnOnce(&Client)) -> Duration {
    let client =
        Client::new(store, (&session("a"), String::new()), Arc::new(SystemClock), Duration::MAX);
    let started = Instant::now();
    tokio::select! {
        () = client.write_all() => {}
        () = test(&client) => {}
    }
    started.elapsed()
}

fn keep(name: &str, lease: u64, seq: Option<u64>) -> Write {
    let checkpoint = seq.map(|seq| Checkpoint { seq, bytes: Default::default() });
    let change = Change::Keep { held: Held { lease, epoch: Epoch(1) }, checkpoint, release: false };
    Write { name: Name::new(name).unwrap(), run: Uuid::nil(), change }
}

#[cfg(debug_assertions)]
#[tokio::test(start_paused = true)]
#[should_panic(expected = "writes a second without progress")]
async fn retry_without_backoff_breaks_the_invariant() {
    with_client(Arc::new(Locking::default()), async |client| {
        for _ in 0..=MAX_WRITES {
            client.ask(keep("t", 1, None)).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn task_that_restarts_without_end_is_slowed_down() {
    let took = with_client(Arc::new(Locking::default()), async |client| {
        for lease in 0..=3 * u64::from(MAX_WRITES) {
            client.ask(keep("t", lease, None)).await;
        }
    });
    assert_eq!(took.await, Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn fast_steps_short_runs_and_calls_of_users_are_not_slowed_down() {
    let took = with_client(Arc::new(Locking::default()), async |client| {
        for number in 0..1000 {
            client.ask(keep("steps", 1, Some(number))).await;
            client
                .ask(Write { run: Uuid::from_u64_pair(0, number), ..keep("runs", 1, None) })
                .await;
            client.ask_for_user(keep("calls", 1, None)).await;
        }
    });
    assert_eq!(took.await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn locked_record_is_retried_with_backoff_while_other_tasks_write() {
    let store = Arc::new(Locking::default());
    *store.locked.lock().unwrap() = Some(Name::new("locked").unwrap());
    let took = with_client(store.clone(), async |client| {
        let others = async {
            for seq in 0..10_000 {
                client.ask(keep("other", 1, Some(seq))).await;
                sleep(Duration::from_millis(1)).await;
            }
            store.locked.lock().unwrap().take();
        };
        tokio::join!(client.ask(keep("locked", 1, None)), others);
    });
    assert!(took.await <= Duration::from_millis(10_250));
    let refused = store.refused.load(Ordering::Relaxed);
    assert!(refused < 50, "{refused}");
}

#[tokio::test(start_paused = true)]
async fn sleep_that_reaches_the_store_late_ends_on_time() {
    let clock = Arc::new(crate::test_support::TokioClock);
    let store = MemoryStore::with_clock(clock.clone());
    let (name, run) = (Name::new("t").unwrap(), Uuid::nil());
    let work =
        Work { kind: crate::tasks::Kind::new("k").unwrap(), args: "a".into(), nodes: "".into() };
    let start = Write { name: name.clone(), run, change: Change::Start(work) };
    store.write("a", "", &[start]).await.unwrap();
    let me = (&session("a"), String::new());
    let client = Client::new(Arc::new(store.clone()), me, clock.clone(), Duration::MAX);

    let due_ms = crate::clock::Clock::wall_ms(&*clock) + 60_000;
    let (held, checkpoint) =
        (Held { lease: 1, epoch: Epoch(1) }, Checkpoint { seq: 1, bytes: "s".into() });
    let action = Action::Sleep(Sleep::new(held, checkpoint, Duration::from_secs(60)));
    client.send(Command::new(name.clone(), run, action), drop);
    sleep(Duration::from_secs(40)).await;
    let _ = tokio::time::timeout(Duration::from_secs(1), client.write_all()).await;
    assert_eq!(store.describe(&name).await.unwrap().unwrap().status, Status::Sleeping(due_ms));
}

#[tokio::test(start_paused = true)]
async fn ended_session_sends_no_further_heartbeat() {
    let (store, beat) = (MemoryStore::default(), Poll { beat: true, ..Poll::default() });
    let me = (&session("a"), String::new());
    let client = Client::new(Arc::new(store.clone()), me, Arc::new(SystemClock), Duration::MAX);
    client.poll(&beat, &[]).await.unwrap();
    client.end_session().await;
    client.poll(&beat, &[]).await.unwrap_err();
    assert_eq!(store.poll("next", "", &beat, &[]).await.unwrap().beats, [("next".to_owned(), 1)]);
}

/// Fails the next call when told to, and keeps its writes for a late delivery.
#[derive(Debug, Default)]
struct Cutting {
    store: MemoryStore,
    cuts_next: Mutex<bool>,
    late: Mutex<Vec<Write>>,
}

#[async_trait]
impl Proxy for Cutting {
    fn inner(&self) -> &MemoryStore {
        &self.store
    }

    async fn on_write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        if std::mem::take(&mut *self.cuts_next.lock().unwrap()) {
            *self.late.lock().unwrap() = writes.to_vec();
            return Err(StoreError::new("the connection was cut"));
        }
        self.store.write(session, revision, writes).await
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_overtakes_a_release_keeps_only_a_reclaimed_row_held() {
    let write = |change| Write { name: Name::new("t").unwrap(), run: Uuid::nil(), change };
    let claim = || {
        let kind = crate::tasks::Kind::new("k").unwrap();
        let work = Work { kind, args: "a".into(), nodes: "".into() };
        let claim = Claim { work, lease: 1, over: None, offer: None, fresh: false, revives: false };
        write(Change::Claim(claim))
    };
    for is_reclaimed in [false, true] {
        let cutting = Arc::new(Cutting::default());
        with_client(cutting.clone(), async |client| {
            let Answer::HoldsFrom(epoch, _) = client.ask(claim()).await else { panic!() };
            let held = Held { lease: 1, epoch };
            *cutting.cuts_next.lock().unwrap() = true;
            for release in [false, true] {
                client.send(write(Change::Keep { held, checkpoint: None, release }), drop);
            }
            client.ask(write(Change::Pause)).await;
            if is_reclaimed {
                client.ask(claim()).await;
            }
            sleep(Duration::from_secs(3)).await;
            let late = cutting.late.lock().unwrap().clone();
            cutting.store.write(&client.session, "", &late).await.unwrap();
            sleep(Duration::from_secs(3)).await;
        })
        .await;
        let answers = cutting.store.write("b", "", &[claim()]).await.unwrap().answers;
        assert_eq!(matches!(answers[0], Answer::HeldBy(_)), is_reclaimed, "{answers:?}");
    }
}
