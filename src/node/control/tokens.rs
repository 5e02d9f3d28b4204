//! Keeps fencing tokens rising, whatever the wall clock does: one clock for all scopes and tasks, and its mark on disk.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinHandle;

use super::Control;
use super::disk::Keep;
use crate::checkpoint::directory::DataDirectory;
use crate::clock::{self, Clock};
use crate::node::shared::executor::Executor;
use crate::rules::backoff::Backoff;
use crate::rules::ids::SessionId;
use crate::rules::lease::Epoch;
use crate::rules::names::{Message, Scope, TokenClock, TokenMark};
use crate::rules::time::Time;

const SAVE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug)]
pub(crate) struct Tokens {
    clock: TokenClock,
    /// Unused without a data directory.
    mark: TokenMark,
    has_directory: bool,
    /// The mark that is being saved, and whether that succeeds.
    saving: Option<(u64, JoinHandle<bool>)>,
    backoff: Backoff,
    retry_at: Time,
    /// The highest time that was sent to all peers.
    announced: u64,
}

impl Tokens {
    /// Continues from the data directory's mark, and saves the next one before any token is issued.
    pub(crate) async fn open(disk: &Keep, clock: &dyn Clock) -> Self {
        let mut inherited = 0;
        if let Some(directory) = disk.directory.clone() {
            match disk.executor.blocking(move || directory.token_mark()).await {
                Ok(Err(error)) => tracing::warn!(
                    target: "handover::node", %error,
                    "the file `tokens` in the data directory cannot be read, and is replaced; if \
                     all nodes have restarted, check that fencing tokens have not gone down"
                ),
                read => inherited = read.ok().and_then(Result::ok).unwrap_or(0),
            }
        }
        let now = clock::now(clock);
        let mut tokens = Self {
            clock: TokenClock::new(now, inherited),
            mark: TokenMark::new(now.at),
            has_directory: disk.is_durable(),
            saving: None,
            backoff: SAVE_BACKOFF,
            retry_at: now.at,
            announced: 0,
        };
        tokens.save_if_due(disk, now.at);
        if let Some((mark, saving)) = tokens.saving.take() {
            let is_saved = saving.await.unwrap_or(false);
            tokens.on_saved(clock.boot(), mark, is_saved);
        }
        tokens
    }

    /// The time for registrations, in Unix microseconds.
    pub(crate) fn time(&self, now: Time) -> u64 {
        self.clock.time(now)
    }

    pub(crate) fn epoch_floor(&self, now: Time) -> Epoch {
        self.clock.epoch_floor(now, self.has_directory)
    }

    pub(super) const fn cover_epoch(&mut self, now: Time, epoch: Epoch) {
        self.mark.cover_epoch(now, epoch);
    }

    /// The mark to save when the node has ended.
    pub(super) fn last_mark(&self, now: Time) -> u64 {
        self.mark.last(self.time(now))
    }

    /// Returns whether it has begun to save a mark.
    fn save_if_due(&mut self, disk: &Keep, now: Time) -> bool {
        let Some(directory) = &disk.directory else { return false };
        if let Some((mark, saved)) = self.saving.take_if(|(_, saving)| saving.is_finished()) {
            self.on_saved(now, mark, matches!(saved.now_or_never(), Some(Ok(true))));
        }
        if self.saving.is_some() || now < self.retry_at {
            return false;
        }
        let due = self.mark.due(now, self.time(now));
        self.saving = due.map(|mark| (mark, save(disk.executor, directory.clone(), mark)));
        self.saving.is_some()
    }

    fn on_saved(&mut self, now: Time, mark: u64, is_saved: bool) {
        if is_saved {
            self.mark.on_saved(mark);
            self.backoff.reset();
        } else {
            self.retry_at = now + self.backoff.next_delay();
        }
    }
}

fn save(executor: Executor, directory: Arc<DataDirectory>, mark: u64) -> JoinHandle<bool> {
    executor.blocking(move || {
        let saved = directory.save_token_mark(mark, false);
        if let Err(error) = &saved {
            tracing::warn!(
                target: "handover::node", %error,
                "the file `tokens` in the data directory could not be written, so a wrong clock \
                 could lower fencing tokens after a restart of all nodes; the node will try again"
            );
        }
        saved.is_ok()
    })
}

impl Control {
    /// Reads the wall clock, and shares the highest time among the scopes, the disk and the peers. Call it after each turn.
    pub(super) fn keep_tokens_rising(&mut self) {
        let (now, tokens) = (clock::now(&*self.clock), &mut self.tokens);
        let highest = self.names.registrars_mut().map(|it| it.highest_time()).max().unwrap_or(0);
        self.names.registrars_mut().for_each(|registrar| registrar.catch_up(highest));
        tokens.clock.observe(now);
        tokens.clock.learn(now.at, highest);
        tokens.mark.cover(now.at, highest);
        // A peer outside a scope sees none of its tokens, but may be the first to join it after a restart.
        if tokens.save_if_due(&self.checkpoints.disk, now.at) && highest > tokens.announced {
            tokens.announced = highest;
            let linked = self.peers.sessions().filter(|it| self.peers.is_linked(it));
            let peers = Vec::from_iter(linked.cloned());
            self.send_names(&peers, &Scope::All, Some(Message::time(highest)));
        }
    }

    /// Passes the data directory's mark on to a peer, whose own mark may be lower or missing.
    pub(super) fn send_time(&mut self, to: &SessionId) {
        if self.tokens.has_directory {
            let message = Message::time(self.tokens.time(self.clock.boot()));
            self.send_names(std::slice::from_ref(to), &Scope::All, Some(message));
        }
    }
}
