//! What happens to clusters of processes, and when.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use handover::Mode;
use rustix::process::Signal;

use crate::network::{Delay, Network};
use crate::support::{Cluster, Setup};

/// T. Far below the default, and far above what a busy machine keeps a process waiting.
pub const SILENCE_FLOOR: Duration = Duration::from_secs(4);

/// How long a step takes.
pub const STEP: Duration = Duration::from_millis(100);

/// How long after one checkpoint the next is kept, and steps would have to be done again: the library's default.
pub const CHECKPOINTS: Duration = Duration::from_secs(1);

/// How many ledgers are kept.
pub const TASKS: usize = 8;

/// Who is asked in the end: nothing kills it.
const WITNESS: &str = "n3";

const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

/// What is done to a cluster.
#[derive(Clone, Copy, Debug)]
pub enum Act {
    /// Neither of these sides hears the other.
    Cut(&'static [&'static str], &'static [&'static str]),
    /// Neither of these sides hears the other, whose firewalls refuse what they stop.
    Refuse(&'static [&'static str], &'static [&'static str]),
    /// What the first send does not arrive at the second.
    Mute(&'static [&'static str], &'static [&'static str]),
    /// So many of a hundred frames are lost, everywhere.
    Lose(u32),
    /// All ICMP is lost, so that no datagram is refused.
    FilterIcmp,
    /// All cables are whole.
    Mend,
    /// SIGSTOP.
    Stop(&'static str),
    /// SIGCONT.
    Continue(&'static str),
    /// SIGTERM, and the end of the process.
    Drain(&'static str),
    /// SIGKILL.
    Kill(&'static str),
}

/// What must be seen, or the scenario shows nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shows {
    /// Nobody is missed: every task stays where it is.
    Calm,
    /// Tasks go to others, and nothing is done again.
    Handover,
    /// Tasks are taken over.
    Takeover,
    /// Tasks are taken over while their owners go on.
    Overlap,
}

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub about: &'static str,
    pub nodes: usize,
    /// Of all nodes; all are voters.
    pub mode: Mode,
    /// Of each cable.
    pub delay: Option<Delay>,
    pub alone_after: Option<Duration>,
    /// With the milliseconds from the beginning.
    pub acts: &'static [(u64, Act)],
    pub shows: Shows,
}

const PLAIN: Scenario = Scenario {
    name: "",
    about: "",
    nodes: 3,
    mode: Mode::Available,
    delay: None,
    alone_after: None,
    acts: &[],
    shows: Shows::Calm,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "halves",
        about: "Five nodes are cut into three and two.",
        nodes: 5,
        acts: &[(0, Act::Cut(&["n1", "n2"], &["n3", "n4", "n5"])), (12_000, Act::Mend)],
        shows: Shows::Overlap,
        ..PLAIN
    },
    Scenario {
        name: "minority",
        about: "One of three nodes is cut off.",
        acts: &[(0, Act::Cut(&["n1"], &["n2", "n3"])), (12_000, Act::Mend)],
        shows: Shows::Overlap,
        ..PLAIN
    },
    Scenario {
        name: "slow-minority",
        about: "One of three nodes is cut off, and every cable is slow.",
        delay: Some(Delay { ms: 20, jitter_ms: 10 }),
        acts: &[(0, Act::Cut(&["n1"], &["n2", "n3"])), (12_000, Act::Mend)],
        shows: Shows::Overlap,
        ..PLAIN
    },
    Scenario {
        name: "refused",
        about: "One of three nodes is cut off by a firewall that refuses, for little longer than the silence floor.",
        acts: &[(0, Act::Refuse(&["n1"], &["n2", "n3"])), (5_000, Act::Mend)],
        shows: Shows::Overlap,
        ..PLAIN
    },
    Scenario {
        name: "mute",
        about: "Nothing that one of three nodes sends arrives, though it hears the others.",
        acts: &[(0, Act::Mute(&["n1"], &["n2", "n3"])), (12_000, Act::Mend)],
        shows: Shows::Overlap,
        ..PLAIN
    },
    Scenario {
        name: "deaf",
        about: "One of five nodes hears nobody, and is heard.",
        nodes: 5,
        alone_after: Some(Duration::from_secs(30)),
        acts: &[(0, Act::Mute(&["n2", "n3", "n4", "n5"], &["n1"])), (12_000, Act::Mend)],
        ..PLAIN
    },
    Scenario {
        name: "flapping",
        about: "Cuts of five nodes that are shorter than the silence floor, one after another.",
        nodes: 5,
        acts: &[
            (0, Act::Cut(&["n1", "n2"], &["n3", "n4", "n5"])),
            (2_000, Act::Mend),
            (3_000, Act::Cut(&["n1"], &["n2", "n3", "n4", "n5"])),
            (4_500, Act::Mend),
            (5_500, Act::Cut(&["n3"], &["n1", "n2", "n4", "n5"])),
            (7_500, Act::Mend),
            (8_500, Act::Cut(&["n1", "n5"], &["n2", "n3", "n4"])),
            (10_500, Act::Mend),
        ],
        ..PLAIN
    },
    Scenario {
        name: "loss",
        about: "Every fifth frame among five nodes is lost, and one of them is killed.",
        nodes: 5,
        acts: &[(0, Act::Lose(20)), (5_000, Act::Kill("n1")), (14_000, Act::Mend)],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "short-stop",
        about: "One of three processes stands still for less than the silence floor.",
        acts: &[(0, Act::Stop("n1")), (2_500, Act::Continue("n1"))],
        ..PLAIN
    },
    Scenario {
        name: "long-stop",
        about: "One of three processes stands still for three times the silence floor.",
        acts: &[(0, Act::Stop("n1")), (12_000, Act::Continue("n1"))],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "kill",
        about: "One of five processes is killed, and its kernel refuses connections.",
        nodes: 5,
        acts: &[(0, Act::Kill("n1"))],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "no-icmp",
        about: "One of three processes is killed, on a network that drops ICMP.",
        acts: &[(0, Act::FilterIcmp), (0, Act::Kill("n1"))],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "power-off",
        about: "One of three hosts is gone, without a word.",
        acts: &[(0, Act::Cut(&["n1"], &["n2", "n3"])), (0, Act::Kill("n1"))],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "sigterm",
        about: "One of three processes is told to stop.",
        acts: &[(0, Act::Drain("n1"))],
        shows: Shows::Handover,
        ..PLAIN
    },
    Scenario {
        name: "single-link",
        about: "Two of three nodes do not hear each other, and the third hears both.",
        acts: &[(0, Act::Cut(&["n1"], &["n2"])), (12_000, Act::Mend)],
        ..PLAIN
    },
    Scenario {
        name: "lonely-mute",
        about: "Nothing that one of three nodes sends arrives: it stops.",
        mode: Mode::Lonely,
        acts: &[(0, Act::Mute(&["n1"], &["n2", "n3"])), (10_000, Act::Mend)],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "quorum-minority",
        about: "One of three voters is cut off and stops. Back again, it is needed: another one is killed.",
        mode: Mode::Quorum,
        acts: &[
            (0, Act::Cut(&["n1"], &["n2", "n3"])),
            (9_000, Act::Mend),
            (12_000, Act::Kill("n2")),
        ],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "quorum-mute",
        about: "Nothing that one of three voters sends arrives, though it hears the others.",
        mode: Mode::Quorum,
        acts: &[(0, Act::Mute(&["n1"], &["n2", "n3"])), (10_000, Act::Mend)],
        shows: Shows::Takeover,
        ..PLAIN
    },
    Scenario {
        name: "quorum-stop",
        about: "One of three voters stands still for more than twice the silence floor.",
        mode: Mode::Quorum,
        acts: &[(0, Act::Stop("n1")), (10_000, Act::Continue("n1"))],
        shows: Shows::Takeover,
        ..PLAIN
    },
];

