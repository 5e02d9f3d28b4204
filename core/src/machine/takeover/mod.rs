//! Who takes a name whose owner is gone, and when (Rules 5 to 7, 13, 24).

pub(crate) mod evidence;
pub(crate) mod goodbyes;
pub(crate) mod hearsay;
pub(crate) mod reason;
pub(crate) mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::io::{Cause, Gone, Notice};
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, MAX_BURIED, Machine, TICK};
use crate::mode::Mode;
use crate::placement;
use crate::record::{Check, NodeRecord, NodeState};
use crate::time::Time;

/// Sessions whose claims are void here (Rule 24).
#[derive(Clone, Debug)]
pub(crate) struct Graves {
    /// Since when.
    pub buried: BTreeMap<SessionId, Time>,
    /// What those were able to do: gossip says that once, and one that was only cut off comes back.
    pub epitaphs: BTreeMap<SessionId, NodeRecord>,
    /// When they were last looked at.
    pub looked: Time,
}

impl Graves {
    pub(crate) const fn new(looked: Time) -> Self {
        Self { buried: BTreeMap::new(), epitaphs: BTreeMap::new(), looked }
    }
}

impl Task {
    /// Nobody alive holds a name that has not ended: is it this node's turn?
    pub(crate) fn look_takeover(&mut self, env: &mut Env) {
        if env.said.state == NodeState::Cordoned {
            return self.tell_unclaimed(env);
        }
        if env.said.state != NodeState::Up || env.boot.check == Check::Pending {
            return;
        }
        if self.mine().is_some() {
            return;
        }
        let Some((top, free_since, cause)) = self.vacant(env) else {
            // That its target is gone would touch no claim of the name.
            if self.awaits_target(env) {
                env.alarm_in(&self.name, env.config.timing.convergence());
            }
            return;
        };
        let mode = self.spec_of(top.run).map(|spec| env.config.mode_of(&spec.kind));
        if mode.is_some_and(|mode| env.fencing.is_fenced(mode)) {
            // It would be let go of at once. All names are looked at when that is over.
            return;
        }
        if top.phase.is_held() && !self.keeps_promise(env, &top) {
            // Whoever does not know the owner's promise cannot keep it (Rule 11).
            if !std::mem::replace(&mut self.left_alone, true) {
                let session = &top.session;
                env.tell(Notice::Warning(format!(
                    "{} was held by {session} in a mode that this build does not support: a node \
                     with a newer build must take it over",
                    self.name
                )));
            }
            return;
        }
        self.left_alone = false;
        if env.now.at < env.fencing.informed() {
            return env.alarm(&self.name, env.fencing.informed());
        }
        if let Some(until) = self.awaits_tombstone(env, &top).filter(|until| env.now.at < *until) {
            return env.alarm(&self.name, until);
        }
        if let Some(until) = env.members.brake().filter(|until| env.now.at < *until)
            && cause == Cause::Crash
        {
            return env.alarm(&self.name, until);
        }
        if let Some(until) = self.rare.left_to_others.as_ref().filter(|until| env.now.at < **until)
        {
            let until = *until;
            return env.alarm(&self.name, until);
        }
        // A node that nobody echoes may be the one that is cut off (S2).
        if !env.members.may_take_over(env.now.at, self.mode_for(env, &top)) {
            return env.alarm_in(&self.name, TICK * 5);
        }
        if env.load_now().full
            || self.spec.as_ref().is_some_and(|spec| self.is_full_here(env, spec))
        {
            env.agenda.passed_over.insert(self.name.clone());
        }
        let Some((rank, purpose)) = self.takeover_rank(env, &top) else { return };
        let timing = &env.config.timing;
        let mut due = free_since + timing.takeover_delay * rank;
        if purpose == Purpose::Custody {
            due = due + timing.silence_floor + timing.takeover_delay;
        }
        if env.now.at < due {
            return env.alarm(&self.name, due);
        }
        let Some(spec) = self.spec_of(top.run).cloned() else { return };
        self.claim(env, spec, cause, purpose);
        self.edit(|local| local.arrival.freed = (cause == Cause::Released).then_some(free_since));
    }

