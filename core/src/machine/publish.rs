//! Publishes this node's claims, state, load and datagram header, and reports each task's owner to the registry.

use std::mem::{Discriminant, discriminant, take};

use super::doing::Doing;
use super::local::Local;
use super::phases::Last;
use super::task::Task;
use super::{Env, Machine};
use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::io::{Action, Notice};
use crate::lease::Epoch;
use crate::limits;
use crate::message::{Answer, Message};
use crate::placement::Placed;
use crate::record::{Load, NodeState};
use crate::votes::Votes;

/// The most claim numbers that a header lists as released individually.
const MAX_RELEASED: usize = 32;
/// A message of this many claims is small, so later messages do not overtake it.
pub(super) const CLAIMS_PER_MESSAGE: usize = 12;

/// What this node has published about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Said {
    pub state: NodeState,
    /// When this node started with its revision, before any correction from its predecessor's record.
    pub since_ms: u64,
    /// The last published header: state, watermark and released numbers. Each change increments `version`.
    pub header: Option<(NodeState, u64, Vec<u64>)>,
    pub version: u64,
    pub load: Load,
    /// The state must be sent over the links right after this event, because gossip would be too slow.
    pub due: bool,
}

impl Said {
    pub(crate) fn new(since_ms: u64) -> Self {
        Self { since_ms, ..Self::default() }
    }
}

/// Identifies one version of a claim. It includes the phase, because a header can release a claim before its writer
/// publishes a new version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shown {
    session: SessionId,
    number: u64,
    version: u32,
    phase: Discriminant<Phase>,
}

impl Shown {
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
        let (claim, busy) = (local.claim(), env.numbers.holding.busy());
        let votes = if claim.phase.is_held() { Votes::default() } else { take(&mut local.votes) };
        if claim.phase.is_held() {
            env.numbers.holding.insert(claim.number, &local.spec.kind, local.slot_use());
        } else if matches!(claim.phase, Phase::Transferred { .. }) {
            env.numbers.holding.decide(claim.number);
        } else if claim.phase.is_terminal()
            && (claim.replicas.is_empty() || claim.phase == Phase::Failed)
        {
            env.numbers.holding.end(claim.number);
        } else if env.numbers.holding.remove(claim.number) && claim.phase.is_free() {
            env.note_released(claim.number);
        }
        if env.numbers.holding.busy() < busy {
            // A slot was freed, so evaluate the names that wait for one.
            env.agenda.dirty.append(&mut env.agenda.passed_over);
        }
        env.known.claims.merge(&mut self.claims, claim.clone());
        env.tell_voters(&claim, votes.voters().cloned());
        if !local.is_quiet() {
            env.push(Action::Publish(claim));
        }
        env.agenda.dirty.insert(self.name.clone());
    }

    /// Closes this node's claim with a last phase. From then on, peers act only on that published claim.
    pub(crate) fn close(&mut self, env: &mut Env, phase: Last) {
        self.edit(|local| local.doing = Doing::over(phase));
        self.publish(env);
    }

    /// Lets the header release a failed claim once gossip has spread the failure (Rule 2). A peer that saw
    /// the release first would take the task over, and its higher claim would revoke the failure.
    pub(crate) fn look_failure(&self, env: &mut Env) {
        let is_replicated_failure =
            |local: &&Local| *local.phase() == Phase::Failed && !local.draft.replicas.is_empty();
        let Some(local) = self.local.as_deref().filter(is_replicated_failure) else { return };
        match self.published_end().map(|at| at + env.config.timing.silence_floor) {
            Some(due) if env.now.at < due => env.alarm(&self.name, due),
            _ => _ = env.numbers.holding.remove(local.draft.number),
        }
    }

    /// Reports a change of the task's owner to the registry, which answers lookups. An owner in doubt is not reported.
    pub(crate) fn show(&mut self, env: &mut Env) {
        let owner = self.claims.holder();
        if owner.is_some_and(|owner| {
            self.is_contested(env, owner)
                || self.is_undecided(env, owner)
                || self.is_behind_found(owner)
        }) {
            return;
        }
        let show = owner.map(Shown::of);
        if self.shown.as_ref() == show.as_ref() {
            return;
        }
        let owner = owner.cloned();
        if env.tombstone(&self.name).is_some_and(|tombstone| self.has_outlived(&tombstone)) {
            env.unarchive(&self.name);
        }
        match show {
            Some(show) => self.shown.replace(show),
            None => self.shown.take(),
        };
        env.push(Action::Owner { name: self.name.clone(), claim: owner });
    }

    /// Whether the last reported owner still runs a duplicate of `owner`'s job. That run may yet win (Rule 8), so its
    /// waiters must not be told that it was replaced.
    fn is_undecided(&self, env: &Env, owner: &Claim) -> bool {
        let shown = self.shown.as_ref();
        let shown = shown.and_then(|shown| self.claims.get(&shown.session));
        shown.is_some_and(|claim| {
            claim.is_same_job(owner) && claim.phase == Phase::Running && !env.is_void(claim)
        })
    }
}

