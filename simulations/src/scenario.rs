//! Scenarios: what a cluster is, what it does, and what happens to it.

mod fault;
mod layout;
mod promise;
mod setup;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use handover::nodes::Pace;
use handover::{Mode, Timing};
use serde::Deserialize;

pub(crate) use self::fault::{ANY, Dropped, Fault, FaultKind, HOLDER, OLDEST};
pub(crate) use self::layout::Layout;
pub(crate) use self::promise::{Promise, Share};
pub(crate) use self::setup::{Setup, Symbols};
use crate::accounts::Banking;
use crate::consumers::Consuming;
use crate::fabric::{Nanos, nanos};
use crate::locks::Locking;
use crate::names::Holding;
use crate::planted::Planted;

/// A scenario, as in its file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Scenario {
    /// The file's name.
    #[serde(skip)]
    pub(crate) name: String,
    /// What to say to find it again: its name, or its path.
    #[serde(skip)]
    pub(crate) found_as: String,
    /// How its size differs from the file's, as the program is told.
    #[serde(skip)]
    options: String,
    /// What it is about, in a line.
    pub(crate) about: String,
    /// How many nodes there are at the start: `n1`, `n2` and so on.
    pub(crate) nodes: u32,
    /// How long faults go on; then everything is mended and the cluster has to finish.
    pub(crate) minutes: u32,
    /// How long the cluster has to finish, in minutes.
    #[serde(default = "default_finish_minutes")]
    pub(crate) finish_minutes: u32,
    /// What nodes do when they cannot tell a dead peer from a cut.
    #[serde(default)]
    pub(crate) mode: Mode,
    /// The file stands for one scenario in each of these modes.
    #[serde(default)]
    modes: Vec<Mode>,
    /// So many of the first nodes vote, where the mode asks for that.
    #[serde(default)]
    pub(crate) voters: usize,
    /// How many other nodes keep each checkpoint.
    #[serde(default = "default_replicas")]
    pub(crate) replicas: usize,
    /// Whether who refuses connections counts as dead at once (`NodeBuilder::known_dead`).
    #[serde(default = "on")]
    pub(crate) known_dead: bool,
    /// As `NodeBuilder::require_majority`.
    #[serde(default = "on")]
    pub(crate) require_majority: bool,
    /// `NodeBuilder::drain_budget`, in seconds.
    #[serde(default = "default_drain_budget_s")]
    pub(crate) drain_budget_s: u64,
    /// The budget is too short on purpose, so V5 accepts a drain that ends before it has released
    /// all tasks. H4 still requires their last states.
    #[serde(default)]
    pub(crate) may_abandon: bool,
    /// Nodes wait for their cluster and for a successor, as the library's do by default.
    #[serde(default)]
    pub(crate) strict_rollouts: bool,
    /// Every machine has a disk: what its node keeps there outlives the process.
    #[serde(default)]
    pub(crate) disks: bool,
    #[serde(default)]
    pub(crate) layout: Layout,
    #[serde(default)]
    pub(crate) tasks: Tasks,
    /// Jobs that use all features together, in the place of `tasks`.
    pub(crate) workload: Option<crate::workload::Settings>,
    #[serde(default)]
    pub(crate) names: Holding,
    #[serde(default)]
    pub(crate) locks: Locking,
    #[serde(default)]
    pub(crate) consumers: Consuming,
    #[serde(default)]
    pub(crate) accounts: Banking,
    #[serde(default)]
    pub(crate) network: Weather,
    /// The wire to the store, in the mode `external`.
    #[serde(default)]
    pub(crate) store: crate::store::Wire,
    #[serde(default)]
    pub(crate) timing: Symbols,
    #[serde(default, rename = "fault")]
    pub(crate) faults: Vec<Fault>,
    /// The file stands for one scenario in each mode that these name.
    #[serde(default, rename = "promise")]
    pub(crate) promises: Vec<Promise>,
    /// Its faults give no node a reason to miss one that runs: no copy may run beside another.
    #[serde(default)]
    pub(crate) nobody_missed: bool,
    /// Only tests can set it.
    #[cfg_attr(test, serde(default))]
    #[cfg_attr(not(test), serde(skip))]
    pub(crate) planted: Option<Planted>,
    /// A bug of the nodes themselves; tests alone plant one.
    #[cfg(debug_assertions)]
    #[serde(skip)]
    pub(crate) bug: Option<handover::planted::Bug>,
}

