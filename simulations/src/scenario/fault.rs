//! What can happen to a cluster.

use anyhow::{Result, bail, ensure};
use serde::Deserialize;

use super::{Change, Setup};

/// Something that happens to the cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// When, in seconds.
    pub(crate) at: f64,
    /// Up to so many seconds later, drawn from the seed.
    #[serde(default)]
    pub(crate) jitter: f64,
    /// Again after so many seconds, as long as faults go on.
    pub(crate) every: Option<f64>,
    /// Undone after so many seconds: restarted, or healed.
    pub(crate) lasts: Option<f64>,
    /// Whom it happens to; `any` is drawn among the nodes that run, `oldest` is the one of them that has run for longest and
    /// has not been told to stop. `holder` is the node that last acquired the first of the `locks`.
    pub(crate) node: Option<String>,
    /// One side of a cut, or where it comes from; `any` is drawn among the nodes that run.
    #[serde(default)]
    pub(crate) a: Vec<String>,
    /// The other side. An empty side stands for all other nodes.
    #[serde(default)]
    pub(crate) b: Vec<String>,
    /// What becomes of the network.
    #[serde(default)]
    pub(crate) network: Change,
    /// What processes are started with from then on.
    #[serde(default)]
    pub(crate) process: Setup,
    /// What becomes of a machine's clocks.
    #[serde(default)]
    pub(crate) clock: Clock,
    /// How many seconds before what is replayed was first sent.
    pub(crate) ago: Option<f64>,
    /// How many forgeries arrive in a second.
    pub(crate) rate: Option<f64>,
    /// The CPU limit, in thousandths of a core.
    pub(crate) millicores: Option<u32>,
    /// The traffic that a black hole drops.
    pub(crate) drops: Option<Dropped>,
    /// The black hole drops only traffic from `a` to `b`.
    #[serde(default)]
    pub(crate) one_way: bool,
    /// The fault waits for the next acquisition of the first lock, and begins before the peers have learned of it.
    #[serde(default)]
    pub(crate) on_acquire: bool,
}

/// The traffic that vanishes in a black hole. The sender gets no error.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Dropped {
    Streams,
    Datagrams,
    /// Datagrams of more bytes than this. A stream stalls for good at its first longer write.
    Over(usize),
}

/// How a machine's clocks go wrong.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Clock {
    /// By which part they run too fast, or too slowly.
    pub(crate) drift: Option<f64>,
    /// By how many seconds the wall clock is set forward, or back.
    pub(crate) set_s: Option<i64>,
}

/// What can happen.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FaultKind {
    /// A process is killed.
    Crash,
    /// A machine loses its power: nothing refuses in its name.
    PowerOff,
    /// A process starts again under its former name and address.
    Restart,
    /// A process that was not there before.
    Start,
    /// A node hands everything over, says goodbye and exits.
    Drain,
    /// Nothing passes between `a` and `b`.
    Cut,
    /// Nothing passes from `a` to `b`.
    CutOneWay,
    /// A firewall refuses connections between `a` and `b`, and breaks those that there are. Datagrams pass.
    Reject,
    /// Large packets, or those of one protocol, vanish between `a` and `b`.
    BlackHole,
    /// All cuts end.
    Heal,
    /// The network as a whole gets worse, or better.
    Weather,
    /// A process does not run (SIGSTOP, a starved machine); all clocks go on.
    Pause,
    /// A machine sleeps: neither its process nor the clock of its timers goes on.
    Suspend,
    /// A virtual machine stands still, with all its clocks.
    Freeze,
    /// One machine gets a CPU limit, or each machine does, including those that start later.
    Throttle,
    /// A machine's clocks go wrong.
    Clock,
    /// Processes are started with something else from now on.
    Deploy,
    /// A machine's disk takes nothing more.
    DiskFull,
    /// Every other write to a machine's disk fails.
    DiskFails,
    /// A machine's disk takes a second to make sure of a write.
    DiskSlow,
    /// The checkpoints on a machine's disk are damaged while no process runs there.
    Damage,
    /// What was sent once arrives again.
    Replay,
    /// Datagrams and connections of somebody without the key arrive, in anybody's name.
    Forge,
    /// The store does not answer one node, or any.
    StoreAway,
    /// At its end the store forgets all that was written since its beginning.
    Failover,
}

