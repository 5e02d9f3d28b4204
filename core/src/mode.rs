//! Modes: what a node does when it cannot tell a dead peer from a cut, and the promises that follow.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::Xxh3Default;

use super::ids::NodeId;

/// What a node does when it cannot tell a dead peer from a cut: it goes on, at the price of duplicates,
/// or it stops, at the price of standing still. Chosen for a node with
/// `NodeBuilder::mode`, and for a kind of tasks with
/// `Task::mode`; the same on all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// Goes on. A peer's tasks are taken over after the silence floor; under a partition a task can run on
    /// both sides until they hear each other again.
    #[default]
    Available,
    /// Goes on as long as anybody hears it. A node that nobody has echoed for
    /// [`Timing::fence_after`](crate::Timing::fence_after) stops its tasks and takes none until it is heard
    /// again. So a node that is cut off by itself, in one direction or in both, does not run tasks beside the
    /// rest of the cluster for longer than it takes to stop them; two halves that each hear themselves still do.
    /// For three nodes and more: of two, each stops when the other is lost. A node that is given seeds takes part once
    /// another one does, however long that takes: let the first two start together, or, as in a StatefulSet, one after
    /// the other by `Node::may_next_start`.
    Lonely,
    /// Goes on as long as a majority of the voters (`NodeBuilder::voters`) hears it, and begins nothing
    /// without their votes. No task runs twice, under the assumptions in `docs/internals/protocol.md`, 2.3; where no
    /// majority is left, none runs.
    Quorum,
    /// A store (`NodeBuilder::store`) outside of the cluster decides who has a task, and keeps its state. Tasks
    /// outlive all nodes, and the store refuses each write of a copy that has lost its task. See `docs/guides/postgres.md`.
    External,
    /// One that this build does not know: what is held in it is seen, and not taken over (Rule 11).
    Unknown,
}

impl Mode {
    /// Each as records have it.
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

    /// Whether a node that is not heard stops the tasks it runs in this mode.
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
    /// By name where people read it. Each name has a claim that says it, so there it is a letter.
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

/// The owner's promises about time, which a taker obeys (Rule 11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The owner's mode.
    #[serde(rename = "m")]
    pub mode: Mode,
    /// T, the silence floor.
    #[serde(rename = "t")]
    pub silence_floor: Duration,
    /// F: how long after its last echo the owner begins to stop; zero where it does not.
    #[serde(rename = "f", default, skip_serializing_if = "Duration::is_zero")]
    pub fence_after: Duration,
    /// S: how long that takes; zero where it does not.
    #[serde(rename = "s", default, skip_serializing_if = "Duration::is_zero")]
    pub stop_grace: Duration,
}

impl Terms {
    /// Those of an owner that goes on whoever hears it.
    pub const fn available(silence_floor: Duration) -> Self {
        let none = Duration::ZERO;
        Self { mode: Mode::Available, silence_floor, fence_after: none, stop_grace: none }
    }
}

/// The nodes that decide in `quorum`: configured, never found out, or each half of a cut would have
/// a majority of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters(BTreeSet<NodeId>);

#[allow(dead_code, reason = "votes are counted with it")]
impl Voters {
    /// How many are needed: more than half.
    pub fn quorum(&self) -> usize {
        self.0.len() / 2 + 1
    }

    /// Whether a node is one.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    /// All, in order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Tells this set from others, on every build alike; none of no voters. Nodes that publish another one
    /// are no voters here (Rule 11).
    pub fn digest(&self) -> Option<u64> {
        let mut hash = Xxh3Default::new();
        for node in &self.0 {
            hash.update(node.as_str().as_bytes());
            // In no name.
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

    /// Builds that run at the same time compare it.
    #[test]
    fn a_set_of_voters_has_one_digest_whatever_the_order() {
        assert_eq!(voters(&["a", "b", "c"]).digest(), voters(&["c", "a", "b", "a"]).digest());
        assert_ne!(voters(&["a", "b", "c"]).digest(), voters(&["a", "bc"]).digest());
        assert_eq!(voters(&["a", "b", "c"]).digest(), Some(DIGEST));
        assert_eq!(voters(&[]).digest(), None);
    }

    const DIGEST: u64 = 7_481_124_173_643_337_706;
}
