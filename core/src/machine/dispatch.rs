//! Passes each event, and each message from a peer, to its handler.

use super::handover::incoming::OfferDetails;
use super::local::Caller;
use super::{Env, Machine};
use crate::claim::RunCommand;
use crate::ids::SessionId;
use crate::interface::{Action, Event, Gone, Notice};
use crate::message::Message;
use crate::record::CheckState;

impl Machine {
    pub(crate) fn dispatch(&mut self, event: Event) {
        if self.env.is_about_forgotten(&event) {
            return;
        }
        match event {
            Event::Datagram { from, state, version, watermark, released, echoed_at: echoed } => {
                self.env.note_response(&from);
                self.on_datagram(&from, (state, version), watermark, &released, echoed);
            }
            Event::StoppedClaims { of, watermark, released } => {
                self.on_releases(&of, watermark, &released);
            }
            Event::Lag(lag) => {
                self.env.status.must_announce |= self.env.members.lag().is_zero() != lag.is_zero();
                self.env.members.set_lag(lag);
            }
            Event::Heartbeat { of } => {
                if self.env.members.on_heartbeat(self.env.now.at, &of) {
                    self.on_peer_back(&of);
                }
                self.recheck_conflicts(&of);
            }
            Event::Suspicion { of, suspected } => {
                self.env.members.set_suspected(self.env.now.at, &of, suspected);
            }
            Event::PeerRecord { of, record } => self.on_peer_record(&of, record),
            Event::PeerLoad { of, load } => {
                if let Some(peer) = self.env.members.entry_from_gossip(&of, self.env.now.at) {
                    peer.placements.subtract_reported(
                        peer.load,
                        load,
                        self.env.scheduler.remote_starts.len(),
                    );
                    if peer.draining_since.is_some() && load.running < peer.load.running {
                        self.env.scheduler.postponed.last_move_at = self.env.now.at;
                    }
                    let before = std::mem::replace(&mut peer.load, load);
                    if (before.full, before.check) != (load.full, load.check) {
                        self.env.schedule_review();
                    }
                }
            }
            Event::Claims { of, changes } => self.on_claims(&of, changes),
            Event::Specs { specs } => specs.into_iter().for_each(|spec| {
                self.update(&spec.name.clone(), |task, env| task.learn_spec(env, spec));
            }),
            Event::DesiredStates { states: commands } => {
                commands.into_iter().for_each(|desired| {
                    self.update(&desired.name.clone(), |task, env| {
                        task.merge_command(env, desired);
                    });
                });
            }
            Event::CaughtUp { of } => {
                if let Some(peer) = self.env.members.entry_from_gossip(&of, self.env.now.at) {
                    peer.has_synced = true;
                }
            }
            Event::LinkUp { with } => self.on_link_up(&with),
            Event::LinkDown { with, port_refused: refused } => self.on_link_down(&with, refused),
            Event::DialRefused { by } => self.env.members.on_dial_refused(self.env.now.at, &by),
            Event::Message { from, message } => self.on_message(&from, message),
            Event::Run { call, spec, is_rerun } => {
                let caller = Caller::Here(call);
                self.update(&spec.name.clone(), |task, env| {
                    task.on_run(env, caller, spec, is_rerun);
                });
            }
            Event::WakeSleeper { call, spec } => {
                let caller = Caller::Waking(call);
                self.update(&spec.name.clone(), |task, env| task.on_run(env, caller, spec, true));
            }
            Event::RevealQuiet(name) => self.reveal_quiet_runs(name.as_ref()),
            Event::RunHere { call, spec, is_quiet } => {
                let caller = Caller::Polled { call, is_quiet };
                self.update(&spec.name.clone(), |task, env| task.on_run(env, caller, spec, true));
            }
            Event::Command { call, name, run, command } => {
                self.update(&name, |task, env| task.on_local_command(env, call, run, command));
            }
            Event::ImportProgress { remaining: left } => self.on_import_progress(left),
            Event::ClaimImported(claim) => {
                self.update(&claim.name, |task, env| task.on_imported(env, &claim));
            }
            Event::ClaimOverruled(claim) => self.on_claim_overruled(&claim),
            Event::ClaimRequested(name) => self.on_claim_requested(&name),
            Event::RowCommand { name, run, command, version } => {
                self.update(&name, |task, env| task.on_store_command(env, run, command, version));
            }
            Event::SetAside { call, name, run, payload: last } => {
                self.set_failure_aside(call, &name, run, last);
            }
            Event::Retry { call, name, run, last_state: last } => {
                self.update(&name, |task, env| {
                    task.on_retry(env, call, run, last, RunCommand::Run);
                });
            }
            Event::CancelFailure { call, name, run, last_state: last } => {
                self.update(&name, |task, env| {
                    task.on_retry(env, call, run, last, RunCommand::Cancel);
                });
            }
            Event::Move { call, name, run, node } => {
                self.update(&name, |task, env| task.on_move_request(env, call, run, &node));
            }
            Event::Rebalance(how) => self.env.on_rebalance(how),
            Event::Cordon(on) => self.on_cordon(on),
            Event::StopWaiting if self.awaits_cluster() => self.start_without_cluster(),
            Event::StopWaiting if self.misses_majority() => self.stop_counting(|_| true),
            Event::StopWaiting => self.env.skip_awaited_nodes(),
            Event::NodeLost(node) => self.stop_counting(|it| *it == node),
            Event::SeedsListed(listed) => self.on_seeds_listed(&listed),
            Event::SeedAnswers(answers) => self.env.boot.seed_answers = answers,
            Event::Unreachable(is_unreachable) => self.env.boot.is_unreachable = is_unreachable,
            Event::ReadyCheckPassed => self.set_check(CheckState::Passed),
            Event::RuntimeBlocked(by) => {
                self.env.health.blocked_by = by;
                // The process may terminate next, so peers must learn now which tasks block it.
                self.env.status.must_announce = true;
                self.env.scheduler.dirty.append(&mut self.env.scheduler.waiting_for_slot);
            }
            Event::Drain { deadline } => self.on_drain(deadline),
            Event::DrainNow => self.on_drain_now(),
            Event::Leave => self.on_leave(),
            Event::Committed { header, state, is_forced: forced } => {
                self.update(&header.name.clone(), |task, env| {
                    task.on_committed(env, header, state, forced);
                });
            }
            Event::Stopped { name, epoch, final_checkpoint, lost_work } => {
                self.update(&name, |task, env| {
                    task.on_stopped(env, epoch, final_checkpoint, lost_work);
                });
            }
            Event::FellAsleep { name, epoch, final_checkpoint } => {
                self.update(&name, |task, env| task.on_slept(env, epoch, final_checkpoint));
            }
            Event::Unstoppable { name, epoch } => {
                self.update(&name, |task, env| task.on_unstoppable(env, epoch));
            }
            Event::Warning { text } => self.env.notify(Notice::Warning(text)),
            Event::RetryDelay { name, epoch, failures, delay } => {
                self.update(&name, |task, env| task.on_backoff(env, epoch, failures, *delay));
            }
            Event::Failing { name, epoch, failures } => {
                self.update(&name, |task, env| task.move_failing_task(env, epoch, failures));
            }
            Event::RowGranted { name } => self.update(&name, |task, env| task.on_row_granted(env)),
            Event::IdleCounts(idle) => self.env.on_idle_counts(idle),
            Event::SaturatedKinds(kinds) => self.env.on_saturated_kinds(kinds),
            Event::MostlyWaiting { name, epoch, is_waiting } => {
                self.update(&name, |task, env| task.on_mostly_waiting(env, epoch, is_waiting));
            }
            Event::Protected { name, epoch, until } => {
                self.update(&name, |task, env| task.on_protected(env, epoch, until));
            }
            Event::BlamedWait { name, epoch, is_waiting: resting } => {
                self.update(&name, |task, env| task.on_wait_changed(env, epoch, resting));
            }
            Event::EndRequested { name, epoch } => {
                self.update(&name, |task, env| task.on_end_requested(env, epoch));
            }
            Event::Ended { name, epoch, outcome, last_state: last } => {
                self.update(&name, |task, env| task.on_ended(env, epoch, outcome, last));
            }
            Event::Stuck { name, epoch, final_checkpoint, why } => {
                self.update(&name, |task, env| task.on_stuck(env, epoch, final_checkpoint, why));
            }
            Event::StoredState { header, from, error } => {
                self.update(&header.name.clone(), |task, env| {
                    task.on_stored(env, header, from, error);
                });
            }
            Event::StoredRun { name } => self.update(&name, |task, env| {
                task.on_command_stored(env);
                task.on_run_record_stored(env);
            }),
            Event::StoredEnd { name, run, from, error } => {
                self.update(&name, |task, env| task.on_stored_end(env, run, from, error));
            }
            Event::LoadedState { header, read_failed: true, .. } => {
                self.update(&header.name.clone(), |task, env| task.on_load_failed(env, &header));
            }
            Event::LoadedState { header, state, .. } => {
                self.update(&header.name.clone(), |task, env| task.on_loaded(env, header, state));
            }
            Event::LoadedEnd { name, run, output } => self.update(&name, |task, env| {
                task.on_loaded_for_retirement(env, run, output.clone());
                task.on_loaded_end(env, run, output);
            }),
            Event::LoadedLastState { header, state } => {
                let name = header.name.clone();
                self.update(&name, |task, env| task.on_loaded_last_state(env, header, state));
            }
            Event::FlowRecorded { name, epoch, record } => {
                self.update(&name, |task, _| task.on_flow_record(epoch, record));
            }
            Event::LastProgress { name, run, progress } => {
                self.update(&name, |task, _| {
                    task.rare.last_progress = Some(Box::new((run, progress)));
                });
            }
            Event::FailureDismissed(it) | Event::FetchedTombstone(it) => {
                self.on_tombstones(vec![it]);
            }
            Event::ArchiveWritten { number } => {
                self.env.retired.archive_writes.1 = number;
                self.env.pull_archive();
            }
            Event::StateDamaged { damaged, fallback: to } => {
                self.update(&to.name.clone(), |task, _| {
                    task.replace_damaged_checkpoint(&damaged, to);
                });
            }
            Event::Reconciled { name, epoch, chosen } => {
                self.update(&name, |task, env| task.on_reconciled(env, epoch, chosen));
            }
            Event::Tick => {}
        }
    }

