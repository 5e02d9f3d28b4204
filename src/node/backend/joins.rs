//! Warns when a user's `run` joins a run that will not do what the caller has asked for.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::Inner;
use super::task::{Joined, QUERY_TIMEOUT, TaskRef};
use crate::codec;
use crate::inspect::words::command;
use crate::mutex::Mutex;
use crate::task::inputs::Fingerprint;

/// The most warnings in one [`WARNING_PERIOD`]. Forgetting the oldest would let a loop over more
/// names than this warn at each call.
const MAX_WARNINGS: usize = 1000;
const WARNING_PERIOD: Duration = Duration::from_secs(3600);
const MAX_COMPARED: usize = 4096;

/// Identifies encoded arguments by their value. `None` if they do not fit the task's type.
pub(crate) type Identify = fn(&[u8]) -> Option<Fingerprint>;

/// The [`Identify`] of a type. Decoding evens out JSON and defaults, and sorting a `HashSet`'s order.
pub(crate) fn identify<A: Serialize + DeserializeOwned>(args: &[u8]) -> Option<Fingerprint> {
    let read = || Some(Fingerprint::of(&codec::Sorted(codec::decode_or_json::<A>(args).ok()?)));
    catch_unwind(read).ok()?
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Failed,
    OtherArgs,
}

/// The joins that this node has examined.
#[derive(Default)]
pub(super) struct Joins(Mutex<Memory>);

#[derive(Default)]
struct Memory {
    warned: BTreeSet<(Uuid, Cause)>,
    /// When `warned` became full.
    full_since: Option<Instant>,
    /// Runs, each with the hash of a caller's arguments. This spares a loop its reads of the store.
    compared: BTreeSet<(Uuid, u64)>,
}

impl Joins {
    /// Returns whether the warning is due, and notes it.
    fn is_news(&self, run: Uuid, cause: Cause) -> bool {
        let mut memory = self.0.lock();
        if memory.full_since.take_if(|since| since.elapsed() >= WARNING_PERIOD).is_some() {
            memory.warned.clear();
        }
        let is_news = memory.full_since.is_none() && memory.warned.insert((run, cause));
        if is_news && memory.warned.len() >= MAX_WARNINGS {
            memory.full_since = Some(Instant::now());
            tracing::warn!(
                target: "handover::task",
                "`run` keeps joining failed runs, or runs with other arguments; the next warning \
                 is the last about that for an hour"
            );
        }
        is_news
    }

    fn has_compared(&self, run: Uuid, args: u64) -> bool {
        let memory = self.0.lock();
        memory.warned.contains(&(run, Cause::OtherArgs)) || memory.compared.contains(&(run, args))
    }

    fn note_compared(&self, run: Uuid, args: u64) {
        let compared = &mut self.0.lock().compared;
        if compared.len() >= MAX_COMPARED {
            compared.clear();
        }
        compared.insert((run, args));
    }
}

impl Inner {
    /// Logs a warning if a start has joined a failed run, or a run with other arguments than the
    /// call's. The arguments may be secret, so it shows neither.
    pub(crate) async fn warn_of_join(&self, task: &TaskRef, identify: Identify) {
        let Some((join, run)) = task.join.as_deref().zip(task.uuid()) else { return };
        let Joined { has_failed, ignored_args } = join;
        let name = task.name.as_str();
        if *has_failed {
            if self.joins.is_news(run, Cause::Failed) {
                tracing::warn!(
                    target: "handover::task", task = name,
                    "`run` has joined a failed run, which stays failed: continue it from its last \
                     state with `Handle::retry` or `{}`; start a task that must always run with \
                     `NodeBuilder::declare`",
                    command("retry", name)
                );
            }
            return;
        }
        let hash = xxh3_64(ignored_args);
        if self.joins.has_compared(run, hash) {
            return;
        }
        let Ok(Some(args)) = timeout(QUERY_TIMEOUT, self.args_of(task, run)).await else { return };
        self.joins.note_compared(run, hash);
        let differs = args != ignored_args && identify(&args) != identify(ignored_args);
        if differs && self.joins.is_news(run, Cause::OtherArgs) {
            tracing::warn!(
                target: "handover::task", task = name,
                "`run` has joined a run with other arguments, and ignores those of this call: to \
                 give a task the arguments of each new build and keep its state, start it with \
                 `NodeBuilder::declare`; to start anew, cancel the task and `rerun` it"
            );
        }
    }

    /// `None` if the run's arguments are no longer kept, or cannot be read now.
    async fn args_of(&self, task: &TaskRef, run: Uuid) -> Option<Bytes> {
        let is_kept = |args: &Bytes| !args.is_empty();
        if let Some(entry) = self.local.registry().get(&task.name).filter(|it| it.run.uuid == run)
            && let Some(args) =
                self.local.args_of(entry.name, entry.run).await.ok()?.filter(is_kept)
        {
            return Some(args);
        }
        let record = self.backend().record(&task.name, Some(run)).await.ok()?;
        record.filter(|it| it.run == run).map(|it| it.work.args).filter(is_kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loop_over_more_runs_than_are_remembered_does_not_warn_again() {
        let joins = Joins::default();
        let warnings =
            || (0..3000).filter(|run| joins.is_news(Uuid::from_u128(*run), Cause::Failed)).count();
        assert_eq!([warnings(), warnings()], [MAX_WARNINGS, 0]);
        tokio::time::sleep(WARNING_PERIOD).await;
        assert_eq!(warnings(), MAX_WARNINGS);
    }
}
