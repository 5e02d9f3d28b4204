//! Finds and fetches the checkpoint from which a claimed task resumes (Rule 20), and starts the task's loop.
//!
//! The search asks the replicas first, and then all peers. It accepts only a checkpoint that descends from the *floor*:
//! the last checkpoint that the task waited for (`checkpoint_now`), and that a replica or the disk confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::branch::{Branches, Header, Position};
use crate::claim::{Phase, RunCommand};
use crate::ids::{RunId, SessionId};
use crate::interface::{self, Action, Notice};
use crate::machine::activity::{Activity, Finding};
use crate::machine::local::{Local, PeerCopy, PriorState, Purpose, ResumeMode};
use crate::machine::phases::HeldPhase;
use crate::machine::run::keep::checkpoint_id;
use crate::machine::task::Task;
use crate::machine::{Env, OnLostState};
use crate::message::Message;
use crate::mode::Mode;
use crate::timing::Timing;

/// A search for a checkpoint asks its peers again at this interval.
pub(crate) const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for receiving a checkpoint of `len` bytes. It allows for a queue, and for a link of 1 MiB per second.
pub(crate) fn transfer_timeout(len: u64) -> Duration {
    FETCH_RETRY_INTERVAL * 2 + Duration::from_secs(len >> 20)
}

impl Task {
    /// Begins the search for the task's state, once the claim is settled. A new run starts at once.
    pub(crate) fn recover_state(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let own = self.branches.get(&local.draft.run);
        // A previous owner may have committed since its claim was seen. Only a new run surely has no checkpoint.
        let new = local.prior.session.is_none() && !local.prior.checkpointed;
        if new && own.is_none_or(Branches::is_empty) {
            return self.start_loop(env, interface::Origin::Initial);
        }
        let me = &env.config.me;
        let replicas = local.prior.replicas.iter().filter(|node| **node != me.node);
        let replicas = replicas.filter_map(|node| env.members.session_of(node));
        // Do not ask a peer that has reported exactly this node's checkpoint, and no other.
        let only = own.and_then(Branches::single);
        let is_mine = |held: &PeerCopy| only.is_some_and(|mine| held.is_only_copy_of(mine));
        let replicas = replicas.filter(|s| !local.prior.holders.get(*s).is_some_and(is_mine));
        // Compare step counts as well as epochs, because a branch with a lower epoch may have more steps.
        let mine = || own.into_iter().flat_map(Branches::iter).map(|header| header.position);
        let is_ahead = |held: &PeerCopy| {
            let held = held.position;
            mine().all(|mine| held.epoch > mine.epoch || held.seq > mine.seq)
        };
        let holders = local.prior.holders.iter().filter(|(_, held)| is_ahead(held));
        let holders = holders.map(|(session, _)| session).filter(|s| !env.members.is_gone(s));
        let replicas: BTreeSet<SessionId> = replicas.chain(holders).cloned().collect();
        let held_here =
            local.prior.replicas.contains(&me.node) && own.is_some_and(|b| !b.is_empty());
        let asked_all = !held_here && replicas.is_empty();
        let awaited: BTreeSet<SessionId> =
            if asked_all { env.members.live().cloned().collect() } else { replicas };
        let run = local.draft.run;
        let now = env.now.at;
        let Some(phase) = local.activity.phase_as() else { return };
        let finding = Finding {
            phase,
            awaited: awaited.clone(),
            reported: Vec::new(),
            until: now + FETCH_RETRY_INTERVAL,
            give_up_at: now + env.config.timing.state_wait,
            has_asked_all: asked_all,
            failed_peers: match &local.activity {
                Activity::Fetching { failed_peers: failed, .. } => failed.clone(),
                _ => BTreeSet::new(),
            },
        };
        self.edit_local(|local| local.activity = Activity::Finding(finding));
        env.send_all(&awaited, &Message::FindState { name: self.name.clone(), run });
        self.evaluate_finding(env);
    }

    pub(crate) fn on_find_state(&mut self, env: &mut Env, from: &SessionId, run: RunId) {
        let headers = self.checkpoints(run).cloned().collect();
        env.send(from, Message::States { name: self.name.clone(), run, headers });
    }

    pub(crate) fn on_states(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        headers: Vec<Header>,
    ) {
        self.raise_found_floor(env, &headers);
        self.compare_with_owner(env, from, run, &headers);
        let Some(local) = &mut self.local else { return };
        if local.draft.run != run {
            return;
        }
        let valid = headers.into_iter().filter(|h| h.name == self.name && h.run == run);
        let Activity::Finding(finding) = &mut local.activity else {
            let valid: Vec<Header> = valid.collect();
            return self.unpark_if_state_found(env, &valid);
        };
        finding.awaited.remove(from);
        finding.reported.extend(valid.take(Branches::MAX).map(|header| (from.clone(), header)));
        env.scheduler.dirty.insert(self.name.clone());
    }

