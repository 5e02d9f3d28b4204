//! The defaults and checks that depend on later calls of the builder, and so wait for `start`.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::origins::Origins;
use super::values::{Seed, SeedList, invalid};
use super::{DATABASE_URL, DEFAULT_PORT, Environment, LISTEN, SEEDS};
use crate::node::shared::error::StartError;
use crate::node::startup::config::host_name;
use crate::node::startup::seeds::Seeds;
use crate::node::startup::settings::{DEFAULT_LISTEN, Settings};
use crate::rules::ids::NodeId;

impl Settings {
    /// Completes the settings of `Node::from_env`, and leaves any others alone.
    pub(crate) fn apply_environment(&mut self) -> Result<Origins, StartError> {
        let Some(mut environment) = self.environment.take() else { return Ok(Origins::default()) };
        if let Some(error) = environment.error.take() {
            return Err(error);
        }
        if self.missing_database(&environment).is_some() {
            let problem = "is set, but the node would start without a store: enable the feature \
                           `postgres` of handover-admin and call its `run`, or pass the database \
                           to `NodeBuilder::store`";
            return Err(invalid(DATABASE_URL, problem));
        }
        let mut origins = Origins::new(&environment, self);
        // `check` reports a bad address of the builder.
        let Ok(listen) = self.listen.parse::<SocketAddr>() else { return Ok(origins) };
        if !self.has_own_seeds {
            self.seeds = self.seeds_of(&environment, listen)?;
        }
        let has_seeds = self.seeds.any() || self.seeds == Seeds::Store;
        // Without a key, `check` has the more urgent error.
        if origins.listen && !listen.ip().is_loopback() && !has_seeds && self.keyring.is_some() {
            let problem = format!(
                "is not set, so this node on {listen} would form a cluster of its own: list the \
                 names or addresses of all nodes, including this one"
            );
            return Err(invalid(SEEDS, problem));
        }
        let has_peers = has_seeds || self.has_store() || !self.voters.is_empty();
        if self.listen == DEFAULT_LISTEN && !has_peers {
            self.is_single_process = true;
            if !self.has_own_accept_delay {
                self.accept_delay = Duration::ZERO;
            }
            if self.lacks_storage() {
                let directory = environment.local_disk.directory(&self.cluster);
                self.data_dir =
                    Some(directory.map_err(|why| StartError::NoStorage { why: Some(why) })?);
                origins.has_default_directory = true;
            }
        }
        if listen.ip().is_loopback() {
            self.default_id = self.loopback_id(listen);
        }
        Ok(origins)
    }

    /// The URL of a database that the node should use, and does not.
    pub(super) fn missing_database<'a>(&self, environment: &'a Environment) -> Option<&'a str> {
        environment.database_url.as_deref().filter(|_| !self.has_store() && !self.has_left_store)
    }

    fn seeds_of(&self, environment: &Environment, listen: SocketAddr) -> Result<Seeds, StartError> {
        let hosts = match (&environment.seeds, self.has_store()) {
            (Some(SeedList::Hosts(hosts)), _) => hosts,
            (Some(SeedList::Store), true) => return Ok(Seeds::Store),
            (Some(SeedList::Store), false) => {
                let problem = format!("is `store`, but the node has none: set {DATABASE_URL}");
                return Err(invalid(SEEDS, problem));
            }
            (None, true) if environment.listen.is_some() => return Ok(Seeds::Store),
            (None, _) => return Ok(Seeds::None),
        };
        let has_listen = environment.listen.is_some() || self.listen != DEFAULT_LISTEN;
        if !has_listen && !hosts.iter().all(Seed::is_loopback) {
            let problem = format!(
                "is not set, so this node cannot reach the other hosts in {SEEDS}: write an \
                 address like 0.0.0.0:{DEFAULT_PORT}"
            );
            return Err(invalid(LISTEN, problem));
        }
        let port = if listen.port() == 0 { DEFAULT_PORT } else { listen.port() };
        let names: Vec<String> = hosts.iter().map(|seed| seed.with_port(port)).collect();
        let addresses: Result<_, _> = names.iter().map(|name| name.parse()).collect();
        Ok(addresses.map_or_else(|_| Seeds::Dns(names.join(",")), Seeds::Addresses))
    }

    /// Tells the nodes of one machine apart. None leaves the host name.
    fn loopback_id(&self, listen: SocketAddr) -> Option<String> {
        let suffix = match listen.port() {
            // The lock of a single process needs the same id after a restart, as does a data directory after a
            // rollback to 0.5.0.
            0 if self.is_single_process || self.data_dir.is_some() => return None,
            0 => format!("-{:06x}", rand::random::<u32>() >> 8),
            port if listen.ip() == Ipv4Addr::LOCALHOST => format!("-{port}"),
            port => format!("-{}-{port}", listen.ip()),
        };
        let mut id = host_name().ok()?.as_str().to_owned();
        while id.len() + suffix.len() > NodeId::MAX_LEN {
            id.pop()?;
        }
        Some(id + &suffix)
    }
}
