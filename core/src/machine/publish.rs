//! Publishes this node's claims, state, load and datagram header, and reports each task's owner to the registry.

use std::mem::{Discriminant, discriminant, take};
use std::time::Duration;

use super::activity::Activity;
use super::local::Local;
use super::phases::FinalPhase;
use super::task::Task;
use super::{Env, Machine};
use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::interface::{Action, Notice};
use crate::lease::Epoch;
use crate::limits;
use crate::message::{Answer, Message};
use crate::placement::RecentPlacements;
use crate::record::{Load, NodeState};
use crate::time::Time;
use crate::votes::Votes;

/// The most claim numbers that a datagram header lists as released individually.
const MAX_RELEASED_CLAIMS: usize = 32;
/// The most claims in one message. Later messages could overtake a larger one.
pub(super) const CLAIMS_PER_MESSAGE: usize = 12;
/// A node with quiet runs publishes its load at most this often. The load changes with each run, and wakes every peer.
const BUSY_LOAD_INTERVAL: Duration = Duration::from_millis(200);

/// The state that this node has published about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnStatus {
    pub state: NodeState,
    /// Since when this node has had its revision, in Unix milliseconds, before peers' records have backdated it.
    pub revision_since_ms: u64,
    /// The last published datagram header: state, watermark and released numbers. Each change increments `version`.
    pub header: Option<(NodeState, u64, Vec<u64>)>,
    pub version: u64,
    pub load: Load,
    /// Until then, the starts and ends of quiet runs do not publish the load again.
    load_rests_until: Time,
    /// The state must be sent over the links right after this event, because gossip would be too slow.
    pub must_announce: bool,
}

impl OwnStatus {
    pub(crate) fn new(since_ms: u64) -> Self {
        Self { revision_since_ms: since_ms, ..Self::default() }
    }
}

/// Identifies one version of a claim. It includes the phase, because a datagram header can release a claim before its
/// writer publishes a new version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClaimKey {
    session: SessionId,
    number: u64,
    version: u32,
    phase: Discriminant<Phase>,
}

impl ClaimKey {
    fn of(claim: &Claim) -> Self {
        Self {
            session: claim.session.clone(),
            number: claim.number,
            version: claim.version,
            phase: discriminant(&claim.phase),
        }
    }
}

impl Task {
    /// Publishes the current state of this node's claim, and updates the slot counts and votes to match.
    pub(crate) fn publish(&mut self, env: &mut Env) {
        self.mark_if_without_row(env);
        let Some(local) = &mut self.local else { return };
        local.draft.version = local.draft.version.saturating_add(1);
        let (claim, busy) = (local.claim(), env.own_claims.held.busy_count());
        let votes =
            if claim.phase.holds_name() { Votes::default() } else { take(&mut local.votes) };
        if claim.phase.holds_name() {
            env.own_claims.held.insert(claim.number, &local.spec.kind, local.slot_use());
        } else if matches!(claim.phase, Phase::Transferred { .. }) {
            env.own_claims.held.mark_transferred(claim.number);
        } else if claim.phase.is_terminal()
            && (claim.replicas.is_empty() || claim.phase == Phase::Failed)
        {
            env.own_claims.held.mark_ended(claim.number);
        } else if env.own_claims.held.remove(claim.number) && claim.phase.is_free() {
            env.note_released(claim.number);
        }
        if env.own_claims.held.busy_count() < busy {
            env.scheduler.dirty.append(&mut env.scheduler.waiting_for_slot);
        }
        env.known.claims.merge(&mut self.claims, claim.clone());
        env.release_votes(&claim, votes.voters().cloned());
        if !local.is_quiet() {
            env.push(Action::PublishClaim(claim));
        }
        env.scheduler.dirty.insert(self.name.clone());
    }

    /// Closes this node's claim with a last phase. From then on, peers act only on that published claim.
    pub(crate) fn close_claim(&mut self, env: &mut Env, phase: FinalPhase) {
        self.edit_local(|local| local.activity = Activity::closed(phase));
        self.publish(env);
    }

    /// Lets the datagram header release a failed claim once gossip has spread the failure (Rule 2). A peer that saw the
    /// release first would take the task over, and its higher claim would revoke the failure.
    pub(crate) fn release_failed_claim(&self, env: &mut Env) {
        let is_replicated_failure =
            |local: &&Local| *local.phase() == Phase::Failed && !local.draft.replicas.is_empty();
        let Some(local) = self.local.as_deref().filter(is_replicated_failure) else { return };
        match self.published_end_at().map(|at| at + env.config.timing.silence_floor) {
            Some(due) if env.now.at < due => env.set_alarm(&self.name, due),
            _ => _ = env.own_claims.held.remove(local.draft.number),
        }
    }

