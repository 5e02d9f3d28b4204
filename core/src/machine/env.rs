//! The part of the machine's state that belongs to no single task.

use std::collections::{BTreeMap, VecDeque};

use super::begin::restart::Restart;
use super::config::MachineConfig;
use super::handover::even_spread::EvenSpread;
use super::handover::spreading::Spreading;
use super::local::Local;
use super::majority::Majority;
use super::run::unacknowledged::AckWaits;
use super::unresponsive::PeerWatches;
use super::{
    begin::boot, begin::voting, end::archiving, fence, fence::stall, handover::balance,
    handover::drain, knowledge, own_claims, publish, quarantine, run::backpressure, run::children,
    run::versions, scheduler, takeover, takeover::evidence,
};
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, CallError, Now};
use crate::limits;
use crate::members::Members;
use crate::message::Question;

/// The node-wide state that every rule can use: settings, time, members, alarms and queued actions.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Env {
    pub config: MachineConfig,
    pub now: Now,
    pub members: Members,
    pub majority: Majority,
    pub unresponsive: PeerWatches,
    pub forgotten: takeover::ForgottenSessions,
    pub evidence: evidence::PeerEvidence,
    pub status: publish::OwnStatus,
    pub known: knowledge::KnownNames,
    pub own_claims: own_claims::OwnClaims,
    pub versions: versions::Revisions,
    pub boot: boot::Boot,
    pub restart: Restart,
    pub spreading: Spreading,
    pub even_spread: EvenSpread,
    pub import: super::import::Import,
    pub families: children::Families,
    pub retired: archiving::Retirement,
    pub isolated_retries: quarantine::IsolatedRetries,
    pub balance: balance::Balance,
    pub backpressure: backpressure::Backpressure,
    pub ack_waits: AckWaits,
    pub ballots: voting::Ballots,
    pub fencing: fence::Fencing,
    pub drain: Option<drain::Drain>,
    pub goodbye: Option<drain::Goodbye>,
    pub health: stall::ProcessHealth,
    pub scheduler: scheduler::Scheduler,
    pub out: Outbox,
}

/// The machine's output. Replies and questions are collected until an event is fully processed.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Outbox {
    pub actions: VecDeque<Action>,
    /// The results of calls. They are sent last, because a caller looks up the name as soon as it has its reply.
    pub replies: Vec<(u64, Result<RunId, CallError>)>,
    /// The questions about this node's claims, batched for each peer.
    pub questions: BTreeMap<SessionId, Vec<Question>>,
}

impl Outbox {
    /// Queues the question whether a peer objects to this node's new claim (Rule 13).
    pub(crate) fn ask(&mut self, to: SessionId, local: &Local) {
        self.questions.entry(to).or_default().push(local.settling_question());
    }
}

impl Env {
    pub(crate) fn new(now: Now, mut config: MachineConfig) -> Self {
        config.replicas = config.replicas.min(limits::PER_NAME);
        let modes = config.modes();
        // If every mode in use self-fences, a refused connection does not count as proof of death (Rule 5).
        let known_dead = config.trusts_refusals && modes.iter().any(|mode| !mode.fences());
        let members = Members::new(
            now.at,
            config.me.clone(),
            config.timing.clone(),
            known_dead,
            &config.members,
        );
        let votes = config.max_names.saturating_add(config.max_ended_names());
        Self {
            now,
            members,
            majority: Majority::default(),
            unresponsive: PeerWatches::default(),
            forgotten: takeover::ForgottenSessions::new(now.at),
            evidence: evidence::PeerEvidence::default(),
            status: publish::OwnStatus::new(config.record.since_ms),
            known: knowledge::KnownNames::default(),
            own_claims: own_claims::OwnClaims::default(),
            versions: versions::Revisions::default(),
            boot: boot::Boot::default(),
            restart: Restart::new(&config),
            spreading: Spreading::default(),
            even_spread: EvenSpread::default(),
            import: Default::default(),
            families: children::Families::default(),
            retired: archiving::Retirement::new(now.at, &mut config),
            isolated_retries: quarantine::IsolatedRetries::default(),
            balance: balance::Balance::default(),
            backpressure: backpressure::Backpressure::default(),
            ack_waits: AckWaits::default(),
            ballots: voting::Ballots::new(now.at, config.timing.silence_floor, votes),
            fencing: fence::Fencing::new(modes),
            drain: None,
            goodbye: None,
            health: stall::ProcessHealth::new(now.at),
            scheduler: scheduler::Scheduler::default(),
            out: Outbox::default(),
            config,
        }
    }
}
