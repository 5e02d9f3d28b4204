//! The settings for where tasks and their copies go.

use super::NodeBuilder;
use crate::rules::placement::{Rebalancing, Strategy};

/// # Placement
impl NodeBuilder {
    /// Names the node's zone: a group of machines that can fail together, such as an availability
    /// zone or a rack. Default: the environment variable `HANDOVER_ZONE`, or else no zone.
    ///
    /// Each task's copies are spread over the zones, so that the task survives the loss of one
    /// zone. A forced checkpoint waits for a replica in another zone.
    ///
    /// The name has at most 255 bytes and no control characters. Surrounding whitespace is removed,
    /// and an empty name leaves the default.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.0.zone = Some(zone.into());
        self
    }

    /// Names the machine on which the node runs, so that copies go to other machines. Default: the
    /// environment variable `HANDOVER_HOST`. The name follows the rules of [`Self::zone`].
    ///
    /// Nodes without this name count as one machine if they share a Linux kernel, or on other
    /// systems an IP address. So only virtual machines and sandboxed containers need the name.
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.0.host = Some(host.into());
        self
    }

    /// Sets labels that describe this node, such as its role or hardware. [`Node::run_on`](crate::Node::run_on) selects
    /// nodes by label.
    ///
    /// A node has at most 64 labels. Each label has at most 64 bytes and no control characters.
    pub fn labels<L: Into<String>>(mut self, labels: impl IntoIterator<Item = L>) -> Self {
        self.0.labels = labels.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how this node chooses an owner for the tasks that it starts or hands over. Default: the
    /// least loaded node.
    pub fn strategy(mut self, strategy: Strategy) -> Self {
        self.0.strategy = strategy;
        self
    }

    /// Makes this node move tasks away whenever its load is clearly higher than that of other
    /// nodes, for example after a node joins. Default: no rebalancing.
    ///
    /// A task that moves is delayed between two steps, and loses anything in memory that is not
    /// part of its state.
    pub fn rebalance(mut self, how: Rebalancing) -> Self {
        self.0.rebalancing = Some(how);
        self
    }
}