const fn default_replicas() -> usize {
    1
}

const fn default_drain_budget_s() -> u64 {
    25
}

const fn on() -> bool {
    true
}

const fn default_finish_minutes() -> u32 {
    10
}

/// The work.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Tasks {
    /// How many.
    pub(crate) count: u32,
    /// How long a step takes, in milliseconds.
    pub(crate) step_ms: u64,
    /// How often a step awaits something: one that awaits only once finds its work done after a pause.
    pub(crate) pieces: u32,
    /// How many steps a task has, at least and at most; drawn for each task.
    pub(crate) steps: [u64; 2],
    /// Over how many seconds their starts are spread.
    pub(crate) arrive_s: u64,
    /// How many nodes are asked to start each of them, at once.
    pub(crate) callers: usize,
    /// The sizes of the states, in bytes, given to the tasks in turn.
    pub(crate) state_bytes: Vec<usize>,
    /// Every tenth step first waits this long, in milliseconds: for a message or for a timer, in turn.
    pub(crate) quiet_ms: Option<u64>,
    /// Some steps take longer than the grace for stopping, some panic, and all that are dropped do.
    pub(crate) unruly: bool,
    pub(crate) killers: Killers,
}

/// Tasks that end their whole process, as a crash in native code or the out-of-memory killer does, until all is mended.
/// They are the last ones to start.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Killers {
    /// How many.
    pub(crate) count: u32,
    /// In which step, counted from 0, at least and at most; drawn for each task.
    pub(crate) steps: [u64; 2],
    /// After how many seconds such a process is started again; if this is left out, when all is mended.
    pub(crate) back_s: Option<f64>,
}

impl Default for Tasks {
    fn default() -> Self {
        Self {
            count: 20,
            step_ms: 200,
            pieces: 1,
            steps: [300, 1200],
            arrive_s: 60,
            callers: 1,
            state_bytes: Vec::new(),
            quiet_ms: None,
            unruly: false,
            killers: Killers::default(),
        }
    }
}

/// What the network is like without faults.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Weather {
    /// One way, at least and at most, in milliseconds.
    pub(crate) latency_ms: [f64; 2],
    /// Which part of the datagrams is lost.
    pub(crate) loss: f64,
    /// Which part of the datagrams arrives twice.
    pub(crate) duplicate: f64,
    /// Datagrams longer than so many bytes are lost: a tunnel on the way carries no more, and says nothing.
    pub(crate) lose_over: Option<usize>,
    /// How far hosts advance in turn: nothing arrives sooner than in the next one.
    pub(crate) tick_ms: u64,
}

impl Default for Weather {
    fn default() -> Self {
        Self { latency_ms: [0.3, 2.0], loss: 0.0, duplicate: 0.0, lose_over: None, tick_ms: 5 }
    }
}

impl Weather {
    /// What it is like with a change.
    pub(crate) fn changed(&self, change: &Change) -> Self {
        Self {
            latency_ms: change.latency_ms.unwrap_or(self.latency_ms),
            loss: change.loss.unwrap_or(self.loss),
            duplicate: change.duplicate.unwrap_or(self.duplicate),
            lose_over: change.lose_over.or(self.lose_over),
            tick_ms: self.tick_ms,
        }
    }

    /// Whether the bounds take it as it is; what is worse counts as if nobody could reach anybody.
    pub(crate) fn is_fair(&self, timing: &Timing) -> bool {
        self.loss <= 0.2 && self.latency().1 <= timing.gossip_interval / 2
    }

