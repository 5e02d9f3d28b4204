//! A task's loop stops, or its run ends (Rules 12 and 15).
//!
//! A run's *end* is its terminal claim with its output. It is stored and replicated in `Doing::Ending`, and only then
//! published and reported, in `Doing::Over`. Start at `Task::stop_for` and `Task::end`.
//!
//! `outputs.rs` maintains the end's copies, `retry.rs` continues a failed run, and `cleanup.rs` removes expired
//! records. `retire.rs` replaces the end with a tombstone, which `archiving.rs` keeps, `exchange.rs` sends to new
//! peers, and `restore.rs` turns back into an end.

pub(crate) mod archiving;
mod aside;
pub(crate) mod cleanup;
pub(crate) mod exchange;
pub(crate) mod outputs;
mod records;
pub(crate) mod reminders;
pub(crate) mod retire;
pub(crate) mod retry;
pub(crate) mod thaw;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use self::outputs::End;
use crate::branch::Header;
use crate::claim::{Claim, Phase, Spec, Want};
use crate::ids::{RunId, SessionId};
use crate::io::{Action, CallError, Cause, Notice, Outcome, Stop, Stuck};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::Env;
use crate::machine::copies::{Copies, END};
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::phases::{Last, Still, Subset};
use crate::machine::task::Task;
use crate::message::Message;
use crate::planted::{Bug, planted};
use crate::stored::StoredEnd;
use crate::timeline::FlowRecord;

impl Task {
    /// Tells the task's loop to stop. If no loop runs, acts on `why` at once.
    pub(crate) fn stop_for(&mut self, env: &mut Env, why: Why, grace: Duration) {
        let Some(local) = &mut self.local else { return };
        match &mut local.doing {
            Doing::Running => {
                local.doing = Doing::Stopping(why);
                env.push(Action::Stop { name: self.name.clone(), how: Stop::Boundary { grace } });
            }
            Doing::Stopping(standing) => {
                // Any reason replaces a transfer or a reconciliation. Otherwise the more serious one wins.
                let hurry = matches!(standing, Why::Transfer | Why::Reconcile);
                if hurry || matches!(why, Why::Lost | Why::Cancel) {
                    *standing = why;
                } else if why != Why::Release {
                    return;
                }
                // The loop keeps the earlier of its two deadlines.
                env.push(Action::Stop { name: self.name.clone(), how: Stop::Boundary { grace } });
            }
            Doing::Settling(_)
            | Doing::Finding(_)
            | Doing::Fetching { .. }
            | Doing::Voting(_)
            | Doing::Reconciling(_)
            | Doing::Kept(_) => {
                self.stopped(env, why);
            }
            Doing::Incoming { transferred: false, .. } => self.stopped(env, why),
            Doing::Incoming { .. }
            | Doing::Sealing { .. }
            | Doing::Parting { .. }
            | Doing::Moving { .. }
            | Doing::Ending { .. }
            | Doing::Over { .. } => {}
        }
    }

    pub(crate) fn on_stopped(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        sealed: Option<(Header, Bytes)>,
        lost: Option<Duration>,
    ) {
        let Some(local) = &self.local else { return };
        if !local.is_of_loop(epoch) {
            return;
        }
        let why = match &local.doing {
            Doing::Stopping(why) => why.clone(),
            // The target of the open offer may still take the task.
            _ if local.hand.is_some() => Why::Transfer,
            _ => Why::Release,
        };
        // An unstoppable step was already counted in `on_unstoppable`.
        let lost = lost.filter(|_| !local.steps.unstoppable);
        self.keep_sealed(env, sealed);
        if let (Some(lost), Why::Release | Why::Transfer) = (lost, &why) {
            self.cut_off(env, lost);
        }
        self.stopped(env, why);
    }

