//! Self-fencing: in the modes `lonely` and `quorum`, a node that loses contact with its peers stops its own tasks,
//! because those peers may take them over (Rules 3, 7 and 15 to 17).
//!
//! The node probes its peers, which *echo* (acknowledge) the probes. The *echo time* is when this node sent the newest
//! datagram that enough peers have echoed: one peer in `lonely`, and a majority of the voters in `quorum`. Each mode is
//! in one of two states:
//!
//! - **Unfenced**, until the echo time is older than `fence_after`.
//! - **Fenced.** The mode's tasks must stop within a further `stop_grace`, and are released. The node accepts no task
//!   in this mode until the echo time is younger than half of `fence_after`.
//!
//! If all of its modes are fenced, the node publishes `Fencing`, and then `Fenced` once no task runs. Start reading at
//! `Machine::tick_fence`. `isolation.rs` and `stall.rs` only report to the operator, in every mode.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `mod.rs`: `Task::evaluate_fenced`, `Env::is_mode_fenced`, `Machine::{tick_fence, fence_deadline, fence_session}`
//! - `isolation.rs`: `Env::tick_isolation`
//! - `stall.rs`: `Machine::tick_stall`

pub(crate) mod isolation;
pub(crate) mod stall;

use std::collections::BTreeSet;

use crate::ids::SessionId;
use crate::interface::{Action, Notice};
use crate::machine::activity::{Activity, StopReason};
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

#[derive(Clone, Debug, Default)]
pub(crate) struct Fencing {
    /// The modes in which tasks can run here.
    modes: BTreeSet<Mode>,
    fenced_modes: BTreeSet<Mode>,
    unfenced_state: NodeState,
    /// A newer process has proved that it replaces this one. This fence is permanent (Rule 6).
    is_superseded: bool,
    probed_at: Time,
    next_probe_index: usize,
    /// After a fence, takeovers wait until this time, so that gossip can bring the claims that peers made meanwhile.
    takeovers_from: Time,
    /// A warning was logged that two nodes are too few for `lonely`.
    warned_of_two_nodes: bool,
    /// Task loops may begin a step until this time (Rule 17).
    pub permit_until: Time,
}

/// How many rounds of probes are sent within `fence_after`.
const PROBES_PER_TIMEOUT: u32 = 10;
/// How many peers are probed in turn in each round, in `lonely`.
const PEERS_PER_PROBE: usize = 3;

impl Fencing {
    pub(crate) fn new(modes: BTreeSet<Mode>) -> Self {
        Self { modes, ..Self::default() }
    }

    fn may_fence(&self) -> bool {
        self.modes.iter().any(|mode| mode.fences()) && !planted(Bug::NeverFenced)
    }

    /// Whether this node must neither run nor accept tasks in `mode`.
    pub(crate) fn is_fenced(&self, mode: Mode) -> bool {
        self.fenced_modes.contains(&mode)
    }

    /// Sets whether the node is cordoned once it is no longer fenced.
    pub(crate) fn set_cordoned(&mut self, on: bool) {
        self.unfenced_state = if on { NodeState::Cordoned } else { NodeState::Up };
    }

    pub(crate) fn takeovers_from(&self) -> Time {
        self.takeovers_from
    }

    /// Whether this node may run while cut off from its peers, because at least one of its modes does not self-fence.
    pub(crate) fn may_run_alone(&self) -> bool {
        self.modes.iter().any(|mode| !mode.fences())
    }
}

impl Task {
    /// Stops and releases the task, within `fence_after` plus `stop_grace` of the last confirmed contact, `echoed_at`.
    fn fence_task(&mut self, env: &mut Env, echoed_at: Time) {
        // A task that waits for `resume` runs no code. If released, it would run elsewhere without that command.
        if self.local.as_deref().is_some_and(Local::waits_for_resume) {
            return;
        }
        let timing = &env.config.timing;
        let by = echoed_at + timing.fence_after + timing.stop_grace;
        if let Some(local) = self.local.as_deref_mut().filter(|local| runs_in_quorum(local)) {
            // After a stall the deadline may have passed, although the task had no chance to stop and ran no code.
            local.loop_state.stop_by = Some(by.max(env.now.at));
        }
        let grace = by.since(env.now.at).min(timing.stop_grace);
        // A task that has stopped for a handover, but has not reached its target, is released instead.
        let is_between_owners = self.local.as_deref().is_some_and(|local| match local.activity {
            Activity::SendingCheckpoint { .. } => true,
            Activity::Transferring { .. } => !env.has_live_target(local),
            _ => false,
        });
        self.withdraw_offer(env);
        if is_between_owners {
            return self.replicate_and_release(env);
        }
        self.overrule_protection();
        self.stop_for(env, StopReason::Release, grace);
    }

    /// Stops a task that was claimed, started or parked after the fence began. A fenced node holds only tasks that
    /// wait for `resume` (invariant F4).
    pub(crate) fn evaluate_fenced(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let echoed_at = env.claim_echoed_at(local);
        self.fence_task(env, echoed_at);
    }
}

