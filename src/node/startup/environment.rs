//! [`Node::from_env`]: the settings that an operator changes without a build.

mod defaults;
pub mod for_admin;
mod grace;
mod keys;
mod local_disk;
mod origins;
#[cfg(test)]
mod tests;
mod values;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use self::local_disk::LocalDisk;
use self::values::{SeedList, Variables, invalid};
use super::builder::NodeBuilder;
use super::settings::Settings;
use crate::node::Node;
use crate::node::shared::error::StartError;
use crate::rules::ids::{self, HostName, NodeId, Zone};
use crate::rules::mode::Mode;

const DEFAULT_PORT: u16 = 7946;

const NODE_ID: &str = "HANDOVER_NODE_ID";
const LISTEN: &str = "HANDOVER_LISTEN";
const ADVERTISE: &str = "HANDOVER_ADVERTISE";
const SEEDS: &str = "HANDOVER_SEEDS";
const KEY: &str = "HANDOVER_KEY";
const SECOND_KEY: &str = "HANDOVER_SECOND_KEY";
const DATA_DIR: &str = "HANDOVER_DATA_DIR";
const IN_MEMORY: &str = "HANDOVER_IN_MEMORY";
const DATABASE_URL: &str = "HANDOVER_DATABASE_URL";
const VOTERS: &str = "HANDOVER_VOTERS";

/// What `start` still needs of the variables. It has no `Debug`, because of the URL's password.
#[derive(Default)]
pub(super) struct Environment {
    /// The first bad value.
    error: Option<StartError>,
    database_url: Option<String>,
    /// Their default port depends on later calls of the builder.
    seeds: Option<SeedList>,
    /// A setting that still has one of these values comes from its variable.
    listen: Option<String>,
    advertise: Option<String>,
    data_dir: Option<PathBuf>,
    local_disk: LocalDisk,
}