impl FaultKind {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::PowerOff => "power-off",
            Self::Restart => "restart",
            Self::Start => "start",
            Self::Drain => "drain",
            Self::Cut => "cut",
            Self::CutOneWay => "cut-one-way",
            Self::Reject => "reject",
            Self::BlackHole => "black-hole",
            Self::Heal => "heal",
            Self::Weather => "weather",
            Self::Pause => "pause",
            Self::Suspend => "suspend",
            Self::Freeze => "freeze",
            Self::Throttle => "throttle",
            Self::Clock => "clock",
            Self::Deploy => "deploy",
            Self::DiskFull => "disk-full",
            Self::DiskFails => "disk-fails",
            Self::DiskSlow => "disk-slow",
            Self::Damage => "damage",
            Self::Replay => "replay",
            Self::Forge => "forge",
            Self::StoreAway => "store-away",
            Self::Failover => "failover",
        }
    }

    /// Whether it has no end.
    pub(crate) const fn is_over_at_once(self) -> bool {
        matches!(
            self,
            Self::Restart | Self::Start | Self::Heal | Self::Clock | Self::Deploy | Self::Damage
        )
    }

    /// Whether it happens to one node, to whichever or all of them, or is no matter of a node.
    const fn needs_node(self) -> Option<bool> {
        match self {
            Self::Cut | Self::CutOneWay | Self::Reject | Self::Heal | Self::Weather => Some(false),
            Self::BlackHole | Self::Failover => Some(false),
            Self::Deploy | Self::Replay | Self::StoreAway | Self::Throttle => None,
            _ => Some(true),
        }
    }
}

impl Fault {
    /// A process ends at once, and comes back after so many seconds.
    pub(crate) fn crash(host: String, lasts: Option<f64>) -> Self {
        Self {
            kind: FaultKind::Crash,
            at: 0.0,
            jitter: 0.0,
            every: None,
            lasts,
            node: Some(host),
            a: Vec::new(),
            b: Vec::new(),
            network: Change::default(),
            process: Setup::default(),
            clock: Clock::default(),
            ago: None,
            rate: None,
            millicores: None,
            drops: None,
            one_way: false,
            on_acquire: false,
        }
    }

    pub(super) fn check(&self, known: &[String]) -> Result<()> {
        let kind = self.kind.label();
        let seconds = [Some(self.at), Some(self.jitter), self.every, self.lasts, self.ago];
        for value in seconds.into_iter().flatten() {
            ensure!((0.0..=1e6).contains(&value), "{kind}: {value} is no number of seconds");
        }
        ensure!(self.every != Some(0.0), "{kind}: every 0 seconds would never end");
        ensure!(
            self.kind.needs_node().is_none_or(|needs| needs == self.node.is_some()),
            "{kind}: `node` says whom it happens to, unless it is a cut or its end, or the weather"
        );
        let stalls = matches!(self.kind, FaultKind::Pause | FaultKind::Suspend | FaultKind::Freeze);
        let attacks = matches!(self.kind, FaultKind::Replay | FaultKind::Forge);
        ensure!(
            self.lasts.is_some() || !(stalls || attacks || self.kind == FaultKind::Failover),
            "{kind}: `lasts` says for how many seconds"
        );
        for (given, of, text) in [
            (
                self.process != Setup::default(),
                FaultKind::Deploy,
                "`process` says what changes, with a deploy",
            ),
            (self.clock != Clock::default(), FaultKind::Clock, "`clock` says how it goes wrong"),
            (self.ago.is_some(), FaultKind::Replay, "`ago` says what is replayed"),
            (self.drops.is_some(), FaultKind::BlackHole, "`drops` says what a black hole drops"),
            (self.rate.is_some(), FaultKind::Forge, "`rate` says how much is forged"),
            (
                self.millicores.is_some(),
                FaultKind::Throttle,
                "`millicores` is the limit of a throttle",
            ),
        ] {
            ensure!(given == (self.kind == of), "{kind}: {text}");
        }
        ensure!(
            self.clock.drift.is_none_or(|drift| drift.abs() <= 0.5),
            "{kind}: a clock drifts by half at most"
        );
        ensure!(
            self.rate.is_none_or(|rate| (0.0..=100_000.0).contains(&rate)),
            "{kind}: a rate of 0 to 100,000 a second"
        );
        ensure!(
            self.millicores != Some(0),
            "{kind}: at least 1 millicore; `pause` stops a process"
        );
        let cut = matches!(self.kind, FaultKind::Cut | FaultKind::CutOneWay | FaultKind::Reject);
        let is_hole = self.kind == FaultKind::BlackHole;
        ensure!(is_hole || !self.one_way, "{kind}: only a black hole takes `one_way`");
        let has_side = !self.a.is_empty() || !self.b.is_empty();
        ensure!((cut || is_hole) == has_side, "{kind}: `a` says which side is cut off");
        ensure!(
            (self.kind == FaultKind::Weather) == (self.network != Change::default()),
            "{kind}: `network` says what becomes of it, with the weather"
        );
        for name in self.node.iter().chain(&self.a).chain(&self.b) {
            if !DRAWN.contains(&name.as_str()) && !known.contains(name) {
                bail!("{kind}: there is no node {name}");
            }
        }
        ensure!(
            self.kind != FaultKind::Start
                || self.node.as_deref().is_none_or(|name| !DRAWN.contains(&name)),
            "start: a new node needs a name"
        );
        Ok(())
    }
}

/// Stands for a node that is drawn.
pub(crate) const ANY: &str = "any";

/// The node that has run for longest.
pub(crate) const OLDEST: &str = "oldest";

/// The node that last acquired the first lock.
pub(crate) const HOLDER: &str = "holder";

const DRAWN: [&str; 3] = [ANY, OLDEST, HOLDER];