    fn on_message(&mut self, from: &SessionId, message: Message) {
        // A message counts as a sign of life, or two nodes that deem each other silent would raise epochs forever.
        // But a node whose datagrams are lost asks for rosters all the time, which must not keep its tasks there.
        if !matches!(message, Message::AskRoster { .. }) {
            self.env.note_response(from);
            if self.env.members.on_frame(self.env.now.at, from) {
                self.on_peer_back(from);
            }
        }
        match message {
            Message::Relay { from: writer, to, message } => {
                if to == self.env.config.me {
                    // Messages are relayed over one hop only, so a `Relay` inside a `Relay` is dropped.
                    if message.may_be_relayed() {
                        self.on_relayed(from, &writer, *message);
                    }
                } else if self.env.members.get(&to).is_some_and(|peer| peer.linked)
                    && writer == *from
                    && message.may_be_relayed()
                {
                    self.env.push(Action::Send {
                        to: to.clone(),
                        message: Message::Relay { from: writer, to, message },
                    });
                }
            }
            Message::State { state, version, unstoppable, blocking, overloaded } => {
                if let Some(peer) = self.env.members.entry(from, self.env.now.at) {
                    peer.apply_state_message(self.env.now.at, state, version);
                    (peer.unstoppable, peer.blocking) = (unstoppable, blocking);
                    peer.is_overloaded = overloaded;
                }
                self.env.on_peer_state(from);
            }
            Message::AskHeaders { sessions } => self.on_header_request(from, &sessions),
            Message::RelayedHeaders { headers: reports } => self.on_relayed_headers(from, reports),
            Message::Leave => {
                self.env.send(from, Message::LeaveAck);
                self.declare_gone(from, Gone::Left);
                // A peer that leaves will not acknowledge this node's own `Leave`, so stop waiting for that.
                self.env.on_goodbye_acked(from);
            }
            Message::LeaveAck => self.env.on_goodbye_acked(from),
            Message::Dead { session } => {
                if self.env.members.on_death_observed(self.env.now.at, &session, from) {
                    self.on_gone(&session, Gone::Dead);
                }
            }
            Message::Gone { sessions } => self.on_reported_gone(sessions),
            Message::Forgotten { sessions } => self.on_reported_forgotten(sessions),
            Message::Start { call, spec } => {
                self.update(&spec.name.clone(), |task, env| {
                    task.on_start_request(env, from, call, spec);
                });
            }
            Message::StartReply { call, result } => self.on_start_reply(from, call, result),
            Message::Ask { asks } => self.on_ask(from, asks),
            Message::Answers { answers } => {
                answers.into_iter().for_each(|answer| {
                    self.update(&answer.name.clone(), |task, env| {
                        task.on_answer(env, from, answer);
                    });
                });
            }
            Message::Offer { claim, epoch, spec, desired, idle, state_version: version, cause } => {
                let details = OfferDetails { epoch, is_idle: idle, state_version: version, cause };
                self.update(&spec.name.clone(), |task, env| {
                    task.on_offer(env, from, claim, spec, desired, details);
                });
            }
            Message::OfferReply { name, epoch, result } => {
                self.update(&name, |task, env| task.on_offer_reply(env, from, epoch, result));
            }
            Message::Move { name, run, to } => {
                self.update(&name, |task, env| task.on_forwarded_move(env, run, to));
            }
            Message::Withdraw { name, epoch } => {
                self.update(&name, |task, env| task.on_withdraw(env, from, epoch));
            }
            Message::Checkpoint { claim, spec, header, state, time_in_step: in_step } => {
                self.update(&header.name.clone(), |task, env| {
                    task.on_checkpoint(env, from, (claim, in_step), spec, header, state);
                });
            }
            Message::CheckpointReply { name, run, position, result } => {
                self.update(&name, |task, env| {
                    task.on_checkpoint_reply(env, from, run, position, result);
                });
                self.env.backpressure.on_answer(self.env.now.at, from, &name, position);
                self.send_waiting_checkpoints(from);
                // The reply may have freed capacity for further copies that a drain must send.
                self.continue_copy_replacement();
            }
            Message::Obsolete { header } => {
                self.update(&header.name.clone(), |task, env| {
                    task.drop_obsolete_copies(env, &header);
                });
            }
            Message::Transferred { name, run, epoch, final_checkpoint, holders } => {
                self.update(&name, |task, env| {
                    task.on_transferred(env, from, run, epoch, final_checkpoint, &holders);
                });
            }
            Message::Taken { name, epoch } => {
                self.update(&name, |task, env| task.on_taken(env, from, epoch));
            }
            Message::FindState { name, run } => {
                self.update(&name, |task, env| task.on_find_state(env, from, run));
            }
            Message::States { name, run, headers } => {
                self.update(&name, |task, env| task.on_states(env, from, run, headers));
            }
            Message::GetState { name, run, position, writer } => {
                self.update(&name, |task, env| {
                    task.on_get_state(env, from, run, position, &writer);
                });
            }
            Message::StateData { header, state } => {
                // A state that does not match its checkpoint header counts as missing (invariant H4).
                let state = state.filter(|state| header.matches_state(state));
                self.update(&header.name.clone(), |task, env| {
                    task.on_state_data(env, header, state);
                });
            }
            Message::Ended { claim, spec, output, last_state: last, age, record } => {
                self.update(&claim.name.clone(), |task, env| {
                    task.on_end_from_peer(env, from, claim, spec, (output.or(last), record), age);
                });
            }
            Message::EndedReply { name, run } => {
                self.update(&name, |task, env| task.on_ended_reply(env, from, run));
            }
            Message::Command { desired } => {
                self.update(&desired.name.clone(), |task, env| {
                    task.on_peer_command(env, from, desired);
                });
            }
            Message::CommandReply { desired } => {
                self.update(&desired.name.clone(), |task, env| {
                    task.on_command_report(env, from, desired);
                });
            }
            Message::Vote { ballots, stopped } => self.on_ballots(from, ballots, stopped),
            Message::Votes { votes } => votes.into_iter().for_each(|vote| {
                self.update(&vote.name.clone(), |task, env| task.on_vote(env, from, vote));
            }),
            Message::Restart { status } => self.env.on_restart_status(from, *status),
            Message::AskRoster { age } => self.env.on_roster_request(from, age),
            Message::Roster { roster } => self.on_roster(from, roster),
            Message::Retired { tombstones } => self.on_tombstones(tombstones),
            Message::ArchiveOffer => self.env.on_archive_offer(from),
            Message::ArchivePull { from: bucket, digests, max_age: up_to } => {
                self.env.on_archive_pull(from, bucket, &digests, up_to);
            }
            Message::ArchivePage { from: bucket, next, tombstones } => {
                self.on_archive_page(from, (bucket, next), tombstones);
            }
            Message::FoundOnDisk { runs: offers } => {
                offers.into_iter().for_each(|(name, run, best)| {
                    self.update(&name, |task, env| task.on_peer_found_run(env, from, run, best));
                });
            }
        }
    }

