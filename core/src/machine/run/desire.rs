//! Pause, resume and cancel. Each run has one versioned command, which its owner obeys (Rule 23).

use crate::claim::{Desired, Phase, Want};
use crate::ids::{RunId, SessionId};
use crate::io::{Action, CallError};
use crate::machine::Env;
use crate::machine::doing::{Doing, Why};
use crate::machine::local::{Caller, Local, Resumed};
use crate::machine::task::Task;
use crate::message::Message;
use crate::pauses::RunPauses;
use crate::record::NodeState;

/// The number of commands whose repetition an owner recognises.
const MAX_ANSWERED: usize = 8;

/// The run that a command is for, as far as this node knows.
pub(super) enum Addressee {
    /// The run has not ended. Its owner is `None` until gossip has brought the claim.
    Live(RunId, Option<SessionId>),
    Ended(RunId, Phase),
    Superseded,
    Unknown,
}

impl Task {
    /// Handles a command that is given on this node. `confirm.rs` answers its caller.
    pub(crate) fn on_want(&mut self, env: &mut Env, call: u64, run: Option<RunId>, want: Want) {
        if self.delays_commands(env) {
            return env.reply_to(Caller::Here(call), Err(env.awaits_nodes()));
        }
        let result = match self.addressee_of(env, run, want) {
            Addressee::Live(run, _) => {
                let desired = match self.command_for(run, want) {
                    Some(want) if !want.is_cancel() && self.is_cancelled(run) => None,
                    Some(want) => Some(self.write_command(env, run, want)),
                    None => self.desired_of(run).cloned(),
                };
                match desired {
                    Some(desired) => return self.spread_command(env, call, desired),
                    None => Err(CallError::Cancelled),
                }
            }
            Addressee::Ended(run, Phase::Cancelled) if want.is_cancel() => Ok(run),
            Addressee::Ended(_, Phase::Cancelled) => Err(CallError::Cancelled),
            Addressee::Ended(..) => Err(CallError::Ended),
            Addressee::Superseded => Err(CallError::Superseded),
            Addressee::Unknown => Err(CallError::Unknown),
        };
        env.reply_to(Caller::Here(call), result);
    }

    /// Finds the run and the owner that a command is for. `run` is set if the caller means a particular run.
    pub(super) fn addressee(&self, env: &Env, run: Option<RunId>, want: Want) -> Addressee {
        let retired = self.last_tombstone(env).map(|it| it.claim());
        let holder = retired.as_ref().filter(|it| it.phase.is_terminal()).or(self.claims.holder());
        match (holder, run) {
            (Some(holder), Some(run)) if run.is_replaced_by(holder.run) => Addressee::Superseded,
            // Gossip has not brought the claim of the caller's run yet.
            (Some(holder), Some(run))
                if run > holder.run && (run.uuid != holder.run.uuid || !holder.phase.is_held()) =>
            {
                Addressee::Live(run, None)
            }
            (Some(holder), _) => match &holder.phase {
                phase if phase.is_terminal() => Addressee::Ended(holder.run, phase.clone()),
                Phase::Transferred { to, .. } => Addressee::Live(holder.run, Some(to.clone())),
                _ => Addressee::Live(holder.run, Some(holder.session.clone())),
            },
            // The run is on this node's disk. The node that resumes it asks this one first.
            (None, _) => self.found_run().map_or(Addressee::Unknown, |run| {
                // Only an owner can order the pauses and resumes of several nodes. A cancel always wins.
                let is_alone =
                    env.said.state != NodeState::Joining && env.members.live().next().is_none();
                Addressee::Live(run, (is_alone || want.is_cancel()).then(|| env.config.me.clone()))
            }),
        }
    }

    /// Whether this node knows of a command to cancel the run.
    pub(crate) fn is_cancelled(&self, run: RunId) -> bool {
        self.desired_of(run).is_some_and(|desired| desired.want.is_cancel())
    }

    /// Writes a command above the newest that this node knows.
    pub(crate) fn write_command(&mut self, env: &mut Env, run: RunId, want: Want) -> Desired {
        let name = match want {
            Want::Run | Want::RetryUndo => "resume",
            Want::Pause => "pause",
            Want::Cancel | Want::Undo => "cancel",
            Want::CancelWithoutUndo => "cancel without undo",
        };
        self.write_command_from(env, run, (want, name), 1)
    }