    /// Acts on the reason for a stop, once none of the task's code runs here.
    fn stopped(&mut self, env: &mut Env, why: Why) {
        match why {
            Why::Transfer => self.seal(env),
            Why::Release => self.part(env),
            Why::Yield { to } => self.yielded(env, &to),
            Why::Lost => self.lost(env),
            Why::Reconcile => self.gather_branches(env),
            Why::Pause => {
                let Some(local) = &mut self.local else { return };
                local.doing = Doing::Kept(Still::PAUSED);
                // Store the stop, or the next process would blame the task for a crash of this one (Rule 28).
                self.keep_run(env);
                self.publish(env);
                self.publish_desired(env);
                self.replicate_sealed(env);
            }
            Why::Cancel => self.end_or_undo(env),
        }
    }

    pub(crate) fn on_unstoppable(&mut self, env: &mut Env, epoch: Epoch) {
        let Some(local) = &mut self.local else { return };
        // This event comes twice: when a drain gives up on the task, and from the task's loop.
        if local.is_of_loop(epoch) && !local.steps.unstoppable {
            local.steps.unstoppable = true;
            env.tell(Notice::Unstoppable { name: self.name.clone() });
            // Publish this node's status at once, because the process may exit next and peers should know why.
            env.said.due = true;
            if env.drain.is_some()
                && matches!(local.doing, Doing::Stopping(Why::Release | Why::Transfer))
            {
                let lost = env.now.at.since(local.steps.went_on);
                self.cut_off(env, lost);
                self.publish(env);
            }
        }
    }

    pub(crate) fn on_ended(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        outcome: Outcome,
        last: Option<Bytes>,
    ) {
        let Some(local) = &self.local else { return };
        if !local.is_of_loop(epoch) {
            return;
        }
        match &local.doing {
            Doing::Stopping(Why::Lost) => return self.lost(env),
            // Ignore the failure of a yielding copy, because the winner may be past the failed step (Rule 9).
            Doing::Stopping(why @ Why::Yield { .. }) if matches!(outcome, Outcome::Failed(_)) => {
                let why = why.clone();
                return self.stopped(env, why);
            }
            _ => {}
        }
        let (phase, output, note) = match outcome {
            Outcome::Done(output) if local.may_finish_quietly(env, &output) => {
                return self.finish_quietly(env, output);
            }
            Outcome::Done(output) => (Phase::Finished, Some(output), String::new()),
            Outcome::Failed(error) => (Phase::Failed, last, error),
            Outcome::Cancelled => (Phase::Cancelled, None, String::new()),
        };
        // Each build is to try the args again after a retry.
        self.edit(|local| drop(local.draft.unread.take_if(|unread| unread.only_args)));
        self.end(env, phase, output, note);
    }

    pub(crate) fn on_stuck(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        sealed: Option<(Header, Bytes)>,
        why: Stuck,
    ) {
        if !self.local.as_deref().is_some_and(|local| local.is_of_loop(epoch)) {
            return;
        }
        self.keep_sealed(env, sealed);
        let Some(local) = &self.local else { return };
        // These reasons only need the loop to stop, so there is nothing to park.
        if let Doing::Stopping(told @ (Why::Lost | Why::Yield { .. } | Why::Cancel)) = &local.doing
        {
            let told = told.clone();
            return self.stopped(env, told);
        }
        let (until_resumed, why) = match why {
            // Another build may read the run, which then continues there without a `resume`.
            Stuck::Unreadable(why) => (false, self.note_unread(env, why, false)),
            Stuck::UnreadableArgs(why) => (false, self.note_unread(env, why, true)),
            Stuck::Unkeepable(why) => (true, why),
            Stuck::Quarantined(why) => {
                self.withdraw_offer(env);
                return self.quarantine_for_store(env, why);
            }
        };
        self.withdraw_offer(env);
        self.park(env, until_resumed, &why);
        self.replicate_sealed(env);
    }

    /// Replicates the final checkpoint of a paused or parked task, because no further commit will carry that work.
    fn replicate_sealed(&mut self, env: &mut Env) {
        let targets = self.replica_targets(env);
        let local = self.local.as_deref().filter(|local| matches!(local.doing, Doing::Kept(_)));
        let sealed =
            local.and_then(|local| local.latest.as_deref().cloned().zip(local.bytes.clone()));
        if let Some((header, state)) = sealed {
            self.replicate_now(env, targets, &header, &state);
        }
    }