/// What was done, in nanoseconds of the meter's clock.
#[derive(Debug, Default)]
pub struct Story {
    pub faults: Vec<Fault>,
    /// When the last act was.
    pub calm: u64,
    /// Why not every ledger came to its end, if so.
    pub unfinished: Option<String>,
}

#[derive(Debug)]
pub struct Fault {
    pub kind: Kind,
    pub from: u64,
    /// Never, where it is the largest number.
    pub until: u64,
}

#[derive(Debug)]
pub enum Kind {
    /// One of the first and one of the second do not hear each other both ways.
    Apart(&'static [&'static str], &'static [&'static str], Cut),
    /// A process stands still.
    Still(&'static str),
    /// A process is dead.
    Dead(&'static str),
    /// A process was told to stop.
    Leaving,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    BothWays,
    OneWay,
    /// Both ways, and each side is told that the other is dead.
    Refused,
}

impl Story {
    fn add(&mut self, kind: Kind, from: u64) {
        self.faults.push(Fault { kind, from, until: u64::MAX });
    }

    fn end(&mut self, at: u64, which: impl Fn(&Kind) -> bool) {
        let going_on = self.faults.iter_mut().filter(|fault| fault.until == u64::MAX);
        going_on.filter(|fault| which(&fault.kind)).for_each(|fault| fault.until = at);
    }
}

impl Scenario {
    /// The nodes'.
    pub fn names(&self) -> &'static [&'static str] {
        &NAMES[..self.nodes]
    }

    /// Nothing but processes is killed, where a refused connection counts for that.
    pub fn only_kills(&self) -> bool {
        let kills = |(_, act): &(u64, Act)| matches!(act, Act::Kill(_));
        self.mode == Mode::Available && !self.acts.is_empty() && self.acts.iter().all(kills)
    }

    pub fn filters_icmp(&self) -> bool {
        self.acts.iter().any(|(_, act)| matches!(act, Act::FilterIcmp))
    }

    pub fn setup(&self) -> Setup {
        Setup {
            mode: self.mode,
            voters: match self.mode {
                Mode::Quorum => self.names().iter().copied().map(str::to_owned).collect(),
                _ => Vec::new(),
            },
            silence_floor: Some(SILENCE_FLOOR),
            alone_after: self.alone_after,
            ..Setup::default()
        }
    }

    /// Plays it, and waits until every ledger is finished.
    pub async fn play(&self) -> Result<(Cluster, Story)> {
        let names = self.names();
        let network = Network::new(names, self.delay)?;
        let mut cluster =
            Cluster::of(names, Setup { hosts: network.hosts(), ..self.setup() }).await;
        // They go on for some seconds after the last act and what comes of it, so that it shows who goes on.
        let last_act = self.acts.last().context("an act")?.0;
        let steps = (last_act + 10_000) / STEP.as_millis() as u64;
        let alike =
            |cluster: &Cluster, name: &str| cluster.ledger(name, steps, STEP.as_millis() as u64);
        cluster.run_alike(TASKS, alike).await;
        cluster.written(20).await;
        let has_work = cluster.steps().iter().any(|step| step.node == "n1");
        ensure!(has_work, "n1, to which everything happens, was given no ledger");

        let mut story = Story::default();
        let begun = tokio::time::Instant::now();
        for (at, act) in self.acts {
            tokio::time::sleep_until(begun + Duration::from_millis(*at)).await;
            story.calm = act.apply(&network, &mut cluster, &mut story).await?;
        }
        story.unfinished = cluster.finished(WITNESS).await.err();
        Ok((cluster, story))
    }
}

