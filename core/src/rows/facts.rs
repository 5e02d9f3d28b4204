//! Simplified views of the clocks, of gossip and of a row, with only the facts that the decisions need.

use uuid::Uuid;

use crate::time::Time;

/// Simultaneous readings of a node's two monotonic clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Clocks {
    /// The clock of the runtime's timers. All deadlines refer to it.
    pub timer: Time,
    /// The boot clock, which keeps running while the machine is suspended. It measures stalls.
    pub boot: Time,
}

/// A name's run as this node's gossip shows it: from the winning claim, or from the record of a retired run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GossipedRun {
    /// The run's id. A later run of the name has a greater id.
    pub run: Uuid,
    pub state: GossipedState,
    /// The run's mode is `external`, so it has a row.
    pub has_row: bool,
    /// The run has ended, and its retention has expired.
    pub is_expired: bool,
}

/// A run's state in gossip: the library's `TaskState`, without the distinctions that no decision needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GossipedState {
    /// A node has claimed the run, and is asking its peers whether the name is free.
    Starting,
    Running,
    /// The run is being handed over, taken over, or resumed from a disk.
    InTransit,
    /// The run's node has stopped it, and no other node has taken it.
    Released,
    /// The run is paused, parked or quarantined.
    Halted,
    /// The run sleeps in the store.
    Asleep,
    /// The claim has lost a conflict.
    Superseded,
    Finished,
    Failed,
    Cancelled,
}

impl GossipedState {
    pub(super) const fn is_ended(self) -> bool {
        matches!(self, Self::Superseded | Self::Finished | Self::Failed | Self::Cancelled)
    }

    pub(super) const fn is_on_node(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }

    /// Whether a concurrent start on another node may still win the name, with a different run id.
    pub const fn may_lose_its_name(self) -> bool {
        matches!(self, Self::Starting | Self::Superseded)
    }
}

/// A name's row in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub run: Uuid,
    pub is_ended: bool,
    pub is_asleep: bool,
    /// The session to which the run is assigned, or else the last one that could write the row. A store may omit it.
    pub session: Option<String>,
}