impl Machine {
    /// Whether any kind of task may run here while this node is cut off from its peers.
    pub fn may_run_alone(&self) -> bool {
        self.env.fencing.may_run_alone()
    }

    /// Fences or unfences each mode, by when peers last acknowledged. After a stall this must run first (invariant F5).
    pub(crate) fn tick_fence(&mut self, last: Time) {
        if self.env.fencing.is_superseded {
            return self.end_process_if_overdue();
        }
        let idle = matches!(self.env.status.state, NodeState::Joining | NodeState::Leaving);
        if idle || !self.env.fencing.may_fence() {
            return;
        }
        let (now, window) = (self.env.now.at, self.env.config.timing.fence_after);
        for mode in self.env.fencing.modes.clone().into_iter().filter(|mode| mode.fences()) {
            let echoed_at = self.env.mode_echoed_at(mode);
            let age = now.since(echoed_at);
            if !self.env.fencing.fenced_modes.contains(&mode) {
                if age >= window {
                    self.fence_mode(mode, echoed_at);
                }
            } else if age < window / 2 {
                self.unfence(mode);
            }
        }
        self.fence_lapsed_claims(last);
        self.end_process_if_overdue();
        self.env.ask_for_echoes();
        self.env.warn_of_two_nodes();
    }

    /// When this node must self-fence in `mode`, unless peers acknowledge further datagrams (Rule 17).
    pub(crate) fn fence_deadline(&self, mode: Mode) -> Time {
        let never = Time::from_micros(u64::MAX);
        if !self.env.fencing.may_fence() || !self.env.fencing.modes.contains(&mode) {
            return never;
        }
        let locals = self.tasks.locals();
        let claims = locals.filter(|local| mode == Mode::Quorum && needs_votes_renewed(local));
        let claims = claims.map(|local| self.env.claim_echoed_at(local));
        let echoed_at = std::iter::once(self.env.mode_echoed_at(mode)).chain(claims).min();
        echoed_at.map_or(never, |at| at + self.env.config.timing.fence_after)
    }

    /// Stops all tasks permanently, because a newer process has superseded this session (Rule 6).
    pub(crate) fn fence_session(&mut self, why: &str) {
        if std::mem::replace(&mut self.env.fencing.is_superseded, true) {
            return;
        }
        self.env.notify(Notice::Warning(format!("{why}: this session stops all its tasks")));
        self.set_state(NodeState::Fencing);
        let grace = self.env.config.timing.stop_grace;
        self.update_all(|task, env| {
            if let Some(local) = task.local.as_deref_mut().filter(|local| runs_in_quorum(local)) {
                local.loop_state.stop_by.get_or_insert(env.now.at + grace);
            }
            task.overrule_protection();
            task.stop_for(env, StopReason::Release, grace);
        });
    }

    /// Stops all tasks in `mode`, because too few peers acknowledge datagrams. The node announces the fence and stops
    /// its heartbeat only if all its modes are fenced: while some tasks continue, it must not look dead.
    fn fence_mode(&mut self, mode: Mode, echoed_at: Time) {
        self.env.fencing.fenced_modes.insert(mode);
        self.env.notify(Notice::Fenced(mode));
        if self.env.fencing.fenced_modes == self.env.fencing.modes {
            self.env.fencing.unfenced_state = self.env.status.state;
            self.set_state(NodeState::Fencing);
        }
        self.update_all(|task, env| {
            if task.local.as_deref().is_some_and(|local| local.draft.terms.mode == mode) {
                task.fence_task(env, echoed_at);
            }
        });
    }

    /// Stops each task in `quorum` that has lost contact with its own voters, even if the node reaches a majority.
    fn fence_lapsed_claims(&mut self, last: Time) {
        if !self.env.fencing.modes.contains(&Mode::Quorum) {
            return;
        }
        let (now, window) = (self.env.now.at, self.env.config.timing.fence_after);
        // A vote can expire abruptly, but was valid at the last tick, so the grace period counts from that tick.
        let fresh = last.back(window);
        let needs_votes = |task: &Task| task.local.as_deref().is_some_and(needs_votes_renewed);
        self.tasks.update_matching(&mut self.env, needs_votes, |task, env| {
            let echoed_at = task.local.as_deref().map(|local| env.claim_echoed_at(local));
            if let Some(echoed_at) = echoed_at.filter(|echoed_at| now.since(*echoed_at) >= window) {
                task.fence_task(env, echoed_at.max(fresh));
            }
        });
    }

    /// Terminates the process if a task in `quorum` has missed its deadline to stop. Peers start the task after that
    /// deadline, and nothing else can stop its code (Rule 15).
    fn end_process_if_overdue(&mut self) {
        if !self.env.fencing.modes.contains(&Mode::Quorum) {
            return;
        }
        // Wait half of the allowed scheduling lag. The other half is left for terminating the process.
        let is_late = |by: Time| self.env.now.at >= by + Timing::LAG / 2;
        let mut running = Vec::new();
        for local in self.tasks.locals().filter(|local| local.runs()) {
            let Some(by) = local.loop_state.stop_by else { continue };
            self.env.health.punctual_until = self.env.now.at + Timing::LAG;
            running.extend(is_late(by).then(|| local.draft.name.clone()));
        }
        if !running.is_empty() {
            self.update_all(|task, _| task.edit_local(|local| local.loop_state.stop_by = None));
            self.env.push(Action::EndProcess { running });
        }
    }

