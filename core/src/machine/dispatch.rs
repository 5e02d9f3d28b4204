//! Passes each event, and each message from a peer, to its handler.

use super::handover::incoming::OfferTerms;
use super::local::Caller;
use super::{Env, Machine};
use crate::claim::Want;
use crate::ids::SessionId;
use crate::io::{Action, Event, Gone, Notice};
use crate::message::Message;
use crate::record::Check;

impl Machine {
    pub(crate) fn dispatch(&mut self, event: Event) {
        if self.env.is_from_the_grave(&event) {
            return;
        }
        match event {
            Event::Heard { from, state, version, watermark, released, echoed } => {
                self.env.note_response(&from);
                self.on_heard(&from, (state, version), watermark, &released, echoed);
            }
            Event::Releases { of, watermark, released } => self.released(&of, watermark, &released),
            Event::Lag(lag) => {
                self.env.said.due |= self.env.members.lag().is_zero() != lag.is_zero();
                self.env.members.set_lag(lag);
            }
            Event::Heartbeat { of } => {
                if self.env.members.heartbeat(self.env.now.at, &of) {
                    self.on_back(&of);
                }
                self.conflict_evidence(&of);
            }
            Event::Suspicion { of, suspected } => {
                self.env.members.suspicion(self.env.now.at, &of, suspected);
            }
            Event::Record { of, record } => self.on_record(&of, record),
            Event::Load { of, load } => {
                if let Some(peer) = self.env.members.gossiped(&of, self.env.now.at) {
                    peer.placed.subtract_reported(peer.load, load, self.env.agenda.starts.len());
                    if peer.drains.is_some() && load.running < peer.load.running {
                        self.env.agenda.postponed.moved_at = self.env.now.at;
                    }
                    let before = std::mem::replace(&mut peer.load, load);
                    if (before.full, before.check) != (load.full, load.check) {
                        self.env.review_later();
                    }
                }
            }
            Event::Claims { of, changes } => self.on_claims(&of, changes),
            Event::Specs { specs } => specs.into_iter().for_each(|spec| {
                self.on(&spec.name.clone(), |task, env| task.learn(env, spec));
            }),
            Event::Desires { desires } => {
                desires.into_iter().for_each(|desired| {
                    self.on(&desired.name.clone(), |task, env| task.learn_desired(env, desired));
                });
            }
            Event::CaughtUp { of } => {
                if let Some(peer) = self.env.members.gossiped(&of, self.env.now.at) {
                    peer.caught_up = true;
                }
            }
            Event::LinkUp { with } => self.on_link_up(&with),
            Event::LinkDown { with, refused } => self.on_link_down(&with, refused),
            Event::Message { from, message } => self.on_message(&from, message),
            Event::Run { call, spec, again } => {
                let caller = Caller::Here(call);
                self.on(&spec.name.clone(), |task, env| task.on_run(env, caller, spec, again));
            }
            Event::Wake { call, spec } => {
                let caller = Caller::Waking(call);
                self.on(&spec.name.clone(), |task, env| task.on_run(env, caller, spec, true));
            }
            Event::Reveal(name) => self.on_reveal(name.as_ref()),
            Event::RunHere { call, spec, is_short } => {
                let caller = Caller::Claimed { call, is_short };
                self.on(&spec.name.clone(), |task, env| task.on_run(env, caller, spec, true));
            }
            Event::Want { call, name, run, want } => {
                self.on(&name, |task, env| task.on_want(env, call, run, want));
            }
            Event::ImportProgress { left } => self.on_import_progress(left),
            Event::Imported(claim) => {
                self.on(&claim.name, |task, env| task.on_imported(env, &claim));
            }
            Event::Overruled(claim) => self.on_overruled(&claim),
            Event::Commanded { name, run, want, version } => {
                self.on(&name, |task, env| task.on_commanded(env, run, want, version));
            }
            Event::SetAside { call, name, run, last } => self.set_aside(call, &name, run, last),
            Event::Retry { call, name, run, last } => {
                self.on(&name, |task, env| task.on_retry(env, call, run, last, Want::Run));
            }
            Event::CancelFailure { call, name, run, last } => {
                self.on(&name, |task, env| task.on_retry(env, call, run, last, Want::Cancel));
            }
            Event::Move { call, name, run, node } => {
                self.on(&name, |task, env| task.on_move(env, call, run, &node));
            }
            Event::Rebalance(how) => self.env.on_rebalance(how),
            Event::Cordon(on) => self.on_cordon(on),
            Event::StopWaiting if self.awaits_cluster() => self.start_without_cluster(),
            Event::StopWaiting => self.env.stop_waiting(),
            Event::Seeds(answers) => self.env.boot.seeds = answers,
            Event::CheckPassed => self.set_check(Check::Passed),
            Event::Blocked(by) => {
                self.env.pulse.blocked_by = by;
                // The process may terminate next, so peers must learn now which tasks block it.
                self.env.said.due = true;
                self.env.agenda.dirty.append(&mut self.env.agenda.passed_over);
            }
            Event::Drain { deadline } => self.on_drain(deadline),
            Event::DrainNow => self.on_drain_now(),
            Event::Leave => self.on_leave(),
            Event::Committed { header, state, forced } => {
                self.on(&header.name.clone(), |task, env| {
                    task.on_committed(env, header, state, forced);
                });
            }
            Event::Stopped { name, epoch, sealed, lost } => {
                self.on(&name, |task, env| task.on_stopped(env, epoch, sealed, lost));
            }
            Event::Slept { name, epoch, sealed } => {
                self.on(&name, |task, env| task.on_slept(env, epoch, sealed));
            }
            Event::Unstoppable { name, epoch } => {
                self.on(&name, |task, env| task.on_unstoppable(env, epoch));
            }
            Event::Noticed { text } => self.env.tell(Notice::Warning(text)),
            Event::Backoff { name, epoch, times, backoff } => {
                self.on(&name, |task, env| task.on_backoff(env, epoch, times, *backoff));
            }
            Event::Failing { name, epoch, times } => {
                self.on(&name, |task, env| task.on_failing(env, epoch, times));
            }
            Event::Granted { name } => self.on(&name, |task, env| task.on_granted(env)),
            Event::Idle(idle) => self.env.on_idle(idle),
            Event::Waiting { name, epoch, waits } => {
                self.on(&name, |task, env| task.on_waiting(env, epoch, waits));
            }
            Event::Resting { name, epoch, resting } => {
                self.on(&name, |task, env| task.on_resting(env, epoch, resting));
            }
            Event::Ended { name, epoch, outcome, last } => {
                self.on(&name, |task, env| task.on_ended(env, epoch, outcome, last));
            }
            Event::Stuck { name, epoch, sealed, why } => {
                self.on(&name, |task, env| task.on_stuck(env, epoch, sealed, why));
            }
            Event::Stored { header, from, error } => {
                self.on(&header.name.clone(), |task, env| task.on_stored(env, header, from, error));
            }
            Event::StoredRun { name } => self.on(&name, |task, env| {
                task.on_command_stored(env);
                task.noted(env);
            }),
            Event::StoredEnd { name, run, from, error } => {
                self.on(&name, |task, env| task.on_stored_end(env, run, from, error));
            }
            Event::Loaded { header, failed: true, .. } => {
                self.on(&header.name.clone(), |task, env| task.on_load_failed(env, &header));
            }
            Event::Loaded { header, state, .. } => {
                self.on(&header.name.clone(), |task, env| task.on_loaded(env, header, state));
            }
            Event::LoadedEnd { name, run, output } => self.on(&name, |task, env| {
                task.on_loaded_for_retirement(env, run, output.clone());
                task.on_loaded_end(env, run, output);
            }),
            Event::LoadedLastState { header, state } => {
                let name = header.name.clone();
                self.on(&name, |task, env| task.on_loaded_last_state(env, header, state));
            }
            Event::Recorded { name, epoch, record } => {
                self.on(&name, |task, _| task.on_recorded(epoch, record));
            }
            Event::LastProgress { name, run, progress } => {
                self.on(&name, |task, _| task.rare.last_progress = Some(Box::new((run, progress))));
            }
            Event::Dismissed(it) | Event::FetchedTombstone(it) => self.on_tombstones(vec![it]),
            Event::Archived { number } => {
                self.env.retired.written.1 = number;
                self.env.pull_archive();
            }
            Event::FellBack { damaged, to } => {
                self.on(&to.name.clone(), |task, _| task.on_fell_back(&damaged, to));
            }
            Event::Reconciled { name, epoch, chosen } => {
                self.on(&name, |task, env| task.on_reconciled(env, epoch, chosen));
            }
            Event::Tick => {}
        }
    }