    /// Once the peers have answered, fetches the best checkpoint that contains all confirmed work
    /// (`PriorState::floor`). If there is none, asks all peers, and finally treats the state as lost.
    pub(crate) fn evaluate_finding(&mut self, env: &mut Env) {
        if self.withdraw_if_beaten(env) {
            return;
        }
        let now = env.now.at;
        let Some(local) = &self.local else { return };
        let Activity::Finding(finding) = &local.activity else { return };
        if !finding.awaited.is_empty() && now < finding.until {
            return env.set_alarm(&self.name, finding.until);
        }
        if !finding.awaited.is_empty() && env.is_taker_isolated(local) {
            return self.restart_answer_timeout(env);
        }
        // In an overload, the missing answers are probably in a queue (Rule 37).
        let is_queued = finding.awaited.iter().any(|peer| env.members.is_slow(peer));
        let give_up = finding.give_up_at + env.config.timing.alone_after * u32::from(is_queued);
        let (floor, run) = (local.prior.floor.clone(), local.draft.run);
        let mut branches = self.branches.get(&run).cloned().unwrap_or_default();
        for (_, header) in &finding.reported {
            branches.admit(header.clone());
        }
        if let Some(best) = branches.best_from(floor.as_ref()) {
            let (best, kind, older) = (
                best.clone(),
                local.spec.kind.clone(),
                local.arrival.purpose == Purpose::RunOlderVersion,
            );
            if env.may_get_newer_state(local, finding, &best) {
                if now < give_up {
                    return self.repeat_state_request(env);
                }
                let text = format!(
                    "{} resumes from an older checkpoint, because the node that reportedly holds \
                     a newer checkpoint does not answer",
                    self.name
                );
                env.notify(Notice::Warning(text));
            }
            let readable =
                branches.best_readable(floor.as_ref(), |v| env.can_read(&kind, v)).cloned();
            if let Some(local) =
                self.local.as_deref_mut().filter(|_| readable.as_ref() != Some(&best))
            {
                local.parking.get_or_insert_default().found_checkpoints = branches;
            }
            // Fetch even a checkpoint that this build cannot read, to keep it for a node that can.
            return match readable {
                Some(readable) if older && readable != best => {
                    env.report_older_version(&self.name, best.state_version, &readable);
                    self.fetch_checkpoint(env, readable);
                }
                _ => self.fetch_checkpoint(env, best),
            };
        }
        // Pass `Origin::Initial`, because the loop itself loads the state from the store (Rule 30).
        if local.draft.terms.mode == Mode::External && !env.config.import.is_before_switch() {
            return self.start_loop(env, interface::Origin::Initial);
        }
        if !finding.has_asked_all {
            return self.ask_all_for_state(env);
        }
        // A peer that has reported a checkpoint may only be slow to answer.
        let is_held = local.prior.holders.keys().any(|holder| finding.awaited.contains(holder));
        if !local.prior.checkpointed && !is_held && branches.is_empty() {
            return self.start_loop(env, interface::Origin::Initial);
        }
        if now < finding.until {
            return env.set_alarm(&self.name, finding.until);
        }
        if now < give_up {
            return self.ask_all_for_state(env);
        }
        let kind = &local.spec.kind;
        let older = branches.best_readable(None, |version| env.can_read(kind, version)).cloned();
        self.on_state_lost(env, older);
    }

    fn ask_all_for_state(&mut self, env: &mut Env) {
        let live: BTreeSet<SessionId> = env.members.live().cloned().collect();
        let Some(local) = &mut self.local else { return };
        let Activity::Finding(finding) = &mut local.activity else { return };
        (finding.has_asked_all, finding.awaited) = (true, live);
        if *finding.phase != Phase::Recovering {
            finding.phase = HeldPhase::RECOVERING;
            self.publish(env);
        }
        self.repeat_state_request(env);
    }

    /// Repeats the request to the peers that have not answered. The claim's phase is left alone, because no state is
    /// known to be lost, and a returning owner may continue.
    fn repeat_state_request(&mut self, env: &mut Env) {
        let until = env.now.at + FETCH_RETRY_INTERVAL + env.members.lag() * 4;
        let Some(local) = &mut self.local else { return };
        let Activity::Finding(finding) = &mut local.activity else { return };
        finding.until = until;
        env.send_all(
            &finding.awaited,
            &Message::FindState { name: self.name.clone(), run: local.draft.run },
        );
        env.set_alarm(&self.name, until);
    }