impl Act {
    async fn apply(
        &self,
        network: &Network,
        cluster: &mut Cluster,
        story: &mut Story,
    ) -> Result<u64> {
        let at = match *self {
            Self::Cut(one, other) => {
                let (one, other) = (one, other);
                let at = network.cut(&[(one, other), (other, one)])?;
                story.add(Kind::Apart(one, other, Cut::BothWays), at);
                at
            }
            Self::Refuse(one, other) => {
                let at = network.refuse(one, other)?;
                story.add(Kind::Apart(one, other, Cut::Refused), at);
                at
            }
            Self::Mute(from, to) => {
                let at = network.cut(&[(from, to)])?;
                story.add(Kind::Apart(from, to, Cut::OneWay), at);
                at
            }
            Self::Lose(percent) => network.lose(percent)?,
            Self::FilterIcmp => network.drop_frames("ip protocol icmp")?,
            Self::Mend => {
                let at = network.mend()?;
                story.end(at, |kind| matches!(kind, Kind::Apart(..)));
                at
            }
            Self::Stop(node) => {
                let at = cluster.signal(node, Signal::STOP);
                story.add(Kind::Still(node), at);
                at
            }
            Self::Continue(node) => {
                let at = cluster.signal(node, Signal::CONT);
                story.end(at, |kind| matches!(kind, Kind::Still(still) if *still == node));
                at
            }
            Self::Drain(node) => {
                let at = crate::support::meter::now();
                let stopped = cluster.stop(node).await;
                ensure!(stopped.status.success(), "{node} did not hand over: {stopped:?}");
                story.add(Kind::Leaving, at);
                at
            }
            Self::Kill(node) => {
                let at = crate::support::meter::now();
                cluster.kill(node).await;
                story.add(Kind::Dead(node), at);
                at
            }
        };
        Ok(at)
    }
}