    /// Stores the final checkpoint of a stopped loop as the task's newest state.
    fn keep_sealed(&mut self, env: &mut Env, sealed: Option<(Header, Bytes)>) {
        if let Some((header, state)) = sealed.filter(|_| !planted(Bug::Unsealed))
            && let Some(local) = &mut self.local
        {
            let spec = local.spec.clone();
            // Build the record now, because a paused flow can be cancelled when its state is no longer in memory.
            local.record = FlowRecord::at(&header, Some(&state)).map(Box::new);
            local.latest = Some(header.clone().into());
            local.bytes = Some(state.clone());
            self.keep(env, &spec, header, state, None);
        }
    }

    /// Ends this node's run. The end is stored and replicated first, and only then published and reported.
    pub(crate) fn end(&mut self, env: &mut Env, phase: Phase, output: Option<Bytes>, note: String) {
        if phase == Phase::Failed {
            self.outrank_offers(env);
        }
        self.withdraw_offer(env);
        // Outrank a duplicate run, which would repeat the work. A failure does not, as the other may succeed (Rule 9).
        if phase != Phase::Failed {
            self.outlive(env, true);
        }
        let (targets, record) = (self.replica_targets(env), self.take_record(env, &phase));
        let Some(local) = &mut self.local else { return };
        let mut waiting: BTreeSet<SessionId> =
            local.replicas.copies.to.iter().filter(|s| !env.members.is_gone(s)).cloned().collect();
        if waiting.is_empty() {
            waiting.extend(targets);
        }
        local.draft.failed.take_if(|failed| failed.backoff.is_some());
        let mut claim = local.draft.clone().with_phase(phase);
        let Some(phase) = local.doing.same_phase() else { return };
        claim.note = limits::clipped(note, Claim::MAX_NOTE);
        let copies = Copies::new(waiting.iter().cloned(), END, env.now.at);
        local.doing = Doing::Ending { phase, output, copies, widened: false };
        local.draft.note.clone_from(&claim.note);
        let run = claim.run;
        self.set_end(env, End { record, ..End::new(claim, env.now.at, false) });
        self.forget_runs(env, run);
        self.store_own_end(env);
        self.ask_to_keep_end(env, waiting);
    }

    /// Whether the run has ended here, and the end is not published yet.
    pub(crate) fn is_ending(&self) -> bool {
        self.local.as_deref().is_some_and(|local| matches!(local.doing, Doing::Ending { .. }))
    }

    /// Publishes the end once it is stored and replicated, or once the wait has timed out with at least one copy.
    pub(crate) fn look_ending(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Doing::Ending { copies, widened, .. } = &local.doing else { return };
        let stored = self.end.as_deref().is_some_and(|end| end.stored);
        let until = copies.sent + env.config.timing.convergence();
        let is_dispensable = |to: &SessionId| {
            env.unresponsive.contains(to) && self.spread(env).covers(copies.holders(END), to)
        };
        if !(stored && copies.silent().all(is_dispensable)) && env.now.at < until {
            return env.alarm(&self.name, until);
        }
        let (copies, widened) = (copies.clone(), *widened);
        if copies.holders(END).next().is_none() {
            if !widened && self.widen_end(env) {
                return;
            }
            // Without any copy, a crash would lose an end that was already reported (Rule 12).
            if !stored {
                return self.store_end_again(env);
            }
        }
        let Some(local) = &mut self.local else { return };
        let Some(End { claim: end, .. }) = self.end.as_deref() else { return };
        let Some(last) = Last::of(&end.phase) else { return };
        local.draft.note.clone_from(&end.note);
        local.draft.replicas = copies.holders(END).map(|session| session.node.clone()).collect();
        local.doing = Doing::over(last);
        let (phase, run) = (end.phase.clone(), local.draft.run);
        self.publish(env);
        self.answer_for_end(env, copies);
        self.answer_callers(env, Ok(run));
        env.tell(Notice::Ended { name: self.name.clone(), phase });
        let retention = self.retention(env);
        env.alarm_in(&self.name, retention);
    }

