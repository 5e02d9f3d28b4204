//! Opens a node's sockets, and begins to look for its peers.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::announce::Announcer;
use super::boot::EVENTS;
use super::config::Config;
use super::seeds::Seeds;
use super::survey::Survey;
use crate::gossip::{Gossip, GossipConfig, GossipError, GossipEvent, GossipLimits};
use crate::link::{LinkConfig, LinkError, LinkEvent, LinkLimits, Links};
use crate::messaging::Routers;
use crate::node::control::discovery::{Discovery, Found, Named, Unanswered};
use crate::node::control::disk::Disk;
use crate::node::control::own_address::{OwnAddress, SeedList};
use crate::node::shared::error::StartError;
use crate::node::shared::routes::{Advertised, Routes, SystemRoutes};
use crate::rules::ids::SessionId;
use crate::rules::time::Time;
use crate::store::client::Client;

/// How often a free port is looked for: another process can take it between its two sockets.
const PORT_ATTEMPTS: usize = 16;

pub(super) struct Listening {
    pub(super) gossip: Gossip,
    pub(super) links: Links,
    /// The address at which peers reach both sockets.
    pub(super) address: SocketAddr,
    pub(super) own_address: OwnAddress,
    pub(super) discovery: Discovery,
    /// The configured timing, without the wait for peers if the store lists none.
    pub(super) timing: crate::Timing,
    pub(super) inputs:
        (mpsc::Receiver<GossipEvent>, mpsc::Receiver<LinkEvent>, mpsc::Receiver<Found>),
}

pub(super) async fn open(
    config: &Config,
    me: &SessionId,
    disk: &Disk,
    routers: &Arc<Routers>,
    client: Option<Arc<Client>>,
) -> Result<Listening, StartError> {
    let (settings, network) = (&config.settings, config.settings.network.clone());
    let mut seeds = settings.seeds.resolve(&*network).await?;
    let (found_seeds, seed_inputs) = mpsc::channel(1);
    let mut resolving = settings.seeds.keep_resolving(network.clone(), found_seeds.clone());
    let advertise = first_address(config, &seeds)?;

    let (gossip_events, gossip_inputs) = mpsc::channel(EVENTS);
    let (link_events, link_inputs) = mpsc::channel(EVENTS);
    let events = (gossip_events, link_events);
    let (gossip, links, address) =
        open_sockets(config, me, (disk, routers), &seeds, advertise, events).await?;
    routers.connect(me.clone(), links.mailer());
    let (listen, routes) = (links.local_addr(), settings.routes.clone());
    let listens_everywhere = listen.ip().is_unspecified();
    let advertised = watch::Sender::new(Advertised::new(address));
    let store = client.filter(|_| settings.seeds == Seeds::Store).map(|client| {
        let routes = routes.as_ref().filter(|_| listens_everywhere);
        let alternatives = routes.map(|routes| routes.candidates(listen)).unwrap_or_default();
        Arc::new(Announcer::new(client, advertised.subscribe(), alternatives))
    });
    let may_be_wrong = listens_everywhere || config.advertise.is_some();
    let seed_list = match store {
        Some(_) if may_be_wrong => SeedList::Store(Vec::new()),
        None if listen.ip().is_loopback() => SeedList::Remote(None),
        _ => SeedList::Irrelevant,
    };
    let may_change = listens_everywhere && config.advertise.is_none();
    let mut own_address = OwnAddress::new(advertised, listen, may_change, routes, seed_list);
    own_address.on_seeds(&seeds);
    let mut timing = config.timing.clone();
    if let Some(store) = store.clone() {
        let others = store.announce().await?;
        // A session at this node's address has ended, unless hosts share the address by mistake. `OwnAddress` can
        // only stop a node that is still joining.
        if others.iter().all(|other| *other == Some(address)) {
            let may_be_shared = may_be_wrong && !others.is_empty();
            timing.solo_after = if may_be_shared { timing.gossip_interval } else { Duration::ZERO };
        }
        let listed: Vec<SocketAddr> = others.into_iter().flatten().collect();
        own_address.on_seeds(&listed);
        seeds = listed.iter().copied().filter(|other| *other != address).collect();
        // The control loop probes them.
        let _ = found_seeds.try_send(Found::Addresses(listed.clone()));
        resolving = Some(store.spawn(listed, found_seeds.clone()));
    }
    let (last_stranger, stranger) = watch::channel(None);
    let surveying = (settings.seeds.any() || settings.seeds == Seeds::Store).then(|| {
        let seeds = settings.seeds.clone();
        let solo_after = settings.waits_for_cluster.then_some(config.timing.solo_after);
        let prober = links.prober();
        Survey { seeds, network, store, prober, solo_after, stranger }.spawn(found_seeds)
    });
    let needs = if config.voters.is_empty() { 1 } else { config.voters.quorum() - 1 };
    let discovery = Discovery {
        unanswered: None,
        named: Named { addresses: seeds, needs },
        survey: Vec::new(),
        surveying,
        last_stranger,
        _resolving: resolving,
    };
    let inputs = (gossip_inputs, link_inputs, seed_inputs);
    Ok(Listening { gossip, links, address, own_address, discovery, timing, inputs })
}

