//! The records that the checkpoint store keeps of a run, and that the machine reads at startup (Rule 14).

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::branch::Header;
use super::claim::{Claim, DesiredState, FailedAttempts, InterruptedStep, Spec};
use super::deaths::Deaths;
use super::lease::Epoch;
use super::limits;
use super::timeline::FlowRecord;

/// Everything that the checkpoint store has of one run.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredRun {
    pub spec: Spec,
    /// The newest valid checkpoint of each branch.
    pub checkpoints: Vec<Header>,
    pub has_damaged: bool,
    pub desired: Option<DesiredState>,
    pub deaths: StoredDeaths,
    /// The run's end, and whether its output is still stored.
    pub end: Option<(StoredEnd, bool)>,
}

/// How and when a run ended. Its retention keeps counting while no process runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredEnd {
    pub claim: Claim,
    /// The time of the end in Unix seconds, because the boot clock means nothing to the next process.
    #[serde(rename = "at")]
    pub at_unix_secs: u64,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { FlowRecord::MAX_BYTES }>"
    )]
    pub record: Option<Bytes>,
}

/// A run's crash history, saved for the node's next process (Rule 28).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDeaths {
    /// The crashes of processes before the one that wrote this record.
    #[serde(rename = "d", default, skip_serializing_if = "Deaths::is_empty")]
    pub earlier: Deaths,
    /// Set while the writing process runs the task, or is about to.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningProcess>,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub interrupted_step: Option<InterruptedStep>,
    /// The failed attempts, if the task waits for its next attempt.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub failed_attempts: Option<Box<FailedAttempts>>,
    /// The epoch of the failure that a retry has revoked, for a run without a checkpoint or a row that could say so.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub retried_epoch: Option<Epoch>,
}

/// The process that was running a task when the record was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningProcess {
    /// The nonce of the process's session.
    #[serde(rename = "n")]
    pub nonce: Uuid,
    #[serde(rename = "e")]
    pub epoch: Epoch,
    #[serde(rename = "v")]
    pub revision_hash: u64,
    /// When the process began to run the task, in Unix seconds.
    #[serde(rename = "s")]
    pub since_secs: u64,
    /// The milliseconds to add to `since_secs`. A process that sets this also records regularly that it is alive.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub subsec_ms: Option<u16>,
}

/// A process with tasks writes the time to its disk at this interval.
pub const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(100);

impl RunningProcess {
    /// An upper bound on how long the process ran the task, in milliseconds. `alive` is its last recorded sign of life,
    /// and `now` the time of reading, both in Unix milliseconds. The node may have been down for long between the two.
    pub fn ran_for_ms(&self, alive: Option<u64>, now: u64) -> u64 {
        let since =
            self.since_secs.saturating_mul(1000).saturating_add(self.subsec_ms.unwrap_or(0).into());
        let until = alive.filter(|_| self.subsec_ms.is_some()).map_or(now, |alive| {
            let next = alive.max(since).saturating_add(SIGN_OF_LIFE_INTERVAL.as_millis() as u64);
            next.min(now)
        });
        until.saturating_sub(since)
    }
}