    /// Writes a command with a version of at least `lowest`. `logged` is its name in the run's command log, or empty.
    pub(crate) fn write_command_from(
        &mut self,
        env: &mut Env,
        run: RunId,
        (want, logged): (Want, &str),
        lowest: u64,
    ) -> Desired {
        let failure = self.final_failure(run);
        let next = self.desired_of(run).map_or(0, |known| known.version).saturating_add(1);
        let version = next.max(lowest);
        let (name, writer) = (self.name.clone(), env.config.me.clone());
        let pauses = self.pauses_of(run).after(want, env.now.wall_ms);
        let mut log = self.commands(env, run);
        if !logged.is_empty() {
            log.push(logged, env.now.wall_ms);
        }
        let desired = Desired { name, run, version, writer, want, log, pauses, failure };
        env.push(Action::PublishDesired(desired.clone()));
        self.learn_desired(env, desired.clone());
        desired
    }

    /// Handles a command from a peer, and replies with the newest command that this node knows.
    pub(crate) fn on_desire(&mut self, env: &mut Env, from: &SessionId, mut desired: Desired) {
        if let Some(local) = self.local.as_deref().filter(|t| t.draft.run.uuid == desired.run.uuid)
        {
            desired.run = local.draft.run;
        }
        let (run, version, want) = (desired.run, desired.version, desired.want);
        let is_repeated = self.rare.answered.contains(&desired);
        self.learn_desired(env, desired.clone());
        // A command that loses to one that its sender had not seen is in fact the later one, and is rewritten above it.
        // Only the owner can tell, because it answers all commands: on other nodes the message may just be late. The
        // target of a move is not the owner until the transfer.
        let local = self.local.as_deref().filter(|it| !matches!(it.doing, Doing::Incoming { .. }));
        let is_owner = local.is_some_and(|local| local.draft.run == run && local.phase().is_held());
        // The sender repeats a command whose answer is slow, and may get that answer meanwhile.
        let is_news = is_owner && !is_repeated;
        if is_news {
            let earlier = self.rare.answered.iter().take(MAX_ANSWERED - 1).cloned();
            self.rare.answered = [desired].into_iter().chain(earlier).collect();
        }
        let stands = |known: &&Desired| {
            known.run == run && known.version >= version && known.writer != *from
        };
        if let Some(known) = self.desired.as_deref().filter(stands).filter(|_| is_news)
            && known.want.rank() <= want.rank()
            && !known.want.fulfils(want)
            && (want == Want::RetryUndo || !known.want.is_cancel())
        {
            self.write_command(env, run, want);
        }
        // The sender may still take this node for the owner.
        env.send_claims(from, self.claims.get(&env.config.me).filter(|it| !it.phase.is_held()));
        if let Some(desired) = self.desired.as_deref().cloned() {
            env.send(from, Message::Desired { desired });
        }
    }

    /// Tells a node that is about to own a run of its pause or cancellation. Gossip would come only
    /// after further steps.
    pub(crate) fn tell_next_owner(&self, env: &mut Env, to: &SessionId, run: RunId) {
        if let Some(desired) = self.desired_of(run).filter(|it| it.want != Want::Run).cloned() {
            env.send(to, Message::Desired { desired });
        }
    }

    /// The newest command, if it is for this run.
    pub(crate) fn desired_of(&self, run: RunId) -> Option<&Desired> {
        self.desired.as_deref().filter(|desired| desired.run == run)
    }

    pub(super) fn pauses_of(&self, run: RunId) -> RunPauses {
        self.desired_of(run).map(|desired| desired.pauses).unwrap_or_default()
    }

    /// Merges a command: it replaces the known one if it is newer.
    pub(crate) fn learn_desired(&mut self, env: &mut Env, desired: Desired) {
        let name = desired.name.clone();
        let newer = match self.desired.as_deref() {
            Some(known) => desired.replaces(known),
            None => self.is_known() || env.has_room_beside(env.known.remembered),
        };
        if newer {
            // The name's home node publishes the command too, in case the caller's node exits.
            if env.is_home_of(&name) {
                env.push(Action::PublishDesired(desired.clone()));
            }
            self.desired = Some(Box::new(desired));
            self.keep_run(env);
            env.agenda.dirty.insert(name);
        }
    }

