//! Passes the ends that polls report to the callers who wait for them.

use std::time::Duration;

use tokio::time::Instant;

use super::{Client, LATE_WRITE_WINDOW};
use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::rows::placement::MAX_POLL_GAP;
use crate::store::Polled;
use crate::waiters::{Changes, Waiters};

/// All waiters read their runs at this interval, for changes that the store does not report, such
/// as a row that was deleted by hand.
const REVIEW_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct Ends {
    waiters: Waiters,
    /// `None` unless the last poll was answered.
    last_poll: Mutex<Option<LastPoll>>,
}

struct LastPoll {
    answered: Instant,
    generation: u64,
    next_review: Instant,
}

impl Default for Ends {
    fn default() -> Self {
        Self { waiters: Waiters::new(), last_poll: Mutex::default() }
    }
}

impl Ends {
    /// Takes the answer to a poll, or `None` if the poll has failed.
    pub(super) fn report(&self, assigned: Option<&Polled>) {
        let mut last_poll = self.last_poll.lock();
        let (last, Some(assigned)) = (last_poll.take(), assigned) else { return };
        let (now, generation) = (Instant::now(), assigned.generation);
        let last =
            last.filter(|it| it.generation == generation && now - it.answered < MAX_POLL_GAP);
        let next_review = match last {
            Some(last) if now < last.next_review => {
                assigned.ended.iter().for_each(|name| self.waiters.notify(name));
                last.next_review
            }
            last => {
                self.waiters.notify_all();
                // A failed poll may still reach the store, and take reports with it.
                now + if last.is_some() { REVIEW_INTERVAL } else { LATE_WRITE_WINDOW }
            }
        };
        *last_poll = Some(LastPoll { answered: now, generation, next_review });
    }
}

impl Client {
    /// Changes when a [watched](Client::watch) run of the name may have ended, and when reports may
    /// have been lost. Either way, the run has to be watched again.
    pub(crate) fn ends_of(&self, name: &Name) -> Changes<'_> {
        self.ends.waiters.subscribe(name)
    }
}