    /// Nobody takes a name that is free, since all who are there are cordoned: a person is told, once for all names.
    fn tell_unclaimed(&mut self, env: &mut Env) {
        if env.known.unclaimed || env.members.iter().any(|(_, peer)| peer.is_up()) {
            return;
        }
        let Some((_, since, _)) = self.vacant(env) else { return };
        let due = since + env.config.timing.silence_floor;
        if env.now.at < due {
            return env.alarm(&self.name, due);
        }
        env.known.unclaimed = true;
        env.tell(Notice::Warning(format!(
            "{} is not running, and other tasks may be affected, because every live node is \
             cordoned: uncordon a node, or start another node",
            self.name
        )));
    }

    /// The highest claim of a name nobody alive holds, since when, and why.
    pub(crate) fn vacant(&self, env: &Env) -> Option<(Claim, Time, Cause)> {
        let claims = || {
            let claims = self.claims.iter();
            claims.filter(|c| c.phase != Phase::Superseded && !env.is_buried(&c.session))
        };
        let top = claims().max_by(|a, b| a.order(b))?;
        // A run that was only asked for, or that its node has let go of, does not come before one that was at work.
        // A dead node's claim of an earlier job only looks as if it were.
        let at_work = |c: &&Claim| c.run != top.run && c.phase.has_begun() && !top.succeeds(c);
        let at_work = claims().filter(|c| !top.has_won() && at_work(c));
        let top = at_work.max_by(|a, b| a.order(b)).unwrap_or(top);
        if self.claims.ended().is_some() || self.kept_end(env, top).is_some() {
            return None;
        }
        // A run that would step back for another one that lives, or is on a disk, does not ask without end.
        // Nor does one whose job goes on elsewhere, which is to be numbered above it.
        let other = |c: &Claim| {
            let goes_on = env.is_outlived_by(top, c) && c.phase.has_begun();
            c.run != top.run && c.phase.is_held() && !env.is_void(c) && (!top.has_won() || goes_on)
        };
        let found = self.found_first().is_some_and(|found| found.run != top.run);
        if found || claims().any(other) {
            return None;
        }
        let mut since = None;
        let mut cause = Cause::Released;
        for claim in claims().filter(|claim| claim.run == top.run) {
            if claim.session == env.config.me && claim.phase.is_held() {
                return None;
            }
            let gone = env.members.get(&claim.session).and_then(|peer| peer.gone);
            match &claim.phase {
                Phase::Superseded => continue,
                Phase::Released => continue,
                // It has arrived: the source has nothing more to do with it.
                Phase::Transferred { .. } if claim.epoch < top.epoch && top.phase.has_begun() => {}
                // The target has it, or its source will find another.
                Phase::Transferred { to, .. } => {
                    let source_lives = gone.is_none() && claim.session != env.config.me;
                    let target_lives = *to != env.config.me && !env.members.is_gone(to);
                    if source_lives || (target_lives && !self.left_it(to, claim)) {
                        return None;
                    }
                    if let Some((_, at)) = gone {
                        since = since.max(Some(at));
                    }
                }
                _ if gone.is_none() && env.is_outlasted(claim, top) => {}
                _ if claim.phase.is_held() => {
                    let (why, at) = match gone {
                        Some((why, at)) => (why, at + env.longer_floor(claim, why)),
                        None => (Gone::Silent, env.fence_ends(claim)?),
                    };
                    since = since.max(Some(at));
                    // A goodbye promises that everything has stopped.
                    if why != Gone::Left {
                        cause = Cause::Crash;
                    }
                }
                _ => continue,
            }
        }
        // Who would have to step back for another claim does not ask either.
        let mine = Claim {
            session: env.config.me.clone(),
            epoch: self.next_epoch(env),
            phase: Phase::Claimed,
            checkpointed: claims().any(|claim| claim.run == top.run && claim.checkpointed),
            ..top.clone()
        };
        if self.better_than(env, &mine).is_some() {
            return None;
        }
        // Records of what was before the last release are older than it.
        let seen = self.rare.free_since;
        let since = since.max(seen).unwrap_or(env.now.at);
        (top.phase != Phase::Superseded).then(|| (top.clone(), since, cause))
    }

    /// Whether the source of a transfer is gone, and its target has not been heard to have the name.
    fn awaits_target(&self, env: &Env) -> bool {
        self.claims.iter().any(|claim| match &claim.phase {
            Phase::Transferred { to, .. } => {
                env.members.is_gone(&claim.session)
                    && *to != env.config.me
                    && self.claims.get(to).is_none()
            }
            _ => false,
        })
    }

