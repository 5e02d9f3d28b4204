//! Checks the settings of a node, without touching the network or the disk.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::seeds::Seeds;
use super::settings::Settings;
use crate::key::{Key, Keyring};
use crate::node::StartError;
use crate::node::shared::explain::Promises;
use crate::rules::ids::{Label, NodeId};
use crate::rules::limits;
use crate::rules::mode::{Mode, Voters};
use crate::rules::timing::Timing;

/// A node's settings, checked.
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) timing: Timing,
    pub(crate) voters: Voters,
    /// Unless the user has set it, the id in the data directory takes precedence.
    pub(crate) node_id: NodeId,
    pub(crate) labels: Vec<Label>,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) advertised_within: Vec<IpNet>,
    pub(crate) keyring: Keyring,
}

impl Config {
    pub(crate) fn promises(&self) -> Promises {
        let settings = &self.settings;
        Promises {
            timing: self.timing.clone(),
            mode: settings.mode(),
            store_grace: settings.store_grace,
            kind_modes: settings.kinds.modes(),
            retentions: settings.kinds.retentions(),
            voters: self.voters.clone(),
            known_dead: settings.known_dead,
            replicas: settings.replicas,
            data_dir: settings.data_dir.clone(),
            drain_budget: settings.drain_budget,
            protection: settings.kinds.longest_protection(),
            accept_delay: settings.accept_delay,
            checkpoint_interval: settings.checkpoint_interval,
            checkpoint_bytes: settings.checkpoint_bytes,
            on_lost_state: settings.on_lost_state,
        }
    }
}

impl Settings {
    /// Everything that can be told without touching the outside.
    pub(crate) fn check(mut self) -> Result<Config, StartError> {
        if let Some(error) = self.bad_task.take() {
            return Err(error.into());
        }
        crate::rules::ids::check_cluster(&self.cluster)?;
        let node_id = match self.node_id.as_ref().or(self.default_id.as_ref()) {
            Some(id) => NodeId::new(id)?,
            None => host_name()?,
        };
        let labels = self.labels.iter().map(Label::new).collect::<Result<Vec<_>, _>>()?;
        if labels.len() > limits::PER_NAME {
            return Err(StartError::TooManyLabels { limit: limits::PER_NAME });
        }
        let modes: Vec<Mode> = self.kinds.modes().into_values().chain([self.mode()]).collect();
        // What `quorum` needs is right for the others too, and voters keep time with those that they vote for.
        let is_quorum = modes.contains(&Mode::Quorum) || !self.voters.is_empty();
        let preset = if is_quorum { Mode::Quorum } else { self.mode() };
        let mut timing = self.timing.take().unwrap_or_else(|| Timing::of_mode(preset));
        if self.is_single_process {
            super::single::shorten(&mut timing);
        }
        timing.check()?;
        let voters = self.voters.iter().map(NodeId::new).collect::<Result<Voters, _>>()?;
        for mode in modes {
            timing.check_mode(mode)?;
            check_mode(mode, &voters, self.has_store())?;
        }
        self.network_limits.check()?;
        let advertised_within = self
            .advertised_within
            .iter()
            .map(|text| parse_network(text))
            .collect::<Result<_, _>>()?;
        let listen = parse("listen", &self.listen)?;
        let advertise = match &self.advertise {
            Some(text) => Some(one_host(parse("advertise", text)?)?),
            None => None,
        };
        if let Seeds::Addresses(seeds) = &self.seeds {
            seeds.iter().try_for_each(|seed| check_seed(*seed))?;
        }
        if self.seeds == Seeds::Store && !self.has_store() {
            let (name, why) = ("Seeds::Store".to_owned(), "the node has no `store`".to_owned());
            return Err(StartError::InvalidSeed { name, why });
        }
        let keyring = match self.keyring.take() {
            Some(keyring) => keyring,
            // No secret, and the same for all: what keeps clusters apart is their name.
            None if listen.ip().is_loopback() => Key::derived("loopback").into(),
            None => return Err(StartError::ListenWithoutKey(listen)),
        };
        if self.lacks_storage() {
            return Err(StartError::NoStorage { why: None });
        }
        Ok(Config {
            settings: self,
            timing,
            voters,
            node_id,
            labels,
            listen,
            advertise,
            advertised_within,
            keyring,
        })
    }
}

/// Whether this build does what a mode promises.
fn check_mode(mode: Mode, voters: &Voters, has_store: bool) -> Result<(), StartError> {
    match mode {
        Mode::Available | Mode::Lonely => Ok(()),
        Mode::Quorum if !voters.is_empty() => Ok(()),
        Mode::Quorum => Err(StartError::Mode {
            mode,
            why: "no voters are configured: set the same `voters` on every node",
        }),
        Mode::External if has_store => Ok(()),
        Mode::External => {
            Err(StartError::Mode { mode, why: "no store is configured: set the node's `store`" })
        }
        _ => Err(StartError::Mode {
            mode,
            why: "this build does not implement the mode: choose another mode",
        }),
    }
}

fn parse(what: &'static str, text: &str) -> Result<SocketAddr, StartError> {
    text.parse().map_err(|error: std::net::AddrParseError| StartError::InvalidAddress {
        what,
        text: text.to_owned(),
        why: error.to_string(),
    })
}

/// Peers that are told of any other address look for this node in vain, and nobody says why.
fn one_host(address: SocketAddr) -> Result<SocketAddr, StartError> {
    match no_host(address.ip().to_canonical()) {
        None => Ok(address),
        Some(why) => Err(StartError::UnreachableAdvertised { address, why }),
    }
}

fn check_seed(seed: SocketAddr) -> Result<(), StartError> {
    let no_port = (seed.port() == 0).then_some("its port is 0");
    match no_host(seed.ip().to_canonical()).or(no_port) {
        None => Ok(()),
        Some(why) => Err(StartError::InvalidSeed { name: seed.to_string(), why: why.to_owned() }),
    }
}

/// What an address is that no single host can be reached by.
fn no_host(ip: IpAddr) -> Option<&'static str> {
    match ip {
        _ if ip.is_unspecified() => Some("a wildcard address that other nodes cannot send to"),
        _ if ip.is_multicast() => Some("a multicast address"),
        IpAddr::V4(ip) if ip.is_broadcast() => Some("the broadcast address"),
        _ => None,
    }
}

fn parse_network(text: &str) -> Result<IpNet, StartError> {
    let network = text.parse().or_else(|error: ipnet::AddrParseError| {
        // One address is a network of one.
        text.parse::<IpAddr>().map(IpNet::from).map_err(|_| error)
    });
    network.map_err(|error| StartError::InvalidNetwork {
        text: text.to_owned(),
        why: error.to_string(),
    })
}

pub(super) fn host_name() -> Result<NodeId, StartError> {
    let name = rustix::system::uname();
    let name = name.nodename().to_string_lossy();
    NodeId::new(name.as_ref()).map_err(|error| StartError::NoHostName(error.to_string()))
}
