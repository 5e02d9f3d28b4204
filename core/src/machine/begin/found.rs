//! Loads the runs that a starting node finds on its disk, and decides which node claims each (Rule 14).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::branch::{Ancestor, Branches, Header, Position, higher_floor};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{NodeId, RunId, SessionId};
use crate::interface::{Action, Cause};
use crate::limits;
use crate::machine::end::outputs::End;
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::placement;
use crate::planted::{Bug, planted};
use crate::record::{CheckState, NodeState, Versions};
use crate::stored::{StoredEnd, StoredRun};
use crate::time::Time;

/// A run that was found on a disk, and that no node has claimed yet.
#[derive(Clone, Debug)]
pub(crate) struct FoundRun {
    pub spec: Spec,
    /// The best checkpoint that this node's disk had at the start.
    pub best_position: Option<Position>,
    /// When to next ask the run's owner whether its state contains the checkpoint at `best_position`.
    pub next_compare_at: Time,
    /// The run must resume from this checkpoint or a descendant: older ones may lack confirmed work (Rule 20).
    pub floor: Option<Ancestor>,
    location: FoundAt,
    /// The peers that have found a run of the name on their disks: that run, and its best checkpoint there.
    finders: BTreeMap<SessionId, (RunId, Option<Position>)>,
}

#[derive(Clone, Copy, Debug)]
enum FoundAt {
    /// On this node's disk. `damaged` means that the run has checkpoints, but none is readable.
    Here { damaged: bool },
    /// Only on the disk of a peer, which reported the run at this time.
    Elsewhere(Time),
}

impl FoundRun {
    const fn is_here(&self) -> bool {
        matches!(self.location, FoundAt::Here { .. })
    }

    pub(super) const fn is_damaged(&self) -> bool {
        matches!(self.location, FoundAt::Here { damaged: true })
    }

    /// The nodes that have reported a checkpoint of `run`.
    pub(super) fn holders(&self, run: RunId) -> Vec<NodeId> {
        let have = self.finders.iter().filter(|(_, (of, best))| *of == run && best.is_some());
        have.map(|(session, _)| session.node.clone()).take(limits::PER_NAME).collect()
    }
}

impl Task {
    pub(super) fn load_stored_run(&mut self, env: &mut Env, stored: StoredRun) {
        let run = stored.spec.run;
        if env.is_archived(&stored) {
            return self.discard_run(env, run);
        }
        // A checkpoint with a higher epoch shows that the run continued, which revokes the failure (Rule 9).
        let is_revoked = |claim: &Claim| {
            let above = |header: &Header| header.position.epoch > claim.epoch;
            claim.phase == Phase::Failed && stored.checkpoints.iter().any(above)
        };
        let end = stored.end.filter(|(end, _)| !is_revoked(&end.claim));
        let end = end.filter(|_| !planted(Bug::EndForgotten));
        let damaged = stored.has_damaged && stored.checkpoints.is_empty();
        for header in stored.checkpoints {
            // Count the build that wrote this version as a recent reader, because a rollback may bring that build back.
            let read = Versions { oldest: 0, newest: header.state_version };
            env.versions.readers.observe(env.now.at, &header.kind, read);
            self.claims.raise_epoch(header.position.epoch);
            self.branches.entry(header.run).or_default().admit(header);
        }
        self.note_pins(env, run);
        if let Some(desired) = stored.desired
            && self.command.as_deref().is_none_or(|known| desired.replaces(known))
        {
            self.publish_command(env, desired.clone());
            self.command = Some(Box::new(desired));
        }
        if let Some((StoredEnd { claim, at_unix_secs: at, record }, output)) = end {
            self.claims.raise_epoch(claim.epoch);
            if self.end.as_deref().is_none_or(|known| claim.outranks(&known.claim)) {
                // If the clock was set back, the end record seems younger than it is, and is merely kept longer.
                let age = Duration::from_secs(env.now.unix_secs().saturating_sub(at));
                let bare = claim.phase == Phase::Finished && !output;
                let end = End {
                    is_stored: true,
                    flow_record: record,
                    ..End::new(claim, env.now.at.back(age), bare)
                };
                self.set_end(env, end);
                env.scheduler.dirty.insert(self.name.clone());
            } else {
                env.push(Action::DiscardStates {
                    name: self.name.clone(),
                    run,
                    headers: Vec::new(),
                });
            }
        } else {
            self.branches.entry(run).or_default();
            self.note_found_run(env, &stored.spec, FoundAt::Here { damaged });
        }
        if self.spec.as_ref().is_none_or(|known| run > known.run) {
            self.spec = Some(stored.spec);
        }
    }

