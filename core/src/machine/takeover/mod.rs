//! Takeover: a task's owner is gone or has released it, and another node resumes the task (Rules 5 to 7, 13 and 24).
//!
//! A *claim* is a session's gossiped record that it holds a name, and its *epoch* rises with each new owner. No node
//! coordinates a takeover. Every node goes through these stages by itself:
//!
//! 1. **Gone.** `Members` declares the owner gone: it was silent for the failure timeout, its port refuses
//!    connections (to two observers, if there are two), a new process has replaced it, or it has left. Its claims are
//!    then *void* (they no longer count), and `Machine::on_gone` in `evidence.rs` schedules their names for evaluation.
//! 2. **Vacant.** `Task::vacant_claim` confirms that the run has not ended, and that no live session holds it.
//! 3. **Waiting for its turn.** `Task::takeover_rank` orders the eligible nodes: the task's replicas first, then the
//!    others in rendezvous order. Rank 0 waits only as long as the owner's mode requires, and each further rank one
//!    more `takeover_delay`, so normally one node claims. A node that may itself be cut off does not claim.
//! 4. **Claimed.** The taker publishes a claim with a higher epoch, and asks all live peers (`begin/settle.rs`). It
//!    withdraws if a peer holds the name, or has a higher claim.
//! 5. **Running.** The taker fetches the best checkpoint, gets the votes in `quorum`, and starts the loop
//!    (`begin/recover.rs`). The steps since that checkpoint run again.
//!
//! If no node can run the task, one node takes *custody*: it claims the task and keeps it parked. A gone session is
//! *forgotten* after `dead_node_grace`, once its claims have been replaced.
//!
//! A silent owner may be alive behind a partition. In `quorum`, it stops its own tasks first (`fence/`). In `lonely`, it
//! stops them if it reaches no peer, but a long step can overlap the taker's. Otherwise two copies can run until the
//! nodes reconnect (`conflict/`).
//!
//! Start reading at `Task::evaluate_takeover`. `departures.rs` tells new peers which sessions are gone,
//! `relayed_headers.rs` asks peers about unreachable sessions, and `window.rs` paces claims.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `mod.rs`: `Task::{evaluate_takeover, vacant_claim, takeover_mode, track_release_time, has_peer_as_first_taker}`,
//!   `Env::{has_died, record_of, is_forgotten, mark_forgotten}`, `Machine::{drop_session, forget_gone_sessions}`
//! - `departures.rs`: `Machine::{on_reported_gone, on_reported_forgotten}`
//! - `evidence.rs`: `Env::is_older_revision`, `Machine::{on_datagram, on_releases, on_peer_record, on_claims,
//!   on_claim_overruled, on_claim_requested, on_link_up, on_link_down, probe_refusing, dial_newcomers, declare_gone,
//!   on_gone, on_peer_back}`
//! - `relayed_headers.rs`: `Env::{tick_header_requests, is_linked}`, `Machine::{on_header_request, on_relayed_headers}`
//! - `window.rs`: `Task::count_open_claim`

mod departures;
pub(crate) mod evidence;
mod relayed_headers;
pub(crate) mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::interface::{Cause, Gone, Notice};
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, MAX_FORGOTTEN, Machine, TICK_INTERVAL};
use crate::mode::Mode;
use crate::placement;
use crate::record::{CheckState, NodeRecord, NodeState};
use crate::time::Time;
use crate::timing::Timing;

/// The dead sessions that were removed from `Members`. This node ignores their claims (Rule 24).
#[derive(Clone, Debug)]
pub(crate) struct ForgottenSessions {
    /// When each session was forgotten.
    pub sessions: BTreeMap<SessionId, Time>,
    /// The last records of those sessions. Gossip delivers a record only once, and a partitioned session may return.
    pub records: BTreeMap<SessionId, NodeRecord>,
    /// When `Machine::forget_gone_sessions` last searched for sessions to forget.
    pub scanned_at: Time,
}

impl ForgottenSessions {
    pub(crate) const fn new(scanned_at: Time) -> Self {
        Self { sessions: BTreeMap::new(), records: BTreeMap::new(), scanned_at }
    }
}