    fn check(&self) -> Result<()> {
        let [least, most] = self.latency_ms;
        ensure!(
            (0.0..=600_000.0).contains(&least) && (least..=600_000.0).contains(&most),
            "latency_ms: the lower bound first, at most ten minutes"
        );
        for part in [self.loss, self.duplicate] {
            ensure!((0.0..1.0).contains(&part), "a part is at least 0 and below 1");
        }
        ensure!((1..=100).contains(&self.tick_ms), "tick_ms: 1 to 100");
        Ok(())
    }

    pub(crate) fn latency(&self) -> (Duration, Duration) {
        let [least, most] = self.latency_ms;
        (Duration::from_secs_f64(least / 1e3), Duration::from_secs_f64(most / 1e3))
    }
}

/// What a fault makes of the network, where it is of that kind.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Change {
    pub(crate) latency_ms: Option<[f64; 2]>,
    pub(crate) loss: Option<f64>,
    pub(crate) duplicate: Option<f64>,
    pub(crate) lose_over: Option<usize>,
}

impl Scenario {
    /// Reads and checks a file.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let mut scenario =
            Self::parse(&name, &text).with_context(|| format!("in {}", path.display()))?;
        if path.parent() != Some(folder().as_path()) {
            scenario.found_as = path.display().to_string();
        }
        Ok(scenario)
    }

    pub(crate) fn parse(name: &str, text: &str) -> Result<Self> {
        let mut scenario: Self = toml::from_str(text)?;
        name.clone_into(&mut scenario.name);
        name.clone_into(&mut scenario.found_as);
        scenario.check()?;
        Ok(scenario)
    }

    /// One scenario for each of `modes` and each mode with a promise, named `file:mode`. Without any, the scenario itself.
    fn by_mode(self) -> Result<Vec<Self>> {
        let promised = self.promises.iter().flat_map(|it| &it.modes);
        let modes: BTreeSet<Mode> = promised.chain(&self.modes).copied().collect();
        if modes.is_empty() {
            return Ok(vec![self]);
        }
        let in_mode = |mode| {
            let mut scenario = Self {
                name: format!("{}:{mode}", self.name),
                found_as: format!("{}:{mode}", self.found_as),
                mode,
                voters: if mode == Mode::Quorum { self.voters } else { 0 },
                ..self.clone()
            };
            scenario.promises.retain(|promise| promise.modes.contains(&mode));
            scenario.check().with_context(|| format!("in {}", scenario.name))?;
            Ok(scenario)
        };
        modes.into_iter().map(in_mode).collect()
    }

    fn check(&self) -> Result<()> {
        ensure!((1..=200).contains(&self.nodes), "nodes: 1 to 200 are possible");
        ensure!(self.minutes > 0 && self.finish_minutes > 0, "a phase without time shows nothing");
        ensure!(self.minutes.max(self.finish_minutes) <= 50_000, "a phase lasts a month at most");
        let [least, most] = self.tasks.steps;
        ensure!(least > 0 && least <= most, "tasks.steps: at least 1, the lower bound first");
        ensure!(self.tasks.step_ms > 0, "tasks.step_ms: a step takes time");
        let Killers { count, steps: [first, last], back_s } = self.tasks.killers;
        ensure!(count <= self.tasks.count, "tasks.killers: some of the tasks");
        ensure!(
            first <= last && (count == 0 || last < least),
            "tasks.killers: a step that each task has, the lower bound first"
        );
        ensure!(
            back_s.is_none_or(|back| (0.0..=1e6).contains(&back)),
            "tasks.killers: back_s is a number of seconds"
        );
        ensure!(self.tasks.pieces > 0, "tasks.pieces: a step awaits something");
        let longest = most.saturating_mul(self.tasks.step_ms) / 1000;
        let there_are = (self.unsafe_phase() + self.finish_phase()).as_secs();
        ensure!(
            self.tasks.arrive_s.saturating_add(longest) <= there_are,
            "the last task starts after {} s and may take {longest} s, and all is over after {there_are} s: \
             fewer tasks.steps, or more finish_minutes",
            self.tasks.arrive_s
        );
        let [least, most] = self.names.hold_s;
        ensure!(0.0 < least && least <= most, "names.hold_s: above 0, the lower bound first");
        self.locks.check()?;
        self.consumers.check()?;
        ensure!(self.tasks.callers > 0, "tasks.callers: somebody has to ask");
        for fault in &self.faults {
            let network = self.network.changed(&fault.network);
            network.check().with_context(|| format!("{}: network", fault.kind.label()))?;
        }
        self.network.check().context("network")?;
        let timing = self.timing();
        timing.check()?;
        timing.check_mode(self.mode)?;
        ensure!(self.mode != Mode::Unknown, "mode: `available`, `lonely`, `quorum` or `external`");
        ensure!(
            self.network.is_fair(&timing),
            "network: no bound holds where more than a fifth is lost, or a datagram takes longer than half a gossip interval: \
             raise timing.gossip_interval_ms, or let the weather get that bad for a while"
        );
        let of_store =
            |fault: &Fault| matches!(fault.kind, FaultKind::StoreAway | FaultKind::Failover);
        ensure!(
            self.mode == Mode::External || !self.faults.iter().any(of_store),
            "mode: only in `external` is there a store that can fail"
        );
        ensure!(
            self.mode == Mode::External || self.store.added_s == 0,
            "store.added_s: set the mode to `external`"
        );
        ensure!(self.voters <= self.nodes as usize, "voters: some of the nodes");
        ensure!(
            self.mode != Mode::Quorum || self.voters > 0,
            "voters: in `quorum` some have to vote"
        );
        self.workload.map_or(Ok(()), |workload| workload.check(self))?;
        let known = self.names();
        for machine in self.layout.machines() {
            ensure!(known.contains(machine), "layout: there is no node {machine}");
        }
        for fault in &self.faults {
            fault.check(&known)?;
            let kind = fault.kind.label();
            let mut named = fault.node.iter().chain(&fault.a).chain(&fault.b);
            ensure!(
                self.locks.count > 0 || !fault.on_acquire && named.all(|name| name != HOLDER),
                "{kind}: `holder` and `on_acquire` need `locks.count`"
            );
            ensure!(
                fault.at < self.unsafe_phase().as_secs_f64(),
                "{kind}: at {} s it never happens, for all is mended after {} minutes",
                fault.at,
                self.minutes
            );
            ensure!(
                !fault.b.is_empty() || fault.a.len() < known.len(),
                "{kind}: with all nodes on one side nothing is cut"
            );
        }
        Ok(())
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing.changing(Timing::of_mode(self.mode))
    }

    /// How long the slowest node takes, whatever processes are started with.
    pub(crate) fn slowest(&self, takes: fn(&Timing, &Pace) -> Duration) -> Duration {
        let given = self.faults.iter().filter_map(|fault| fault.process.timing.as_ref());
        let given = given.map(|timing| timing.changing(self.timing()));
        let all = given.chain([self.timing()]).map(|timing| takes(&timing, &self.pace()));
        all.max().unwrap_or_default()
    }

    pub(crate) fn plants(&self, planted: Planted) -> bool {
        self.planted == Some(planted)
    }

    /// All nodes that there ever are, those of the start first.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = (1..=self.nodes).map(|number| format!("n{number}")).collect();
        let mut seen: BTreeSet<String> = names.iter().cloned().collect();
        for fault in self.faults.iter().filter(|fault| fault.kind == FaultKind::Start) {
            if let Some(name) = &fault.node
                && seen.insert(name.clone())
            {
                names.push(name.clone());
            }
        }
        names
    }

    /// The machines whose processes take part in another cluster.
    pub(crate) fn strangers(&self) -> BTreeSet<String> {
        let elsewhere = self.faults.iter().filter(|fault| fault.process.cluster.is_some());
        elsewhere.filter_map(|fault| fault.node.clone()).collect()
    }

    /// Node ids that more than one machine has.
    pub(crate) fn shared_ids(&self) -> BTreeSet<String> {
        self.faults.iter().filter_map(|fault| fault.process.id.clone()).collect()
    }

    /// For how long what is sent may be sent again. Forgeries are made of what was sent in the last second.
    pub(crate) fn memory(&self) -> Nanos {
        let ago = |fault: &Fault| fault.ago.map(|ago| ago + 1.0).or(fault.rate.map(|_| 1.0));
        let longest = self.faults.iter().filter_map(ago).fold(0.0, f64::max);
        nanos(Duration::from_secs_f64(longest))
    }

    /// The same with other sizes.
    pub(crate) fn resized(mut self, nodes: Option<u32>, minutes: Option<u32>) -> Result<Self> {
        for (option, size, wanted) in
            [("nodes", &mut self.nodes, nodes), ("minutes", &mut self.minutes, minutes)]
        {
            if let Some(wanted) = wanted {
                *size = wanted;
                self.options += &format!(" --{option} {wanted}");
            }
        }
        self.check().with_context(|| format!("{} with that size", self.name))?;
        Ok(self)
    }

    /// The command that runs it under one seed and shows what happens.
    pub(crate) fn replay(&self, seed: u64) -> String {
        let Self { found_as, options, .. } = self;
        let quote = if found_as.contains(char::is_whitespace) { "'" } else { "" };
        format!(
            "cargo run --profile checked -p simulations -- replay {quote}{found_as}{quote} --seed {seed}{options} --trace"
        )
    }

    /// What of the tasks and the network enters the bounds: nothing arrives before its host's next turn.
    pub(crate) fn pace(&self) -> Pace {
        let timing = self.timing();
        let changes = self.faults.iter().map(|fault| self.network.changed(&fault.network));
        let fair = changes.filter(|network| network.is_fair(&timing));
        let latency = fair.chain([self.network.clone()]).map(|network| network.latency().1).max();
        let latency = latency.unwrap_or_default();
        let step = Duration::from_millis(self.tasks.step_ms);
        Pace {
            step: self.unruly_step().unwrap_or(step),
            delay: latency + Duration::from_millis(self.network.tick_ms),
            ..Pace::default()
        }
    }

    /// How long the longest steps of tasks without manners take: nobody waits for that.
    pub(crate) fn unruly_step(&self) -> Option<Duration> {
        self.tasks.unruly.then(|| self.timing().stop_grace * 3 / 2)
    }

    /// Whether a release is deployed whose authors changed the fields of a state without care.
    pub(crate) fn is_careless(&self) -> bool {
        self.faults.iter().any(|fault| fault.process.fields.is_some())
    }

    /// How long faults go on.
    pub(crate) const fn unsafe_phase(&self) -> Duration {
        Duration::from_secs(self.minutes as u64 * 60)
    }

    /// How long the cluster has to finish after that.
    pub(crate) const fn finish_phase(&self) -> Duration {
        Duration::from_secs(self.finish_minutes as u64 * 60)
    }
}