    /// Applies the setting `on_lost_state`, because no checkpoint that contains all confirmed work was found.
    fn on_state_lost(&mut self, env: &mut Env, older: Option<Header>) {
        // A task that stays paused or parked needs no state yet. The search is repeated when it is to run.
        if self.suspend_if_needed(env) {
            let parked = Phase::Parked { until_resumed: true };
            if let Some(local) = self.local.as_deref_mut().filter(|local| *local.phase() == parked)
            {
                // The next `resume` then accepts the loss of the state.
                local.parking.get_or_insert_default().is_state_lost = true;
            }
            return;
        }
        let resumed = self.local.as_deref().is_some_and(|local| {
            let was_resumed_elsewhere = local.arrival.was_state_lost
                && self.current_command() == RunCommand::Run
                && self.is_resumed_since(&local.spec, local.draft.parked_at_version);
            local.arrival.resumed == Some(ResumeMode::WithoutState) || was_resumed_elsewhere
        });
        let choice = if resumed { OnLostState::UseOlder } else { env.config.on_lost_state };
        let mut report = |what: &str| {
            env.notify(Notice::StateLost { name: self.name.clone(), fallback: what.to_owned() });
        };
        match (choice, older) {
            (OnLostState::Restart, _) => report("restarted from the initial state"),
            (OnLostState::UseOlder, Some(older)) => {
                report("continued from an older checkpoint");
                return self.fetch_checkpoint(env, older);
            }
            (OnLostState::UseOlder, None) if resumed => {
                report("restarted from the initial state, because `resume` was called");
            }
            _ => {
                report("parked until the state is found or `resume` is called");
                self.edit_local(|local| {
                    (local.draft.state_lost, local.parking.get_or_insert_default().is_state_lost) =
                        (true, true);
                });
                return self.park(
                    env,
                    true,
                    "the newest checkpoint could not be found: bring back a node \
                     that holds it, or `resume` the task to continue from an older checkpoint or \
                     from the beginning",
                );
            }
        }
        self.start_loop(env, interface::Origin::Initial);
    }

    /// Requests a checkpoint's state from this node's checkpoint store, or else from a peer that has it.
    pub(crate) fn fetch_checkpoint(&mut self, env: &mut Env, header: Header) {
        let here = self.has_checkpoint(&header);
        let Some(local) = &mut self.local else { return };
        let Some(phase) = local.activity.phase_as() else { return };
        let (from, failed) = match &local.activity {
            Activity::Finding(Finding { reported: found, failed_peers: failed, .. }) => {
                let holders = found.iter().filter(|(_, found)| *found == header);
                let holders = holders.map(|(session, _)| session);
                (holders.min_by_key(|s| failed.contains(*s)).cloned(), failed.clone())
            }
            _ => (local.arrival.from.clone(), BTreeSet::new()),
        };
        let from = if here { None } else { from };
        // The checkpoint store always answers eventually, so it gets the longest timeout.
        let timeout = from.as_ref().map_or(Timing::LONGEST, |from| {
            transfer_timeout(header.len) + env.members.extra_timeout(from)
        });
        let until = env.now.at + timeout;
        local.activity = Activity::Fetching {
            phase,
            header: Box::new(header.clone()),
            from: from.clone(),
            until,
            failed_peers: failed,
        };
        if from.is_some() {
            env.set_alarm(&self.name, until);
        }
        match from {
            None => env.push(Action::LoadState { header }),
            Some(from) => {
                let message = Message::GetState {
                    name: self.name.clone(),
                    run: header.run,
                    position: header.position,
                    writer: header.writer,
                };
                env.send(&from, message);
            }
        }
    }

    pub(crate) fn on_get_state(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        position: Position,
        writer: &SessionId,
    ) {
        let header = self.checkpoints(run).find(|held| held.key() == (position, writer)).cloned();
        // Ignore an unknown checkpoint, which keeps `pending_reads` bounded. The asker times out and tries elsewhere.
        if let Some(header) = header {
            self.rare.pending_reads.insert((checkpoint_id(&header), from.clone()));
            env.push(Action::LoadState { header });
        }
    }

    fn take_state_requesters(&mut self, header: &Header) -> Vec<SessionId> {
        let readers = std::mem::take(&mut self.rare.pending_reads).into_iter();
        let (these, others): (BTreeSet<_>, _) =
            readers.partition(|(of, _)| *of == checkpoint_id(header));
        self.rare.pending_reads = others;
        these.into_iter().map(|(_, reader)| reader).collect()
    }

