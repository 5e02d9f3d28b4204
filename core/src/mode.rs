//! The modes, which decide what a node does when it cannot tell a dead peer from a partition.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::Xxh3Default;

use super::ids::NodeId;

/// The behaviour of a node that cannot tell a dead peer from a network partition.
///
/// A node that continues risks duplicates, and a node that stops risks stalled tasks. Set the mode
/// for a node with `NodeBuilder::mode`, or for a kind of task with `Task::mode`. Use the same mode
/// on all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// Tasks keep running. A silent peer's tasks are taken over after the failure timeout
    /// (`silence_floor`). During a partition, a task can run on both sides until the partition
    /// heals.
    #[default]
    Available,
    /// A node runs tasks as long as any peer acknowledges its heartbeats.
    ///
    /// After [`Timing::fence_after`](crate::Timing::fence_after) without an acknowledgement, the
    /// node stops its tasks, and accepts none until it is reachable again. A single node that is
    /// isolated, in one direction or both, therefore duplicates tasks only until it has stopped
    /// them. If both sides of a partition have several nodes, both sides keep running tasks.
    ///
    /// Use this mode with three or more nodes. With two, each node stops its tasks when the other
    /// fails. A node with seeds waits indefinitely for a second node before it joins. Start the
    /// first two nodes together, or use `Node::may_next_start` to start them in sequence, as a
    /// StatefulSet does.
    Lonely,
    /// A node runs tasks as long as a majority of the voters (`NodeBuilder::voters`) acknowledges
    /// its heartbeats, and starts no task without their votes.
    ///
    /// No task runs on two nodes at once, under the assumptions in section 2.3 of
    /// `docs/internals/protocol/timing.md`. Without a majority, no task runs.
    Quorum,
    /// A database (`NodeBuilder::store`) decides which node owns each task, and keeps the task's
    /// state. Tasks survive the loss of all nodes, and the store rejects every write from a
    /// previous owner. See `docs/guides/postgres.md`.
    External,
    /// A mode that this build does not know. Tasks in such a mode are visible, but this build does
    /// not take them over.
    /// See Rule 11 in `docs/internals/protocol.md`.
    Unknown,
}

impl Mode {
    /// The letter that stands for each mode in binary records.
    const LETTERS: [(Self, &str); 4] =
        [(Self::Available, "a"), (Self::Lonely, "l"), (Self::Quorum, "q"), (Self::External, "x")];

    const fn name(self) -> &'static str {
        match self {
            Self::Available => "available",
            Self::Lonely => "lonely",
            Self::Quorum => "quorum",
            Self::External => "external",
            Self::Unknown => "unknown",
        }
    }

    /// Returns whether a node stops its tasks of this mode when its heartbeats are not acknowledged
    /// (self-fencing).
    pub const fn fences(self) -> bool {
        matches!(self, Self::Lonely | Self::Quorum)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Mode {
    /// Writes the name in human-readable formats, and otherwise one letter, because every claim carries a mode.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.serialize_str(self.name());
        }
        let known = Self::LETTERS.iter().find(|(mode, _)| mode == self);
        serializer.serialize_str(known.map_or("?", |(_, letter)| letter))
    }
}

impl<'de> Deserialize<'de> for Mode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Mode;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a mode")
            }

            fn visit_str<E>(self, text: &str) -> Result<Mode, E> {
                let is = |(mode, letter): &&(Mode, &str)| *letter == text || mode.name() == text;
                let known = Mode::LETTERS.iter().find(is);
                Ok(known.map_or(Mode::Unknown, |(mode, _)| *mode))
            }
        }
        deserializer.deserialize_str(Text)
    }
}

/// The owner's mode and timeouts, which a node must obey when it takes the task over (Rule 11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverTerms {
    #[serde(rename = "m")]
    pub mode: Mode,
    /// The failure timeout: how long the owner must be silent before a takeover.
    #[serde(rename = "t")]
    pub silence_floor: Duration,
    /// How long the owner's heartbeats may go unacknowledged before it stops the task. Zero without self-fencing.
    #[serde(rename = "f", default, skip_serializing_if = "Duration::is_zero")]
    pub fence_after: Duration,
    /// How long a self-fencing owner may take to stop the task, once `fence_after` has passed. Zero in other modes.
    #[serde(rename = "s", default, skip_serializing_if = "Duration::is_zero")]
    pub stop_grace: Duration,
}

impl TakeoverTerms {
    /// The terms of an owner that keeps running its tasks when it is unreachable.
    pub const fn available(silence_floor: Duration) -> Self {
        let none = Duration::ZERO;
        Self { mode: Mode::Available, silence_floor, fence_after: none, stop_grace: none }
    }
}

/// The nodes that vote in the mode `quorum`. They are configured and never discovered, or each side of a partition
/// would have its own majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters(BTreeSet<NodeId>);

impl Voters {
    pub fn quorum(&self) -> usize {
        self.0.len() / 2 + 1
    }

    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    pub fn iter(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// A hash of the set that is the same in every build, or `None` for an empty set. A node that publishes another
    /// digest does not count as a voter (Rule 11).
    pub fn digest(&self) -> Option<u64> {
        let mut hash = Xxh3Default::new();
        for node in &self.0 {
            hash.update(node.as_str().as_bytes());
            // A separator that no node id contains.
            hash.update(&[0]);
        }
        (!self.is_empty()).then(|| hash.digest())
    }
}

impl FromIterator<NodeId> for Voters {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        Self(nodes.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn voters(nodes: &[&str]) -> Voters {
        nodes.iter().map(|node| NodeId::new(node).unwrap()).collect()
    }

    #[test]
    fn more_than_half_of_the_voters_decide() {
        let all = ["a", "b", "c", "d", "e"];
        let quorums: Vec<usize> = (1..=5).map(|n| voters(&all[..n]).quorum()).collect();
        assert_eq!(quorums, [1, 2, 2, 3, 3]);
    }

    /// Different builds compare the digest, so it must never change.
    #[test]
    fn a_set_of_voters_has_one_digest_whatever_the_order() {
        assert_eq!(voters(&["a", "b", "c"]).digest(), voters(&["c", "a", "b", "a"]).digest());
        assert_ne!(voters(&["a", "b", "c"]).digest(), voters(&["a", "bc"]).digest());
        assert_eq!(voters(&["a", "b", "c"]).digest(), Some(DIGEST));
        assert_eq!(voters(&[]).digest(), None);
    }

    const DIGEST: u64 = 7_481_124_173_643_337_706;
}
