//! The promises of a configuration, in sentences and seconds: `docs/reference/guarantees.md` with the node's own figures.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::timings::{DISK_FLUSH_TIMEOUT, RELEASE_TIMEOUT};
use crate::rules::ids::Kind;
use crate::rules::machine::GOODBYE_TIMEOUT;
use crate::rules::machine::OnLostState;
use crate::rules::mode::{Mode, Voters};
use crate::rules::timing::{Pace, Timing};

// The parts of the grace period that no setting changes: "Grace period" in `docs/operations/deploying.md`.

const STORED: &str = "The store keeps each checkpoint, so tasks survive a stop of all nodes at \
                      once. The store keeps an ended run for seven days, and a failed run until \
                      it is dismissed, unless the kind has its own retention.";

/// The settings that the promises depend on.
pub(crate) struct Promises {
    pub(crate) timing: Timing,
    pub(crate) mode: Mode,
    pub(crate) store_grace: Duration,
    pub(crate) kind_modes: BTreeMap<Kind, Mode>,
    pub(crate) retentions: BTreeMap<Kind, Duration>,
    pub(crate) voters: Voters,
    pub(crate) known_dead: bool,
    pub(crate) replicas: usize,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) drain_budget: Duration,
    /// The kind whose steps are protected for longest.
    pub(crate) protection: Option<(Kind, Duration)>,
    pub(crate) accept_delay: Duration,
    pub(crate) checkpoint_interval: Duration,
    pub(crate) checkpoint_bytes: usize,
    pub(crate) on_lost_state: OnLostState,
}

impl Promises {
    pub(crate) fn sentences(&self) -> Vec<String> {
        let mode = self.mode;
        let mut all = vec![
            format!("The mode is {mode}: {}.", meaning(mode)),
            self.deploy(),
            self.grace() + &self.overtime(),
            self.kill(mode),
            self.lost_host(mode),
            self.twice(mode),
        ];
        for other in [Mode::Available, Mode::Lonely, Mode::Quorum, Mode::External] {
            let kinds = self.kind_modes.iter().filter(|(_, of)| **of == other && other != mode);
            let kinds: Vec<&str> = kinds.map(|(kind, _)| kind.as_str()).collect();
            if !kinds.is_empty() {
                let (kinds, meaning) = (kinds.join(", "), meaning(other));
                let (kill, twice) = (self.kill(other), self.twice(other));
                all.push(format!(
                    "Tasks of the kind {kinds} have the mode {other}: {meaning}. {kill} {twice}"
                ));
            }
        }
        all.extend(self.votes());
        if mode == Mode::External && self.kind_modes.values().all(|of| *of == mode) {
            all.extend([self.repeated(), STORED.to_owned()]);
            return all;
        }
        all.extend([self.crash(), self.copies(), self.disk(), self.retention()]);
        all
    }

    fn deploy(&self) -> String {
        if self.drain_budget.is_zero() {
            return "A node that shuts down waits for no step, because its drain budget is zero. \
                    Its tasks resume on other nodes from their last commits."
                .into();
        }
        format!(
            "A node that shuts down hands each task over between two steps, with its state, and \
             no step is repeated. A step that outlasts the drain budget of {} is interrupted and \
             repeated.",
            time(self.drain_budget)
        )
    }

    fn grace(&self) -> String {
        let drain = self.drain_budget.saturating_add(RELEASE_TIMEOUT);
        let first = match self.accept_delay > drain {
            true => format!("{} until the node stops accepting requests", time(self.accept_delay)),
            false => {
                format!(
                    "{} to drain, {} to release the remaining tasks",
                    time(self.drain_budget),
                    time(RELEASE_TIMEOUT)
                )
            }
        };
        let flushes = DISK_FLUSH_TIMEOUT * 2;
        let (disk, for_disk) = match self.data_dir {
            Some(_) => (flushes, format!(", {} for a busy disk", time(flushes))),
            None => (Duration::ZERO, String::new()),
        };
        format!(
            "The process needs a grace period of {} between SIGTERM and SIGKILL, plus the time \
             that you allow for open requests. The period covers {first}, {} to leave the \
             cluster{for_disk}.",
            time(drain.max(self.accept_delay).saturating_add(GOODBYE_TIMEOUT + disk)),
            time(GOODBYE_TIMEOUT),
        )
    }