impl Machine {
    /// Sends this node's state to every linked peer.
    pub(crate) fn tell_state(&mut self) {
        let peers = self.env.members.iter().filter(|(_, peer)| peer.linked);
        for peer in peers.map(|(session, _)| session.clone()).collect::<Vec<_>>() {
            self.tell_state_to(peer);
        }
    }

    pub(crate) fn tell_state_to(&mut self, to: SessionId) {
        let (state, version) = (self.env.said.state, self.env.said.version);
        let unstoppable =
            self.tasks.locals().filter(|local| local.steps.unstoppable && local.runs());
        let unstoppable = unstoppable.map(|local| (local.draft.name.clone(), local.draft.epoch));
        let unstoppable = unstoppable.take(limits::LISTED).collect();
        let blocking = self.env.pulse.blocked_by.iter().flatten().take(limits::LISTED);
        let blocking = blocking.cloned().collect();
        let overloaded = !self.env.members.lag().is_zero();
        let message = Message::State { state, version, unstoppable, blocking, overloaded };
        self.env.push(Action::Send { to, message });
    }

    pub(crate) fn set_state(&mut self, state: NodeState) {
        if self.env.said.state == state {
            return;
        }
        if self.env.said.state == NodeState::Joining {
            self.join_import();
        }
        self.env.said.state = state;
        self.env.tell(Notice::State(state));
        self.env.publish_header();
        self.tell_state();
        self.env.agenda.later.extend(self.tasks.claimed().cloned());
    }
}

impl Env {
    /// Sends claims over the link, where gossip would be too late.
    pub(crate) fn send_claims<'a>(
        &mut self,
        to: &SessionId,
        claims: impl IntoIterator<Item = &'a Claim>,
    ) {
        // Epoch 0 answers no question.
        let wrap = |claim: &Claim| Answer {
            known: vec![claim.clone()],
            ..Answer::ok(claim.name.clone(), Epoch(0))
        };
        let mut answers = claims.into_iter().map(wrap).peekable();
        while answers.peek().is_some() {
            let answers = answers.by_ref().take(CLAIMS_PER_MESSAGE).collect();
            self.send(to, Message::Answers { answers });
        }
    }

    /// Lists a claim as released in the header until the watermark passes it, in case older gossip arrives late.
    pub(crate) fn note_released(&mut self, number: u64) {
        self.numbers.released.push_back(number);
        if self.numbers.released.len() > MAX_RELEASED {
            self.numbers.released.pop_front();
        }
    }

    /// Publishes the header that every datagram carries (Rule 2), and the load, if they have changed.
    pub(crate) fn publish_header(&mut self) {
        let watermark = self.numbers.holding.first().unwrap_or(self.numbers.next).saturating_sub(1);
        self.numbers.released.retain(|number| *number > watermark);
        let header =
            (self.said.state, watermark, self.numbers.released.iter().copied().collect::<Vec<_>>());
        if self.said.header.as_ref() != Some(&header) {
            let (state, watermark, released) = header.clone();
            self.said.version += 1;
            let version = self.said.version;
            self.push(Action::Header { state, version, watermark, released });
            self.said.header = Some(header);
        }
        let load = self.load_now();
        if load != self.said.load {
            self.said.load = load;
            self.balance.placed = Placed::default();
            self.push(Action::PublishLoad(load));
        }
    }
}
