//! The settings of a node as the user gave them, and their defaults.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::check::ReadyCheck;
use super::environment::Environment;
use super::seeds::Seeds;
use crate::clock::{SharedClock, SystemClock};
use crate::key::Keyring;
use crate::net::{Network, NetworkLimits, SystemNetwork};
use crate::node::control::LastResort;
use crate::node::shared::executor::Executor;
use crate::node::shared::routes::{Routes, SystemRoutes};
use crate::rules::machine::{OnLostState, RolloutRules};
use crate::rules::mode::Mode;
use crate::rules::placement::{Rebalancing, Strategy};
use crate::rules::timing::Timing;
use crate::store::Store;
use crate::task::{Kinds, RegisterError};

/// A free port on loopback.
pub(super) const DEFAULT_LISTEN: &str = "127.0.0.1:0";

/// What a user says of a node, unchecked.
pub(crate) struct Settings {
    pub(crate) cluster: String,
    pub(crate) node_id: Option<String>,
    /// Replaces the host name as the id of a node that has none, and whose data directory has none.
    pub(crate) default_id: Option<String>,
    pub(crate) listen: String,
    pub(crate) advertise: Option<String>,
    pub(crate) seeds: Seeds,
    pub(crate) waits_for_cluster: bool,
    pub(crate) waits_for_successor: bool,
    pub(crate) ready_check: Option<ReadyCheck>,
    pub(crate) has_own_seeds: bool,
    pub(crate) keyring: Option<Keyring>,
    pub(crate) data_dir: Option<PathBuf>,
    /// A node with kinds may start without a store and a data directory.
    pub(crate) allows_memory: bool,
    pub(crate) kinds: Kinds,
    pub(crate) bad_task: Option<RegisterError>,
    pub(crate) revision: Option<String>,
    pub(crate) rollout: Option<u64>,
    /// None for the mode's preset.
    pub(crate) timing: Option<Timing>,
    /// None for `store` with a store, and `available` without.
    pub(crate) chosen_mode: Option<Mode>,
    pub(crate) store: Option<Arc<dyn Store>>,
    /// The settings are only checked, as if they had a store. No node starts with them.
    pub(crate) assumes_store: bool,
    pub(crate) store_grace: Duration,
    pub(crate) has_left_store: bool,
    pub(crate) voters: Vec<String>,
    pub(crate) last_resort: LastResort,
    pub(crate) end_if_blocked: bool,
    pub(crate) replicas: usize,
    pub(crate) drain_budget: Duration,
    pub(crate) grace_period: Option<crate::node::shared::grace::GracePeriod>,
    pub(crate) accept_delay: Duration,
    pub(crate) has_own_accept_delay: bool,
    pub(crate) call_timeout: Duration,
    pub(crate) max_running: u32,
    pub(crate) transfer_slots: usize,
    pub(crate) checkpoint_interval: Duration,
    pub(crate) checkpoint_bytes: usize,
    pub(crate) max_names: usize,
    pub(crate) max_ended_bytes: usize,
    pub(crate) max_registrations: usize,
    pub(crate) known_dead: bool,
    pub(crate) requires_majority: bool,
    pub(crate) is_single_process: bool,
    pub(crate) event_backlog: usize,
    pub(crate) on_lost_state: OnLostState,
    pub(crate) labels: Vec<String>,
    pub(crate) zone: Option<String>,
    pub(crate) host: Option<String>,
    pub(crate) strategy: Strategy,
    pub(crate) rebalancing: Option<Rebalancing>,
    pub(crate) network_limits: NetworkLimits,
    pub(crate) advertised_within: Vec<String>,
    pub(crate) network: Arc<dyn Network>,
    /// None with a network that the user has supplied: the host's routes say nothing about that.
    pub(crate) routes: Option<Arc<dyn Routes>>,
    pub(crate) clock: SharedClock,
    pub(crate) has_own_clock: bool,
    pub(crate) executor: Executor,
    /// None unless the builder comes from `Node::from_env`.
    pub(super) environment: Option<Box<Environment>>,
}

impl Settings {
    pub(crate) fn new(cluster: String) -> Self {
        Self {
            cluster,
            node_id: None,
            default_id: None,
            listen: DEFAULT_LISTEN.into(),
            advertise: None,
            seeds: Seeds::None,
            waits_for_cluster: true,
            waits_for_successor: true,
            ready_check: None,
            has_own_seeds: false,
            keyring: None,
            data_dir: None,
            allows_memory: false,
            kinds: Kinds::default(),
            bad_task: None,
            revision: None,
            rollout: None,
            timing: None,
            chosen_mode: None,
            store: None,
            assumes_store: false,
            has_left_store: false,
            store_grace: Duration::from_secs(60),
            voters: Vec::new(),
            last_resort: Arc::new(|| std::process::abort()),
            end_if_blocked: false,
            replicas: 2,
            drain_budget: Duration::from_secs(25),
            grace_period: None,
            accept_delay: Duration::from_secs(5),
            has_own_accept_delay: false,
            call_timeout: Duration::from_secs(30),
            max_running: 10_000,
            transfer_slots: crate::rules::window::DEFAULT_TRANSFERS,
            checkpoint_interval: Duration::from_secs(1),
            checkpoint_bytes: 1 << 20,
            max_names: 100_000,
            max_ended_bytes: crate::rules::archive::DEFAULT_BUDGET,
            max_registrations: 2_000_000,
            known_dead: true,
            requires_majority: true,
            is_single_process: false,
            event_backlog: 4096,
            on_lost_state: OnLostState::default(),
            labels: Vec::new(),
            zone: None,
            host: None,
            strategy: Strategy::default(),
            rebalancing: None,
            network_limits: NetworkLimits::default(),
            advertised_within: Vec::new(),
            network: Arc::new(SystemNetwork),
            routes: Some(Arc::new(SystemRoutes)),
            clock: Arc::new(SystemClock),
            has_own_clock: false,
            executor: Executor::default(),
            environment: None,
        }
    }

    /// Without seeds, a node has no cluster to wait for, and no successor would find it.
    pub(crate) fn rollout_rules(&self) -> RolloutRules {
        let has_seeds = self.seeds.any() || self.seeds == Seeds::Store;
        RolloutRules {
            waits_for_cluster: self.waits_for_cluster && has_seeds,
            has_ready_check: self.ready_check.is_some(),
            waits_for_successor: self.waits_for_successor && has_seeds,
        }
    }

    pub(super) fn has_store(&self) -> bool {
        self.store.is_some() || self.assumes_store
    }

    /// Whether the node would keep its tasks only in memory, without the user's permission.
    pub(super) fn lacks_storage(&self) -> bool {
        let has_storage = self.has_store() || self.data_dir.is_some();
        !self.kinds.is_empty() && !has_storage && !self.allows_memory
    }

    pub(crate) fn mode(&self) -> Mode {
        let default = if self.has_store() { Mode::External } else { Mode::default() };
        self.chosen_mode.unwrap_or(default)
    }
}