    fn overtime(&self) -> String {
        let Some((kind, limit)) = &self.protection else { return String::new() };
        format!(" Add {}, for which a drain waits for a step of the kind {kind}.", time(*limit))
    }

    fn kill(&self, mode: Mode) -> String {
        let silence = time(self.timing.silence_floor);
        if self.known_dead && !mode.fences() {
            return format!(
                "The tasks of a killed process are taken over within a few hundred milliseconds, \
                 because its host refuses connections. If the process is killed during its drain, \
                 the takeover begins after {silence}."
            );
        }
        format!(
            "The tasks of a killed process are taken over after {silence} without a heartbeat, \
             and run again within {}.",
            time(self.timing.gap_of_silence(&Pace::default()))
        )
    }

    fn lost_host(&self, mode: Mode) -> String {
        let (timing, pace) = (&self.timing, Pace::default());
        let rest = match mode {
            Mode::Quorum => "Without a majority of the voters, no task runs.".into(),
            Mode::Lonely => "A node that has no peer left stops its tasks too.".into(),
            _ => format!(
                "A node that has no peer left waits up to {} before it takes over.",
                time(timing.alone_after)
            ),
        };
        format!(
            "The tasks of a lost host are taken over after {} without a heartbeat, and run again \
             within {}. They run again within {} if more than half of the nodes, and at least \
             three, are lost at once. {rest}",
            time(timing.silence_floor),
            time(timing.gap_of_silence(&pace)),
            time(timing.gap_of_many(&pace)),
        )
    }

    fn twice(&self, mode: Mode) -> String {
        let (timing, usual) = (&self.timing, Pace::default());
        let longest = Pace { step: timing.stop_grace.max(usual.step), ..usual };
        if mode == Mode::Quorum {
            return format!(
                "No task runs twice, as long as clocks keep their rate and a task's code stops \
                 within {}. A virtual machine that is paused together with its clocks can \
                 continue its tasks for {} after the pause, or {} with the longest steps. Only \
                 the fencing token protects against that case.",
                time(timing.stop_grace),
                time(timing.fenced_within(&usual)),
                time(timing.fenced_within(&longest)),
            );
        }
        if mode == Mode::External {
            return format!(
                "The store accepts writes from only one copy of a task. A node that cannot reach \
                 the store starts new steps for {} more, and then waits. If the node cannot reach \
                 its peers either, its tasks can run twice for that long.",
                time(self.store_grace),
            );
        }
        let partition = timing.silence_floor.saturating_mul(6).max(Duration::from_secs(60));
        let halves = format!(
            "for {} in a partition of {}, with steps of {}. The second copy stops within {} after \
             the partition heals, or {} with the longest steps.",
            time(timing.overlap_of_cut(partition, &usual)),
            time(partition),
            time(usual.step),
            time(timing.overlap_after_heal(&usual)),
            time(timing.overlap_after_heal(&longest)),
        );
        if mode == Mode::Lonely {
            let worst = timing.overlap_unheard(&longest);
            let alone = match timing.stop_grace.saturating_sub(worst) {
                _ if worst.is_zero() => "its tasks do not run twice".into(),
                Duration::ZERO => format!("its tasks run twice for {} at most", time(worst)),
                short => format!(
                    "its tasks run twice for {} at most, and not at all with steps under {}",
                    time(worst),
                    time(short)
                ),
            };
            return format!(
                "An isolated node stops its tasks after {}; {alone}. With two nodes or more on \
                 each side, a task can run twice for as long as the partition lasts: {halves}",
                time(timing.fence_after)
            );
        }
        let harmless = timing.silence_floor.saturating_sub(timing.convergence());
        let firewall = match self.known_dead {
            true => ", unless a firewall refuses connections instead of dropping packets",
            false => "",
        };
        format!(
            "A task can run twice for as long as a network partition lasts: {halves} A partition \
             shorter than {} duplicates no running task{firewall}.",
            time(harmless)
        )
    }

    fn votes(&self) -> Option<String> {
        if self.voters.is_empty() {
            return None;
        }
        let names: Vec<&str> = self.voters.iter().map(|node| node.as_str()).collect();
        let (all, needed) = (self.voters.len(), self.voters.quorum());
        let away = all - needed;
        let spare = match away {
            0 => "none may be unavailable, not even for a deploy; configure three or five voters"
                .into(),
            _ => format!("{away} may be unavailable"),
        };
        let copies = match self.replicas < away {
            true => format!(
                " Raise the replicas to {away}, because the unavailable voters could hold every \
                 copy of a state."
            ),
            false => String::new(),
        };
        Some(format!(
            "The voters are {}. A task in the mode quorum needs {needed} of these {all}: {spare}. \
             A restarted voter does not vote for {}, so leave that time between the restarts of \
             two voters.{copies}",
            names.join(", "),
            time(self.timing.silence_floor),
        ))
    }

