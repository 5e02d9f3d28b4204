//! All that belongs to no single task: who this node is, who else is there, what is to be done next.

use std::collections::{BTreeMap, VecDeque};

use super::begin::restart::Restart;
use super::config::MachineConfig;
use super::handover::spreading::Spreading;
use super::local::Local;
use super::unresponsive::Unresponsive;
use super::{
    agenda, begin::boot, begin::voting, end::archiving, fence, fence::standstill,
    handover::balance, handover::drain, holding, knowledge, publish, quarantine, run::backpressure,
    run::children, run::versions, takeover, takeover::evidence,
};
use crate::ids::{RunId, SessionId};
use crate::io::{Action, CallError, Now};
use crate::limits;
use crate::members::Members;
use crate::message::Question;

/// See the module.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Env {
    pub config: MachineConfig,
    pub now: Now,
    pub members: Members,
    pub unresponsive: Unresponsive,
    /// The dead whose claims are void.
    pub graves: takeover::Graves,
    /// Signs of other nodes, and their absence.
    pub evidence: evidence::Evidence,
    /// The state, header and load that this node publishes.
    pub said: publish::Said,
    /// The names that are known, and who claims them.
    pub known: knowledge::Known,
    /// The claims of this node.
    pub numbers: holding::Numbers,
    pub versions: versions::Revisions,
    pub boot: boot::Boot,
    pub restart: Restart,
    pub spreading: Spreading,
    pub import: super::import::Import,
    pub families: children::Families,
    pub retired: archiving::Retired,
    pub trials: quarantine::Trials,
    pub balance: balance::Balance,
    pub backpressure: backpressure::Backpressure,
    pub ballots: voting::Ballots,
    pub fencing: fence::Fencing,
    pub drain: Option<drain::Drain>,
    pub leave: Option<drain::Goodbye>,
    /// Whether this process runs as it should.
    pub pulse: standstill::Pulse,
    /// Which names are to be looked at, and when.
    pub agenda: agenda::Agenda,
    pub out: Outbox,
}

/// Decisions, sent when all that follows from an event is known.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Outbox {
    pub actions: VecDeque<Action>,
    /// Results of calls: whoever has been answered looks the name up.
    pub replies: Vec<(u64, Result<RunId, CallError>)>,
    /// Sent as one message to each peer.
    pub asks: BTreeMap<SessionId, Vec<Question>>,
}

impl Outbox {
    /// Asks a peer about this node's claim (Rule 13).
    pub(crate) fn ask(&mut self, to: SessionId, local: &Local) {
        self.asks.entry(to).or_default().push(local.question());
    }
}

impl Env {
    pub(crate) fn new(now: Now, mut config: MachineConfig) -> Self {
        config.replicas = config.replicas.min(limits::OF_ONE);
        let modes = config.modes();
        // Where all that runs here stops when it is not heard, a refusal is no death (Rule 5).
        let known_dead = config.known_dead && modes.iter().any(|mode| !mode.fences());
        let members = Members::new(
            now.at,
            config.me.clone(),
            config.timing.clone(),
            known_dead,
            &config.members,
        );
        let votes = config.max_names.saturating_add(config.ended_allowance());
        Self {
            now,
            members,
            unresponsive: Unresponsive::default(),
            graves: takeover::Graves::new(now.at),
            evidence: evidence::Evidence::default(),
            said: publish::Said::new(config.record.since_ms),
            known: knowledge::Known::default(),
            numbers: holding::Numbers::default(),
            versions: versions::Revisions::default(),
            boot: boot::Boot::default(),
            restart: Restart::new(&config),
            spreading: Spreading::default(),
            import: Default::default(),
            families: children::Families::default(),
            retired: archiving::Retired::new(now.at, &mut config),
            trials: quarantine::Trials::default(),
            balance: balance::Balance::default(),
            backpressure: backpressure::Backpressure::default(),
            ballots: voting::Ballots::new(now.at, config.timing.silence_floor, votes),
            fencing: fence::Fencing::new(modes),
            drain: None,
            leave: None,
            pulse: standstill::Pulse::new(now.at),
            agenda: agenda::Agenda::default(),
            out: Outbox::default(),
            config,
        }
    }
}
