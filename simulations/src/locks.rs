//! Contenders on every node add to counters. Each counter is in a database that checks the fencing token of its lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use handover::Node;
use handover::errors::LockError;
use handover::names::{Held, Names};
use handover::tasks::Fence;
use rand::RngExt;
use serde::Deserialize;
use tokio::time::sleep;

use crate::fabric::Nanos;
use crate::host::Site;
use crate::machine;
use crate::observer::Life;
use crate::planted::Planted;

/// Long work is a series of waits of this length, so it continues after a stall. Short work is one wait, which is over when
/// the process wakes.
const PIECE: Duration = Duration::from_millis(250);
/// The delay after a node has refused the call, for example because it is closing.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The table `[locks]` of a scenario. A pair is a range, from which each turn draws a duration.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Locking {
    /// The number of locks, each with its own counter.
    pub(crate) count: usize,
    /// The contenders for each lock in each process.
    each: usize,
    /// The time between a turn's read and its write.
    work_ms: [u64; 2],
    /// The share of turns that work for another `long_ms`, or until the faults end.
    long_percent: u32,
    long_ms: [u64; 2],
    /// The time between a contender's turn and its next call.
    rest_ms: [u64; 2],
}

impl Default for Locking {
    fn default() -> Self {
        Self {
            count: 0,
            each: 1,
            work_ms: [10, 400],
            long_percent: 2,
            long_ms: [3_000, 30_000],
            rest_ms: [0, 1_000],
        }
    }
}

impl Locking {
    pub(crate) fn check(&self) -> Result<()> {
        for [least, most] in [self.work_ms, self.long_ms, self.rest_ms] {
            ensure!(least <= most, "locks: the lower bound of a duration comes first");
        }
        ensure!(self.each > 0 && self.work_ms[0] > 0, "locks: `each` and `work_ms` are at least 1");
        ensure!(self.long_percent <= 100, "locks.long_percent: at most 100");
        Ok(())
    }
}

/// The observations of all contenders.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    /// In the order in which they began.
    pub(crate) turns: Vec<Turn>,
    /// By the lock's number.
    pub(crate) counters: BTreeMap<usize, Counter>,
    /// The contenders of each process that have yet to add to their counter after the faults.
    pub(crate) unfinished: BTreeMap<Life, usize>,
}

/// One call of `with_lock` that acquired its lock.
#[derive(Clone, Debug)]
pub(crate) struct Turn {
    pub(crate) lock: usize,
    pub(crate) life: Life,
    pub(crate) asked: Nanos,
    pub(crate) began: Nanos,
    /// When the work returned or was dropped. `None` if its process ended first.
    pub(crate) ended: Option<Nanos>,
    /// The epoch of the token at `began`.
    pub(crate) epoch: u64,
    /// Another epoch that the token had later.
    pub(crate) changed_to: Option<u64>,
    /// Whether `with_lock` returned `Ok`.
    pub(crate) is_ok: bool,
}

/// A row in the database. A read stores its token too, as the guide to fencing prescribes.
#[derive(Debug, Default)]
pub(crate) struct Counter {
    pub(crate) value: u64,
    /// The number of accepted writes, each of which added one to the value that it had read.
    pub(crate) acknowledged: u64,
    highest: Option<Fence>,
}

impl Locks {
    pub(crate) fn has_contenders(&self, life: &Life) -> bool {
        self.unfinished.get(life).is_some_and(|count| *count > 0)
    }

    /// The latest turn of the first lock.
    pub(crate) fn last_turn(&self) -> Option<&Turn> {
        self.turns.iter().rfind(|turn| turn.lock == 0)
    }

    /// Returns the counter if the database accepts the token.
    fn counter(&mut self, lock: usize, token: Fence) -> Option<&mut Counter> {
        let counter = self.counters.entry(lock).or_default();
        token.accepted_over(counter.highest.as_ref()).then(|| {
            counter.highest = Some(token);
            counter
        })
    }
}