/// # Create a node from the environment
impl Node {
    /// Returns a builder with the settings of these environment variables. Later calls of the
    /// builder override them. Pass the builder to `handover_admin::run`, or call
    /// [`start`](NodeBuilder::start).
    ///
    /// | variable | value | default |
    /// |---|---|---|
    /// | `HANDOVER_CLUSTER` | the cluster's name | `cluster` |
    /// | `HANDOVER_NODE_ID` | the [node's id](NodeBuilder::node_id) | the id in the data directory, or the host name, [extended on loopback](#defaults) |
    /// | `HANDOVER_LISTEN` | `IP:PORT` for peers. A bare IP has port 7946. `7946` and `:7946` mean all interfaces. | a free port on loopback; with `HANDOVER_ADVERTISE`, `:7946` |
    /// | `HANDOVER_ADVERTISE` | the IP or `IP:PORT` at which [peers reach this node](NodeBuilder::advertise) | the address on the route to the peers |
    /// | `HANDOVER_SEEDS` | names or addresses, with the listen port unless they have one; or `store`, for [`Seeds::Store`](crate::Seeds::Store) | `store` with a database and `HANDOVER_LISTEN`, otherwise none |
    /// | `HANDOVER_KEY` | the secret of the [cluster key](crate::Key::from_secret) | none, which allows only loopback |
    /// | `HANDOVER_SECOND_KEY` | a secret that the node accepts too, during a rotation | none |
    /// | `HANDOVER_DATA_DIR` | the [data directory](NodeBuilder::data_dir) | none, except for a [lone node](#defaults) |
    /// | `HANDOVER_IN_MEMORY` | `1` or `true` for [`NodeBuilder::in_memory`] | `0` |
    /// | `HANDOVER_DATABASE_URL` | the Postgres to which `handover_admin::run` connects | none |
    /// | `HANDOVER_MODE` | `available`, `lonely`, `quorum` or `store` | `quorum` with voters, `store` with a database, otherwise `available` |
    /// | `HANDOVER_VOTERS` | the ids of the [voters](NodeBuilder::voters) | none |
    /// | `HANDOVER_DRAIN_BUDGET` | see [`NodeBuilder::drain_budget`] | 25 s |
    /// | `HANDOVER_GRACE_PERIOD` | the platform's time between SIGTERM and SIGKILL. The node warns if that is too short for a [protected step](crate::Task::uninterrupted_for). | known on Cloud Run, Heroku, Fargate and Railway |
    /// | `HANDOVER_ACCEPT_DELAY` | see [`NodeBuilder::accept_delay`] | 5 s |
    /// | `HANDOVER_CALL_TIMEOUT` | see [`NodeBuilder::call_timeout`] | 30 s |
    /// | `HANDOVER_ZONE`, `HANDOVER_HOST`, `HANDOVER_REVISION`, `HANDOVER_ROLLOUT` | see the builder's methods of these names | |
    ///
    /// # Values
    /// Surrounding whitespace and quotes and a byte order mark are ignored, and an empty value is
    /// unset. Commas, spaces or line breaks separate a list. Words may have any case. A duration is
    /// written as `25`, `25s`, `1.5s`, `500ms`, `2m` or `1m30s`, and is at most 24 hours.
    ///
    /// The node sends with the key that [`Key::from_secret`](crate::Key::from_secret) derives from
    /// the variable's exact text, so it joins programs that make this call. It also accepts peers
    /// whose copy of the secret differs by quotes, a byte order mark or a line ending.
    ///
    /// # Defaults
    /// Without a listen address, seeds, voters and a store, the node is a
    /// [`single_process`](NodeBuilder::single_process) without an accept delay: it is ready at once,
    /// and stops at once. That default does not imply [`in_memory`](NodeBuilder::in_memory).
    ///
    /// If such a lone node has kinds of tasks, and neither a data directory nor `in_memory`, it gets
    /// a directory for its cluster and working folder, and logs the path. The directory is in
    /// `$XDG_STATE_HOME/handover`, by default `~/.local/state/handover`. `start` fails with
    /// [`StartError::NoStorage`] if that directory is locked or cannot be written, or would vanish:
    /// in a container, or on a known platform such as Kubernetes, Heroku or Fly.io.
    ///
    /// Nodes on loopback share a host name, so their default id ends with the listen port. On a
    /// free port, the id of a node with seeds or a store ends with a random number, unless the node
    /// has a data directory.
    ///
    /// # Errors of `start`
    /// This call neither fails nor logs. `start` and `explain` return [`StartError::Variable`] for
    /// the first bad value, even if a later call overrides it, and in these cases:
    ///
    /// - `HANDOVER_DATABASE_URL` is set, and the node has no store.
    /// - `HANDOVER_LISTEN` is beyond loopback, and the node has no seeds. List all nodes, including
    ///   this one.
    /// - `HANDOVER_SEEDS` names another host, and the node has no listen address.
    ///
    /// ```no_run
    /// # async fn example(import: impl handover::Task) -> handover::Result<()> {
    /// let node = handover::Node::from_env("shop").task(import).start().await?;
    /// # Ok(()) }
    /// ```
    pub fn from_env(cluster: impl Into<String>) -> NodeBuilder {
        from_variables(cluster.into(), Variables::PROCESS)
    }
}

fn from_variables(cluster: String, variables: Variables<'_>) -> NodeBuilder {
    let mut settings = Settings::new(cluster);
    let mut environment = Environment::default();
    environment.error = read_names(variables, &mut settings)
        .and_then(|()| environment.read_network(variables, &mut settings))
        .and_then(|()| environment.read_storage(variables, &mut settings))
        .and_then(|()| read_mode(variables, &mut settings))
        .and_then(|()| read_limits(variables, &mut settings))
        .err();
    settings.environment = Some(Box::new(environment));
    NodeBuilder(settings)
}