    /// Handles a failed read of a checkpoint that presumably still exists. Waiting peers time out and ask elsewhere,
    /// and a local fetch is retried.
    pub(crate) fn on_load_failed(&mut self, env: &mut Env, header: &Header) {
        self.take_state_requesters(header);
        let due = env.now.at + FETCH_RETRY_INTERVAL;
        let activity = self.local.as_deref_mut().map(|local| &mut local.activity);
        if let Some(Activity::Fetching { header: wanted, from: None, until, .. }) = activity
            && **wanted == *header
        {
            *until = due;
            env.set_alarm(&header.name, due);
        }
    }

    /// Passes a loaded state to the peers, reconciliation, deliveries and local fetch that wait for it.
    pub(crate) fn on_loaded(&mut self, env: &mut Env, header: Header, state: Option<Bytes>) {
        for reader in self.take_state_requesters(&header) {
            let message = Message::StateData { header: header.clone(), state: state.clone() };
            env.send(&reader, message);
            if state.is_some() {
                env.mark_state_sent(&reader, &self.name, header.position);
            }
        }
        self.on_branch_loaded(env, &header, state.as_ref());
        if state.is_none()
            && let Some(branches) = self.branches.get_mut(&header.run)
        {
            branches.drop_exact(&header);
        }
        if let Some(state) = &state {
            self.deliver_loaded(env, &header, state);
        }
        self.on_state_data(env, header, state);
    }

    /// Starts the task from the fetched state, or parks it if this build cannot read that state.
    pub(crate) fn on_state_data(&mut self, env: &mut Env, header: Header, state: Option<Bytes>) {
        let Some(local) = &self.local else { return };
        let Activity::Fetching { header: wanted, .. } = &local.activity else { return };
        if **wanted != header {
            return;
        }
        match state {
            Some(state) => {
                let from =
                    interface::Origin::Checkpoint { header: header.clone(), state: state.clone() };
                let spec = local.spec.clone();
                self.keep_checkpoint(env, &spec, header.clone(), state, None);
                if env.can_read(&spec.kind, header.state_version) {
                    return self.start_loop(env, from);
                }
                let why = self.why_no_node(env, &spec, Some(header.state_version));
                self.edit_local(|local| local.latest = Some(header.into()));
                if !self.suspend_if_needed(env) {
                    self.park(env, false, &why);
                }
            }
            None => self.on_fetch_failed(env),
        }
    }

    /// Repeats the search after a failed fetch, to find another holder or the next best checkpoint.
    fn on_fetch_failed(&mut self, env: &mut Env) {
        let activity = self.local.as_deref_mut().map(|local| &mut local.activity);
        if let Some(Activity::Fetching { from: Some(from), failed_peers: failed, .. }) = activity {
            failed.insert(from.clone());
            let text = format!(
                "{from} holds a checkpoint of {} and did not deliver it: this node asks other \
                 nodes for the checkpoint, and repeats its request",
                self.name
            );
            env.notify(Notice::Warning(text));
        }
        self.recover_state(env);
    }

    pub(crate) fn evaluate_fetching(&mut self, env: &mut Env) {
        if self.withdraw_if_beaten(env) {
            return;
        }
        let Some(local) = &self.local else { return };
        let Activity::Fetching { header, until, from, .. } = &local.activity else { return };
        let late = env.now.at >= *until;
        let Some(from) = from else {
            if late {
                self.fetch_checkpoint(env, (**header).clone());
            }
            return;
        };
        if late || env.members.is_gone(from) {
            self.on_fetch_failed(env);
        } else {
            let until = *until;
            env.set_alarm(&self.name, until);
        }
    }

