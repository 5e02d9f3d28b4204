//! Carrying out what the machine decides.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::pending::{Pending, Written};
use super::{Control, Ending};
use crate::checkpoint::{Request, Write};
use crate::gossip::Table;
use crate::link::Class;
use crate::node::shared::command::Goodbye;
use crate::node::shared::metrics;
use crate::node::wire::{self, Wire};
use crate::registry::{Entry, TaskEvent};
use crate::rules::branch::Header;
use crate::rules::claim::{Claim, Phase};
use crate::rules::ids::{Name, SessionId};
use crate::rules::interface::{Action, Event, Notice, Origin};
use crate::rules::machine::OwnTask;
use crate::rules::message::Message;
use crate::task::{Launch, Past, Permit};

/// Frames up to this size may overtake bulk transfers.
pub(super) const SMALL: usize = 16 << 10;

/// A caller that learns that tasks still run ends the process next. This delay lets the peers learn
/// which tasks those are.
const EXIT_DELAY: Duration = Duration::from_millis(100);

impl Control {
    /// Carries out everything that has been decided.
    pub(crate) fn act(&mut self) {
        let mut given_up = Vec::new();
        while let Some(action) = self.machine.poll() {
            match &action {
                Action::PublishClaim(claim) if !claim.phase.holds_name() => {
                    given_up.push(claim.name.clone());
                }
                // A quiet run publishes no end.
                Action::RetractClaim(name)
                | Action::Notify(Notice::Ended { name, phase: Phase::Finished }) => {
                    given_up.push(name.clone());
                }
                _ => {}
            }
            self.carry_out(action);
        }
        // An end that has not become the name's owner by now has lost. Another owner before that
        // proves nothing: a run that finishes here wins over a copy that has taken it over.
        for name in given_up {
            self.runner.release_slot(&name);
            if !self.machine.own_task(&name).is_some_and(|own| own.claim().phase.holds_name()) {
                self.shared_state.tasks.run_ended(&name, false);
            }
        }
    }