    /// Publishes the command from the owner, which may outlive the caller's node and the name's home node.
    pub(crate) fn publish_desired(&mut self, env: &mut Env) {
        if let Some(desired) = self.desired.as_deref() {
            env.push(Action::PublishDesired(desired.clone()));
        }
    }

    /// Writes the run's spec, command and crash record to the disk, for a restart of all nodes (Rule 14).
    pub(crate) fn keep_run(&mut self, env: &mut Env) {
        if !env.config.durable {
            return;
        }
        let desired = self.desired.as_deref().cloned();
        let mine = self.mine();
        let run = match (mine, &desired) {
            (Some(local), _) => local.draft.run,
            (None, Some(desired)) => desired.run,
            (None, None) => return,
        };
        if mine.is_none() && !self.held.contains_key(&run) {
            return;
        }
        let Some(spec) = self.spec_of(run).cloned() else { return };
        let deaths = mine.map(|local| env.deaths_to_store(local)).unwrap_or_default();
        // This empty entry lets the cleanup of checkpoints remove the record too.
        self.held.entry(run).or_default();
        let desired = desired.filter(|desired| desired.run == run);
        env.push(Action::StoreRun { spec, desired, deaths });
    }

    /// Makes the task on this node obey its newest command.
    pub(crate) fn look_desired(&mut self, env: &mut Env) {
        self.take_on_undo(env);
        let Some(desired) = self.desired.as_deref() else { return };
        let Some(local) = &self.local else { return };
        if desired.run != local.draft.run {
            return;
        }
        let want = match self.wanted() {
            want if !want.is_cancel() => want,
            _ if self.obey_cancel(env) => Want::Run,
            _ => return,
        };
        let Some(local) = &self.local else { return };
        let grace = env.config.timing.stop_grace;
        let kept = matches!(local.doing, Doing::Kept(_));
        match want {
            // A task that is recovering its state pauses later: that may be the last copy, and needs replicas.
            Want::Pause if matches!(local.doing, Doing::Running) => {
                self.withdraw_offer(env);
                self.stop_for(env, Why::Pause, grace);
            }
            Want::Run if kept && self.resumes(env) => {
                let lost = local.parking.as_ref().is_some_and(|parking| parking.lost);
                let held_back = local.owes_trial();
                if held_back && !self.may_take(env, &local.spec, self.state_version(local)) {
                    let why = self.why_kept(env, local);
                    self.edit(Local::reopen);
                    return self.park(env, false, &why);
                }
                self.unpark(env);
                if let Some(local) = &mut self.local {
                    match held_back {
                        true => local.draft.reprieve(),
                        false => local.draft.forgive(None),
                    }
                    // After a quarantine, one more crash quarantines the task again.
                    local.set_on_trial(held_back);
                    local.arrival.resumed =
                        Some(if lost { Resumed::WithoutState } else { Resumed::FromState });
                }
            }
            _ => {}
        }
    }

    /// Whether the command to run ends the task's present pause or parking.
    fn resumes(&self, env: &Env) -> bool {
        let Some(local) = &self.local else { return false };
        let ordered =
            || self.desired.as_deref().is_some_and(|desired| desired.version > local.draft.heeded);
        let waits = match *local.phase() {
            Phase::Paused => true,
            // A cancel does not accept the loss of the state, which holds the undos.
            Phase::Parked { .. } if local.draft.lost && self.wanted() == Want::Undo => false,
            // Only a command given after the task was parked ends a quarantine, or accepts the loss of its state.
            Phase::Quarantined | Phase::Parked { until_resumed: true } => ordered(),
            // `resume` lets a build that could not read the state try again, or drop the fields that it does not know.
            // It also lets a suspect skip its isolated retry.
            Phase::Parked { until_resumed: false } => {
                let unread = local.draft.unread.is_some();
                (unread && self.is_resumed(&local.spec, local.draft.heeded))
                    || (self.is_suspect(env) && ordered())
            }
            _ => false,
        };
        waits && local.hand.is_none()
    }

    /// Records the present command's version in the claim, so that any later owner can tell a newer `resume` from it.
    pub(crate) fn heed(&mut self) {
        let known = self.desired.as_deref();
        if let Some(local) = &mut self.local {
            let known = known.filter(|desired| desired.run == local.draft.run);
            local.draft.heeded = known.map_or(0, |desired| desired.version);
        }
    }
}
