//! Makes the suspects that the store has named wait for their turns, which [`SuspectTurns`] decides (Rule 30).

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::mutex::Mutex;
use crate::rules::suspects::{GROUP_TIMEOUT, Isolation, SuspectTurns, turn_duration_by_store};
use crate::rules::time::Time;
use crate::store::{MAX_DEATHS, Suspect};

#[derive(Clone, Default)]
pub(crate) struct Suspects(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The suspects are numbered in the order of their arrival.
    turns: SuspectTurns<u64>,
    last_number: u64,
    wakers: BTreeMap<u64, oneshot::Sender<()>>,
    waiting_count: watch::Sender<usize>,
    /// The instant that counts as [`Time::ZERO`].
    origin: Option<Instant>,
}

/// A suspect's place in the queue, and then its right to run, until this is dropped.
pub(crate) struct SuspectTurn {
    suspects: Suspects,
    number: u64,
}

impl Drop for SuspectTurn {
    fn drop(&mut self) {
        let mut state = self.suspects.0.lock();
        state.wakers.remove(&self.number);
        state.turns.dequeue(&self.number);
        state.turns.finish(&self.number);
        state.start_due();
    }
}

impl State {
    fn now(&mut self) -> Time {
        Time::ZERO + self.origin.get_or_insert_with(Instant::now).elapsed()
    }

    fn enqueue(&mut self, isolation: Isolation, waker: oneshot::Sender<()>) -> u64 {
        self.last_number += 1;
        let (number, now) = (self.last_number, self.now());
        self.turns.enqueue(number, isolation, now);
        self.wakers.insert(number, waker);
        self.start_due();
        number
    }

    fn start_due(&mut self) {
        let now = self.now();
        // With equal lifetimes, the suspects keep the order of their arrival.
        while let Some((number, isolation)) = self.turns.pop_due(now, |_| ()) {
            self.turns.start(number, isolation);
            if let Some(waker) = self.wakers.remove(&number) {
                let _ = waker.send(());
            }
        }
        self.waiting_count.send_replace(self.turns.waiting_count());
    }
}

impl Suspects {
    /// Waits for a turn. Cancel-safe.
    pub(crate) async fn turn(&self, suspect: Suspect) -> SuspectTurn {
        let isolation = Isolation::before_crashes(MAX_DEATHS.saturating_sub(suspect.crashes));
        let (waker, mut started) = oneshot::channel();
        let number = self.0.lock().enqueue(isolation, waker);
        let turn = SuspectTurn { suspects: self.clone(), number };
        if timeout(GROUP_TIMEOUT, &mut started).await.is_err() {
            self.0.lock().start_due();
            let _ = started.await;
        }
        turn
    }

    /// Completes when a suspect has run for its whole turn, and another one waits.
    pub(crate) async fn end_of_turn(&self, suspect: Suspect) {
        sleep(turn_duration_by_store(suspect.lived)).await;
        let mut waiting_count = self.0.lock().waiting_count.subscribe();
        let _ = waiting_count.wait_for(|count| *count > 0).await;
    }
}