    fn on_relayed(&mut self, by: &SessionId, writer: &SessionId, message: Message) {
        self.note_relay(writer, by);
        if !matches!(message, Message::Leave) {
            return self.on_message(writer, message);
        }
        // `Leave` frees all of its writer's tasks, so a relayed one is ignored if the writer is evidently alive.
        if self.env.members.on_reported_gone(self.env.now.at, writer, Gone::Left) {
            self.on_gone(writer, Gone::Left);
        }
        if self.env.members.is_gone(writer) {
            self.env.send(writer, Message::LeaveAck);
        }
    }
}

impl Env {
    /// Whether an event is gossip about a forgotten session, and must be ignored. The session's record is saved, and
    /// its claims are kept but do not count, in case it proves to be alive after all (Rule 24).
    fn is_about_forgotten(&mut self, event: &Event) -> bool {
        if let Event::PeerRecord { of, record } = event
            && self.is_forgotten(of)
        {
            self.forgotten.records.insert(of.clone(), record.clone());
        }
        match event {
            Event::Datagram { from, echoed_at: None, .. } => self.is_forgotten(from),
            Event::Heartbeat { of }
            | Event::StoppedClaims { of, .. }
            | Event::Suspicion { of, .. }
            | Event::PeerRecord { of, .. }
            | Event::PeerLoad { of, .. }
            | Event::CaughtUp { of } => self.is_forgotten(of),
            _ => false,
        }
    }
}
