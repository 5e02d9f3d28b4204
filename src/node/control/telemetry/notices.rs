//! Telling the user: events, log, metrics.

use super::tally::Measured;
use crate::error::one_line;
use crate::node::control::Control;
use crate::node::shared::event::NodeEvent;
use crate::node::shared::metrics;
use crate::registry::TaskState;
use crate::rules::claim::Phase;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::interface::{Cause, CutStep, Gone, Notice};
use crate::rules::lease::Epoch;
use crate::rules::mode::Mode;
use crate::rules::names;
use crate::rules::reason::StartReason;
use crate::rules::record::NodeState;
use crate::rules::seeds::Founding;
use crate::rules::time::Time;

/// Nodes that one line of the log names.
const MOST_NAMED: usize = 10;
/// How many tasks one line of the log names; the event names all.
const LOGGED: usize = 20;
/// An operator is warned once so many drains in a row have interrupted the same step.
const INTERRUPTIONS_TO_WARN: u32 = 3;

impl Control {
    /// Passes a notice of the machine on to the log, the metrics and the node's events.
    pub(crate) fn tell(&mut self, notice: Notice) {
        let event = match notice {
            Notice::StateChanged(state) => {
                if state == NodeState::Leaving {
                    self.names.close();
                }
                self.on_state(state)
            }
            Notice::Fenced(mode) => {
                tracing::error!(target: "handover::node", session = %self.me, %mode, "self-fencing: too few peers acknowledge this node's heartbeats, so it stops its tasks");
                self.fence(mode, true);
                NodeEvent::Fenced { mode }
            }
            Notice::Unfenced(mode) => {
                tracing::info!(target: "handover::node", session = %self.me, %mode, "self-fencing has ended: this node may run tasks again");
                self.fence(mode, false);
                NodeEvent::Unfenced { mode }
            }
            Notice::Isolated { silent_peers: missed } => {
                self.on_isolated(&missed);
                NodeEvent::CutOff { missed }
            }
            Notice::IsolationEnded => {
                tracing::info!(target: "handover::node", session = %self.me, "this node is no longer isolated: a peer acknowledges its heartbeats, or it has no peers left");
                metrics::isolated(false);
                NodeEvent::CutOffEnded
            }
            Notice::PeerUp(peer) => self.on_peer_up(peer),
            Notice::PeerGone { session, why, was_announced: announced } => {
                match self.on_peer_gone(session, why, announced) {
                    Some(event) => event,
                    None => return,
                }
            }
            Notice::Started { name, epoch, cause, reason, from, freed_at: freed } => {
                let started = self.on_started(name.clone(), epoch, (cause, reason), from, freed);
                let Some(reason) = reason else { return self.shared_state.tell(started) };
                self.shared_state.tell(started);
                NodeEvent::StartReason { name, reason }
            }
            Notice::Stalled { lasted, taken_over: elsewhere } => {
                let tasks = elsewhere.iter().map(Name::as_str).take(LOGGED).collect::<Vec<_>>();
                let then = match tasks.is_empty() {
                    true => "no other node took over a task of this one",
                    false => "other nodes took over the listed tasks",
                };
                tracing::warn!(target: "handover::node", session = %self.me, ?lasted, elsewhere = elsewhere.len(), tasks = tasks.join(", "), "this process did not run for a while: check for a stopped process, a paused machine or a lack of CPU time; {then}");
                metrics::stood_still(lasted);
                NodeEvent::StoodStill { lasted, elsewhere }
            }
            Notice::Moved { name, to, epoch } => self.on_moved(name, to, epoch),
            Notice::Released { name, replicas } => {
                tracing::info!(target: "handover::move", ?name, replicas, "released");
                self.telemetry.tally.released(&name);
                if let Some(draining) = &mut self.shutdown.draining {
                    draining.released(&name, replicas);
                }
                NodeEvent::Released { name, replicas }
            }
            Notice::Parked { name, why } => {
                tracing::warn!(target: "handover::task", ?name, why = one_line(&why), "parked");
                self.record_halt(&name, TaskState::Parked, &why);
                if let Some(draining) = &mut self.shutdown.draining {
                    draining.parked(&name);
                }
                NodeEvent::Parked { name, why }
            }
            Notice::Quarantined { name, why } => {
                tracing::warn!(target: "handover::task", ?name, "quarantined: {}", one_line(&why));
                self.record_halt(&name, TaskState::Quarantined, &why);
                NodeEvent::Quarantined { name }
            }
            Notice::Unstoppable { name } => {
                tracing::error!(target: "handover::task", ?name, "the task does not stop: it is released only when this process ends");
                metrics::unstoppable();
                if let Some(draining) = &mut self.shutdown.draining {
                    draining.unstoppable(&name);
                }
                NodeEvent::Unstoppable { name }
            }
            Notice::StepInterrupted(interrupted) => self.on_step_interrupted(interrupted),
            Notice::Ended { name, phase } => {
                if phase == Phase::Superseded {
                    self.tell_poller_of_loss(&name);
                }
                self.on_task_ended(name, &phase)
            }
            Notice::Conflict { name, kept, stopped } => {
                if stopped == self.me {
                    self.tell_poller_of_loss(&name);
                }
                return self.on_conflict(name, kept, stopped);
            }
            Notice::Reconciled { name, branches, seq } => {
                tracing::warn!(target: "handover::conflict", ?name, branches, seq, "branches were reconciled");
                NodeEvent::Reconciled { name, branches }
            }
            Notice::StateLost { name, fallback: what } => {
                tracing::error!(target: "handover::takeover", ?name, what = one_line(&what), "the task's newest state could not be recovered");
                NodeEvent::StateLost { name, what }
            }
            Notice::EndedRunRestarted { name } => {
                tracing::warn!(target: "handover::conflict", ?name, "a finished run had been started again, and that copy was stopped");
                NodeEvent::Reborn { name }
            }
            Notice::TakeoversPaused { until } => {
                let pause = until.since(self.clock.boot());
                tracing::warn!(target: "handover::takeover", ?pause, "too many nodes became unreachable at once: takeovers are paused");
                NodeEvent::Brake { pause }
            }
            Notice::WriteFailed { text, on_peer: elsewhere } => {
                return self.warn_unstored(text, elsewhere);
            }
            Notice::Warning(text) => return self.warn(text),
        };
        self.announce(event);
    }

