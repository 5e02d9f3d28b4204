//! The state that the handle, the socket task and the runner share. Every lock is held for a few lines, never across
//! an await.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::clock::SharedClock;
use crate::mutex::Mutex;
use crate::planted::{Bug, planted};
use crate::rules::ids::{Name, SessionId};
use crate::rules::record::{Load, NodeRecord, NodeState};

use super::Table;
use super::digest::Screen;
use super::exchange::Exchanges;
use super::peers::Peers;

pub(super) struct Shared {
    pub(super) clock: SharedClock,
    own: Mutex<Own>,
    pending: Mutex<Pending>,
    pub(super) peers: Mutex<Peers>,
    pub(super) screen: Mutex<Screen>,
    pub(super) exchanges: Mutex<Exchanges>,
    /// How late the node handles its events, while it is overloaded.
    pub(super) lag: Mutex<Duration>,
    /// The lowest limit on TCP segments that a link has needed. Datagrams keep to it too.
    pub(super) segment: Mutex<Option<u16>>,
    /// Something is pending.
    pub(super) changed: Notify,
    /// Addresses to probe once, outside the budget of probes.
    pub(super) urgent: Mutex<BTreeSet<SocketAddr>>,
    /// Somebody is to be probed.
    pub(super) nudge: Notify,
    /// Ends the engine, for the runner to start it afresh.
    pub(super) renew: Notify,
    /// The address to advertise from the engine's next start on, if it has changed.
    pub(super) new_address: Mutex<Option<SocketAddr>>,
    pub(super) address_changed: Notify,
    /// The engine that runs now.
    pub(super) engine: Mutex<Option<std::sync::Arc<tokio::sync::Mutex<chitchat::Chitchat>>>>,
    /// The part that panics at its next turn.
    #[cfg(test)]
    pub(super) doomed: Mutex<Option<super::supervisor::Part>>,
}

/// What this node's datagrams say.
#[derive(Clone, Debug, Default)]
pub(super) struct Own {
    pub(super) state: NodeState,
    pub(super) version: u64,
    pub(super) watermark: u64,
    /// Ascending.
    pub(super) released: Vec<u64>,
}

/// What is to be published, the newest of each.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) record: Option<NodeRecord>,
    pub(super) load: Option<Load>,
    pub(super) records: BTreeMap<(Table, Name), Option<Bytes>>,
}

impl Shared {
    pub(super) fn new(
        clock: SharedClock,
        peers: Peers,
        screen: Screen,
        exchanges: Exchanges,
    ) -> Self {
        Self {
            clock,
            own: Mutex::default(),
            pending: Mutex::default(),
            peers: Mutex::new(peers),
            screen: Mutex::new(screen),
            exchanges: Mutex::new(exchanges),
            lag: Mutex::default(),
            segment: Mutex::default(),
            changed: Notify::new(),
            urgent: Mutex::default(),
            nudge: Notify::new(),
            renew: Notify::new(),
            new_address: Mutex::default(),
            address_changed: Notify::new(),
            engine: Mutex::default(),
            #[cfg(test)]
            doomed: Mutex::default(),
        }
    }

    /// Panics if a test has asked for this part to fail.
    #[cfg(test)]
    pub(super) fn trip(&self, part: super::supervisor::Part) {
        let doomed = self.doomed.lock().take_if(|doomed| *doomed == part);
        assert!(doomed.is_none(), "a test wants it");
    }

    pub(super) fn publish(&self, change: impl FnOnce(&mut Pending)) {
        change(&mut self.pending.lock());
        self.changed.notify_one();
    }

    /// How many records wait to be published.
    pub(super) fn pending_records(&self) -> usize {
        self.pending.lock().records.len()
    }

    pub(super) fn take_pending(&self) -> Pending {
        std::mem::take(&mut *self.pending.lock())
    }

    pub(super) fn set_header(
        &self,
        state: NodeState,
        version: u64,
        watermark: u64,
        mut released: Vec<u64>,
    ) {
        released.retain(|number| *number > watermark);
        released.sort_unstable();
        *self.own.lock() = Own { state, version, watermark, released };
    }

    /// This node's own fields of a header, with at most `released` released numbers.
    pub(super) fn own(&self, released: usize) -> Own {
        let own = self.own.lock();
        Own {
            state: own.state,
            version: own.version,
            watermark: own.watermark,
            released: own.released.iter().take(released).copied().collect(),
        }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.own.lock().state.is_fenced() && !planted(Bug::HeartbeatWhileFenced)
    }

    pub(super) fn probe(&self, address: SocketAddr) {
        let now = self.clock.boot();
        self.peers.lock().probe(address, now);
        self.nudge.notify_one();
    }

    pub(super) fn retire(&self, session: &SessionId) {
        let now = self.clock.boot();
        self.peers.lock().retire(session, now);
    }

    pub(super) fn address_book(&self) -> Vec<(SessionId, SocketAddr)> {
        self.peers.lock().book()
    }
}