    pub(crate) fn carry_out(&mut self, action: Action) {
        match action {
            Action::Send { to, message } => self.send_core(&to, message),
            Action::Probe(session) => {
                if let Some(address) = self.peers.address(&session) {
                    self.gossip.probe(address);
                }
            }
            Action::PublishClaim(claim) => {
                self.tokens.cover_epoch(self.clock.boot(), claim.epoch);
                self.put(Table::Claims, &claim.name, Some(&claim));
            }
            Action::ProbeRefusing(session) => {
                let verified = self.gossip.address_of(&session);
                if let Some(address) = verified.or_else(|| self.peers.address(&session)) {
                    self.gossip.probe_urgently(address);
                }
            }
            Action::Dial(session) => {
                if let Some(address) = self.gossip.address_of(&session) {
                    self.links.dial_once(session, address);
                }
            }
            Action::RetractClaim(name) => self.put(Table::Claims, &name, None::<&()>),
            Action::PublishSpec(spec) => self.put(Table::Specs, &spec.name, Some(&spec)),
            Action::RetractSpec(name) => self.put(Table::Specs, &name, None::<&()>),
            Action::PublishDesired(desired_state) => {
                self.put(Table::Commands, &desired_state.name, Some(&desired_state));
            }
            Action::RetractDesired(name) => self.put(Table::Commands, &name, None::<&()>),
            Action::SetHeader { state, version, watermark, released } => {
                self.gossip.set_header(state, version, watermark, released);
                self.show_state(state);
            }
            Action::PublishLoad(load) => self.gossip.set_load(load),
            Action::ImportStage(stage) => self.enter_import_stage(stage),
            Action::Start {
                spec,
                lease,
                from,
                lineage,
                seq,
                may_drop_fields: as_is,
                failed_attempts: failed,
                commit_all_for: closely,
                survival_time: proof,
            } => {
                if let Origin::Checkpoint { header, .. } = &from {
                    self.note_progress(header);
                    let now_ms = self.clock.wall_ms();
                    let age = now_ms.saturating_sub(header.wall_ms);
                    metrics::checkpoint_age(&header.kind, Duration::from_millis(age));
                }
                self.telemetry.tally.begun(self.clock.boot(), &spec.name, spec.run, &from);
                let own = self.machine.own_task(&spec.name);
                let attempts = own.and_then(|own| own.claim().failed_attempts.as_ref());
                let past = Past {
                    as_is,
                    failed,
                    backoff: attempts.and_then(|it| it.delay.clone()).map(Box::new),
                    closely,
                    proof,
                    retried: own.and_then(OwnTask::retried_epoch),
                    paused: self.machine.paused_for(&spec.name, spec.run),
                    is_cancelled: own.is_some_and(OwnTask::is_cancelled),
                    failure: own.and_then(OwnTask::final_failure),
                    waits: own.is_some_and(|own| own.claim().mostly_waits),
                    ends_declaration: own.is_some_and(OwnTask::ends_declaration),
                    needs_majority: self.machine.needs_majority(&spec.kind),
                    is_last_build: self.machine.is_last_build(&spec),
                };
                let arrival = self.arrival(&spec, &from);
                self.runner.start(Launch { spec, lease, from, lineage, seq, past, arrival });
            }
            Action::RaiseEpoch { name, lease } => self.runner.reepoch(&name, lease),
            Action::Reconcile { spec, epoch, branches, had_majority } => {
                self.telemetry.tally.reconciling(&spec.name);
                let config = self.machine.config();
                // Until the switch, no store has chosen between the branches.
                let mode = if config.import.is_before_switch() {
                    crate::Mode::Available
                } else {
                    config.mode_of(&spec.kind)
                };
                self.runner.reconcile(spec, mode, epoch, branches, had_majority);
            }
            Action::PermitEnd { name, is_granted } => self.runner.permit_end(&name, is_granted),
            Action::Stop { name, how } => self.stop_task(&name, how),
            Action::CommitAll => self.runner.commit_all(),
            Action::FreeTransferSlot(name) => self.runner.free_slot(&name),
            Action::EndWait { name, is_blamed } => self.runner.wake(&name, is_blamed),
            Action::SetCongestion(congestion) => self.on_congestion(congestion),
            Action::Replicated { name, position, replicas, wanted, is_confirmed } => {
                self.runner.replicated(&name, position, replicas, wanted, is_confirmed);
            }
            Action::PermitSteps { until, fences } => self.runner.permit(Permit { until, fences }),
            Action::EndProcess { running } => {
                tracing::error!(target: "handover::task", ?running, "a task's code did not stop, and another node is about to run the task: ending the process");
                (self.abort)();
            }
            Action::SetWriteVersion { kind, version } => {
                tracing::info!(target: "handover::task", %kind, version, "states are written in this version from now on");
                self.runner.write_version(&kind, version);
            }
            Action::StoreState { spec, header, state, from } => {
                self.note_progress(&header);
                let answer = Written::Checkpoint { header: Box::new(Header::clone(&header)), from };
                self.write_to_store(Write::Put { spec, header, state }, answer);
            }
            Action::StoreRun { spec, desired: desired_state, deaths } => {
                let answer = Written::Run { name: spec.name.clone() };
                self.write_to_store(Write::Run { spec, command: desired_state, deaths }, answer);
            }
            Action::StoreEnd { end, spec, output, from } => {
                let answer = Written::End { name: spec.name.clone(), run: spec.run, from };
                self.write_to_store(Write::End { end, spec, output }, answer);
            }
            Action::LoadState { header } => {
                let request = Request::Load {
                    name: header.name.clone(),
                    run: header.run,
                    position: header.position,
                    writer: header.writer.clone(),
                };
                self.ask_store(Pending::Load(Box::new(header)), request);
            }
            Action::LoadEnd { name, run } => {
                let pending = Pending::End { name: name.clone(), run };
                self.ask_store(pending, Request::Output { name, run });
            }
            Action::LoadLastState { name, run } => {
                self.ask_store(Pending::LastState, Request::Output { name, run });
            }
            Action::DiscardStates { name, run, headers } => {
                let headers =
                    headers.into_iter().map(|header| (header.position, header.writer)).collect();
                let answer = Written::Deletion { name: name.clone() };
                self.write_to_store(Write::Discard { name, run, headers }, answer);
            }
            Action::DropOutput { name, run } => {
                let answer = Written::Deletion { name: name.clone() };
                self.write_to_store(Write::DropOutput { name, run }, answer);
            }
            Action::WriteArchive { number, changes } => {
                let write = Write::Archive { changes, wall_ms: self.clock.wall_ms() };
                self.write_to_store(write, Written::Archive { number });
            }
            Action::QuietRunRetired(tombstone) => {
                self.shared_state.registry.ran_quietly(*tombstone);
            }
            Action::TombstonesRemoved { names } => self.shared_state.registry.unarchived(names),
            Action::SetMajority(has_majority) => self.shared_state.set_majority(has_majority),
            Action::SetResuming(resuming) => self.shared_state.update(|view| {
                tracing::debug!(target: "handover::node", resuming, "runs on data directories");
                view.set_resuming(resuming);
                true
            }),
            Action::FoundOnDisk { name, run, best } => {
                let epoch = best.as_ref().map(|header| header.position.epoch);
                let in_store = self.may_have_row(&name, run);
                let found =
                    Entry { in_store, ..Entry::found(&self.me, &self.revision, name, run, epoch) };
                self.shared_state.registry.found(found);
                if let Some(header) = best {
                    self.note_progress(&header);
                }
            }
            Action::OwnerChanged { name, claim } => self.show_owner(&name, claim.as_ref()),
            Action::Reply { call, result } => {
                if let Some(caller) = self.calls.remove(&call) {
                    // Whoever called may have stopped waiting.
                    let _ = caller.send(result);
                }
            }
            Action::Drained => self.on_drained(),
            Action::CannotLeave { running } => {
                self.close_drain_report();
                let replies = std::mem::take(&mut self.shutdown.goodbye);
                tokio::spawn(async move {
                    tokio::time::sleep(EXIT_DELAY).await;
                    for reply in replies {
                        // Whoever asked may have stopped waiting.
                        let _ = reply.send(Err(running.clone()));
                    }
                });
            }
            Action::Left { acknowledged, notified: told } => {
                self.close_drain_report();
                let goodbye = Goodbye { acknowledged, told };
                self.shared_state.left(goodbye);
                for reply in self.shutdown.goodbye.drain(..) {
                    let _ = reply.send(Ok(goodbye));
                }
                self.shutdown.ending = Some(Ending::Left);
            }
            Action::Notify(notice) => self.tell(notice),
        }
    }