/// The warning that is due if no seed answers within the failure timeout.
pub(super) fn unanswered(config: &Config, found: &[SocketAddr], now: Time) -> Option<Unanswered> {
    let (seeds, until) = (&config.settings.seeds, now + config.timing.silence_floor);
    (seeds.any() || !found.is_empty()).then(|| Unanswered { tried: seeds.tried(found), until })
}

/// How long a silent link stays open. It closes well before its peer can be declared dead.
pub(super) fn dead_after(timing: &crate::Timing) -> Duration {
    timing.silence_floor / 2
}

/// Opens the stream listener first: whoever hears our datagrams may connect at once, and a refusal
/// would look like a death. Also returns the advertised address, with its port.
async fn open_sockets(
    config: &Config,
    me: &SessionId,
    (disk, mail): (&Disk, &Arc<Routers>),
    seeds: &[SocketAddr],
    advertise: SocketAddr,
    (gossip_events, link_events): (mpsc::Sender<GossipEvent>, mpsc::Sender<LinkEvent>),
) -> Result<(Gossip, Links, SocketAddr), StartError> {
    let settings = &config.settings;
    let mut attempt = 0;
    loop {
        attempt += 1;
        let links = Links::start(
            LinkConfig {
                cluster: settings.cluster.clone(),
                keyring: config.keyring.clone(),
                session: me.clone(),
                listen: config.listen,
                advertise,
                limits: LinkLimits {
                    dead_after: dead_after(&config.timing),
                    unauthenticated: settings.network_limits.handshakes,
                    unauthenticated_of_source: settings.network_limits.source_handshakes,
                    connections_of_source: settings.network_limits.source_connections,
                    ..LinkLimits::default()
                },
                advertised_within: config.advertised_within.clone(),
                clock: settings.clock.clone(),
                network: settings.network.clone(),
                mail: mail.clone(),
            },
            link_events.clone(),
        )
        .await
        .map_err(|error| {
            let LinkError::Listen { address, source } = error;
            cannot_listen(address, source)
        })?;
        let listen = links.local_addr();
        let port = if advertise.port() == 0 { listen.port() } else { advertise.port() };
        let address = SocketAddr::new(advertise.ip(), port);
        let gossip = Gossip::start(
            GossipConfig {
                cluster: settings.cluster.clone(),
                keyring: config.keyring.clone(),
                session: me.clone(),
                generation: disk.generation,
                not_before: disk.not_before,
                on_generation: disk.on_generation(),
                listen,
                advertise: address,
                seeds: seeds.to_vec(),
                timing: config.timing.clone(),
                limits: GossipLimits {
                    max_datagram: settings.network_limits.max_datagram,
                    ..GossipLimits::default()
                },
                network_limits: settings.network_limits.clone(),
                advertised_within: config.advertised_within.clone(),
                clock: settings.clock.clone(),
                network: settings.network.clone(),
                known: disk.members.clone(),
            },
            gossip_events.clone(),
        )
        .await;
        match gossip {
            Ok(gossip) => return Ok((gossip, links, address)),
            // The port was free for streams only: any other will do.
            Err(GossipError::AddressInUse { .. })
                if config.listen.port() == 0 && attempt < PORT_ATTEMPTS =>
            {
                links.shutdown().await;
            }
            Err(GossipError::AddressInUse { address }) => {
                return Err(StartError::AddressInUse(address));
            }
            Err(GossipError::Bind { address, source }) => {
                return Err(cannot_listen(address, source));
            }
            Err(error) => return Err(cannot_listen(listen, io::Error::other(error))),
        }
    }
}

fn cannot_listen(address: SocketAddr, source: io::Error) -> StartError {
    match source.kind() {
        io::ErrorKind::AddrInUse => StartError::AddressInUse(address),
        _ => StartError::CannotListen { address, source },
    }
}

/// The address to advertise until a peer answers. Its port may still be 0.
fn first_address(config: &Config, seeds: &[SocketAddr]) -> Result<SocketAddr, StartError> {
    let listen = config.listen;
    if config.advertise.is_some() || !listen.ip().is_unspecified() {
        return Ok(config.advertise.unwrap_or(listen));
    }
    let routes: &dyn Routes = config.settings.routes.as_deref().unwrap_or(&SystemRoutes);
    // A name may have addresses of both families, and a socket of IPv4 has no use for the other one.
    let usable = seeds.iter().filter(|seed| listen.is_ipv6() || seed.is_ipv4());
    let sources = usable.filter_map(|seed| Some((routes.source_towards(*seed)?, seed.ip())));
    // Seeds on this host come last: Debian gives the host's own name the address 127.0.1.1.
    let best = sources.min_by_key(|(source, seed)| (source.is_loopback(), source == seed));
    let mut own = best.map(|(source, _)| source);
    if matches!(config.settings.seeds, Seeds::Dns(_) | Seeds::Store) {
        // The first node has no seed yet.
        own = own.or_else(|| routes.source_towards(somewhere(listen)));
        own = own.or_else(|| Some(routes.candidates(listen).first()?.ip()));
    }
    own.map(|ip| SocketAddr::new(ip, listen.port())).ok_or(StartError::NoAdvertisedAddress(listen))
}

/// An address that belongs to nobody, and that the default route leads to.
fn somewhere(listen: SocketAddr) -> SocketAddr {
    match listen {
        SocketAddr::V4(_) => (Ipv4Addr::new(192, 0, 2, 1), 9).into(),
        SocketAddr::V6(_) => (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9).into(),
    }
}