    fn on_message(&mut self, from: &SessionId, message: Message) {
        self.env.note_response(from);
        // A message is a sign of life. Otherwise two nodes that consider each other silent would raise epochs forever.
        if self.env.members.frame(self.env.now.at, from) {
            self.on_back(from);
        }
        match message {
            Message::Relay { from: writer, to, message } => {
                if to == self.env.config.me {
                    // One hop only: a relayed relay is dropped.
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
                    peer.states(self.env.now.at, state, version);
                    (peer.unstoppable, peer.blocking) = (unstoppable, blocking);
                    peer.is_overloaded = overloaded;
                }
                self.env.on_state(from);
            }
            Message::Unheard { sessions } => self.on_unheard(from, &sessions),
            Message::Hearsay { said } => self.on_hearsay(from, said),
            Message::Leave => {
                self.env.send(from, Message::LeaveHeard);
                self.gone(from, Gone::Left);
                // A peer that leaves will not acknowledge this node's own goodbye, so stop waiting for it.
                self.env.on_leave_heard(from);
            }
            Message::LeaveHeard => self.env.on_leave_heard(from),
            Message::Dead { session } => {
                if self.env.members.observed_dead(self.env.now.at, &session, from) {
                    self.on_gone(&session, Gone::Dead);
                }
            }
            Message::Gone { sessions } => self.on_told_gone(sessions),
            Message::Buried { sessions } => self.on_buried(sessions),
            Message::Start { call, spec } => {
                self.on(&spec.name.clone(), |task, env| task.on_start(env, from, call, spec));
            }
            Message::StartReply { call, result } => self.on_start_reply(from, call, result),
            Message::Ask { asks } => self.on_ask(from, asks),
            Message::Answers { answers } => {
                answers.into_iter().for_each(|answer| {
                    self.on(&answer.name.clone(), |task, env| task.on_answer(env, from, answer));
                });
            }
            Message::Offer { claim, epoch, spec, desired, idle, version, cause } => {
                let terms = OfferTerms { epoch, idle, version, cause };
                self.on(&spec.name.clone(), |task, env| {
                    task.on_offer(env, from, claim, spec, desired, terms);
                });
            }
            Message::OfferReply { name, epoch, result } => {
                self.on(&name, |task, env| task.on_offer_reply(env, from, epoch, result));
            }
            Message::Move { name, run, to } => {
                self.on(&name, |task, env| task.on_move_asked(env, run, to));
            }
            Message::Withdraw { name, epoch } => {
                self.on(&name, |task, env| task.on_withdraw(env, from, epoch));
            }
            Message::Checkpoint { claim, spec, header, state, in_step } => {
                self.on(&header.name.clone(), |task, env| {
                    task.on_checkpoint(env, from, (claim, in_step), spec, header, state);
                });
            }
            Message::CheckpointReply { name, run, position, result } => {
                self.on(&name, |task, env| {
                    task.on_checkpoint_reply(env, from, run, position, result);
                });
                self.env.backpressure.answered(self.env.now.at, from, &name, position);
                self.send_waiting_checkpoints(from);
                // The reply may have freed capacity for further copies that a drain must send.
                self.give_on();
            }
            Message::Obsolete { header } => {
                self.on(&header.name.clone(), |task, env| task.on_obsolete(env, &header));
            }
            Message::Transferred { name, run, epoch, sealed, holders } => {
                self.on(&name, |task, env| {
                    task.on_transferred(env, from, run, epoch, sealed, &holders);
                });
            }
            Message::Taken { name, epoch } => {
                self.on(&name, |task, env| task.on_taken(env, from, epoch));
            }
            Message::FindState { name, run } => {
                self.on(&name, |task, env| task.on_find_state(env, from, run));
            }
            Message::States { name, run, headers } => {
                self.on(&name, |task, env| task.on_states(env, from, run, headers));
            }
            Message::GetState { name, run, position, writer } => {
                self.on(&name, |task, env| task.on_get_state(env, from, run, position, &writer));
            }
            Message::StateData { header, state } => {
                // A state that does not match its header counts as missing (H4).
                let state = state.filter(|state| header.describes(state));
                self.on(&header.name.clone(), |task, env| task.on_state_data(env, header, state));
            }
            Message::Ended { claim, spec, output, last, age, record } => {
                self.on(&claim.name.clone(), |task, env| {
                    task.on_ended_elsewhere(env, from, claim, spec, (output.or(last), record), age);
                });
            }
            Message::EndedReply { name, run } => {
                self.on(&name, |task, env| task.on_ended_reply(env, from, run));
            }
            Message::Desire { desired } => {
                self.on(&desired.name.clone(), |task, env| task.on_desire(env, from, desired));
            }
            Message::Desired { desired } => {
                self.on(&desired.name.clone(), |task, env| task.on_desired(env, from, desired));
            }
            Message::Vote { ballots, stopped } => self.on_ballots(from, ballots, stopped),
            Message::Votes { votes } => votes.into_iter().for_each(|vote| {
                self.on(&vote.name.clone(), |task, env| task.on_vote(env, from, vote));
            }),
            Message::Restart { status } => self.env.on_restart_status(from, *status),
            Message::Retired { tombstones } => self.on_tombstones(tombstones),
            Message::ArchiveOffer => self.env.on_archive_offer(from),
            Message::ArchivePull { from: bucket, digests, up_to } => {
                self.env.on_archive_pull(from, bucket, &digests, up_to);
            }
            Message::ArchivePage { from: bucket, next, tombstones } => {
                self.on_archive_page(from, (bucket, next), tombstones);
            }
            Message::Found { offers } => offers.into_iter().for_each(|(name, run, best)| {
                self.on(&name, |task, env| task.on_found(env, from, run, best));
            }),
        }
    }

