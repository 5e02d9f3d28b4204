//! The builder: one method for each setting.

use std::sync::Arc;

use super::settings::Settings;
use crate::clock::SharedClock;
use crate::net::Network;
use crate::node::Node;
use crate::node::shared::executor::Executor;

/// The settings of a node. Call [`NodeBuilder::start`] to start the node.
///
/// Most services need only the methods down to [Deploys](#deploys). Each method states its default,
/// and [`NodeBuilder::explain`] describes what the settings guarantee.
///
/// ```no_run
/// # async fn example(import: impl handover::Task, secret: &str) -> handover::Result<()> {
/// use handover::{Key, Node, Seeds};
///
/// let node = Node::builder("shop")
///     .task(import)
///     .data_dir("/var/lib/shop")
///     .listen("0.0.0.0:7946")
///     .seeds(Seeds::Dns("shop-headless:7946".into()))
///     .key(Key::from_secret(secret)?)
///     .start()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "a node starts with `start().await`"]
pub struct NodeBuilder(pub(crate) Settings);

impl std::fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("cluster", &self.0.cluster)
            .field("listen", &self.0.listen)
            .finish_non_exhaustive()
    }
}

/// # Create a node
impl Node {
    /// Returns a builder for a node of the named cluster. Nodes of different clusters never
    /// communicate. [`Node::from_env`] also reads the settings from the environment.
    ///
    /// Give each cluster its own name or [key](NodeBuilder::key), including the clusters of tests
    /// that run in parallel. A node keeps probing the address of a dead peer. If another cluster
    /// with the same name and key starts a node at that address, the two clusters merge and tasks
    /// move between them.
    pub fn builder(cluster: impl Into<String>) -> NodeBuilder {
        NodeBuilder(Settings::new(cluster.into()))
    }
}

// For the simulations.
impl NodeBuilder {
    /// Replaces the system's network, for simulations.
    #[doc(hidden)]
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        (self.0.network, self.0.routes) = (network, None);
        self
    }

    /// Replaces the system's clock, for simulations.
    #[doc(hidden)]
    pub fn clock(mut self, clock: SharedClock) -> Self {
        (self.0.clock, self.0.has_own_clock) = (clock, true);
        self
    }

    /// Sets where the node's internal work runs. Default: [`Executor::OwnThread`].
    #[doc(hidden)]
    pub fn executor(mut self, executor: Executor) -> Self {
        self.0.executor = executor;
        self
    }
}

// Last, and in the order in which rustdoc should list their methods.
mod basics;

mod deploys;

mod failures;

mod placement;

mod network;

mod limits;
