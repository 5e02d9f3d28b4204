//! Turning what the outside says into events for the machine.

use bytes::Bytes;

use super::Control;
use super::pending::Questioner;
use super::queries::Asker;
use super::telemetry::conflicts::Conflict;
use crate::gossip::{GossipEvent, Table};
use crate::link::LinkEvent;
use crate::node::shared::event::NodeEvent;
use crate::node::shared::metrics;
use crate::node::wire::records::{self, Named};
use crate::node::wire::salvage::salvage;
use crate::node::wire::{Answer, Wire};
use crate::rules::branch::Header;
use crate::rules::ids::{Name, SessionId};
use crate::rules::interface::{Event, Gone};
use crate::rules::machine::OwnTask;
use crate::rules::message::Message;
use crate::rules::names;

impl Control {
    pub(crate) fn on_gossip(&mut self, event: GossipEvent) {
        match event {
            GossipEvent::Datagram {
                from,
                address,
                state,
                version,
                watermark,
                released,
                echoed,
                returned,
            } => {
                self.peers.on_datagram(&from, address, self.clock.boot());
                if echoed.is_some() {
                    self.own_address.on_echo(&from, address, self.clock.boot());
                }
                let datagram = Event::Datagram {
                    from: from.clone(),
                    state,
                    version,
                    watermark,
                    released,
                    echoed_at: echoed,
                };
                self.feed(datagram);
                self.keep_linked(&from);
                if returned {
                    self.links.hasten(&from);
                    // Datagrams of a session still arrive for a while after its goodbye.
                    if self.peers.is_linked(&from) && !self.machine.is_gone(&from) {
                        self.names.feed(&*self.clock, || names::Event::Linked(from.clone()));
                    }
                }
            }
            GossipEvent::Located { of, address } => {
                self.peers.located(&of, address);
                self.keep_linked(&of);
            }
            GossipEvent::Stranger { from, why } => {
                tracing::warn!(target: "handover::gossip", %from, why, "received datagrams that cannot be decrypted");
                self.discovery.last_stranger.send_replace(Some(from));
                self.announce(NodeEvent::Stranger { from, why: why.to_owned() });
            }
            GossipEvent::Unanswered { by } => self.warn(format!(
                "{by} sends heartbeats, but has not answered gossip messages for a long time: if a network between the nodes drops large datagrams, as some tunnels do, lower `NetworkLimits::max_datagram` on all nodes"
            )),
            GossipEvent::Heartbeat { of } => self.feed(Event::Heartbeat { of }),
            GossipEvent::Suspicion { of, suspected } => {
                self.feed(Event::Suspicion { of, suspected });
            }
            GossipEvent::Static { of, record } => {
                self.peers.advertised(&of, record.address);
                self.review_address(self.clock.boot());
                self.feed(Event::PeerRecord { of: of.clone(), record: *record });
                self.tell_routers_of_peers();
                self.send_settings(&of);
                self.keep_linked(&of);
            }
            GossipEvent::Load { of, load } => self.feed(Event::PeerLoad { of, load }),
            GossipEvent::Records { of, table, changes } => self.on_records(of, table, changes),
            GossipEvent::CaughtUp { of } => self.feed(Event::CaughtUp { of }),
            GossipEvent::Forgotten { of } => {
                self.unlink(&of);
                self.names.feed(&*self.clock, || names::Event::PeerGone(of.clone(), Gone::Silent));
                self.peers.remove(&of);
                self.telemetry.conflicts.forget(&of);
            }
            GossipEvent::Ended { reason, restarted } => self.on_gossip_ended(reason, restarted),
        }
    }

    fn on_records(&mut self, of: SessionId, table: Table, changes: Vec<(Name, Option<Bytes>)>) {
        match table {
            Table::Claims => {
                let changes = self.read(&of, changes).collect();
                self.feed(Event::Claims { of, changes });
            }
            Table::Specs => {
                let specs = self.read(&of, changes).filter_map(|(_, spec)| spec).collect();
                self.feed(Event::Specs { specs });
            }
            Table::Commands => {
                let states = self.read(&of, changes).filter_map(|(_, state)| state).collect();
                self.feed(Event::DesiredStates { states });
            }
        }
    }

    /// Those of the records that may be taken; the others are dropped, with a warning (R6).
    fn read<R: Named>(
        &mut self,
        of: &SessionId,
        changes: Vec<(Name, Option<Bytes>)>,
    ) -> impl Iterator<Item = (Name, Option<R>)> {
        let (now, seldom) = (self.clock.boot(), &mut self.telemetry.log.bad_records);
        changes.into_iter().filter_map(move |(name, bytes)| {
            let Some(bytes) = bytes else {
                return Some((name, None));
            };
            match records::read(of, &name, &bytes) {
                Ok(record) => Some((name, Some(record))),
                Err(error) => {
                    metrics::record_rejected();
                    if let Some(unsaid) = seldom.speak(now) {
                        tracing::warn!(target: "handover::gossip", peer = %of, ?name, %error, unsaid, "a record was dropped");
                    }
                    None
                }
            }
        })
    }