    /// Writes the task's end and its time to the checkpoint store.
    pub(crate) fn store_end(
        &mut self,
        env: &mut Env,
        spec: Spec,
        output: Option<Bytes>,
        from: Option<SessionId>,
    ) {
        let Some(end) = self.end.as_deref_mut() else { return };
        end.stored = false;
        let at = env.now.unix().saturating_sub(env.now.at.since(end.at).as_secs());
        let end = StoredEnd { claim: end.claim.clone(), at, record: end.record.clone() };
        env.push(Action::StoreEnd { end, spec, output, from });
    }

    /// Writes the end of this node's own run to the checkpoint store.
    fn store_own_end(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if let Doing::Ending { output, .. } = &local.doing {
            self.store_end(env, local.spec.clone(), output.clone(), None);
        }
    }

    /// Sends the end of this node's own run to the peers that should keep it.
    fn ask_to_keep_end(&mut self, env: &mut Env, ask: impl IntoIterator<Item = SessionId>) {
        let (Some(local), Some(end)) = (self.local.as_deref_mut(), self.end.as_deref()) else {
            return;
        };
        let Doing::Ending { output, copies, .. } = &mut local.doing else { return };
        copies.expect(END, env.now.at);
        for to in ask {
            env.send_end(&to, end, &local.spec, output.as_ref(), Duration::ZERO);
        }
        env.alarm_in(&self.name, env.config.timing.convergence());
    }

    /// Retries an end that neither the checkpoint store nor any peer has taken.
    fn store_end_again(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Doing::Ending { copies, .. } = &mut local.doing else { return };
        // Include the peers that have joined since the last attempt.
        let ask: BTreeSet<SessionId> =
            copies.to.iter().chain(env.members.live()).cloned().collect();
        copies.to = ask.iter().cloned().collect();
        self.store_own_end(env);
        self.ask_to_keep_end(env, ask);
    }

    /// Sends the end to all other live peers, because no replica has taken it. Returns false if there are none.
    fn widen_end(&mut self, env: &mut Env) -> bool {
        let Some(local) = &mut self.local else { return false };
        let Doing::Ending { copies, widened, .. } = &mut local.doing else { return false };
        *widened = true;
        let others: Vec<_> =
            env.members.live().filter(|s| !copies.to.contains(s)).cloned().collect();
        if others.is_empty() {
            return false;
        }
        copies.to = env.members.live().cloned().collect();
        self.ask_to_keep_end(env, others);
        true
    }

    pub(crate) fn on_stored_end(
        &mut self,
        env: &mut Env,
        run: RunId,
        from: Option<SessionId>,
        error: Option<String>,
    ) {
        if let Some(why) = &error {
            let text = format!("the result of {} could not be stored: {why}", self.name);
            env.tell(Notice::Unstored { text, elsewhere: false });
        } else if let Some(end) = self.end.as_deref_mut().filter(|end| end.claim.run == run) {
            end.stored = true;
        }
        if self.is_ending() {
            env.agenda.dirty.insert(self.name.clone());
        }
        if let Some(from) = from.filter(|_| error.is_none()) {
            env.send(&from, Message::EndedReply { name: self.name.clone(), run });
        }
    }

    pub(crate) fn on_ended_reply(&mut self, env: &mut Env, from: &SessionId, run: RunId) {
        let ending = |local: &&mut Local| {
            matches!(local.doing, Doing::Ending { .. }) && local.draft.run == run
        };
        let Some(local) = self.local.as_deref_mut().filter(ending) else {
            return self.copied(env, from, run);
        };
        if let Doing::Ending { copies, widened, .. } = &mut local.doing
            && copies.silent().any(|silent| silent == from)
        {
            copies.acknowledge(from, END);
            // Once peers other than the replicas were asked, one acknowledgement is enough.
            if *widened {
                copies.to.clear();
            }
            env.agenda.dirty.insert(self.name.clone());
        }
    }