impl Task {
    /// Claims a vacant task if this node's turn has come, or sets an alarm for that turn.
    pub(crate) fn evaluate_takeover(&mut self, env: &mut Env) {
        if env.status.state == NodeState::Cordoned {
            return self.warn_if_all_cordoned(env);
        }
        if env.status.state != NodeState::Up || env.boot.check == CheckState::Pending {
            return;
        }
        if self.active_local().is_some() {
            return;
        }
        let Some((top, free_since, cause)) = self.vacant_claim(env) else {
            // Poll while a handover's target has no known claim, because its death would not trigger an evaluation.
            if self.awaits_target_claim(env) {
                env.set_alarm_in(&self.name, env.config.timing.convergence());
            }
            return;
        };
        let mode = self.spec_of(top.run).map(|spec| env.config.mode_of(&spec.kind));
        if mode.is_some_and(|mode| env.fencing.is_fenced(mode)) {
            // A fenced node would release the task at once. All names are evaluated again when the fence ends.
            return;
        }
        if top.phase.holds_name() && !self.supports_mode_of(env, &top) {
            // A node that does not support the owner's mode cannot keep that mode's guarantee (Rule 11).
            if !std::mem::replace(&mut self.has_unsupported_mode, true) {
                let session = &top.session;
                env.notify(Notice::Warning(format!(
                    "{} was held by {session} in a mode that this build does not support: a node \
                     with a newer build must take it over",
                    self.name
                )));
            }
            return;
        }
        self.has_unsupported_mode = false;
        // After self-fencing, wait until gossip has brought the claims that peers made meanwhile.
        if env.now.at < env.fencing.takeovers_from() {
            return env.set_alarm(&self.name, env.fencing.takeovers_from());
        }
        if let Some(until) =
            self.tombstone_wait_until(env, &top).filter(|until| env.now.at < *until)
        {
            return env.set_alarm(&self.name, until);
        }
        if let Some(until) = env.members.brake_until().filter(|until| env.now.at < *until)
            && cause == Cause::Crash
        {
            return env.set_alarm(&self.name, until);
        }
        if let Some(until) = self.rare.claim_again_at.as_ref().filter(|until| env.now.at < **until)
        {
            let until = *until;
            return env.set_alarm(&self.name, until);
        }
        // If no peer acknowledges this node's datagrams, it may be cut off while the owner lives (invariant S2).
        if !env.members.may_take_over(env.now.at, self.takeover_mode(env, &top)) {
            return env.set_alarm_in(&self.name, TICK_INTERVAL * 5);
        }
        if env.load_now().full
            || self.spec.as_ref().is_some_and(|spec| self.is_full_here(env, spec))
        {
            env.scheduler.waiting_for_slot.insert(self.name.clone());
        }
        let Some((rank, purpose)) = self.takeover_rank(env, &top) else { return };
        let timing = &env.config.timing;
        let mut due = free_since + timing.takeover_delay * rank;
        if purpose == Purpose::Custody {
            due = due + timing.silence_floor + timing.takeover_delay;
        }
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        let Some(spec) = self.spec_of(top.run).cloned() else { return };
        self.claim(env, spec, cause, purpose);
        self.edit_local(|local| {
            local.arrival.released_at = (cause == Cause::Released).then_some(free_since);
        });
    }

    /// Warns that a task stays vacant because all live nodes are cordoned. One warning covers all tasks.
    fn warn_if_all_cordoned(&mut self, env: &mut Env) {
        if env.known.warned_of_cordons || env.members.iter().any(|(_, peer)| peer.is_up()) {
            return;
        }
        let Some((_, since, _)) = self.vacant_claim(env) else { return };
        let due = since + env.config.timing.silence_floor;
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        env.known.warned_of_cordons = true;
        env.notify(Notice::Warning(format!(
            "{} is not running, and other tasks may be affected, because every live node is \
             cordoned: uncordon a node, or start another node",
            self.name
        )));
    }