fn read_names(variables: Variables<'_>, settings: &mut Settings) -> Result<(), StartError> {
    if let Some(cluster) = variables.name("HANDOVER_CLUSTER", ids::check_cluster)? {
        settings.cluster = cluster;
    }
    settings.node_id = variables.name(NODE_ID, |id| NodeId::new(id))?;
    settings.zone = variables.name("HANDOVER_ZONE", |zone| Zone::new(zone))?;
    settings.host = variables.name("HANDOVER_HOST", |host| HostName::new(host))?;
    settings.revision = variables.text("HANDOVER_REVISION")?;
    settings.rollout = variables.number("HANDOVER_ROLLOUT", "a whole number")?;
    Ok(())
}

fn read_mode(variables: Variables<'_>, settings: &mut Settings) -> Result<(), StartError> {
    settings.voters = variables.parse(VOTERS, values::voters)?.unwrap_or_default();
    let implied = (!settings.voters.is_empty()).then_some(Mode::Quorum);
    settings.chosen_mode = variables.parse("HANDOVER_MODE", values::mode)?.or(implied);
    Ok(())
}

fn read_limits(variables: Variables<'_>, settings: &mut Settings) -> Result<(), StartError> {
    if let Some(budget) = variables.duration("HANDOVER_DRAIN_BUDGET")? {
        settings.drain_budget = budget;
    }
    if let Some(delay) = variables.duration("HANDOVER_ACCEPT_DELAY")? {
        (settings.accept_delay, settings.has_own_accept_delay) = (delay, true);
    }
    if let Some(limit) = variables.parse("HANDOVER_CALL_TIMEOUT", values::timeout)? {
        settings.call_timeout = limit;
    }
    settings.grace_period = grace::read(variables)?;
    Ok(())
}

impl Environment {
    fn read_network(
        &mut self,
        variables: Variables<'_>,
        settings: &mut Settings,
    ) -> Result<(), StartError> {
        let advertise = variables.parse(ADVERTISE, values::advertised)?;
        let listen = variables.address(LISTEN, DEFAULT_PORT)?;
        self.listen = listen_address(listen, advertise).map(|address| address.to_string());
        self.advertise = advertise.map(|address| address.to_string());
        if let Some(listen) = &self.listen {
            settings.listen.clone_from(listen);
        }
        settings.advertise.clone_from(&self.advertise);
        self.seeds = variables.parse(SEEDS, values::seeds)?.flatten();
        settings.keyring = keys::read(variables)?;
        Ok(())
    }

    fn read_storage(
        &mut self,
        variables: Variables<'_>,
        settings: &mut Settings,
    ) -> Result<(), StartError> {
        self.database_url = variables.text(DATABASE_URL)?;
        self.data_dir = variables.parse(DATA_DIR, values::path)?;
        if self.data_dir.is_some() && !cfg!(feature = "redb") {
            let problem = "is set, but this build has no data directories: enable the feature \
                           `redb` of handover";
            return Err(invalid(DATA_DIR, problem));
        }
        settings.data_dir.clone_from(&self.data_dir);
        settings.allows_memory = variables.parse(IN_MEMORY, values::switch)?.unwrap_or(false);
        self.local_disk = LocalDisk::detect(variables, Path::new("/"));
        Ok(())
    }
}

fn listen_address(listen: Option<SocketAddr>, advertise: Option<SocketAddr>) -> Option<SocketAddr> {
    let Some(advertise) = advertise else { return listen };
    let port = if advertise.port() == 0 { DEFAULT_PORT } else { advertise.port() };
    let ip = if advertise.ip().is_loopback() { advertise.ip() } else { values::ALL_INTERFACES };
    let mut listen = listen.unwrap_or(SocketAddr::new(ip, port));
    // One manifest serves both families: it says 0.0.0.0, and passes the pod's address.
    if listen.ip().is_unspecified() && advertise.is_ipv6() {
        listen.set_ip(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
    }
    Some(listen)
}