    /// The mode under which a name is taken: the owner's, or, where that has let go of it, this node's own.
    pub(crate) fn mode_for(&self, env: &Env, top: &Claim) -> Mode {
        let own = || self.spec_of(top.run).map(|spec| env.config.mode_of(&spec.kind));
        if top.phase.is_held() { top.terms.mode } else { own().unwrap_or(top.terms.mode) }
    }

    /// Whether the target of a transfer has since written that it does not hold the name.
    fn left_it(&self, to: &SessionId, from: &Claim) -> bool {
        self.claims
            .get(to)
            .is_some_and(|theirs| theirs.epoch > from.epoch && theirs.phase.is_free())
    }

    /// Notes when a name was first seen free, for the ranks to count from.
    pub(crate) fn look_free(&mut self, env: &mut Env) {
        let free = self.claims.owner().is_some_and(|owner| owner.phase.is_free());
        if free {
            let now = env.now.at;
            self.rare.free_since.get_or_insert(now);
        } else {
            self.rare.free_since = None;
        }
    }

    /// Whether the first replica is a peer that can take the task over. This is a cheap estimate of
    /// [`Task::takeover_rank`], and decides only the order of work.
    pub(crate) fn is_peers_turn(&self, env: &Env) -> bool {
        let first = || {
            let session = env.members.session_of(self.claims.top()?.replicas.first()?)?;
            let peer = env.members.get(session).filter(|peer| peer.is_up() && !peer.load.full)?;
            let first =
                placement::Candidate { session, record: peer.record.as_ref()?, load: peer.load };
            Some(first.suits(self.spec.as_ref()?))
        };
        self.local.is_none() && first() == Some(true)
    }

    /// This node's place in the order of takers, and whether it would run the name or only keep it.
    /// Replicas first, as the claim names them, then the rendezvous order.
    fn takeover_rank(&self, env: &Env, top: &Claim) -> Option<(u32, Purpose)> {
        let spec = self.spec_of(top.run)?;
        let (me, version) = (&env.config.me, self.held_version(top.run));
        let able = self.candidates(env, spec, version, &BTreeSet::new());
        let mut eligible: Vec<&SessionId> =
            able.iter().map(|candidate| candidate.session).collect();
        // Any node can end a task that is cancelled, unless that has undos.
        let cancelled =
            self.desired_of(top.run).is_some_and(|it| it.want.is_cancel() && !it.want.is_undo());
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
        // The eligible nodes may have their limits, which are not known here.
        let before = ranked.len();
        let up = env.members.iter().filter(|(_, peer)| peer.is_up());
        let all = up.map(|(session, _)| session).chain([me]);
        let rank =
            placement::rendezvous(&self.name, all).iter().position(|session| *session == me)?;
        // A parked claim that was released by a holder that left is kept by the next one.
        Some((u32::try_from(before + rank).ok()?, Purpose::Custody))
    }

    /// Whether somebody else has had the task after a session that is gone, or of which only hearsay is known.
    fn is_settled_without(&self, env: &Env, session: &SessionId, hearsay: bool) -> bool {
        let Some(dead) = self.claims.get(session) else { return false };
        // The ledger has this end. Its tombstone may have been lost, and no peer sends it again.
        if dead.phase.is_terminal() && dead.terms.mode == Mode::External && env.config.uses_ledger()
        {
            return true;
        }
        // Nobody here could take over what nothing is known of but a word.
        (hearsay && self.spec_of(dead.run).is_none())
            || self.claims.iter().any(|other| {
                !env.is_void(other)
                    && other.session != *session
                    && (other.replaces(dead) || other.ends(dead))
            })
    }
}

impl Env {
    /// Whether a session ended without a goodbye, for all that is known here.
    pub(crate) fn has_died(&self, session: &SessionId) -> bool {
        let gone = self.members.get(session).and_then(|peer| peer.gone);
        matches!(gone, Some((Gone::Dead | Gone::Silent, _)))
    }

    pub(crate) fn record_of(&self, session: &SessionId) -> Option<&NodeRecord> {
        let known = self.members.get(session).and_then(|peer| peer.record.as_ref());
        known.or_else(|| self.graves.epitaphs.get(session))
    }

