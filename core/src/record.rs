//! The facts that a node publishes about itself: its state, its static record and its load.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::forward_compat;
use super::ids::{Kind, Label};
use super::limits;
use super::location::Location;
use crate::claim::is_default;
use crate::declared::DeclaredNames;
use crate::import::ImportStage;

/// The stage of a node's lifecycle. The header of every datagram carries it (Rule 2).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NodeState {
    /// The node is receiving its peers' records, and owns no tasks yet.
    /// See Rule 14 in `docs/internals/protocol.md`.
    #[default]
    Joining,
    /// The node is a full member, and accepts tasks.
    Up,
    /// The node keeps running its tasks, but accepts no new ones.
    Cordoned,
    /// The node is handing its tasks over.
    Draining,
    /// The node has stopped all tasks, and is notifying its peers that it leaves.
    Leaving,
    /// The node has lost its right to run tasks, and is stopping them.
    Fencing,
    /// The node has stopped its tasks and its heartbeat.
    Fenced,
}

// A node in an unknown state is alive and keeps its tasks, but gets no new ones.
impl forward_compat::Public for NodeState {
    const UNKNOWN: &'static str = "cordoned";
}

impl NodeState {
    /// The code in a datagram's header.
    #[doc(hidden)]
    pub const fn code(self) -> u8 {
        match self {
            Self::Joining => 0,
            Self::Up => 1,
            Self::Cordoned => 2,
            Self::Draining => 3,
            Self::Leaving => 4,
            Self::Fencing => 5,
            Self::Fenced => 6,
        }
    }

    /// Decodes `NodeState::code`. Returns `None` for a code that this build does not know.
    #[doc(hidden)]
    pub const fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            0 => Self::Joining,
            1 => Self::Up,
            2 => Self::Cordoned,
            3 => Self::Draining,
            4 => Self::Leaving,
            5 => Self::Fencing,
            6 => Self::Fenced,
            _ => return None,
        })
    }

    /// Whether the node is stopping or has stopped its tasks. Its datagrams then do not delay a takeover (Rule 4).
    #[doc(hidden)]
    pub const fn is_fenced(self) -> bool {
        matches!(self, Self::Fencing | Self::Fenced)
    }
}

/// The range of state versions that a kind's code can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub oldest: u32,
    /// The code also writes this version, unless a peer needs an older one.
    pub newest: u32,
}

impl Versions {
    pub const fn reads(&self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }
}

/// The static record of a session, published once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The address for both links (TCP) and datagrams (UDP).
    pub address: SocketAddr,
    /// An opaque label of the program's revision.
    pub revision: String,
    /// Since when the node has had this revision, in Unix milliseconds. Used only for placement.
    pub since_ms: u64,
    /// The number of the deploy, if configured. Placement compares it before `since_ms`.
    #[serde(default)]
    pub rollout: Option<u64>,
    pub kinds: BTreeMap<Kind, Versions>,
    pub max_running: u32,
    /// The nonce of the node's previous session. Holding the data directory's lock proves that it has ended (Rule 6).
    #[serde(rename = "succeeds")]
    pub predecessor: Option<Uuid>,
    /// Whether the node saves its checkpoints on a disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durable: Option<bool>,
    /// The digest of the node's configured voters. A node with a different digest does not count as a voter (Rule 11).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "voters")]
    pub voters_digest: Option<u64>,
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>"
    )]
    pub labels: Vec<Label>,
    #[serde(default, skip_serializing_if = "Location::is_unknown")]
    pub location: Location,
    /// How long ended runs stay readable, for the kinds that override `Timing::retention`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retention: BTreeMap<Kind, Duration>,
    /// The tasks that this build declares (Rule 49).
    #[serde(default, skip_serializing_if = "DeclaredNames::is_empty")]
    pub declared: DeclaredNames,
    /// Always set, like the flags up to `orders_holders`: 0.5.0 withholds a feature from a peer that lacks its flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inspects: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retires: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_commands: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tells_runs: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub applies_deltas: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dismisses: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports_lost: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_restarts: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serves: bool,
    /// A node does not start beside a peer that lacks this flag (Rule 44).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orders_holders: bool,
    /// Announces that the node tells its peers which members it counts (Rule 51).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_roster: bool,
}

impl NodeRecord {
    /// The longest retention: ten years, which is practically forever, but cannot overflow a sum of times.
    pub const MAX_RETENTION: Duration = Duration::from_secs(3650 * 24 * 3600);
}

/// A session's changing facts: its load, for placement, and its progress in importing tasks into a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The number of tasks that run or are about to.
    pub running: u32,
    /// The node accepts no more tasks. Takeovers consider this flag, but not the number of tasks (Rule 13).
    pub full: bool,
    /// Whether the node has a store, and how far its import has come (Rule 43).
    #[serde(default, skip_serializing_if = "is_default")]
    pub import: ImportStage,
    /// The number of items that the node must still handle in its present stage of the import.
    #[serde(default, skip_serializing_if = "is_default")]
    pub import_left: u32,
    /// The state of the service's own readiness check (Rule 45).
    #[serde(default, skip_serializing_if = "is_default")]
    pub check: CheckState,
}

/// The state of a service's own readiness check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
pub enum CheckState {
    /// The check has passed, or the service has none.
    #[default]
    Passed,
    /// The check has not passed. The node takes only new runs that no ready node can run.
    Pending,
    /// The check is overdue, perhaps because it waits for a task. The node takes any task that no ready node can run.
    Overdue,
}

forward_compat::grows!(CheckState, "pending");