/// The folder of the scenarios that come with the program.
pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

/// The given scenarios, by name or by path; all that come with the program if none is given.
pub(crate) fn find(wanted: &[String]) -> Result<Vec<Scenario>> {
    let mut found = Vec::new();
    if wanted.is_empty() {
        let mut paths: Vec<PathBuf> = fs::read_dir(folder())
            .with_context(|| format!("cannot read {}", folder().display()))?
            .filter_map(|entry| entry.ok().map(|entry| entry.path()))
            .filter(|path| path.extension().is_some_and(|extension| extension == "toml"))
            .collect();
        paths.sort();
        for path in paths {
            found.extend(Scenario::read(&path)?.by_mode()?);
        }
    }
    for name in wanted {
        let with_mode = name.rsplit_once(':').filter(|_| !name.ends_with(".toml"));
        let (file, mode) =
            with_mode.map_or((name.as_str(), None), |(file, mode)| (file, Some(mode)));
        let mut path = PathBuf::from(file);
        if path.extension().is_none() {
            path = folder().join(format!("{file}.toml"));
            ensure!(
                path.exists(),
                "there is no scenario {name}: `list` names all; a file ends with .toml"
            );
        }
        let mut scenarios = Scenario::read(&path)?.by_mode()?;
        scenarios.retain(|it| mode.is_none_or(|mode| it.mode.to_string() == mode));
        ensure!(
            !scenarios.is_empty(),
            "there is no scenario {name}: `list` names the modes of {file}"
        );
        found.extend(scenarios);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;

    #[test]
    fn those_that_come_with_the_program_can_be_read() {
        assert!(find(&[]).unwrap().len() >= 5);
        let large = ["large/deploy"].map(str::to_owned);
        assert_eq!(find(&large).unwrap().len(), 1);
    }

    #[test]
    fn the_scenario_that_the_page_shows_can_be_run() {
        let page = include_str!("../../docs/duplicate-windows.md");
        let (_, rest) = page.split_once("```toml\n").unwrap();
        Scenario::parse("sites", rest.split_once("```").unwrap().0).unwrap();
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let base = "about = ''\nnodes = 2\nminutes = 1\n";
        assert!(Scenario::parse("s", base).is_ok());
        for fault in [
            "[[fault]]\nkind = 'crash'\nat = 1",
            "[[fault]]\nkind = 'crash'\nat = 1\nnode = 'n3'",
            "[[fault]]\nkind = 'cut'\nat = 1",
            "[[fault]]\nkind = 'cut'\nat = -1\na = ['n1']",
            "[[fault]]\nkind = 'start'\nat = 1\nnode = 'any'",
            "[[fault]]\nkind = 'heal'\nat = 1\nnode = 'n1'",
            "[timing]\nsilence_floor_ms = 100",
            "mode = 'quorum'\n[timing]\nsilence_floor_ms = 11000",
            "mode = 'lonely'\nvoters = 3",
            "[tasks]\nsteps = [5, 3]",
            "[tasks]\ncount = 1\nkillers = { count = 2 }",
            "[tasks]\nsteps = [3, 5]\nkillers = { count = 1, steps = [0, 3] }",
            "[tasks]\nkillers = { count = 1, back_s = -1 }",
            "[workload]\njobs = 1\nmax_running = 1",
            "[tasks]\ncount = 0\n[workload]\njobs = 1\nmax_running = 0",
            "[network]\nloss = 1.0",
            "[locks]\ncount = 1\nwork_ms = [5, 3]",
            "[[fault]]\nkind = 'crash'\nat = 1\nnode = 'holder'",
            "[[fault]]\nkind = 'black-hole'\nat = 1\na = ['n1']",
            "[[fault]]\nkind = 'black-hole'\nat = 1\ndrops = 'streams'",
            "[[fault]]\nkind = 'cut'\nat = 1\na = ['n1']\none_way = true",
            "[[fault]]\nkind = 'weather'\nat = 1",
            "[[fault]]\nkind = 'weather'\nat = 1\nnetwork = { loss = 1.0 }",
            "[[fault]]\nkind = 'heal'\nat = 1\nnetwork = { loss = 0.1 }",
            "[[fault]]\nkind = 'pause'\nat = 1\nnode = 'n1'",
            "[[fault]]\nkind = 'clock'\nat = 1\nnode = 'n1'",
            "[[fault]]\nkind = 'clock'\nat = 1\nnode = 'n1'\nclock = { drift = 2.0 }",
            "[[fault]]\nkind = 'deploy'\nat = 1",
            "[[fault]]\nkind = 'throttle'\nat = 1",
            "[[fault]]\nkind = 'throttle'\nat = 1\nmillicores = 0",
            "[[fault]]\nkind = 'replay'\nat = 1\nlasts = 1",
            "[[fault]]\nkind = 'forge'\nat = 1\nlasts = 1\nrate = 10",
        ] {
            assert!(Scenario::parse("s", &format!("{base}{fault}")).is_err(), "{fault}");
        }
    }
}