    pub(crate) fn is_buried(&self, session: &SessionId) -> bool {
        self.graves.buried.contains_key(session)
    }

    /// Voids a dead session's claims (Rule 24).
    pub(crate) fn bury(&mut self, session: &SessionId) {
        self.graves.buried.insert(session.clone(), self.now.at);
        if let Some(record) = self.members.get(session).and_then(|peer| peer.record.clone()) {
            self.graves.epitaphs.insert(session.clone(), record);
        }
        self.evidence.refused.remove(session);
        self.members.forget(session);
        self.touch_all_of(session);
    }
}

impl Machine {
    /// Forgets a session of which nothing was ever known but what others say.
    pub(crate) fn forget_session(&mut self, session: &SessionId) {
        self.env.members.forget(session);
        self.env.evidence.refused.remove(session);
        self.env.evidence.rivalries.remove(session);
        self.each(|task, env| task.peer_gone(env, session));
        self.drop_claims(session);
    }

    /// Drops a buried session's claims: gossip has forgotten them too, and would bring them again.
    fn drop_claims(&mut self, session: &SessionId) {
        for name in self.env.known.claims.names_of(session) {
            self.on(&name, |task, env| task.drop_claim(env, session));
        }
        self.env.known.claims.forget_session(session);
        self.env.trials.forget_session(session);
    }

    /// Buries those of the gone whose names are all settled elsewhere, and forgets old graves.
    pub(crate) fn tick_burials(&mut self) {
        let timing = &self.env.config.timing;
        let (grace, memory) = (timing.dead_node_grace, timing.tombstone_retention);
        let now = self.env.now.at;
        // Looking through all that a dead session held is not for every tick.
        if now.since(self.env.graves.looked) < timing.silence_floor {
            return;
        }
        self.env.graves.looked = now;
        let old: Vec<SessionId> = self
            .env
            .graves
            .buried
            .iter()
            .filter(|(_, at)| now.since(**at) >= memory)
            .map(|(session, _)| session.clone())
            .collect();
        for session in old {
            self.env.graves.buried.remove(&session);
            self.env.graves.epitaphs.remove(&session);
            self.drop_claims(&session);
        }
        let due: Vec<(SessionId, bool)> = self
            .env
            .members
            .iter()
            .filter(|(_, peer)| peer.gone.is_some_and(|(_, at)| now.since(at) >= grace))
            .map(|(session, peer)| (session.clone(), peer.is_hearsay()))
            .filter(|(session, hearsay)| {
                self.env.known.claims.names_of(session).iter().all(|name| {
                    let task = self.tasks.get(name);
                    task.is_some_and(|task| task.is_settled_without(&self.env, session, *hearsay))
                })
            })
            .collect();
        for (session, hearsay) in due {
            if hearsay {
                // It needs no grave: gossip does not speak of it, and whoever does is told nothing new.
                self.forget_session(&session);
                continue;
            } else if self.env.graves.buried.len() < MAX_BURIED {
                self.env.bury(&session);
            } else {
                continue;
            }
            self.drop_claims(&session);
        }
    }
}

impl Env {
    /// Whether somebody has had a run after this claim's session, of which nothing shows here that it lives: whoever
    /// took the run over had proof that the session was gone, and is itself the one to wait for.
    fn is_outlasted(&self, claim: &Claim, top: &Claim) -> bool {
        let lives = |session| self.members.get(session).is_some_and(|peer| peer.is_asked());
        top.phase.has_begun() && top.beats(claim) && !lives(&claim.session)
    }

    /// How much longer than for a verdict of mine a taker waits, who obeys the owner's terms (Rule 11).
    fn longer_floor(&self, claim: &Claim, why: Gone) -> Duration {
        let terms = &claim.terms;
        match why {
            Gone::Silent => terms.silence_floor.saturating_sub(self.config.timing.silence_floor),
            // A refusal can be a firewall's, and a successor no proof that its predecessor has stopped (Rules 5 and 6).
            Gone::Dead if terms.mode.fences() => terms.silence_floor,
            Gone::Superseded if terms.mode == Mode::Quorum => terms.silence_floor,
            _ => Duration::ZERO,
        }
    }
}
