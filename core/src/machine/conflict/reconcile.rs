//! The winner of a conflict merges the task's branches into one state (Rule 22).
//!
//! `Task::look_branches` stops the task at the end of a step, once the other branches' writers have stopped. The winner
//! loads all branches, and the task's `reconcile` hook chooses the state. `Task::go_on_from` saves that state as a
//! checkpoint that descends from all branches, and restarts the loop under a higher epoch.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::branch::{Header, Position};
use crate::claim::{Claim, Desired};
use crate::ids::{RunId, SessionId};
use crate::io::{self, Action, Notice};
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::begin::recover::transfer_time;
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::phases::Still;
use crate::machine::run::keep::writing;
use crate::machine::task::Task;
use crate::reconcile::{Choice, Side, lineage_of, reconcile};
use crate::time::Time;

/// The progress of a reconciliation, during which the task is stopped.
#[derive(Clone, Debug)]
pub(crate) struct Reconciling {
    pub phase: Still,
    /// The checkpoints to merge: first the winner's own, if it has one, and then the other branches.
    wanted: Vec<Header>,
    loaded: Vec<(Header, Bytes)>,
    /// When to stop waiting for the store or for the hook, and apply the default choice.
    until: Time,
    asked: bool,
}

impl Reconciling {
    /// The branches that have been loaded, in the order of `wanted`.
    fn branches(&self) -> Vec<(Header, Bytes)> {
        let loaded = |header: &Header| self.loaded.iter().find(|(of, _)| of == header).cloned();
        self.wanted.iter().filter_map(loaded).collect()
    }
}

impl Task {
    /// Stops the task for a reconciliation if this node has other branches whose writers have all stopped. Also stops
    /// it if the run must be renumbered above a dead node's duplicate.
    pub(crate) fn look_branches(&mut self, env: &mut Env) {
        let Some(from) = self.rare.forked else { return };
        let local = self.mine();
        let Some(local) = local else {
            self.rare.forked = None;
            self.rare.reconciled = None;
            return;
        };
        let busy = local.hand.is_some() || !local.rivals.is_empty() || env.drain.is_some();
        let paused = matches!(local.doing, Doing::Kept(_)) && local.outlives.is_some();
        if !(matches!(local.doing, Doing::Running) || paused) || busy {
            return;
        }
        if env.now.at < from {
            return env.alarm(&self.name, from);
        }
        let outlives = local.outlives.is_some_and(|due| due <= env.now.at);
        let mut strays = self.strays();
        let unread = strays.extract_if(.., |h| !env.reads(&h.kind, h.state_version));
        let unread =
            unread.filter(|stray| !self.goes_on(env, stray)).map(|stray| stray.state_version);
        let unread = unread.max();
        // Two more epochs are needed: one to write the result, and one to resume.
        let next = self.next_epoch(env);
        let has_epochs = next > local.draft.epoch && next.next() > next;
        if let Some(version) = unread.filter(|_| has_epochs) {
            let later = env.now.at + env.config.timing.silence_floor;
            self.rare.forked = Some(later);
            if self.offer_to_reader(env, version) {
                return;
            }
            env.alarm(&self.name, later);
        } else if strays.is_empty() || !has_epochs {
            self.rare.forked = None;
        }
        let whole =
            !paused && !strays.is_empty() && !strays.iter().any(|stray| self.goes_on(env, stray));
        if has_epochs && (outlives || whole) {
            let grace = env.config.timing.stop_grace;
            self.stop_for(env, Why::Reconcile, grace);
        }
    }

    /// Offers the task to a node that can read both a branch of `version`, which this build cannot, and the current
    /// state. Returns false if there is no such node.
    fn offer_to_reader(&mut self, env: &mut Env, version: u32) -> bool {
        let Some(local) = &self.local else { return false };
        let (spec, mine) = (local.spec.clone(), self.state_version(local));
        let mut tried = BTreeSet::from([env.config.me.clone()]);
        let able = self.candidates(env, &spec, Some(version), &tried);
        let unable = able.iter().filter(|candidate| !candidate.can_run(&spec, mine));
        let unable: Vec<SessionId> = unable.map(|candidate| candidate.session.clone()).collect();
        tried.extend(unable);
        let Some(to) = self.choose(env, &spec, Some(version), &tried) else { return false };
        tried.insert(to.clone());
        self.offer_to(env, to, tried)
    }