    fn put<R: Serialize>(&mut self, table: Table, name: &Name, record: Option<&R>) {
        let bytes = match record.map(wire::encode).transpose() {
            // Gossip keeps the record, so the encoder's spare capacity is given back.
            Ok(bytes) => bytes.as_deref().map(Bytes::copy_from_slice),
            Err(error) => {
                tracing::error!(target: "handover::gossip", ?name, %error, "a record cannot be encoded");
                return;
            }
        };
        if let Err(error) = self.gossip.put(table, name, bytes) {
            self.warn(format!("a record of {name} cannot be published: {error}"));
        }
    }

    fn send_core(&mut self, to: &SessionId, message: Message) {
        if let Message::Obsolete { header } = &message {
            self.deltas.outgoing.forget_copy(to, &header.name);
        }
        if !self.send_delta(to, &message) {
            self.send(to, &Wire::Core(Box::new(message)));
        }
    }

    /// Sends a frame. One that no link takes is lost, as it would be with the link.
    pub(crate) fn send(&mut self, to: &SessionId, frame: &Wire) {
        self.send_each(std::slice::from_ref(to), frame);
    }

    /// The same to several sessions, encoded once.
    pub(crate) fn send_each(&mut self, all: &[SessionId], frame: &Wire) {
        self.send_as(all, frame, class);
    }

