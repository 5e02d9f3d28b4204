//! What the clocks, gossip and the store say, as far as the decisions need it.

use uuid::Uuid;

use crate::time::Time;

/// Simultaneous readings of a node's two monotonic clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Clocks {
    /// The clock of the runtime's timers. All deadlines refer to it.
    pub timer: Time,
    /// The boot clock, which also counts a suspend. It measures stalls.
    pub boot: Time,
}

/// The winning claim of a name in this node's gossip, or the name's tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gossiped {
    /// The run. A later run of the name has a greater id.
    pub run: Uuid,
    /// The run's state.
    pub state: Shown,
    /// The run's mode is `external`, so it has a row.
    pub has_row: bool,
    /// The run has ended, and its retention has expired.
    pub expired: bool,
}

/// The library's `TaskState`, without the distinctions that no decision needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// A node has claimed the run, and asks its peers.
    Starting,
    /// A node runs it.
    Running,
    /// It is being handed over, taken over, or resumed from a disk.
    InTransit,
    /// Its node has stopped it, and no other has taken it.
    Released,
    /// It is paused, parked or quarantined.
    Halted,
    /// It sleeps in the store.
    Asleep,
    /// The claim has lost a conflict.
    Superseded,
    /// It ended with an output.
    Finished,
    /// It ended with an error.
    Failed,
    /// It was cancelled.
    Cancelled,
}

impl Shown {
    pub(super) const fn is_ended(self) -> bool {
        matches!(self, Self::Superseded | Self::Finished | Self::Failed | Self::Cancelled)
    }

    pub(super) const fn is_on_node(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }

    /// Whether another node's start of the same name may win, whose run then has another id.
    pub const fn may_lose_its_name(self) -> bool {
        matches!(self, Self::Starting | Self::Superseded)
    }
}

/// A name's row in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The row's run.
    pub run: Uuid,
    /// The run has ended.
    pub is_ended: bool,
    /// The run sleeps in the store.
    pub is_asleep: bool,
    /// The run's assignee, or else the session of its last grant. A store may leave it out.
    pub session: Option<String>,
}