    /// Ends the fence of `mode`, because peers acknowledge datagrams again. Any node may claim the stopped tasks again:
    /// a fenced lease is never resumed (invariant A7).
    fn unfence(&mut self, mode: Mode) {
        self.env.fencing.fenced_modes.remove(&mode);
        self.env.fencing.takeovers_from = self.env.now.at + self.env.config.timing.convergence();
        self.env.notify(Notice::Unfenced(mode));
        if self.env.status.state.is_fenced() {
            let drains = self.env.drain.is_some();
            self.set_state(if drains {
                NodeState::Draining
            } else {
                self.env.fencing.unfenced_state
            });
        }
        self.env.scheduler.deferred.extend(self.tasks.claimed_names().cloned());
    }
}

impl Env {
    /// When this node sent the newest datagram that enough peers for `mode` have acknowledged (invariant F3).
    fn mode_echoed_at(&self, mode: Mode) -> Time {
        let now = self.now.at;
        match mode {
            Mode::Lonely => self.members.reachable_at(now),
            Mode::Quorum => {
                let voters = &self.config.voters;
                let mine = usize::from(voters.contains(&self.config.me.node));
                let digest = voters.digest();
                let echoed_at =
                    self.members.echoed_by_at(voters.quorum() - mine, |session, peer| {
                        // Count a voter whose record is unknown, because it may not arrive while this node is fenced.
                        let same = peer
                            .record
                            .as_ref()
                            .is_none_or(|record| record.voters_digest == digest);
                        same && session.node != self.config.me.node
                            && voters.contains(&session.node)
                    });
                // The node ran no tasks before it was up, so the timeout counts from then at the earliest.
                let up = self.boot.up_since().unwrap_or(now);
                echoed_at.map_or(now, |echoed_at| echoed_at.max(up))
            }
            _ => now,
        }
    }

    /// Like `Env::mode_echoed_at`, but in `quorum` only the claim's own voters count, so the time can be earlier.
    fn claim_echoed_at(&self, local: &Local) -> Time {
        match local.draft.terms.mode {
            Mode::Quorum => self.majority_echoed_at(local).unwrap_or_default(),
            mode => self.mode_echoed_at(mode),
        }
    }

    pub(crate) fn is_mode_fenced(&self, local: &Local) -> bool {
        self.fencing.is_fenced(local.draft.terms.mode)
    }

    /// Sends probes for peers to acknowledge, because gossip's random contacts are too rare (Rule 3). `quorum` probes
    /// all voters. `lonely` probes the peer that answered last, and others in turn.
    fn ask_for_echoes(&mut self) {
        let now = self.now.at;
        if now.since(self.fencing.probed_at) < self.config.timing.fence_after / PROBES_PER_TIMEOUT {
            return;
        }
        self.fencing.probed_at = now;
        let mut ask: BTreeSet<SessionId> = BTreeSet::new();
        let peers = || self.members.iter().filter(|(_, peer)| peer.may_echo());
        if self.fencing.modes.contains(&Mode::Quorum) {
            let voters = peers().filter(|(session, _)| self.config.voters.contains(&session.node));
            ask.extend(voters.map(|(session, _)| session.clone()));
        }
        if self.fencing.modes.contains(&Mode::Lonely) {
            let last = peers().max_by_key(|(_, peer)| peer.last_echoed_at);
            let turns =
                peers().cycle().skip(self.fencing.next_probe_index % peers().count().max(1));
            let asked = last.into_iter().chain(turns.take(PEERS_PER_PROBE));
            ask.extend(asked.map(|(session, _)| session.clone()));
            self.fencing.next_probe_index =
                self.fencing.next_probe_index.wrapping_add(PEERS_PER_PROBE);
        }
        ask.into_iter().for_each(|session| self.push(Action::Probe(session)));
    }

    /// Warns once about `lonely` with two nodes: neither can tell the other's death from its own isolation.
    fn warn_of_two_nodes(&mut self) {
        let up = self
            .boot
            .up_since()
            .is_some_and(|up| self.now.at.since(up) >= self.config.timing.silence_floor);
        if self.fencing.warned_of_two_nodes || !up || !self.fencing.modes.contains(&Mode::Lonely) {
            return;
        }
        self.fencing.warned_of_two_nodes = true;
        if self.members.iter().filter(|(_, peer)| peer.may_echo()).count() == 1 {
            self.notify(Notice::Warning(
                "in the mode `lonely`, each of two nodes stops all its tasks when the other is \
                 lost: start a third node, or choose `available`"
                    .to_owned(),
            ));
        }
    }
}

fn runs_in_quorum(local: &Local) -> bool {
    local.runs() && local.draft.terms.mode == Mode::Quorum
}

/// Whether a task runs here in `quorum` and is to continue, so that it must keep a majority of the votes.
pub(crate) fn needs_votes_renewed(local: &Local) -> bool {
    runs_in_quorum(local) && local.keeps_running()
}