    /// Announces the found run to lookups, unless that run or a later one has ended. Call after loading the whole disk.
    pub(super) fn report_found_run(&mut self, env: &mut Env) {
        let Some(run) = self.found_run() else { return };
        if self.end.as_deref().is_some_and(|end| end.claim.run >= run) {
            return self.drop_found_run(env);
        }
        let best = self.branches.get(&run).and_then(Branches::best).cloned();
        if let Some(found) = &mut self.found_on_disk {
            found.best_position = best.as_ref().map(|header| header.position);
        }
        // After a planned stop the disk is current. So is the disk of a node that ran alone, and had no replicas.
        if env.config.last_stop.is_planned || env.boot.missing_nodes().next().is_none() {
            self.raise_found_floor(env, best.as_slice());
        }
        env.push(Action::FoundOnDisk { name: self.name.clone(), run, best });
    }

    /// Raises `FoundRun::floor`, so that the run resumes only from the newest readable of `headers`, or a descendant.
    pub(super) fn raise_found_floor(&mut self, env: &Env, headers: &[Header]) {
        let needs_disks = self.was_found_without_store(env);
        let Some(found) = self.found_on_disk.as_deref_mut().filter(|_| needs_disks) else { return };
        // After a rollback, `resume` may go back to a version that this build reads (Rule 31).
        let counts =
            |it: &&Header| it.run == found.spec.run && env.can_read(&it.kind, it.state_version);
        let points = headers.iter().filter(counts).map(|it| Some(it.as_ancestor()));
        found.floor = points.fold(found.floor.take(), higher_floor);
    }

    /// Records a run that a peer has on its disk, so that this node claims the run if the peer does not.
    pub(super) fn adopt_found_run(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        spec: Spec,
        best: Option<Position>,
    ) {
        if self.note_found_run(env, &spec, FoundAt::Elsewhere(env.now.at)) {
            env.push(Action::FoundOnDisk { name: self.name.clone(), run: spec.run, best: None });
        }
        if let Some(found) = &mut self.found_on_disk {
            found.finders.insert(from.clone(), (spec.run, best));
        }
        self.learn_spec(env, spec);
    }

    /// Handles a run that a peer has found on its disk. The two compete only if this node has a found run too.
    pub(crate) fn on_peer_found_run(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        best: Option<Position>,
    ) {
        self.restore_end_of_run(env, run);
        // The peer may not be one of the name's witnesses, and must still be asked before a new run starts.
        if !self.is_in_use() && env.has_name_capacity(env.known.record_count) {
            self.rare.askers.insert(from.clone());
        }
        // Evaluating the task publishes its end or current owner, so that the peer does not restart its stale copy.
        env.scheduler.dirty.insert(self.name.clone());
        if let Some(found) = self.found_on_disk.as_mut().filter(|_| env.members.get(from).is_some())
        {
            found.finders.insert(from.clone(), (run, best));
            // Ask for the peer's newer checkpoints now, because it may crash before it claims the run.
            if !env.config.last_stop.successors.is_empty()
                && run == found.spec.run
                && best > found.best_position
            {
                env.send(from, Message::FindState { name: self.name.clone(), run });
            }
        }
    }

    /// Records a run that was found on a disk, unless it or a later run is recorded already. Returns whether it did.
    fn note_found_run(&mut self, env: &mut Env, spec: &Spec, location: FoundAt) -> bool {
        if self.found_run() >= Some(spec.run) {
            return false;
        }
        let finders = self.found_on_disk.take().map(|older| older.finders).unwrap_or_default();
        let (spec, compare_at) = (spec.clone(), Time::ZERO);
        self.found_on_disk = Some(Box::new(FoundRun {
            spec,
            best_position: None,
            next_compare_at: compare_at,
            floor: None,
            location,
            finders,
        }));
        env.scheduler.found_on_disk.insert(self.name.clone());
        true
    }

    pub(crate) fn drop_found_run(&mut self, env: &mut Env) {
        self.found_on_disk = None;
        env.scheduler.found_on_disk.remove(&self.name);
    }