    /// Schedules a reconciliation if the task runs here, and this node has a checkpoint from another branch.
    pub(crate) fn note_branches(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|local| {
            matches!(local.doing, Doing::Running | Doing::Stopping(_) | Doing::Reconciling(_))
        }) else {
            return;
        };
        if self.besides(local).next().is_some() {
            self.rare.forked.get_or_insert(env.now.at);
        }
    }

    /// The local checkpoints of the run that are not part of the running copy's own history.
    fn besides<'a>(&'a self, local: &'a Local) -> impl Iterator<Item = &'a Header> {
        let held = self.held.get(&local.draft.run);
        let is_mine = |h: &&Header| {
            local.latest.as_deref().is_some_and(|mine| {
                // A lineage lists only recent ancestors. A checkpoint too old to be listed counts as one, unless it has
                // more steps.
                let behind = mine.position.seq >= h.position.seq;
                mine.descends_from(h) || behind && mine.contains(&h.point())
            })
        };
        held.into_iter().flat_map(|branches| branches.iter()).filter(move |h| !is_mine(h))
    }

    /// The newest checkpoint of each branch other than the running copy's own.
    pub(crate) fn strays(&self) -> Vec<Header> {
        let Some(local) = &self.local else { return Vec::new() };
        let all: Vec<&Header> = self.besides(local).collect();
        let newest = |h: &Header| !all.iter().any(|other| *other != h && other.descends_from(h));
        all.iter().filter(|h| newest(h)).map(|h| (*h).clone()).collect()
    }

    /// Whether a branch's writer still holds the task, and so may extend the branch.
    fn goes_on(&self, env: &Env, stray: &Header) -> bool {
        self.claims.get(&stray.writer).is_some_and(|claim| {
            let other = claim.session != env.config.me && claim.run == stray.run;
            other && claim.phase.is_held() && !env.is_void(claim)
        })
    }

    /// Called when the task has stopped for a reconciliation. Loads the states of all readable branches.
    pub(crate) fn gather_branches(&mut self, env: &mut Env) {
        let mut strays = self.strays();
        strays.retain(|stray| env.reads(&stray.kind, stray.state_version));
        let Some(local) = &mut self.local else { return };
        let Some(phase) = local.doing.same_phase() else { return };
        let wanted: Vec<Header> =
            local.latest.as_deref().cloned().into_iter().chain(strays).collect();
        let longest = wanted.iter().map(|header| header.len).max().unwrap_or_default();
        let until = env.now.at + transfer_time(longest);
        // Use the final checkpoint from memory, because the store may have refused to write it.
        let loaded: Vec<(Header, Bytes)> =
            local.latest.as_deref().cloned().zip(local.bytes.take()).into_iter().collect();
        let missing = wanted.iter().filter(|header| loaded.iter().all(|(of, _)| of != *header));
        let missing: Vec<Header> = missing.cloned().collect();
        local.doing =
            Doing::Reconciling(Reconciling { phase, wanted, loaded, until, asked: false });
        env.alarm(&self.name, until);
        for header in missing {
            env.push(Action::Load { header });
        }
        self.ask_code(env);
    }

    /// Records a loaded branch. A branch that could not be loaded is left out.
    pub(crate) fn branch_loaded(&mut self, env: &mut Env, header: &Header, state: Option<&Bytes>) {
        let Some(local) = &mut self.local else { return };
        let Doing::Reconciling(reconciling) = &mut local.doing else { return };
        if !reconciling.wanted.contains(header) || reconciling.asked {
            return;
        }
        match state {
            Some(state) => reconciling.loaded.push((header.clone(), state.clone())),
            None => reconciling.wanted.retain(|wanted| wanted != header),
        }
        self.ask_code(env);
    }

    /// Calls the task's `reconcile` hook, once all branches are loaded.
    fn ask_code(&mut self, env: &mut Env) {
        let until = env.now.at + env.config.timing.stop_grace;
        let Some(local) = &mut self.local else { return };
        let Doing::Reconciling(reconciling) = &mut local.doing else { return };
        let branches = reconciling.branches();
        if reconciling.asked || branches.len() < reconciling.wanted.len() {
            return;
        }
        (reconciling.asked, reconciling.until) = (true, until);
        let (spec, epoch) = (local.spec.clone(), local.draft.epoch);
        env.alarm(&self.name, until);
        env.push(Action::Reconcile { spec, epoch, branches });
    }

    pub(crate) fn look_reconciling(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Doing::Reconciling(reconciling) = &local.doing else { return };
        if env.now.at < reconciling.until {
            return env.alarm(&self.name, reconciling.until);
        }
        // A store that does not answer, or a hook that does not return, must not stall the task.
        let chosen = reconcile(reconciling.branches(), |_, _| Choice::MoreProgress);
        self.go_on_from(env, chosen);
    }

    /// Resumes from the hook's choice, or from the default choice if the hook gave no valid one.
    pub(crate) fn on_reconciled(&mut self, env: &mut Env, epoch: Epoch, chosen: Option<Side>) {
        let Some(local) = self.local.as_deref().filter(|local| local.draft.epoch == epoch) else {
            return;
        };
        let Doing::Reconciling(reconciling) = &local.doing else { return };
        let of_these = |side: &Side| reconciling.wanted.contains(&side.header);
        let default = || reconcile(reconciling.branches(), |_, _| Choice::MoreProgress);
        let chosen = chosen.filter(of_these).or_else(default);
        self.go_on_from(env, chosen);
    }

    /// Writes the chosen state as a checkpoint that descends from all branches, and restarts the loop from it.
    fn go_on_from(&mut self, env: &mut Env, chosen: Option<Side>) {
        let Some(local) = &self.local else { return };
        let Doing::Reconciling(reconciling) = &local.doing else { return };
        let branches: Vec<Header> =
            reconciling.branches().into_iter().map(|(header, _)| header).collect();
        let outlives = local.outlives.is_some_and(|due| due <= env.now.at);
        let latest = local.latest.as_deref().cloned();
        // If its own state could not be loaded, the winner recovers that state like a taker, and reconciles later.
        let own = latest.as_ref().is_none_or(|own| branches.contains(own));
        let (Some(chosen), true) = (chosen, own) else {
            match latest {
                Some(latest) => {
                    self.edit(|local| local.renew_prior(&latest));
                    // The recovered state may have a lower epoch, and no epoch may start twice.
                    self.remint(env);
                    if self.holds(&latest) {
                        self.fetch(env, latest);
                    } else {
                        self.recover(env);
                    }
                }
                None => {
                    if outlives {
                        self.outlive(env, false);
                    }
                    self.remint(env);
                    self.start(env, io::Origin::Initial);
                }
            }
            let later = env.now.at + env.config.timing.silence_floor;
            self.rare.forked = Some(later);
            return;
        };
        if outlives {
            self.outlive(env, false);
        }
        // From here on, the task's fencing token outranks those of all branches.
        self.remint(env);
        let Some(local) = &mut self.local else { return };
        let (spec, state) = (local.spec.clone(), chosen.state);
        let header = Header {
            position: Position { epoch: local.draft.epoch, seq: chosen.seq },
            writer: env.config.me.clone(),
            lineage: lineage_of(&branches),
            state_version: chosen.version,
            revision: env.config.record.revision.clone(),
            // A wait counts from this time.
            wall_ms: chosen.header.wait.map_or(env.now.wall_ms, |_| chosen.header.wall_ms),
            len: state.len() as u64,
            hash: Header::hash_of(&state),
            progress: chosen.progress,
            run: spec.run,
            ..chosen.header
        };
        let me = &env.config.me;
        let others = branches.iter().map(|branch| &branch.writer).filter(|writer| *writer != me);
        let losers: BTreeSet<SessionId> = others.cloned().collect();
        self.keep(env, &spec, header.clone(), state.clone(), None);
        let of = branches.len();
        self.forget_taken_in(&header, branches);
        let from = io::Origin::Checkpoint { header: header.clone(), state: state.clone() };
        self.start(env, from);
        // Retry the unreadable branches later, so that the task makes progress meanwhile.
        let later = env.now.at + env.config.timing.silence_floor;
        self.rare.forked = (!self.strays().is_empty()).then_some(later);
        self.rare.reconciled = Some(losers);
        if of > 1 {
            env.tell(Notice::Reconciled {
                name: self.name.clone(),
                branches: of,
                seq: header.position.seq,
            });
        }
        let targets = self.replica_targets(env);
        self.replicate_now(env, targets, &header, &state);
    }

    /// Raises this run's number above a duplicate whose node has died, so that the surviving copy wins on every node
    /// (Rule 8). Such duplicates arise when both sides of a partition start the same job. If this run has `ended`, it
    /// is enough that the other node has not proved to be alive.
    pub(crate) fn outlive(&mut self, env: &mut Env, ended: bool) {
        let Some(mine) = self.local.as_deref().map(Local::claim) else { return };
        let higher = |c: &&Claim| c.run > mine.run && c.has_won() && c.session != mine.session;
        let dead: Vec<bool> = (self.claims.iter().filter(higher))
            .map(|other| {
                let unproven = ended && mine.is_same_job(other) && other.phase.is_held();
                unproven || env.is_outlived_by(other, &mine)
            })
            .collect();
        if dead.is_empty() || dead.contains(&false) {
            return;
        }
        let run = RunId { number: mine.run.number.saturating_add(1), ..mine.run };
        let Some(local) = &mut self.local else { return };
        (local.spec.run, local.draft.run, local.outlives) = (run, run, None);
        let spec = local.spec.clone();
        self.set_spec(spec.clone());
        env.push(Action::PublishSpec(spec));
        // A command for either duplicate was meant for the name, so it applies to the renumbered run.
        let wanted = self.desired.as_deref().filter(|wanted| wanted.run.number == mine.run.number);
        if let Some(wanted) = wanted.cloned() {
            let version = wanted.version.saturating_add(1);
            let desired = Desired { run, version, writer: mine.session, ..wanted };
            env.push(Action::PublishDesired(desired.clone()));
            self.learn_desired(env, desired);
        }
        env.tell(Notice::Warning(format!(
            "{} was started on both sides of a network partition, and the other node is gone: \
             this copy continues",
            self.name
        )));
    }

    /// Drops the merged branches that the result's lineage is too short to list, or they would be reconciled again. The
    /// store deletes them once it has the result.
    fn forget_taken_in(&mut self, merged: &Header, branches: Vec<Header>) {
        let held = self.held.get_mut(&merged.run);
        let (Some(held), Some(before)) = (held, self.rare.writing.get_mut(&writing(merged))) else {
            return;
        };
        let left_out = |b: &Header| b.run == merged.run && !merged.descends_from(b);
        for branch in branches.into_iter().filter(left_out) {
            held.drop_exact(&branch);
            before.push(branch);
        }
    }

    /// Tells the losers that they may drop their branches, because a replica has the reconciled checkpoint.
    pub(crate) fn tell_reconciled(&mut self, env: &mut Env, header: &Header) {
        let losers = self.rare.reconciled.take().unwrap_or_default();
        // A loser that is a replica needs no notice, because the new checkpoint replaces its branch.
        let replicas = self.local.as_deref().map(|local| local.replicas.copies.to.clone());
        let replicas = replicas.unwrap_or_default();
        let others = losers.into_iter().filter(|loser| !replicas.contains(loser)).collect();
        self.tell_obsolete(env, others, header);
    }
}