    /// Handles a message from `writer` that `by` has relayed.
    fn on_relayed(&mut self, by: &SessionId, writer: &SessionId, message: Message) {
        self.relayed(writer, by);
        if !matches!(message, Message::Leave) {
            return self.on_message(writer, message);
        }
        // A goodbye frees all of its writer's tasks, so direct signs of life outweigh a relayed goodbye.
        if self.env.members.told_gone(self.env.now.at, writer, Gone::Left) {
            self.on_gone(writer, Gone::Left);
        }
        if self.env.members.is_gone(writer) {
            self.env.send(writer, Message::LeaveHeard);
        }
    }
}

impl Env {
    /// Whether an event is gossip about a forgotten session, and must be ignored. The session's record is saved, and
    /// its claims are kept as void, in case a fresh datagram with an echo brings the session back (Rule 24).
    fn is_from_the_grave(&mut self, event: &Event) -> bool {
        if let Event::Record { of, record } = event
            && self.is_buried(of)
        {
            self.graves.epitaphs.insert(of.clone(), record.clone());
        }
        match event {
            Event::Heard { from, echoed: None, .. } => self.is_buried(from),
            Event::Heartbeat { of }
            | Event::Releases { of, .. }
            | Event::Suspicion { of, .. }
            | Event::Record { of, .. }
            | Event::Load { of, .. }
            | Event::CaughtUp { of } => self.is_buried(of),
            _ => false,
        }
    }
}