    /// Claims a found run once it is this node's turn. `since` is the time at which this node came up.
    pub(super) fn claim_found_run(&mut self, env: &mut Env, since: Time) {
        let Some(found) = self.found_on_disk.as_deref() else { return };
        if self.is_taken_or_ended(&found.spec) || self.active_local().is_some() {
            // The run has ended or is claimed, so ordinary takeover rules apply. The local files are a replica.
            return self.yield_found_run(env);
        }
        let since = match self.was_found_without_store(env) {
            true => since.max(env.restart.wait_ends_at),
            false => since,
        };
        if self.may_be_stale(env) || (env.now.at < since && !env.is_drain_out_of_time()) {
            return;
        }
        let drains = env.status.state == NodeState::Draining;
        let hands_over = drains || env.status.state == NodeState::Cordoned;
        if env.status.state != NodeState::Up && !(hands_over && found.is_here()) {
            return;
        }
        let (rank, since) = match found.location {
            FoundAt::Here { .. } => (self.finder_rank(env, found), since),
            // Nodes that have the files rank before nodes that only know of them.
            FoundAt::Elsewhere(reported_at) => {
                (self.finder_rank(env, found) + 1, since.max(reported_at))
            }
        };
        let (timing, waited) = (&env.config.timing, env.now.at.since(since));
        let turn =
            timing.boot_wait + timing.takeover_delay * u32::try_from(rank).unwrap_or(u32::MAX);
        if rank > 0 && waited < turn && !env.is_drain_out_of_time() {
            return;
        }
        let spec = found.spec.clone();
        let version = self.best_state_version(spec.run);
        let purpose = match self.may_take(env, &spec, version) {
            true => Purpose::Run,
            false if env.boot.check == CheckState::Pending && !drains => return,
            // Perhaps only this node knows the run, so claim and park it until some node can run it.
            false if drains || waited >= turn + timing.silence_floor => Purpose::Custody,
            // This node is full. Its peers can take the run only once it is claimed.
            false if rank == 0 && self.may_run_here(env, &spec, version) => Purpose::Custody,
            false => return,
        };
        self.report_stale_resume(env);
        self.report_fresh_start(env);
        env.begin_spreading();
        self.claim(env, spec, Cause::Boot, purpose);
        self.drop_found_run(env);
    }

    /// This node's rank among the nodes that have found the run: the best checkpoint first, then the rendezvous order.
    fn finder_rank(&self, env: &Env, found: &FoundRun) -> usize {
        let (me, run) = (&env.config.me, found.spec.run);
        let rivals =
            found.finders.iter().filter(|(s, (of, _))| *of == run && !env.members.is_gone(s));
        let mut best: BTreeMap<_, _> =
            rivals.map(|(session, (_, best))| (session, *best)).collect();
        best.insert(me, self.best_position(run));
        let mut order = placement::rendezvous(&self.name, best.keys().copied());
        order.sort_by_key(|session| std::cmp::Reverse(best.get(session)));
        order.iter().position(|session| *session == me).unwrap_or(0)
    }

    /// Whether some node has claimed or ended the found run, or has begun a later run. A later run that is still
    /// settling, or has withdrawn, does not count.
    fn is_taken_or_ended(&self, found: &Spec) -> bool {
        // Ignore the claim of a failure if the run was retried since. Such a claim may come from an outdated disk.
        let continues = |c: &Claim| {
            (c.run == found.run && !self.has_passed_failure(c))
                || (c.run > found.run && c.is_established())
        };
        self.claims.iter().any(continues)
            || self.local.as_deref().is_some_and(|local| continues(&local.claim()))
            || self.end.as_deref().is_some_and(|end| end.claim.run >= found.run)
    }

    /// The run that this node or a peer has found on disk, if it still takes precedence over any new run of the name.
    pub(crate) fn unclaimed_found_run(&self) -> Option<&Spec> {
        Some(&self.found_on_disk.as_ref()?.spec).filter(|spec| !self.is_taken_or_ended(spec))
    }

    /// Whether an unclaimed run found on disk takes precedence over an unsettled or withdrawn claim, or an earlier end.
    pub(crate) fn found_run_outranks(&self, claim: &Claim) -> bool {
        self.unclaimed_found_run().is_some_and(|it| match claim.is_established() {
            true => claim.phase.is_terminal() && claim.run.number < it.run.number,
            false => claim.run.number <= it.run.number,
        })
    }

    pub(crate) fn found_run(&self) -> Option<RunId> {
        Some(self.found_on_disk.as_ref()?.spec.run)
    }
}

impl Machine {
    /// Whether this node has a disk, and has claimed or yielded every run that it found there.
    pub fn has_resolved_found_runs(&self) -> bool {
        self.env.config.durable && self.env.scheduler.found_on_disk.is_empty()
    }

    pub(super) fn tasks_found_on_disk(&self) -> impl Iterator<Item = &Task> {
        self.env.scheduler.found_on_disk.iter().filter_map(|name| self.tasks.get(name))
    }

    /// Whether this node's disk has an unclaimed run that a live peer could take, so that a drain must wait.
    pub(crate) fn has_unclaimed_runs(&self) -> bool {
        let is_here = |task: &&Task| task.found_on_disk.as_deref().is_some_and(FoundRun::is_here);
        let is_open =
            |task: &Task| task.unclaimed_found_run().is_some() && !task.may_be_stale(&self.env);
        self.tasks_found_on_disk().filter(is_here).any(is_open)
            && self.env.members.live().next().is_some()
    }

    pub(crate) fn send_found_runs(&mut self, peer: &SessionId) {
        let listed = |task: &Task| {
            task.found_run().map(|run| (task.name.clone(), run, task.best_position(run)))
        };
        let offers: Vec<_> = self.tasks_found_on_disk().filter_map(listed).collect();
        for chunk in offers.chunks(limits::FOUND_RUNS) {
            self.env.send(peer, Message::FoundOnDisk { runs: chunk.to_vec() });
        }
    }
}