    fn crash(&self) -> String {
        if self.replicas == 0 && self.data_dir.is_none() {
            return "A crash loses the whole state of the node's tasks.".into();
        }
        self.repeated()
    }

    fn repeated(&self) -> String {
        if self.checkpoint_interval.is_zero() {
            return "A crash repeats the current step, and the steps whose checkpoints were not \
                    yet replicated."
                .into();
        }
        format!(
            "A crash repeats the current step, and up to {} of earlier steps. A state larger than \
             {} is saved less often; for example, a state of ten times that size is saved every \
             {}.",
            time(self.checkpoint_interval),
            size(self.checkpoint_bytes),
            time(self.checkpoint_interval.saturating_mul(10)),
        )
    }

    fn copies(&self) -> String {
        let kept = match self.replicas {
            0 => "No other node keeps a task's checkpoints.".into(),
            1 => "Each checkpoint is on its owner and on 1 other node, if the cluster has one, so \
                  a task's state survives the loss of 1 node."
                .into(),
            n => format!(
                "Each checkpoint is on its owner and on {n} other nodes, if the cluster has \
                 enough nodes, so a task's state survives the loss of {n} nodes at once."
            ),
        };
        let lost = match self.on_lost_state {
            OnLostState::Restart => "restarts from its initial state",
            OnLostState::UseOlder => "resumes from the best older state that is left",
            _ => "is parked until a node that has its state returns, or the operator resumes it",
        };
        format!("{kept} A task that has lost every copy of its newest checkpoint {lost}.")
    }

    fn disk(&self) -> String {
        match &self.data_dir {
            Some(path) => format!(
                "Checkpoints are also in the data directory {}, so tasks survive a stop of all nodes at once.",
                path.display()
            ),
            None => {
                "The node has no data directory. If all nodes stop at once, their tasks are lost."
                    .into()
            }
        }
    }

    fn retention(&self) -> String {
        let own = |(kind, kept): (&Kind, &Duration)| {
            format!("; for the kind {kind}, the time is {}", time(*kept))
        };
        format!(
            "The output of a task stays readable for {} after its end{}. A tombstone records the \
             end for another {}. A node or a data directory that is unavailable for longer can \
             start a finished task again. A failed run stays until it is retried, replaced or \
             dismissed, unless its kind has its own retention.",
            time(self.timing.retention),
            self.retentions.iter().map(own).collect::<String>(),
            time(self.timing.tombstone_retention),
        )
    }
}

const fn meaning(mode: Mode) -> &'static str {
    match mode {
        Mode::Lonely => "an isolated node stops its tasks, so the cluster needs three nodes",
        Mode::Quorum => {
            "a node runs a task only while a majority of the voters acknowledges its heartbeats"
        }
        Mode::External => "a store decides which node runs a task, and keeps its state",
        _ => "a node continues to run its tasks, even during a network partition",
    }
}

/// Three digits, rounded up: most figures are upper bounds.
fn time(duration: Duration) -> String {
    let ms = duration.as_nanos().div_ceil(1_000_000);
    match ms {
        1..1000 => format!("{ms} ms"),
        0..10_000 => format!("{} s", ms.div_ceil(10) as f64 / 100.0),
        10_000..100_000 => format!("{} s", ms.div_ceil(100) as f64 / 10.0),
        259_200_000.. if ms.is_multiple_of(86_400_000) => format!("{} days", ms / 86_400_000),
        _ if ms.is_multiple_of(3_600_000) => format!("{} h", ms / 3_600_000),
        _ if ms.is_multiple_of(60_000) => format!("{} min", ms / 60_000),
        _ => format!("{} s", ms.div_ceil(1000)),
    }
}

fn size(bytes: usize) -> String {
    match bytes.trailing_zeros() {
        _ if bytes == 0 => "0 bytes".into(),
        20.. => format!("{} MiB", bytes >> 20),
        10.. => format!("{} KiB", bytes >> 10),
        _ => format!("{bytes} bytes"),
    }
}
