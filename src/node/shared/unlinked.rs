//! Nodes that use this node's store, and that gossip does not reach.

use crate::rules::ids::{Kind, NodeId};
use crate::store::Session;
use crate::store::timings::LIVENESS_TIMEOUT;

/// The store's record of such a node.
#[derive(Clone, Debug)]
pub(crate) struct Unlinked {
    pub(crate) node: NodeId,
    pub(crate) session: Session,
    /// Gossip has lost the node, as in a partition, and still has its last tasks.
    pub(crate) is_in_gossip: bool,
}

impl Unlinked {
    pub(crate) fn is_live(&self) -> bool {
        self.session.silent_for < LIVENESS_TIMEOUT
    }

    /// Whether the node has capacity for a kind. `None` if it does not accept the kind.
    pub(crate) fn has_slot_for(&self, kind: &Kind) -> Option<bool> {
        let accepted = self.session.kinds.iter().find(|(of, _)| of == kind);
        accepted.filter(|_| self.is_live()).map(|(_, has_slot)| *has_slot)
    }

    /// The one of these nodes that is the given session.
    pub(crate) fn find<'a>(all: &'a [Self], session: Option<&str>) -> Option<&'a Self> {
        all.iter().find(|it| Some(it.session.name.as_str()) == session)
    }
}