pub(crate) fn spawn_contenders(site: &Arc<Site>, node: &Node, life: &Life) {
    let Locking { count, each, .. } = site.locking;
    for lock in (0..count).cycle().take(count * each) {
        *site.told().locks.unfinished.entry(life.clone()).or_default() += 1;
        tokio::spawn(Contender { site: site.clone(), life: life.clone(), lock }.run(node.names()));
    }
}

struct Contender {
    site: Arc<Site>,
    life: Life,
    lock: usize,
}

impl Contender {
    /// Takes turns until one that began after the faults has added to the counter.
    async fn run(self, names: Names) {
        if names.ready().await.is_err() {
            return;
        }
        let (site, name) = (&self.site, format!("counter-{}", self.lock));
        loop {
            let (asked, is_last) = (site.fabric.now(), site.told().mended);
            let add = |held| self.add(held, asked);
            let result = match site.planted {
                Some(Planted::LossIgnored | Planted::LockKept) => {
                    let Ok(guard) = names.lock(&name).await else { return };
                    let added = add(Held::clone(&guard)).await;
                    if site.planted == Some(Planted::LockKept) {
                        guard.forget();
                    }
                    Ok(added)
                }
                _ => names.with_lock(&name, add).await,
            };
            tracing::debug!(target: "simulations::locks", name, ?result, "returned");
            match result {
                Ok(Some((index, is_acknowledged))) => {
                    let locks = &mut site.told().locks;
                    locks.turns[index].is_ok = true;
                    if is_last && is_acknowledged {
                        locks.unfinished.entry(self.life.clone()).and_modify(|count| *count -= 1);
                        return;
                    }
                }
                Ok(None) | Err(LockError::Lost) => {}
                Err(_) => sleep(RETRY_DELAY).await,
            }
            sleep(draw(site.locking.rest_ms)).await;
        }
    }

    /// Reads the counter, works, and writes the next value. Returns the turn's index and whether the database accepted
    /// the write, or `None` if the lock was lost before the work began.
    async fn add(&self, held: Held, asked: Nanos) -> Option<(usize, bool)> {
        let (site, token) = (&*self.site, held.token()?);
        let (lock, life, epoch) = (self.lock, self.life.clone(), token.epoch.0);
        tracing::debug!(target: "simulations::locks", lock, epoch, "acquired");
        let began = site.fabric.now();
        let turn =
            Turn { lock, life, asked, began, ended: None, epoch, changed_to: None, is_ok: false };
        let working = Working::begin(site, turn);
        let read = site.told().locks.counter(lock, token).map(|counter| counter.value);
        let Locking { work_ms, long_percent, long_ms, .. } = site.locking;
        sleep(draw(work_ms)).await;
        let is_long = rand::rng().random_ratio(long_percent, 100);
        let mut left = if is_long { draw(long_ms) } else { Duration::ZERO };
        while !left.is_zero() && !site.told().mended {
            working.token(&held);
            sleep(PIECE).await;
            left = left.saturating_sub(PIECE);
        }
        let written = read.zip(working.token(&held)).and_then(|(read, token)| {
            let locks = &mut site.told().locks;
            let counter = locks.counter(lock, token)?;
            counter.value = read + 1;
            counter.acknowledged += 1;
            Some(())
        });
        Some((working.index, written.is_some()))
    }
}

/// Records the end of a turn's work when it is dropped.
struct Working<'a> {
    site: &'a Site,
    index: usize,
}

impl<'a> Working<'a> {
    fn begin(site: &'a Site, turn: Turn) -> Self {
        let turns = &mut site.told().locks.turns;
        turns.push(turn);
        Self { site, index: turns.len() - 1 }
    }

    /// Returns the lock's present token, and records a change.
    fn token(&self, held: &Held) -> Option<Fence> {
        let token = held.token()?;
        let turn = &mut self.site.told().locks.turns[self.index];
        if token.epoch.0 != turn.epoch {
            turn.changed_to = Some(token.epoch.0);
        }
        Some(token)
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        // A killed process is dropped outside of any machine's turn.
        if let Some(clocks) = machine::clocks() {
            self.site.told().locks.turns[self.index].ended = Some(clocks.now);
        }
    }
}

fn draw([least, most]: [u64; 2]) -> Duration {
    Duration::from_millis(rand::rng().random_range(least..=most))
}