    /// If the run has not ended and no live session holds it, returns the claim to take over, the time from which the
    /// takers' turns count, and the cause (a crash or a release).
    pub(crate) fn vacant_claim(&self, env: &Env) -> Option<(Claim, Time, Cause)> {
        let claims = || {
            let claims = self.claims.iter();
            claims.filter(|c| c.phase != Phase::Superseded && !env.is_forgotten(&c.session))
        };
        let top = claims().max_by(|a, b| a.order(b))?;
        // If the highest claim is unsettled or released, take over another run that has really begun instead. But skip
        // a run that a later job with a checkpoint has replaced: its dead node's claim only looks active.
        let has_begun =
            |c: &&Claim| c.run != top.run && c.phase.is_active_owner() && !top.is_later_job(c);
        let begun = claims().filter(|c| !top.is_established() && has_begun(c));
        let top = begun.max_by(|a, b| a.order(b)).unwrap_or(top);
        if self.claims.ended().is_some() || self.end_covering(env, top).is_some() {
            return None;
        }
        // Do not claim a run that would lose to a live run or to a run on disk: the claim would repeat forever. Nor
        // claim a run whose duplicate continues elsewhere, and is about to be renumbered above it.
        let is_better_run = |c: &Claim| {
            let continues = env.is_dead_duplicate(top, c) && c.phase.is_active_owner();
            c.run != top.run
                && c.phase.holds_name()
                && !env.is_void(c)
                && (!top.is_established() || continues)
        };
        let found = self.unclaimed_found_run().is_some_and(|found| found.run != top.run);
        if found || claims().any(is_better_run) {
            return None;
        }
        let mut since = None;
        let mut cause = Cause::Released;
        for claim in claims().filter(|claim| claim.run == top.run) {
            if claim.session == env.config.me && claim.phase.holds_name() {
                return None;
            }
            let gone = env.members.get(&claim.session).and_then(|peer| peer.gone);
            match &claim.phase {
                Phase::Superseded => continue,
                Phase::Released => continue,
                // A later owner has settled its claim, so this older transfer cannot block the takeover.
                Phase::Transferred { .. }
                    if claim.epoch < top.epoch && top.phase.is_active_owner() => {}
                // Do not take over while the handover's target has the task, or a live source can find another target.
                Phase::Transferred { to, .. } => {
                    let source_lives = gone.is_none() && claim.session != env.config.me;
                    let target_lives = *to != env.config.me && !env.members.is_gone(to);
                    if source_lives || (target_lives && !self.target_has_released(to, claim)) {
                        return None;
                    }
                    if let Some((_, at)) = gone {
                        since = since.max(Some(at));
                    }
                }
                _ if gone.is_none() && env.was_taken_over(claim, top) => {}
                _ if claim.phase.holds_name() => {
                    let (why, at) = match gone {
                        Some((why, at)) => (why, at + env.extra_takeover_delay(claim, why)),
                        None => (Gone::Silent, env.fenced_stop_deadline(claim)?),
                    };
                    since = since.max(Some(at));
                    // Only a session that announced its leaving is sure to have stopped its tasks.
                    if why != Gone::Left {
                        cause = Cause::Crash;
                    }
                }
                _ => continue,
            }
        }
        // Do not claim the task if the new claim would have to withdraw at once.
        let mine = Claim {
            session: env.config.me.clone(),
            epoch: self.next_epoch(env),
            phase: Phase::Claimed,
            checkpointed: claims().any(|claim| claim.run == top.run && claim.checkpointed),
            ..top.clone()
        };
        if self.winning_claim(env, &mine).is_some() {
            return None;
        }
        // Count from the latest release, which may be later than the deaths found above.
        let seen = self.rare.free_since;
        let since = since.max(seen).unwrap_or(env.now.at);
        (top.phase != Phase::Superseded).then(|| (top.clone(), since, cause))
    }

    /// Whether the source of a handover is gone, and the target's claim has not arrived yet.
    fn awaits_target_claim(&self, env: &Env) -> bool {
        self.claims.iter().any(|claim| match &claim.phase {
            Phase::Transferred { to, .. } => {
                env.members.is_gone(&claim.session)
                    && *to != env.config.me
                    && self.claims.get(to).is_none()
            }
            _ => false,
        })
    }

    /// The mode that governs a takeover: the owner's mode, or this node's own if the owner has released the task.
    pub(crate) fn takeover_mode(&self, env: &Env, top: &Claim) -> Mode {
        let own = || self.spec_of(top.run).map(|spec| env.config.mode_of(&spec.kind));
        if top.phase.holds_name() { top.terms.mode } else { own().unwrap_or(top.terms.mode) }
    }

    /// Whether the target `to` of the transfer `from` has since released the name.
    fn target_has_released(&self, to: &SessionId, from: &Claim) -> bool {
        self.claims
            .get(to)
            .is_some_and(|theirs| theirs.epoch > from.epoch && theirs.phase.is_free())
    }

    /// Records when the task was first seen released. The takers' turns count from that time.
    pub(crate) fn track_release_time(&mut self, env: &mut Env) {
        let free = self.claims.owner().is_some_and(|owner| owner.phase.is_free());
        if free {
            let now = env.now.at;
            self.rare.free_since.get_or_insert(now);
        } else {
            self.rare.free_since = None;
        }
    }

    /// Whether the task's first replica is a peer that can take it over. This is a cheap estimate of
    /// [`Task::takeover_rank`], and decides only which names are evaluated first.
    pub(crate) fn has_peer_as_first_taker(&self, env: &Env) -> bool {
        let first = || {
            let session = env.members.session_of(self.claims.highest()?.replicas.first()?)?;
            let peer = env.members.get(session).filter(|peer| peer.is_up() && !peer.load.full)?;
            let first =
                placement::Candidate { session, record: peer.record.as_ref()?, load: peer.load };
            Some(first.is_eligible(self.spec.as_ref()?))
        };
        self.local.is_none() && first() == Some(true)
    }