    /// Something a person should look at.
    pub(crate) fn warn(&self, text: String) {
        tracing::warn!(target: "handover::node", "{}", one_line(&text));
        self.shared_state.tell(NodeEvent::Warning { text });
    }

    /// A disk that takes nothing more fails every write of every task: all are counted, and people are
    /// told now and then.
    pub(crate) fn warn_unstored(&mut self, text: String, elsewhere: bool) {
        metrics::unstored(elsewhere);
        if !elsewhere {
            self.inspection.symptoms.unstored(self.clock.boot(), &text);
        }
        let seldom = if elsewhere {
            &mut self.telemetry.log.unstored_elsewhere
        } else {
            &mut self.telemetry.log.unstored
        };
        match seldom.speak(self.clock.boot()) {
            None => {}
            Some(0) => self.warn(text),
            Some(unsaid) => {
                self.warn(format!(
                    "{text} ({unsaid} more could not be stored since the last warning)"
                ));
            }
        }
    }

    fn on_isolated(&self, missed: &[NodeId]) {
        metrics::isolated(true);
        let missed: Vec<&str> = missed.iter().map(NodeId::as_str).take(MOST_NAMED).collect();
        let then = match self.machine.may_run_alone() {
            true => "this node keeps running its tasks, and any surviving nodes start them too",
            false => "this node stops its tasks",
        };
        tracing::warn!(target: "handover::node", session = %self.me, ?missed, "no peer acknowledges this node's heartbeats: either the node is partitioned, or all its peers are down. In its mode, {then}. Check its network");
    }

    fn fence(&mut self, mode: Mode, fenced: bool) {
        if fenced {
            self.fenced.insert(mode);
        } else {
            self.fenced.remove(&mode);
        }
        metrics::fenced(mode, fenced);
        self.show_state(self.shared_state.view().state);
    }

    fn on_state(&mut self, state: NodeState) -> NodeEvent {
        tracing::info!(target: "handover::node", session = %self.me, ?state, "state");
        self.show_state(state);
        if state != NodeState::Joining {
            self.links.set_founding(Founding::MayBeUp);
        }
        if matches!(state, NodeState::Up | NodeState::Cordoned) {
            self.record_join();
        }
        NodeEvent::State { state }
    }

    fn on_peer_up(&mut self, peer: SessionId) -> NodeEvent {
        tracing::info!(target: "handover::node", %peer, "peer up");
        self.peers.add(&peer);
        self.peers.rerouted = true;
        self.names.feed(&*self.clock, || names::Event::PeerUp(peer.clone()));
        if self.peers.is_linked(&peer) {
            self.names.feed(&*self.clock, || names::Event::Linked(peer.clone()));
        }
        self.keep_linked(&peer);
        NodeEvent::PeerUp { peer }
    }

