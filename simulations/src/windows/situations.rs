//! What can happen to a cluster, and for how long a task then runs twice or nowhere.

use std::time::Duration;

use handover::nodes::Pace;
use handover::{Mode, Timing};

/// A row of the page.
pub(super) struct Situation {
    pub(super) name: &'static str,
    /// The manual lists the common events, and `docs/internals/measurements.md` the others.
    pub(super) is_common: bool,
    pub(super) available: Outcome,
    /// None where it is as in `available`.
    pub(super) lonely: Option<Outcome>,
    /// None where it is as in `available`.
    pub(super) quorum: Option<Outcome>,
    pub(super) measured: &'static [Measured],
}

/// What comes of it in a mode.
pub(super) struct Outcome {
    pub(super) what: &'static str,
    /// For how long a task runs twice, at most.
    pub(super) twice: Window,
    /// For how long it runs nowhere, at most.
    pub(super) nowhere: Window,
}

pub(super) enum Window {
    None,
    /// A formula, and its value.
    For(&'static str, fn(&Timing, &Pace) -> Duration),
    /// A formula of what no [`Timing`] knows.
    Depends(&'static str),
}

/// Where a measured figure comes from.
pub(super) struct Measured {
    pub(super) mode: Mode,
    pub(super) figure: Figure,
    /// A scenario of the simulation.
    pub(super) simulated: Option<&'static str>,
    /// One of the tests on real kernels.
    pub(super) real: Option<&'static str>,
}

#[derive(Clone, Copy)]
pub(super) enum Figure {
    Twice,
    AfterHeal,
    Nowhere,
}

impl Situation {
    /// None where it is as in [`Mode::Available`].
    pub(super) const fn outcome(&self, mode: Mode) -> Option<&Outcome> {
        match mode {
            Mode::Lonely => self.lonely.as_ref(),
            Mode::Quorum => self.quorum.as_ref(),
            _ => Some(&self.available),
        }
    }
}

/// The length of the partition that the page's figures assume.
pub(super) const P: Duration = Duration::from_secs(60);

const CUT: Window =
    Window::For("from takeover until shortly after the one-minute fault ends", |timing, pace| {
        timing.overlap_of_cut(P, pace)
    });
const REFUSED: Window =
    Window::For("the one-minute fault + time to stop the extra copy", |timing, pace| {
        timing.overlap_of_starts(P, pace)
    });
const HEAL: Window =
    Window::For("time to detect and stop the extra copy", Timing::overlap_after_heal);
const UNHEARD: Window =
    Window::For("steps under 2.5 s end before the takeover", Timing::overlap_unheard);
const DEAF: Window =
    Window::For("from 60 s into the fault until the extra copy stops", |timing, pace| {
        timing.overlap_of_starts(P, pace).saturating_sub(timing.alone_after)
    });
const FENCED: Window =
    Window::For("6 s to notice unacknowledged heartbeats + one step", Timing::fenced_within);
const STEP: Window = Window::For("one step", Timing::stop_within);
const SILENCE: Window = Window::For("failure timeout + 3.2 s", Timing::gap_of_silence);
const BRAKE: Window = Window::For("four failure timeouts + 3.2 s", Timing::gap_of_many);
const AS_LONG: Window = Window::Depends("while both processes run");

const fn costs_nothing(what: &'static str) -> Outcome {
    Outcome { what, twice: Window::None, nowhere: Window::None }
}

const fn available(
    figure: Figure,
    simulated: Option<&'static str>,
    real: Option<&'static str>,
) -> Measured {
    Measured { mode: Mode::Available, figure, simulated, real }
}

const fn other(
    mode: Mode,
    simulated: Option<&'static str>,
    real: Option<&'static str>,
) -> Measured {
    Measured { mode, figure: Figure::Twice, simulated, real }
}

const fn nowhere(mode: Mode, simulated: Option<&'static str>) -> Measured {
    Measured { mode, figure: Figure::Nowhere, simulated, real: None }
}

/// The rows, in the order of the page.
pub(super) const ALL: &[Situation] = &[
    Situation {
        name: "A node joins",
        is_common: false,
        available: costs_nothing("No task moves. The new node can receive tasks that start later."),
        lonely: None,
        quorum: None,
        measured: &[available(Figure::Twice, Some("join-storm"), None)],
    },
    Situation {
        name: "SIGTERM",
        is_common: true,
        available: Outcome {
            what: "The node hands each task over between two steps. If the process is killed during shutdown, its remaining tasks resume elsewhere after the failure timeout.",
            twice: Window::None,
            nowhere: Window::Depends("time to send the state + 1.5 round trips + 0.2 s"),
        },
        lonely: None,
        quorum: Some(Outcome {
            what: "Handovers need a majority of the voters. A restarted voter cannot vote for 15 s. Stopping another voter during that time can stall tasks.",
            twice: Window::None,
            nowhere: Window::Depends("as in `available`, or 15 s while a majority cannot vote"),
        }),
        measured: &[
            available(Figure::Nowhere, Some("rolling"), Some("sigterm")),
            available(Figure::Nowhere, Some("killed"), None),
            nowhere(Mode::Lonely, Some("lonely-rolling")),
            nowhere(Mode::Quorum, Some("quorum-drain")),
        ],
    },
    Situation {
        name: "SIGKILL",
        is_common: true,
        available: Outcome {
            what: "The kernel refuses connections to the dead process. Once two peers see a refusal, the dead node's tasks are taken over. Distant peers add a few round trips, and filtered ICMP adds 0.6 s.",
            twice: Window::None,
            nowhere: Window::Depends("tens of milliseconds + 0.2 s to start the task"),
        },
        lonely: Some(Outcome {
            what: "The peers take over only after the failure timeout, because a refused connection may come from a firewall.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "The killed node's tasks are taken over only after the failure timeout.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Nowhere, Some("crash"), Some("kill")),
            nowhere(Mode::Lonely, Some("lonely-crash")),
            nowhere(Mode::Quorum, Some("quorum-crash")),
        ],
    },
    Situation {
        name: "A machine loses power",
        is_common: true,
        available: Outcome {
            what: "The node is declared dead after the failure timeout. If only one node survives, it waits 60 s (`alone_after`) before taking tasks over.",
            twice: Window::None,
            nowhere: SILENCE,
        },
        lonely: Some(Outcome {
            what: "If only one node survives, it considers itself isolated and stops its own tasks.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "If no majority of the voters survives, no task runs.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Nowhere, Some("power-off"), Some("power-off")),
            nowhere(Mode::Lonely, Some("lonely-power-off")),
            nowhere(Mode::Quorum, Some("quorum-power-off")),
        ],
    },
    Situation {
        name: "Most machines fail at once",
        is_common: false,
        available: Outcome {
            what: "If most nodes (at least three) fail, the survivors suspect a network fault. They delay the takeover by three extra failure timeouts. A task that [lost all replicas](../reference/guarantees.md#when-state-can-be-lost) does not run until a replica returns or an operator resumes the task.",
            twice: Window::None,
            nowhere: BRAKE,
        },
        lonely: None,
        quorum: Some(Outcome {
            what: "Tasks resume only if a majority of the voters survives.",
            twice: Window::None,
            nowhere: Window::Depends("four failure timeouts + 3.2 s, or until a majority is back"),
        }),
        measured: &[
            available(Figure::Nowhere, Some("zone"), None),
            nowhere(Mode::Quorum, Some("quorum-zone")),
        ],
    },
    Situation {
        name: "The network splits in two",
        is_common: true,
        available: Outcome {
            what: "Each side declares the other dead. Each side then runs the tasks for which it has a checkpoint, and parks (does not run) the rest. If most nodes (at least three) are unreachable, a side delays its takeover by three extra failure timeouts. Only the side with a majority starts new tasks.",
            twice: CUT,
            nowhere: Window::None,
        },
        lonely: None,
        quorum: Some(Outcome {
            what: "The side without a majority of the voters stops its tasks. The majority side resumes the tasks for which it has a checkpoint. The other tasks wait until a replica is reachable. If most nodes (at least three) are unreachable, the takeover waits three extra failure timeouts.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("halves"), Some("halves")),
            other(Mode::Lonely, Some("lonely-halves"), None),
            other(Mode::Quorum, Some("quorum-minority"), Some("quorum-minority")),
            nowhere(Mode::Quorum, Some("quorum-minority")),
        ],
    },
    Situation {
        name: "A firewall rejects connections",
        is_common: false,
        available: Outcome {
            what: "A node assumes that a peer refusing connections has died, and takes over that peer's tasks: immediately if datagrams are refused too, and after 0.6 s if they are dropped or the peer stalls. A peer that answers datagrams keeps its tasks. `known_dead(false)` prevents that assumption, but a killed process is then noticed only after the failure timeout.",
            twice: REFUSED,
            nowhere: Window::None,
        },
        lonely: Some(Outcome {
            what: "The nodes treat rejected connections as an ordinary network partition.",
            twice: CUT,
            nowhere: Window::None,
        }),
        quorum: Some(Outcome {
            what: "The nodes treat rejected connections as an ordinary network partition.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("refused"), Some("refused")),
            available(Figure::Twice, Some("refused-waited"), None),
            other(Mode::Lonely, Some("lonely-refused"), None),
            other(Mode::Quorum, Some("quorum-refused"), None),
        ],
    },
    Situation {
        name: "One node is isolated, or cannot send",
        is_common: true,
        available: Outcome {
            what: "The peers take over the node's tasks after the failure timeout. The isolated node keeps running its tasks until the network recovers.",
            twice: CUT,
            nowhere: Window::None,
        },
        lonely: Some(Outcome {
            what: "No peer acknowledges the node's heartbeats, so the node stops its own tasks. Steps under 2.5 s end before the takeover.",
            twice: UNHEARD,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "The voters do not acknowledge the node's heartbeats, so the node stops its own tasks.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("one-way"), Some("mute")),
            other(Mode::Lonely, Some("lonely-one-way"), Some("lonely-mute")),
            other(Mode::Quorum, Some("quorum-one-way"), Some("quorum-mute")),
            nowhere(Mode::Quorum, Some("quorum-one-way")),
        ],
    },
    Situation {
        name: "One node cannot receive",
        is_common: false,
        available: Outcome {
            what: "The peers still get the node's heartbeats, so they do not take over. After 60 s without messages (`alone_after`), the node starts duplicates of its peers' tasks from the checkpoints that it holds. A two-node cluster [can wait less](../reference/guarantees.md#two-nodes).",
            twice: DEAF,
            nowhere: Window::None,
        },
        lonely: Some(Outcome {
            what: "The node stops its own tasks and notifies its peers, which take over.",
            twice: UNHEARD,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "The node stops its own tasks, and its peers take over.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("deaf"), Some("deaf")),
            available(Figure::Twice, Some("long-deaf"), None),
            other(Mode::Lonely, Some("lonely-deaf"), None),
            other(Mode::Quorum, Some("quorum-deaf"), None),
        ],
    },
    Situation {
        name: "The link between two nodes fails",
        is_common: false,
        available: costs_nothing("Other nodes relay the messages around the failed link."),
        lonely: None,
        quorum: None,
        measured: &[available(Figure::Twice, Some("single-link"), Some("single-link"))],
    },
    Situation {
        name: "A link flaps",
        is_common: false,
        available: costs_nothing(
            "Outages under 8 s have no effect. A longer outage counts as an isolated node.",
        ),
        lonely: Some(Outcome {
            what: "Outages under 4.5 s have no effect. In a longer outage, the disconnected node stops its own tasks.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "Outages under 4.5 s have no effect. If flapping isolates a node while it waits to take a task over, its wait starts again.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("flapping"), Some("flapping")),
            other(Mode::Lonely, Some("lonely-flapping"), None),
            other(Mode::Quorum, Some("quorum-flapping"), None),
            nowhere(Mode::Quorum, Some("quorum-flapping")),
        ],
    },
    Situation {
        name: "A process stalls (SIGSTOP)",
        is_common: true,
        available: Outcome {
            what: "Stalls under 8.5 s have no effect. During a longer stall, the peers take the tasks over. On waking, the process stops each task after its current step.",
            twice: STEP,
            nowhere: SILENCE,
        },
        lonely: Some(Outcome {
            what: "Stalls under 4.5 s have no effect. After a longer stall the process stops its own tasks when it wakes.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "Stalls under 4.5 s have no effect. On waking, the process continues a step only if it still owns the task. A running `Cx::blocking` closure always continues, so protect its writes with the fencing token.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("stopped"), Some("long-stop")),
            other(Mode::Lonely, Some("lonely-stopped"), None),
            other(Mode::Quorum, Some("quorum-stopped"), Some("quorum-stop")),
            nowhere(Mode::Quorum, Some("quorum-stopped")),
        ],
    },
    Situation {
        name: "A host is suspended",
        is_common: false,
        available: Outcome {
            what: "A suspended host behaves like a stalled process, because the node's clock includes the suspended time.",
            twice: STEP,
            nowhere: SILENCE,
        },
        lonely: Some(Outcome {
            what: "A suspended host behaves like a stalled process.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        quorum: Some(Outcome {
            what: "A suspended host behaves like a stalled process.",
            twice: Window::None,
            nowhere: SILENCE,
        }),
        measured: &[available(Figure::Twice, Some("suspended"), None)],
    },
    Situation {
        name: "A virtual machine and its clocks are paused",
        is_common: false,
        available: Outcome {
            what: "The peers take over the paused node's tasks. The woken node cannot detect the pause, so it runs duplicates until a peer reports the takeover.",
            twice: HEAL,
            nowhere: SILENCE,
        },
        lonely: None,
        quorum: Some(Outcome {
            what: "The woken node still runs tasks that its peers have taken over. The node stops these duplicates when it learns of the takeover, or notices that the voters do not acknowledge its heartbeats. Until then, only the fencing token protects your writes.",
            twice: FENCED,
            nowhere: SILENCE,
        }),
        measured: &[
            available(Figure::Twice, Some("frozen"), None),
            other(Mode::Lonely, Some("lonely-frozen"), None),
            other(Mode::Quorum, Some("quorum-frozen"), None),
        ],
    },
    Situation {
        name: "All nodes restart",
        is_common: true,
        available: Outcome {
            what: "Tasks resume from the data directories once all nodes are back. After a crash or a simultaneous stop, the nodes wait 10 s (`boot_wait`) for missing nodes. After stopping one after another, they wait without limit for the node that stopped last.",
            twice: Window::None,
            nowhere: Window::Depends("the slowest node's startup + `boot_wait` + 0.2 s"),
        },
        lonely: None,
        quorum: Some(Outcome {
            what: "Tasks resume once a majority of the voters has been up for one failure timeout.",
            twice: Window::None,
            nowhere: Window::Depends("the slowest node's startup + failure timeout + 0.2 s"),
        }),
        measured: &[
            available(Figure::Twice, Some("mass-restart"), None),
            nowhere(Mode::Available, Some("mass-restart")),
            nowhere(Mode::Quorum, Some("quorum-restart")),
        ],
    },
    Situation {
        name: "Two processes share a node id",
        is_common: false,
        available: costs_nothing(
            "Both processes join the cluster and log a warning. Each task runs on only one of them.",
        ),
        lonely: None,
        quorum: Some(Outcome {
            what: "If the id belongs to a voter, that voter can vote twice, so a task can run twice. Both processes log a warning.",
            twice: AS_LONG,
            nowhere: Window::None,
        }),
        measured: &[available(Figure::Twice, Some("same-id"), None)],
    },
    Situation {
        name: "A partition heals",
        is_common: true,
        available: Outcome {
            what: "If a task ran on both sides, all nodes pick the same copy to continue. The losing copy stops after its current step, and `Task::reconcile` chooses or merges the two copies' states.",
            twice: HEAL,
            nowhere: Window::None,
        },
        lonely: None,
        quorum: Some(costs_nothing(
            "Only one copy of each task was running, so there is nothing to reconcile.",
        )),
        measured: &[
            available(Figure::AfterHeal, Some("split-heal"), Some("halves")),
            available(Figure::AfterHeal, Some("told"), None),
        ],
    },
];