    fn write_to_store(&mut self, write: Write, answer: Written) {
        self.ask_store(Pending::Write(answer), Request::Write(Box::new(write)));
    }

    /// The same, in the queue that `class` chooses for the encoded frame.
    pub(super) fn send_as(
        &mut self,
        all: &[SessionId],
        frame: &Wire,
        class: impl Fn(&Bytes) -> Class,
    ) {
        let bytes = match wire::encode(frame) {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::error!(target: "handover::link", peers = ?all, %error, "a message cannot be encoded");
                return;
            }
        };
        for (to, bytes) in all.iter().zip(std::iter::repeat_n(bytes, all.len())) {
            self.keep_linked(to);
            if let Err(error) = self.links.send(to, class(&bytes), bytes) {
                metrics::message_dropped();
                tracing::debug!(target: "handover::link", peer = %to, %error, "a message was not sent");
            }
        }
    }

    fn show_owner(&mut self, name: &Name, claim: Option<&Claim>) {
        let revision = claim.and_then(|claim| {
            if claim.session == self.me {
                Some(self.revision.clone())
            } else {
                self.machine.revision_of(&claim.session).map(str::to_owned)
            }
        });
        claim.inspect(|claim| self.store_stop(claim));
        claim.inspect(|claim| self.tokens.cover_epoch(self.clock.boot(), claim.epoch));
        if claim.is_some_and(|claim| claim.session == self.me && claim.phase.is_terminal())
            && let Some((run, progress)) = self.checkpoints.progress.get(name).cloned()
        {
            self.feed(Event::LastProgress { name: name.clone(), run, progress });
        }
        if claim.is_none() {
            self.checkpoints.progress.remove(name);
            self.checkpoints.unrecorded.remove(name);
        }
        if claim.is_some_and(|claim| claim.session == self.me && claim.phase == Phase::Paused) {
            self.telemetry.tally.paused(name);
        }
        if claim.is_some_and(|claim| claim.session != self.me) {
            let before = self.shared_state.registry.get(name).and_then(|entry| entry.ran_on);
            self.telemetry.tally.owned(self.clock.boot(), name, claim, before.as_ref());
        }
        if claim.is_some_and(|claim| claim.session == self.me && claim.phase.is_terminal()) {
            self.shared_state.tasks.run_ended(name, true);
        }
        self.shared_state.registry.set(name, claim, revision);
    }

    /// Tells the routers which peers' records have arrived, and which peers have no newer build.
    pub(crate) fn tell_routers_of_peers(&self) {
        let (context, members) = (self.shared_state.tasks.context(), self.machine.members());
        let known = members.iter().filter(|(_, peer)| peer.has_record());
        context.set_peers_with_record(known.map(|(session, _)| session.clone()).collect());
        context.set_peers_without_newer_build(self.machine.peers_without_newer_build());
    }

    /// Remembers how far a task is, for those who ask while it does not run.
    pub(crate) fn note_progress(&mut self, header: &Header) {
        let Some(progress) = &header.progress else {
            return;
        };
        let new = (header.run, progress.clone());
        let known = self.checkpoints.progress.get(&header.name);
        if known.is_none_or(|old| *old != new && (old.0 < new.0 || old.1.done <= new.1.done)) {
            self.checkpoints.progress.insert(header.name.clone(), new);
            let (name, progress) = (header.name.clone(), progress.clone());
            self.shared_state.registry.report(&header.name, TaskEvent::Progress { name, progress });
        }
    }
}

fn class(bytes: &Bytes) -> Class {
    if bytes.len() <= SMALL { Class::Control } else { Class::Bulk }
}
