//! What a store keeps of a run: what the machine finds there when it starts (Rule 14).

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::branch::Header;
use super::claim::{Claim, Cut, Desired, Failed, Spec};
use super::deaths::Deaths;
use super::lease::Epoch;
use super::limits;
use super::timeline::FlowRecord;

/// One run.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredRun {
    /// What to run.
    pub spec: Spec,
    /// The newest valid checkpoint of each branch.
    pub checkpoints: Vec<Header>,
    /// There were others, which are damaged.
    pub damaged: bool,
    /// What was last wanted of it, if anything was.
    pub desired: Option<Desired>,
    /// The processes that are known to have died with it.
    pub deaths: StoredDeaths,
    /// How it ended, and whether its output is there.
    pub end: Option<(StoredEnd, bool)>,
}

/// How a run ended, and when: its record is kept for a time that goes on while no process has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredEnd {
    /// The terminal claim.
    pub claim: Claim,
    /// When, in unix seconds: boot time means nothing to the next process.
    pub at: u64,
    /// The encoded [`FlowRecord`] of a flow.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { FlowRecord::MAX }>"
    )]
    pub record: Option<Bytes>,
}

/// What the next process of a node is to know of those that died with a run (Rule 28).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDeaths {
    /// Those before the process that wrote this.
    #[serde(rename = "d", default, skip_serializing_if = "Deaths::is_empty")]
    pub known: Deaths,
    /// That process runs the task, or is about to.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub running: Option<Running>,
    /// The last step that a drain has cut off.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// The failed attempts, if the task is in a backoff.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Box<Failed>>,
}

/// A process that has a task in hand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// Which.
    #[serde(rename = "n")]
    pub nonce: Uuid,
    /// Under which epoch.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// Of which revision, as [`super::deaths::revision`] tells them apart.
    #[serde(rename = "v")]
    pub revision: u64,
    /// Since when, in unix seconds.
    #[serde(rename = "s")]
    pub since: u64,
    /// And milliseconds. A process that writes them shows every [`SIGN_OF_LIFE`] that it lives.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub millis: Option<u16>,
}

/// A process with tasks writes the time to its disk at this interval.
pub const SIGN_OF_LIFE: Duration = Duration::from_millis(100);

impl Running {
    /// How long that process had the task at most, in milliseconds, if another one finds this at `now` and the last sign of
    /// life is from `alive`, both in unix milliseconds: it may have been away for long since.
    pub fn lived(&self, alive: Option<u64>, now: u64) -> u64 {
        let since = self.since.saturating_mul(1000).saturating_add(self.millis.unwrap_or(0).into());
        let until = alive.filter(|_| self.millis.is_some()).map_or(now, |alive| {
            let next = alive.max(since).saturating_add(SIGN_OF_LIFE.as_millis() as u64);
            next.min(now)
        });
        until.saturating_sub(since)
    }
}