    /// This node's rank among the nodes that could take over, and whether it would run the task or keep it parked. The
    /// replicas come first, as the claim lists them, and then the other nodes in rendezvous order.
    fn takeover_rank(&self, env: &Env, top: &Claim) -> Option<(u32, Purpose)> {
        let spec = self.spec_of(top.run)?;
        let (me, version) = (&env.config.me, self.best_state_version(top.run));
        let able = self.candidates(env, spec, version, &BTreeSet::new());
        let mut eligible: Vec<&SessionId> =
            able.iter().map(|candidate| candidate.session).collect();
        // Any node can end a cancelled task, unless the task has work to undo.
        let cancelled = self
            .command_of(top.run)
            .is_some_and(|it| it.command.is_cancel() && !it.command.is_undo());
        if cancelled && !eligible.contains(&me) {
            eligible.push(me);
        }
        let replica = |session: &&SessionId| {
            top.replicas.iter().position(|node| *node == session.node).unwrap_or(usize::MAX)
        };
        let mut ranked = placement::rendezvous(&self.name, eligible);
        ranked.sort_by_key(replica);
        if let Some(rank) = ranked.iter().position(|session| *session == me) {
            return Some((u32::try_from(rank).ok()?, Purpose::Run));
        }
        // Rank this node behind the eligible nodes, because limits unknown here may keep them all from taking the task.
        let before = ranked.len();
        let up = env.members.iter().filter(|(_, peer)| peer.is_up());
        let all = up.map(|(session, _)| session).chain([me]);
        let rank =
            placement::rendezvous(&self.name, all).iter().position(|session| *session == me)?;
        Some((u32::try_from(before + rank).ok()?, Purpose::Custody))
    }

    /// Whether a gone session's claim can be dropped, because a live claim or an end has replaced it.
    fn may_drop_claim_of(&self, env: &Env, session: &SessionId, is_second_hand: bool) -> bool {
        let Some(dead) = self.claims.get(session) else { return false };
        // The store has recorded this run's end, so do not wait for a tombstone: a lost one is never sent again.
        if dead.phase.is_terminal() && dead.terms.mode == Mode::External && env.config.uses_store()
        {
            return true;
        }
        // Also drop a claim that no node could take over: its spec is unknown, and its session was only reported.
        (is_second_hand && self.spec_of(dead.run).is_none())
            || self.claims.iter().any(|other| {
                !env.is_void(other)
                    && other.session != *session
                    && (other.replaces(dead) || other.ends_run_of(dead))
            })
    }

    /// Whether this node can keep the guarantee of the owner's mode, and so may take the task over (Rule 11).
    fn supports_mode_of(&self, env: &Env, owner: &Claim) -> bool {
        let own = || self.spec_of(owner.run).map(|spec| env.config.mode_of(&spec.kind));
        // A node that does not run the kind would only keep the task parked, which is safe in any mode (Rule 24).
        let runs = || {
            let spec = self.spec_of(owner.run);
            spec.is_some_and(|spec| env.config.record.kinds.contains_key(&spec.kind))
        };
        match owner.terms.mode {
            Mode::Available | Mode::Lonely => true,
            Mode::Quorum | Mode::External => {
                own().is_some_and(|mode| mode == owner.terms.mode || !runs())
            }
            _ => false,
        }
    }
}

impl Env {
    /// Whether a session is `Gone::Dead` or `Gone::Silent`, as opposed to having left or been superseded.
    pub(crate) fn has_died(&self, session: &SessionId) -> bool {
        let gone = self.members.get(session).and_then(|peer| peer.gone);
        matches!(gone, Some((Gone::Dead | Gone::Silent, _)))
    }

    pub(crate) fn record_of(&self, session: &SessionId) -> Option<&NodeRecord> {
        let known = self.members.get(session).and_then(|peer| peer.record.as_ref());
        known.or_else(|| self.forgotten.records.get(session))
    }

    pub(crate) fn is_forgotten(&self, session: &SessionId) -> bool {
        self.forgotten.sessions.contains_key(session)
    }

    /// Moves a dead session from `members` to the forgotten sessions, whose claims are ignored (Rule 24).
    pub(crate) fn mark_forgotten(&mut self, session: &SessionId) {
        self.forgotten.sessions.insert(session.clone(), self.now.at);
        if let Some(record) = self.members.get(session).and_then(|peer| peer.record.clone()) {
            self.forgotten.records.insert(session.clone(), record);
        }
        self.evidence.refused_ports.remove(session);
        self.members.forget(session);
        self.mark_claims_dirty(session);
    }

