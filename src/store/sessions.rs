//! A store's records of the nodes. A node needs them for the nodes to which it has no link.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Summary;
use crate::rules::ids::Kind;

/// One process that polls the store. See [`Store::sessions`](super::Store::sessions).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Session {
    /// The name under which the session polls and writes.
    pub name: String,
    /// The time since its last [heartbeat](super::Poll::beat), on the store's clock.
    pub silent_for: Duration,
    /// The [kinds](super::Poll::kinds) of that poll, each with whether its number was above 0.
    pub kinds: Vec<(Kind, bool)>,
}

impl Session {
    /// Creates a session.
    pub const fn new(name: String, silent_for: Duration, kinds: Vec<(Kind, bool)>) -> Self {
        Self { name, silent_for, kinds }
    }
}

/// The answer to [`Store::list_active`](super::Store::list_active).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ActiveRuns {
    /// The requested runs, in order.
    pub runs: Vec<Summary>,
    /// The number of all matching runs for each session and kind that has any, in any order.
    pub counts: Vec<(String, Kind, usize)>,
    /// The matching runs with a [report](Summary::report), in groups that agree in their session,
    /// kind, state and reason, in being parked, and in needing an operator. Each group has its first
    /// run by name, and its size. It includes parked runs that are not active.
    pub reported: Vec<(Summary, usize)>,
}

/// A node's account of a run that is failing, or needs an operator. See
/// [`Store::report`](super::Store::report). The store may keep it in any self-describing format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The cause, if the run is parked.
    pub parked: Option<String>,
    /// The code that `handover why` gives.
    pub reason: String,
    /// Whether an operator should act.
    pub needs_you: bool,
    pub(crate) text: String,
    pub(crate) advice: Option<String>,
    pub(crate) command: Option<String>,
}