    /// Starts the task's loop, unless the task must be cancelled, paused, parked or voted on first. The claim is
    /// published before the loop starts.
    pub(crate) fn start_loop(&mut self, env: &mut Env, mut from: interface::Origin) {
        // A retry of a failed run cancels the waits in all earlier checkpoints, whose writers may not have known of it.
        if let interface::Origin::Checkpoint { header, .. } = &mut from
            && self.claims.retried_epoch(header.run) >= Some(header.position.epoch)
        {
            (header.wait, header.ended_wait) = (None, None);
        }
        let header = from.header().cloned();
        let Some(local) = &self.local else { return };
        // New commits need a higher epoch than the checkpoint, whose writer may have been unknown at the claim.
        if header.as_ref().is_some_and(|header| header.position.epoch >= local.draft.epoch) {
            self.raise_epoch(env);
        }
        let Some(local) = &mut self.local else { return };
        local.latest = header.clone().map(Into::into);
        if let Some(header) = &header {
            // Peers that already have this checkpoint count as having acknowledged it.
            let have = local.prior.holders.iter().filter(|(_, held)| held.is_only_copy_of(header));
            let have = have.map(|(session, _)| session).filter(|s| !env.members.is_gone(s));
            have.for_each(|session| local.replicas.copies.acknowledge(session, header.position));
        }
        self.inherit_backoff(header.as_ref().map_or(0, |header| header.position.seq));
        if self.cancel_before_start(env) || self.suspend_if_needed(env) {
            return;
        }
        if self.isolate_if_needed(env) {
            return;
        }
        // Ask for votes last, because granted votes block other claimants.
        let may_run = |local: &Local| env.has_votes(local) && env.would_count_crash(local);
        if !self.local.as_deref().is_some_and(may_run) {
            return self.ask_for_votes(env, from);
        }
        let (may_drop_fields, is_cancelled) =
            (self.retry_unreadable(), self.current_command().is_cancel());
        let command_version = self.command_version();
        let Some(local) = &mut self.local else { return };
        (local.loop_state.is_undoing, local.loop_state.command_version) =
            (is_cancelled, command_version);
        (local.draft.is_waiting, local.draft.state_lost) = (false, false);
        local.draft.note.clear();
        (local.activity, local.loop_state.protection) = (Activity::Running, Default::default());
        if local.draft.mostly_waits && local.spec.needs_slot() {
            env.own_claims.held.add_idle(&local.spec.kind);
        }
        (
            local.loop_state.started_at,
            local.loop_state.progressed_at,
            local.loop_state.survival_commit,
        ) = (env.now.at, env.now.at, None);
        local.confirmations = Default::default();
        (local.loop_state.woke_at, local.loop_state.is_waking) = (env.now.at, false);
        let ran_here = local.loop_state.start_epoch.replace(local.draft.epoch).is_some();
        (
            local.loop_state.is_unstoppable,
            local.loop_state.stop_by,
            local.replicas.is_just_started,
        ) = (false, None, header.is_some());
        let is_recorded = local.loop_state.is_start_recorded;
        let failed_attempts =
            local.draft.failed_attempts.as_ref().map_or(0, |failed_attempts| failed_attempts.count);
        local.loop_state.failed_on =
            local.draft.failed_attempts.iter().flat_map(|it| it.nodes.clone()).collect();
        let deaths = &local.draft.deaths;
        let commit_all_for =
            if deaths.is_in_isolated_retry() { deaths.retry_duration() } else { Duration::ZERO };
        let len = header.as_ref().map_or(0, |header| header.len);
        let prove_after = if local.draft.is_blamed() {
            env.min_survival_time(local, len)
        } else {
            Duration::ZERO
        };
        local.handover = None;
        let lease = local.draft.lease();
        let (spec, cause, source) =
            (local.spec.clone(), local.arrival.cause, local.arrival.from.clone());
        let freed = local.arrival.released_at.take();
        let lineage = header.as_ref().map(Header::next_lineage).unwrap_or_default();
        let seq = header.as_ref().map_or(0, |header| header.position.seq);
        if !is_recorded {
            self.store_run_record(env);
        }
        self.schedule_reconcile(env);
        self.publish(env);
        let epoch = lease.epoch;
        env.push(Action::Start {
            spec,
            lease,
            from,
            lineage,
            seq,
            may_drop_fields,
            failed_attempts,
            commit_all_for,
            survival_time: prove_after,
        });
        // A task that only stopped for a reconciliation has not moved, so no start is reported.
        if !ran_here {
            let reason = self.local.as_deref().and_then(|local| self.start_reason(env, local));
            let (name, from) = (self.name.clone(), source);
            env.notify(Notice::Started { name, epoch, cause, reason, from, freed_at: freed });
        }
    }
}

impl Env {
    /// Whether a peer that has not answered may have a newer checkpoint than `best`.
    fn may_get_newer_state(&self, local: &Local, finding: &Finding, best: &Header) -> bool {
        let PriorState { replicas, holders, epoch, .. } = &local.prior;
        let me = &self.config.me;
        let is_mine = best.writer == *me && epoch.is_none_or(|ran| best.position.epoch >= ran);
        let replica_answered = is_mine
            || replicas.contains(&me.node)
            || finding.reported.iter().any(|(from, _)| replicas.contains(&from.node));
        finding.awaited.iter().any(|silent| {
            let holds_more = holders.get(silent).is_some_and(|held| held.position > best.position);
            holds_more || !replica_answered && replicas.contains(&silent.node)
        })
    }
}