    pub(crate) fn on_gossip_ended(&mut self, reason: String, restarted: bool) {
        if restarted {
            self.shared_state.tell(NodeEvent::GossipRestarted { why: reason });
        } else if !std::mem::replace(&mut self.mute, true) && self.shutdown.ending.is_none() {
            self.warn(format!(
                "gossip has stopped permanently ({reason}): this node will be declared dead; restart it"
            ));
        }
    }

    /// Keeps a link to a session whose address is known.
    pub(crate) fn keep_linked(&mut self, session: &SessionId) {
        if !self.machine.has_session_ended(session)
            && let Some(address) = self.peers.new_dial_address(session)
        {
            self.links.keep_linked(session, address);
        }
    }

    /// Closes the link to a session that has ended.
    pub(crate) fn unlink(&mut self, session: &SessionId) {
        self.links.unlink(session);
        self.peers.on_link_dropped(session);
        self.queries.lost(session);
        self.deltas.outgoing.forget_peer(session);
    }

    pub(crate) fn on_link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up { session, address } => {
                if self.peers.has_lost_link(&session) {
                    self.doubt_claims_of(&session);
                    self.shared_state.relinked();
                    self.shared_state.routers.report_casts_in_doubt(&session);
                }
                self.peers.link_up(&session, address);
                self.inspection.history.linked(&session);
                self.peers.rerouted = true;
                self.tell_conflicts(self.clock.boot());
                self.feed(Event::LinkUp { with: session.clone() });
                self.send_settings(&session);
                self.send_time(&session);
                // Of one that is gone nobody says so again: it counts once it is there again.
                if !self.machine.is_gone(&session) {
                    self.names.feed(&*self.clock, || names::Event::Linked(session.clone()));
                }
                self.keep_linked(&session);
            }
            LinkEvent::Down { session, refused } => self.on_link_down(session, refused),
            LinkEvent::Refused { session } => self.on_link_down(session, true),
            LinkEvent::DialRefused { session } => self.feed(Event::DialRefused { by: session }),
            LinkEvent::Frame { from, payload } => self.on_frame(from, &payload),
            LinkEvent::WrongPeer { expected, found, address } => {
                tracing::debug!(target: "handover::link", %expected, %found, %address, "a different session answers at the peer's address");
            }
        }
    }

    fn on_link_down(&mut self, with: SessionId, refused: bool) {
        tracing::debug!(target: "handover::link", peer = %with, refused, "link down");
        self.queries.lost(&with);
        self.deltas.outgoing.forget_peer(&with);
        self.telemetry.conflicts.link_down(&with);
        self.peers.rerouted = true;
        self.names.feed(&*self.clock, || names::Event::Unlinked(with.clone()));
        self.peers.link_down(&with, self.clock.boot());
        if self.machine.has_session_ended(&with) {
            self.unlink(&with);
        }
        self.feed(Event::LinkDown { with, port_refused: refused });
    }

    fn on_frame(&mut self, from: SessionId, bytes: &[u8]) {
        self.peers.lives(&from, self.clock.boot());
        match self.read_frame(&from, bytes) {
            Some(Wire::Core(message)) => {
                if matches!(*message, Message::Offer { .. } | Message::Transferred { .. }) {
                    self.shedding.overload.note_handover(self.clock.boot());
                }
                if let Message::CheckpointReply { name, position, .. } = &*message {
                    self.deltas.outgoing.answered(&from, name, *position);
                }
                if let Message::Gone { sessions } = &*message {
                    // The machine ignores news of the sessions that it has forgotten.
                    sessions.iter().for_each(|(session, _)| self.inspection.lost.explain(session));
                }
                self.peers.rerouted |= message.may_reveal_route();
                let retired: Vec<Name> = match &*message {
                    Message::Retired { tombstones } | Message::ArchivePage { tombstones, .. } => {
                        tombstones.iter().map(|it| it.name.clone()).collect()
                    }
                    _ => Vec::new(),
                };
                self.feed(Event::Message { from, message: *message });
                // A task may have woken and slept again before gossip has shown it here.
                retired.iter().for_each(|name| self.shared_state.registry.touch(name));
            }
            Some(Wire::Names(scope, message)) => self.on_names_message(from, scope, message),
            Some(Wire::RelayedNames { from: writer, to, scope, message }) => {
                if to == self.me {
                    // Nothing binds it to its writer but the word of who relays it: of strangers nothing is taken.
                    if self.machine.is_listed(&writer) {
                        self.machine.note_relay(&writer, &from);
                        self.peers.rerouted = true;
                        self.on_names_message(writer, scope, message);
                    }
                } else if writer == from && self.peers.is_linked(&to) {
                    let frame = Wire::RelayedNames { from, to: to.clone(), scope, message };
                    self.send_about_names([&to], &frame);
                }
            }
            Some(Wire::Query { id, query }) => {
                self.answer(query, Questioner::There { to: from, id });
            }
            Some(Wire::Answer { id, answer }) => self.on_answer(&from, id, answer),
            Some(Wire::Conflict { number, oldest, name, kept, overlap }) => {
                let conflict = Conflict { name, kept, overlap };
                self.on_told_conflict(from, (number, oldest), conflict);
            }
            Some(Wire::ConflictAck { number }) => {
                self.telemetry.conflicts.confirmed(&from, number);
            }
            Some(Wire::Happened(page)) => self.on_happened(from, *page),
            Some(Wire::Missed(seen)) => self.on_missed(&from, &seen),
            Some(Wire::Delta(delta)) => self.on_delta(from, *delta),
            Some(Wire::DeltaRefused { name, position }) => {
                self.on_delta_refused(&from, &name, position);
            }
            None => {}
        }
    }

    /// Reads a frame, or as much of it as this build can.
    fn read_frame(&mut self, from: &SessionId, bytes: &[u8]) -> Option<Wire> {
        let error = match Wire::read(bytes) {
            Ok(frame) => return Some(frame),
            Err(error) => error,
        };
        metrics::frame_rejected(error.reason());
        let foul = error.is_foul();
        if foul {
            self.links.disconnect(from);
        }
        let rest = if foul { None } else { salvage(bytes) };
        if let Some(unsaid) = self.telemetry.log.bad_frames.speak(self.clock.boot()) {
            let what = if rest.is_some() { "a part of a frame" } else { "a frame" };
            tracing::warn!(target: "handover::link", peer = %from, %error, foul, unsaid, "{what} was dropped");
        }
        rest
    }

    fn on_answer(&mut self, from: &SessionId, id: u64, answer: Option<Answer>) {
        match (self.queries.take(from, id), answer) {
            // Whoever asked may have stopped waiting.
            (Some(Asker::Handle(handle)), answer) => drop(handle.send(answer)),
            (Some(Asker::Overlap { name, asked }), Some(Answer::RunsFor(theirs))) => {
                self.on_overlap(name, Some((asked, theirs)));
            }
            // It runs there no more: nobody can tell.
            (Some(Asker::Overlap { name, .. }), _) => self.on_overlap(name, None),
            (None, _) => {}
        }
    }

    pub(crate) fn on_runner(&mut self, event: Event) {
        if let Event::RowCommand { name, run, command, version } = event {
            return self.obey_row(name, run, command, version);
        }
        self.runner.tell_store(&event);
        match &event {
            Event::Committed { header, .. } => {
                self.note_progress(header);
                self.telemetry.tally.committed(&header.name, header.wall_ms);
            }
            Event::Stopped { name, epoch, final_checkpoint, lost_work: lost } => {
                if let Some(record) = self.runner.take_record(name) {
                    self.feed(Event::FlowRecorded { name: name.clone(), epoch: *epoch, record });
                }
                let header = final_checkpoint.as_ref().map(|(header, _)| header);
                if let Some(header) = header {
                    self.note_progress(header);
                }
                self.note_stop(name, header, lost.is_some());
                self.telemetry.tally.record_final_checkpoint(name, header, *lost);
            }
            Event::Ended { name, epoch, outcome, .. } => {
                self.count_end(name, outcome);
                if let Some(record) = self.runner.take_record(name) {
                    self.feed(Event::FlowRecorded { name: name.clone(), epoch: *epoch, record });
                }
                // No commit has the progress of the last step.
                let last = self.runner.last_progress(name);
                if let (Some(progress), Some(claim)) =
                    (last, self.machine.own_task(name).map(OwnTask::claim))
                {
                    let (name, run) = (name.clone(), claim.run);
                    self.checkpoints.progress.insert(name.clone(), (run, progress.clone()));
                    // A quiet run gets its tombstone with this event.
                    self.feed(Event::LastProgress { name, run, progress });
                }
                self.note_stop(name, None, false);
            }
            Event::Failing { name, failures: times, .. } => self.record_failing(name, *times),
            Event::Stuck { name, .. } => self.note_stop(name, None, false),
            Event::FellAsleep { name, final_checkpoint, .. } => {
                final_checkpoint.iter().for_each(|(header, _)| self.note_progress(header));
                self.note_stop(name, None, false);
                self.telemetry.tally.paused(name);
            }
            _ => {}
        }
        self.runner.note_handled(&event);
        self.feed(event);
    }

    /// Nothing of a task runs here any more.
    fn note_stop(&mut self, name: &Name, final_checkpoint: Option<&Header>, dropped: bool) {
        let now = (self.clock.boot(), self.clock.wall_ms());
        self.telemetry.tally.stopped(now, name, final_checkpoint, dropped);
    }
}