    /// Stores an end that a peer has sent to this replica, and acknowledges it.
    pub(crate) fn on_ended_elsewhere(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: Claim,
        spec: Spec,
        (output, record): (Option<Bytes>, Option<Bytes>),
        age: Duration,
    ) {
        if !claim.phase.is_terminal() || spec.name != claim.name || spec.run != claim.run {
            return;
        }
        let name = claim.name.clone();
        if self.tombstone_over(env, &claim).is_some() {
            return env.send(from, Message::EndedReply { name, run: claim.run });
        }
        // Do not answer a failure that a live claim overrides. Its sender learns of that claim by gossip.
        if !self.admits(env) || self.is_revoked(env, &claim) || self.is_contested(env, &claim) {
            return;
        }
        self.claims.raise(claim.epoch);
        self.learn(env, spec.clone());
        let known = self.kept_end(env, &claim).is_some_and(|end| !claim.beats(end));
        let is_bare = self.end.as_deref().is_some_and(|end| end.bare);
        let lacks = |end: &End| end.record.is_none() && !end.claim.expired;
        let lacks_record = self.end.as_deref().is_some_and(|end| {
            lacks(end) && end.claim.run == claim.run && end.claim.phase == claim.phase
        });
        let record = record.filter(|_| !claim.expired);
        let held = known && !(output.is_some() && is_bare) && !(record.is_some() && lacks_record);
        if output.is_some() || claim.phase != Phase::Finished {
            // The sender has a complete copy.
            self.copied(env, from, claim.run);
        }
        if held && self.end.as_deref().is_some_and(|end| !end.stored) {
            // The acknowledgement follows the write.
            return self.store_end(env, spec, output, Some(from.clone()));
        }
        if held {
            return env.send(from, Message::EndedReply { name, run: claim.run });
        }
        // This node may already have the output, from another publisher of the same end.
        let of = |end: &Claim| (end.run, end.epoch, end.phase.clone());
        let here = |end: &End| !end.bare && of(&end.claim) == of(&claim);
        let here = self.end.as_deref().is_some_and(here);
        let bare = output.is_none() && claim.phase == Phase::Finished && !here;
        let run = claim.run;
        match self.end.as_deref_mut().filter(|_| known) {
            // The end was known, and only its output or its flow record was missing.
            Some(end) => (end.bare, end.record) = (bare, end.record.take().or(record)),
            None => {
                self.set_end(env, End { record, ..End::new(claim, env.now.at.back(age), bare) });
            }
        }
        self.forget_runs(env, run);
        let retention = self.retention(env);
        env.alarm_in(&name, retention);
        self.store_end(env, spec, output, Some(from.clone()));
        env.agenda.dirty.insert(name);
    }

    /// Whether the task's result is still within its retention.
    pub(crate) fn is_retained(&self, env: &Env) -> bool {
        // A node without a copy of the end does not know its age, and relies on the claim's `expired` flag.
        let ended = self.claims.ended();
        // Ignore this node's copy if it is the end of another run.
        let same = |end: &Claim| ended.is_none_or(|known| known.run == end.run);
        let kept = self.end.as_deref().filter(|end| same(&end.claim));
        let retention = self.retention(env);
        !ended.is_some_and(|end| end.expired)
            && kept.is_none_or(|end| env.now.at.since(end.at) < retention)
    }

    /// Gives up this node's run, because another run of the name has won, or this run has ended elsewhere.
    pub(crate) fn lost(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (run, reborn) = (local.draft.run, local.arrival.cause == Cause::Boot);
        self.close(env, Last::SUPERSEDED);
        self.answer_callers(env, Err(CallError::Superseded));
        let ended = self.claims.iter().any(|c| c.run == run && c.phase.is_terminal());
        if ended && reborn {
            env.tell(Notice::Reborn { name: self.name.clone() });
        } else {
            env.tell(Notice::Ended { name: self.name.clone(), phase: Phase::Superseded });
        }
    }

    /// The command for this node's run, or the newest command if this node has no run. Defaults to `Want::Run`.
    pub(crate) fn wanted(&self) -> Want {
        let run = self.local.as_deref().map(|local| local.draft.run);
        self.desired
            .as_deref()
            .filter(|desired| run.is_none_or(|run| run == desired.run))
            .map_or(Want::Run, |desired| desired.want)
    }
}
