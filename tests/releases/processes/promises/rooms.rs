//! The clients of a room: writers that never pause for a fault, and subscribers that reconnect to any node.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::clients::Client;
use super::cluster::PATIENCE;
use super::protocol::{Answer, Call};

const WRITERS: usize = 2;
const FOLLOWERS: u64 = 2;
/// The pause before a request whose process has ended is sent again.
const BACKOFF: Duration = Duration::from_millis(50);

/// Once the writers are done: the number of a room's lines, and until when subscribers may take.
type Goal = Rc<Cell<Option<(u64, Instant)>>>;

impl Client {
    /// Writes until the given time, with pauses of up to so many milliseconds. Then reads the lines,
    /// and waits for the subscribers.
    pub async fn one_room(mut self, end: Instant, pause_ms: u64) {
        let (mut writers, mut followers, goal) = (JoinSet::new(), JoinSet::new(), Goal::default());
        for follower in 0..FOLLOWERS {
            followers.spawn_local(self.fork(self.target.clone()).follow(follower, goal.clone()));
        }
        for _ in 0..WRITERS {
            writers.spawn_local(self.fork(self.target.clone()).write(end, pause_ms));
        }
        writers.join_all().await;
        let count = match self.insist(Call::Lines).await {
            Answer::Lines(lines) => lines.len() as u64,
            _ => 0,
        };
        goal.set(Some((count, Instant::now() + PATIENCE)));
        followers.join_all().await;
    }

    async fn write(mut self, end: Instant, pause_ms: u64) {
        let mut line = self.cluster.unique();
        while Instant::now() < end {
            self.insist(Call::Say(line)).await;
            sleep(self.dice.millis(pause_ms)).await;
            // The others are repeated, with their keys.
            if !self.dice.one_in(8) {
                line = self.cluster.unique();
            }
        }
    }

    async fn follow(mut self, follower: u64, goal: Goal) {
        let (mut after, mut last) = (None, 0);
        while goal.get().is_none_or(|(count, until)| last < count && Instant::now() < until) {
            match self.ask(Call::Follow { follower, after: after.clone() }).await {
                Answer::Events(events, position) => {
                    last = events.last().map_or(last, |(number, _)| *number);
                    after = position;
                }
                _ => sleep(BACKOFF).await,
            }
        }
    }

    /// Repeats a request only if its process has ended. The library must survive all other faults.
    async fn insist(&mut self, call: Call) -> Answer {
        let until = Instant::now() + PATIENCE;
        loop {
            match self.ask(call.clone()).await {
                Answer::Unknown(_) if Instant::now() < until => sleep(BACKOFF).await,
                answer => return answer,
            }
        }
    }
}