    /// In `lonely`, the time by which a live peer that announced self-fencing has stopped this claim's task, so that it
    /// may be taken over (Rule 16). In `quorum` the voters decide instead.
    fn fenced_stop_deadline(&self, claim: &Claim) -> Option<Time> {
        let terms = &claim.terms;
        let since = self.members.get(&claim.session)?.fenced_since?;
        let over = since + terms.fence_after + terms.stop_grace + Timing::LAG;
        (terms.mode == Mode::Lonely).then_some(over)
    }
}

impl Machine {
    /// Drops a session that was known only from second-hand reports, without listing it as forgotten.
    pub(crate) fn drop_session(&mut self, session: &SessionId) {
        self.env.members.forget(session);
        self.env.evidence.refused_ports.remove(session);
        self.env.evidence.conflicts.remove(session);
        self.update_all(|task, env| task.on_peer_gone(env, session));
        self.drop_claims(session);
    }

    /// Drops a forgotten session's claims. Gossip has dropped them too, and delivers them again if the session returns.
    fn drop_claims(&mut self, session: &SessionId) {
        for name in self.env.known.claims.names_of(session) {
            self.update(&name, |task, env| task.drop_claim(env, session));
        }
        self.env.known.claims.forget_session(session);
        self.env.isolated_retries.forget_session(session);
    }

    /// Forgets the gone sessions whose claims have all been replaced, and drops those that were forgotten long ago.
    pub(crate) fn forget_gone_sessions(&mut self) {
        let timing = &self.env.config.timing;
        let (grace, retention) = (timing.dead_node_grace, timing.tombstone_retention);
        let now = self.env.now.at;
        // Scanning all claims of the dead sessions is too expensive for every tick.
        if now.since(self.env.forgotten.scanned_at) < timing.silence_floor {
            return;
        }
        self.env.forgotten.scanned_at = now;
        let old: Vec<SessionId> = self
            .env
            .forgotten
            .sessions
            .iter()
            .filter(|(_, at)| now.since(**at) >= retention)
            .map(|(session, _)| session.clone())
            .collect();
        for session in old {
            self.env.forgotten.sessions.remove(&session);
            self.env.forgotten.records.remove(&session);
            self.drop_claims(&session);
        }
        let due: Vec<(SessionId, bool)> = self
            .env
            .members
            .iter()
            .filter(|(_, peer)| peer.gone.is_some_and(|(_, at)| now.since(at) >= grace))
            .map(|(session, peer)| (session.clone(), peer.is_second_hand()))
            .filter(|(session, is_second_hand)| {
                self.env.known.claims.names_of(session).iter().all(|name| {
                    let task = self.tasks.get(name);
                    task.is_some_and(|task| {
                        task.may_drop_claim_of(&self.env, session, *is_second_hand)
                    })
                })
            })
            .collect();
        for (session, is_second_hand) in due {
            if is_second_hand {
                // Gossip does not list this session, so it need not be listed as forgotten.
                self.drop_session(&session);
                continue;
            } else if self.env.forgotten.sessions.len() < MAX_FORGOTTEN {
                self.env.mark_forgotten(&session);
            } else {
                continue;
            }
            self.drop_claims(&session);
        }
    }
}

impl Env {
    /// Whether `top` has already replaced `claim`, whose session shows no sign of life. The node of `top` had proof
    /// that the session was gone, so later takers need not wait for that session (Rule 24).
    fn was_taken_over(&self, claim: &Claim, top: &Claim) -> bool {
        let lives = |session| self.members.get(session).is_some_and(|peer| peer.must_be_asked());
        top.phase.is_active_owner() && top.outranks(claim) && !lives(&claim.session)
    }

    /// How long a taker must wait after declaring the owner gone, to honour the owner's mode and timeout (Rule 11).
    fn extra_takeover_delay(&self, claim: &Claim, why: Gone) -> Duration {
        let terms = &claim.terms;
        match why {
            Gone::Silent => terms.silence_floor.saturating_sub(self.config.timing.silence_floor),
            // A refused connection (perhaps by a firewall) or a newer process does not prove a stop (Rules 5 and 6).
            Gone::Dead if terms.mode.fences() => terms.silence_floor,
            Gone::Superseded if terms.mode == Mode::Quorum => terms.silence_floor,
            _ => Duration::ZERO,
        }
    }
}