    /// Nothing to tell of one that was gone before this node ever met it.
    fn on_peer_gone(&mut self, peer: SessionId, why: Gone, listed: bool) -> Option<NodeEvent> {
        self.names.feed(&*self.clock, || names::Event::PeerGone(peer.clone(), why));
        if why != Gone::Left {
            self.shared_state.routers.report_casts_in_doubt(&peer);
        }
        if listed && why != Gone::Left {
            self.find_lost_ends(&peer);
        }
        let (revision, tasks) =
            (self.machine.revision_of(&peer).map(str::to_owned), self.machine.count_held_by(&peer));
        match why {
            _ if !listed => {}
            Gone::Dead => {
                tracing::warn!(target: "handover::node", %peer, revision, tasks, "a peer's process died: it refuses connections and did not announce a shutdown; other nodes take over its tasks");
            }
            Gone::Silent => {
                tracing::warn!(target: "handover::node", %peer, revision, tasks, "a peer is unreachable and was declared dead: other nodes take over its tasks");
            }
            _ => tracing::info!(target: "handover::node", %peer, ?why, "peer gone"),
        }
        match why {
            // The peer closes the link itself. Closing it here could drop this node's answer.
            Gone::Left => self.gossip.retire(&peer),
            // No datagram of this session arrives again, so nothing reopens the link.
            Gone::Superseded => {
                self.gossip.retire(&peer);
                self.unlink(&peer);
            }
            // The peer is dialled again if a datagram of it arrives after all.
            Gone::Dead => self.unlink(&peer),
            // A silent peer may only be partitioned: gossip tries its address until it forgets it.
            _ => {}
        }
        self.peers.gone(&peer, why);
        if listed {
            self.record_crash(&peer, why, tasks);
        }
        self.peers.rerouted = true;
        listed.then_some(NodeEvent::PeerGone { peer, why })
    }

    fn on_started(
        &mut self,
        name: Name,
        epoch: Epoch,
        (cause, reason): (Cause, Option<StartReason>),
        from: Option<SessionId>,
        freed: Option<Time>,
    ) -> NodeEvent {
        let before = from.as_ref().map(ToString::to_string);
        let why = reason.map(StartReason::why);
        if cause == Cause::Crash {
            tracing::info!(target: "handover::takeover", ?name, %epoch, from = before, why, "taken over");
        } else {
            tracing::info!(target: "handover::move", ?name, %epoch, from = before, reason = cause.label(), why, "started");
        }
        if let Some(reason) = reason {
            metrics::start_reason(reason);
        }
        if let Some(from) = from.as_ref().filter(|from| **from != self.me) {
            let from_revision = self.machine.revision_of(from).map(str::to_owned);
            let now = (self.clock.boot(), self.clock.wall_ms());
            let idle_since = match cause {
                Cause::Crash => self.peers.last_sign_of(from),
                // Where it stopped for a drain is where that is measured.
                _ => freed,
            };
            let arrival = self.telemetry.tally.moved_here(now, &name, cause, idle_since);
            // The source of a handover has measured it better.
            let is_handover = matches!(cause, Cause::Drain | Cause::Moved | Cause::Rollback);
            if !is_handover {
                let step = self.runner.account(&name).map(|(account, _)| account.step);
                let redone = self.telemetry.tally.redone_here(now.1, &name, cause, arrival.gap);
                let measured = Measured { gap: arrival.gap, redone, step };
                self.record_move(&name, (from, &self.me.clone()), cause, measured);
            }
            metrics::moved_here(
                cause,
                from_revision.unwrap_or_else(|| "unknown".into()),
                self.revision.clone(),
                arrival,
            );
        }
        NodeEvent::Started { name, epoch, cause, from }
    }

    fn on_moved(&mut self, name: Name, to: SessionId, epoch: Epoch) -> NodeEvent {
        tracing::info!(target: "handover::move", ?name, %to, %epoch, "moved");
        let measured = self.telemetry.tally.measure(self.clock.boot(), &name);
        self.telemetry.tally.moved_away(self.clock.boot(), &name);
        let cause = if self.shutdown.draining.is_some() { Cause::Drain } else { Cause::Moved };
        self.record_move(&name, (&self.me.clone(), &to), cause, measured);
        if let Some(draining) = &mut self.shutdown.draining {
            draining.moved(&name);
        }
        NodeEvent::Moved { name, to, epoch }
    }

    /// One is what a deploy looks like; several in a row are a step that never ends.
    fn on_step_interrupted(&mut self, interrupted: CutStep) -> NodeEvent {
        let CutStep { name, step, lost, times, .. } = interrupted.clone();
        // The task's loop has logged the interruption itself.
        if times >= INTERRUPTIONS_TO_WARN {
            tracing::warn!(target: "handover::drain", ?name, step, ?lost, "{times} drains in a row have interrupted the same step of {name:?}, because the step outlasts the drain: set `uninterrupted_for` or raise `drain_budget`, and raise the process's termination grace period, or make the steps shorter");
        }
        metrics::step_interrupted();
        if let Some(draining) = &mut self.shutdown.draining {
            draining.interrupted(interrupted, self.runner.has_cut_protected_step(&name));
        }
        NodeEvent::StepCut { name, step, lost, times }
    }

    fn on_task_ended(&mut self, name: Name, phase: &Phase) -> NodeEvent {
        let state = TaskState::of(phase);
        tracing::info!(target: "handover::task", ?name, %state, "ended");
        if let Some(own) = self.machine.own_task(&name).filter(|_| state == TaskState::Failed) {
            self.record_halt(&name, state, &own.claim().note.clone());
        }
        if let Some(draining) = &mut self.shutdown.draining {
            draining.ended(&name);
        }
        NodeEvent::Ended { name, state }
    }
}