    /// Reports a change of the task's owner to the registry, which answers lookups. An owner in doubt is not reported.
    pub(crate) fn report_owner(&mut self, env: &mut Env) {
        let owner = self.claims.addressee();
        if owner.is_some_and(|owner| {
            self.is_failure_contested(env, owner)
                || self.may_keep_reported_owner(env, owner)
                || self.found_run_outranks(owner)
        }) {
            return;
        }
        let key = owner.map(ClaimKey::of);
        if self.reported_owner.as_ref() == key.as_ref() {
            return;
        }
        let owner = owner.cloned();
        if env
            .tombstone(&self.name)
            .is_some_and(|tombstone| self.has_continued_past_tombstone(&tombstone))
        {
            env.unarchive(&self.name);
        }
        match key {
            Some(key) => self.reported_owner.replace(key),
            None => self.reported_owner.take(),
        };
        env.push(Action::OwnerChanged { name: self.name.clone(), claim: owner });
    }

    /// Whether the last reported owner still runs a duplicate of `owner`'s job. That run may yet win (Rule 8), so its
    /// waiters must not be told that it was replaced.
    fn may_keep_reported_owner(&self, env: &Env, owner: &Claim) -> bool {
        let reported = self.reported_owner.as_ref();
        let reported = reported.and_then(|reported| self.claims.get(&reported.session));
        reported.is_some_and(|claim| {
            claim.is_lower_duplicate(owner) && claim.phase == Phase::Running && !env.is_void(claim)
        })
    }
}

impl Machine {
    pub(crate) fn announce_state(&mut self) {
        let peers = self.env.members.iter().filter(|(_, peer)| peer.linked);
        for peer in peers.map(|(session, _)| session.clone()).collect::<Vec<_>>() {
            self.announce_state_to(peer);
        }
    }

    pub(crate) fn announce_state_to(&mut self, to: SessionId) {
        let (state, version) = (self.env.status.state, self.env.status.version);
        let unstoppable =
            self.tasks.locals().filter(|local| local.loop_state.is_unstoppable && local.runs());
        let unstoppable = unstoppable.map(|local| (local.draft.name.clone(), local.draft.epoch));
        let unstoppable = unstoppable.take(limits::PER_MESSAGE).collect();
        let blocking = self.env.health.blocked_by.iter().flatten().take(limits::PER_MESSAGE);
        let blocking = blocking.cloned().collect();
        let overloaded = !self.env.members.lag().is_zero();
        let message = Message::State { state, version, unstoppable, blocking, overloaded };
        self.env.push(Action::Send { to, message });
    }

    pub(crate) fn set_state(&mut self, state: NodeState) {
        if self.env.status.state == state {
            return;
        }
        if self.env.status.state == NodeState::Joining {
            self.join_import();
        }
        self.env.status.state = state;
        self.env.notify(Notice::StateChanged(state));
        self.env.publish_header();
        self.announce_state();
        self.env.scheduler.deferred.extend(self.tasks.claimed_names().cloned());
    }
}

impl Env {
    /// Sends claims over the link, where gossip would be too late.
    pub(crate) fn send_claims<'a>(
        &mut self,
        to: &SessionId,
        claims: impl IntoIterator<Item = &'a Claim>,
    ) {
        // The claims travel as answers. Epoch 0 ensures that they match no open question.
        let wrap = |claim: &Claim| Answer {
            known_claims: vec![claim.clone()],
            ..Answer::ok(claim.name.clone(), Epoch(0))
        };
        let mut answers = claims.into_iter().map(wrap).peekable();
        while answers.peek().is_some() {
            let answers = answers.by_ref().take(CLAIMS_PER_MESSAGE).collect();
            self.send(to, Message::Answers { answers });
        }
    }

    /// Lists a claim as released in datagram headers, in case older gossip arrives late. The entry stays until the
    /// watermark (the number up to which all claims are released) passes it.
    pub(crate) fn note_released(&mut self, number: u64) {
        self.own_claims.released.push_back(number);
        if self.own_claims.released.len() > MAX_RELEASED_CLAIMS {
            self.own_claims.released.pop_front();
        }
    }

    /// Publishes the header that every datagram carries (Rule 2), and the load, if they have changed.
    pub(crate) fn publish_header(&mut self) {
        let watermark = self
            .own_claims
            .held
            .lowest_unreleased()
            .unwrap_or(self.own_claims.next_number)
            .saturating_sub(1);
        self.own_claims.released.retain(|number| *number > watermark);
        let header = (
            self.status.state,
            watermark,
            self.own_claims.released.iter().copied().collect::<Vec<_>>(),
        );
        if self.status.header.as_ref() != Some(&header) {
            let (state, watermark, released) = header.clone();
            self.status.version += 1;
            let version = self.status.version;
            self.push(Action::SetHeader { state, version, watermark, released });
            self.status.header = Some(header);
        }
        let load = self.load_now();
        let Load { running, full, .. } = self.status.load;
        let can_wait = self.known.quiet_count > 0
            && self.now.at < self.status.load_rests_until
            && (Load { running, full, ..load }) == self.status.load;
        if load != self.status.load && !can_wait {
            self.status.load = load;
            if self.known.quiet_count > 0 {
                self.status.load_rests_until = self.now.at + BUSY_LOAD_INTERVAL;
            }
            self.balance.own_placements = RecentPlacements::default();
            self.push(Action::PublishLoad(load));
        }
    }
}
