//! One node: its machine, the task's loop, and what gossip has brought.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::super::explorer::{digest, index, session};
use super::super::world::name;
use super::time::digest_at;
use super::{Cluster, InFlight, NODES};
use crate::archive::Tombstone;
use crate::branch::{Ancestor, Header, Position, Progress};
use crate::claim::{Claim, DesiredState, Spec};
use crate::interface::{Action, Event, Outcome, Stop};
use crate::lease::Lease;
use crate::machine::Machine;
use crate::message::Message;
use crate::reconcile::{Choice, reconcile};
use crate::record::{Load, NodeState};
use crate::time::Time;

/// The task's loop on one node.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub spec: Spec,
    pub lease: Lease,
    pub lineage: Vec<Ancestor>,
    pub seq: u64,
    last_commit: Option<(Header, Bytes)>,
    /// If the loop was asked to stop, the time at which its step is dropped.
    stop: Option<Time>,
    /// Whether the current step is a long one.
    long: bool,
}

/// What a node publishes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Published {
    pub version: u64,
    pub claim: Option<Claim>,
    pub spec: Option<Spec>,
    pub desired: Option<DesiredState>,
    pub load: Load,
}

#[derive(Clone)]
pub(super) struct Node {
    me: usize,
    /// `None` once the process has ended.
    pub machine: Option<Arc<Machine>>,
    /// The digest of the whole node, or `None` while the node changes.
    digest: Option<u128>,
    pub copy: Option<Running>,
    /// State, version, watermark, released.
    pub header: (NodeState, u64, u64, Vec<u64>),
    /// The gossip received from each node, including this one.
    pub known: Vec<Arc<Published>>,
    /// The send time of the newest datagram received from each node.
    pub received: Vec<Time>,
    /// The nodes that the failure detector suspects.
    pub suspects: Vec<bool>,
    /// What lookups answer.
    pub owner: Option<Claim>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let claim = self.known[self.me].claim.as_ref();
        let claim = claim.map_or("-".to_owned(), |c| format!("{:?} {}", c.phase, c.epoch));
        let copy = self.copy.as_ref().map_or("", |copy| match copy.stop {
            None => ", runs",
            Some(_) => ", is to stop",
        });
        let state = self.machine.as_ref().map(|machine| machine.state());
        let state = match state {
            Some(NodeState::Up) => String::new(),
            Some(state) => format!(" ({state:?})"),
            None => " (dead)".to_owned(),
        };
        let owner =
            self.owner.as_ref().map(|it| format!(", shows {} {:?}", it.session.node, it.phase));
        write!(f, "n{}{state}: {claim}{copy}{}", self.me, owner.unwrap_or_default())
    }
}

impl Node {
    pub(crate) fn new(me: usize, machine: Machine, now: Time) -> Self {
        Self {
            me,
            machine: Some(Arc::new(machine)),
            digest: None,
            copy: None,
            header: (NodeState::Joining, 0, 0, Vec::new()),
            known: vec![Arc::default(); NODES],
            received: vec![now; NODES],
            suspects: vec![false; NODES],
            owner: None,
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.machine.is_some()
    }

    /// Whether the node accepts tasks.
    pub(crate) fn is_up(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.state() == NodeState::Up)
    }

    pub(crate) fn has_store(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.env.config.has_store)
    }

    pub(crate) fn tombstone(&self) -> Option<Tombstone> {
        self.machine.as_ref()?.archives().get(&name("a"))
    }

    /// Whether it has the end of the run, in gossip or as a tombstone.
    pub(crate) fn knows_end(&self) -> bool {
        self.owner.as_ref().map_or(self.tombstone().is_some(), |claim| claim.phase.is_terminal())
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.stop.is_some())
    }

    /// Whether the loop will stop before any time passes.
    pub(crate) fn is_about_to_stop(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.stop.is_some() && !copy.long)
    }

    /// Makes the current step a long one.
    pub(crate) fn linger(&mut self) {
        if let Some(copy) = &mut self.copy {
            copy.long = true;
            self.digest = None;
        }
    }

    /// A fenced node sends datagrams, but no gossip and no heartbeats (Rule 2).
    pub(crate) fn is_fenced(&self) -> bool {
        self.header.0.is_fenced()
    }

    /// Ends the process. Only what other nodes know of it remains.
    pub(crate) fn end(&mut self) {
        self.machine = None;
        self.copy = None;
        self.owner = None;
        self.digest = None;
    }

    pub(crate) fn digest(&self) -> u128 {
        self.digest.unwrap_or_default()
    }

    /// Recomputes the digest. Call this after each change.
    pub(crate) fn refresh(&mut self, now: Time) {
        if self.digest.is_none() {
            let versions: Vec<u64> = self.known.iter().map(|known| known.version).collect();
            let machine = self.machine.as_deref();
            // The `Debug` text of an archive has only its counts.
            let retired = self.tombstone().map(|it| (it.run, it.epoch, it.session));
            let all = (machine, retired, &self.copy, versions, &self.received);
            self.digest = Some(digest_at(now, &all));
        }
    }
}

/// A task's state is its number of commits.
fn state_of(seq: u64) -> Bytes {
    Bytes::copy_from_slice(&seq.to_le_bytes())
}

const OUTPUT: &[u8] = b"out";

/// Whether a message is only about liveness. Such messages arrive at once, like datagrams. So do the dozens of messages that compare two archives.
fn is_ambient(message: &Message) -> bool {
    let decides =
        matches!(message, Message::Relay { .. } | Message::Vote { .. } | Message::Votes { .. });
    !decides && !message.may_be_relayed()
        || matches!(message, Message::Leave | Message::LeaveAck | Message::FoundOnDisk { .. })
        // The order of stops matters only to nodes with disks.
        || matches!(message, Message::Restart { .. })
        || matches!(
            message,
            Message::ArchiveOffer | Message::ArchivePull { .. } | Message::ArchivePage { .. }
        )
}

impl Cluster {
    pub(super) fn give(&mut self, to: usize, event: Event) {
        let clock = self.clock();
        self.observed.reads(to, &event);
        if let Some(machine) = &mut self.nodes[to].machine {
            Arc::make_mut(machine).handle(clock, event);
            self.perform(to);
        }
    }

    /// Carries out a machine's actions, and delivers the events that they cause at once.
    pub(super) fn perform(&mut self, at: usize) {
        let mut follows = VecDeque::new();
        while let Some(machine) = &mut self.nodes[at].machine
            && let Some(action) = Arc::make_mut(machine).poll()
        {
            self.act(at, action, &mut follows);
        }
        self.nodes[at].digest = None;
        for (to, event) in follows {
            self.give(to, event);
        }
    }

    fn publish(&mut self, at: usize, change: impl FnOnce(&mut Published)) {
        let mine = Arc::make_mut(&mut self.nodes[at].known[at]);
        change(mine);
        mine.version += 1;
    }

    fn act(&mut self, at: usize, action: Action, follows: &mut VecDeque<(usize, Event)>) {
        match action {
            Action::Send { to, message } => {
                let to = index(&to);
                if is_ambient(&message) && self.reach(at, to) {
                    follows.push_back((to, Event::Message { from: session(at), message }));
                } else if self.reach(at, to) {
                    let digest = digest(&(at, to, &message));
                    self.in_flight.push(InFlight { from: at, to, message, digest });
                }
            }
            Action::Probe(of) => {
                let of = index(&of);
                if self.reach(at, of) {
                    let echoed = self.nodes[at].received[of];
                    let asks = self.datagram(at, of, echoed);
                    let answers = self.datagram(of, at, self.now);
                    follows.extend([(of, asks), (at, answers)]);
                }
            }
            Action::PublishClaim(claim) => {
                self.observed.publishes(at, &claim, self.nodes[at].copy.is_some());
                self.publish(at, |mine| mine.claim = Some(claim));
            }
            Action::RetractClaim(_) => self.publish(at, |mine| mine.claim = None),
            Action::PublishSpec(spec) => self.publish(at, |mine| mine.spec = Some(spec)),
            Action::RetractSpec(_) => self.publish(at, |mine| mine.spec = None),
            Action::PublishDesired(desired) => {
                self.publish(at, |mine| mine.desired = Some(desired));
            }
            Action::RetractDesired(_) => self.publish(at, |mine| mine.desired = None),
            Action::PublishLoad(load) => self.publish(at, |mine| mine.load = load),
            Action::ImportStage(_) | Action::SetResuming(_) => {}
            Action::SetMajority(_) | Action::PermitEnd { .. } => {}
            Action::SetHeader { state, version, watermark, released } => {
                self.nodes[at].header = (state, version, watermark, released);
            }
            // A loop first claims its row, and runs no code if that has ended (Rule 30).
            Action::Start { spec, lease, .. } if self.store_has_end => {
                let (name, epoch, outcome) = (spec.name, lease.epoch, Outcome::Done(OUTPUT.into()));
                follows.push_back((at, Event::Ended { name, epoch, outcome, last_state: None }));
            }
            Action::Start { spec, lease, lineage, seq, .. } => {
                self.observed.starts(at, lease.epoch, self.nodes.iter().any(Node::knows_end));
                let (kept, stop, long) = (None, None, false);
                let copy = Running { spec, lease, lineage, seq, last_commit: kept, stop, long };
                self.nodes[at].copy = Some(copy);
            }
            Action::RaiseEpoch { lease, .. } => {
                if let Some(copy) = &mut self.nodes[at].copy {
                    let (epoch, writer) = (copy.lease.epoch, copy.lease.session.clone());
                    copy.lineage.push(Ancestor { epoch, writer, seq: copy.seq });
                    copy.lease = lease;
                }
            }
            Action::Stop { how, .. } => {
                if let Some(copy) = &mut self.nodes[at].copy {
                    let never = Time::from_micros(u64::MAX);
                    let by = match how {
                        Stop::WhenSlotFree => never,
                        Stop::AtStepEnd { grace } => self.now + grace,
                    };
                    copy.stop = Some(copy.stop.unwrap_or(never).min(by));
                }
            }
            Action::Reconcile { spec, epoch, branches, .. } => {
                let chosen = reconcile(branches, |_, _| Choice::MoreProgress);
                follows.push_back((at, Event::Reconciled { name: spec.name, epoch, chosen }));
            }
            Action::StoreState { header, from, .. } => {
                let header = Header::clone(&header);
                follows.push_back((at, Event::StoredState { header, from, error: None }));
            }
            Action::StoreEnd { spec, from, .. } => {
                let (name, run) = (spec.name, spec.run);
                follows.push_back((at, Event::StoredEnd { name, run, from, error: None }));
            }
            Action::LoadState { header } => {
                let state = Some(state_of(header.position.seq));
                follows.push_back((at, Event::LoadedState { header, state, read_failed: false }));
            }
            Action::LoadEnd { name, run } => {
                follows
                    .push_back((at, Event::LoadedEnd { name, run, output: Some(OUTPUT.into()) }));
            }
            Action::OwnerChanged { claim, .. } => self.nodes[at].owner = claim,
            Action::Drained => follows.push_back((at, Event::Leave)),
            Action::Left { .. } | Action::EndProcess { .. } => self.crash(at),
            Action::Notify(notice) => self.observed.on_notice(&notice, &self.nodes),
            _ => {}
        }
    }

    fn next_commit(&mut self, at: usize) -> Option<(Header, Bytes)> {
        let copy = self.nodes[at].copy.as_mut()?;
        copy.seq += 1;
        let state = state_of(copy.seq);
        let header = Header {
            name: name("a"),
            run: copy.spec.run,
            kind: copy.spec.kind.clone(),
            position: Position { epoch: copy.lease.epoch, seq: copy.seq },
            writer: session(at),
            lineage: copy.lineage.clone(),
            state_version: 1,
            revision: "r1".to_owned(),
            wall_ms: 0,
            len: state.len() as u64,
            hash: Header::hash_of(&state),
            progress: Some(Progress { done: copy.seq, total: 100, note: String::new() }),
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            trail: None,
            children: None,
            more_handled: None,
            declared: None,
            failure: None,
            attachment: None,
        };
        Some((header, state))
    }

    /// A step ends, and its state is committed.
    pub(super) fn commit(&mut self, at: usize) {
        let Some((header, state)) = self.next_commit(at) else { return };
        if let Some(copy) = &mut self.nodes[at].copy {
            copy.last_commit = Some((header.clone(), state.clone()));
        }
        self.give(at, Event::Committed { header, state, is_forced: false });
    }

    /// A step ends, and the loop with it.
    pub(super) fn boundary(&mut self, at: usize) {
        let checkpoint = self.next_commit(at);
        self.stopped(at, checkpoint);
    }

    pub(super) fn finish(&mut self, at: usize) {
        let Some(copy) = self.nodes[at].copy.take() else { return };
        let (name, epoch) = (copy.spec.name, copy.lease.epoch);
        self.store_has_end = self.nodes[at].has_store();
        self.give(
            at,
            Event::Ended { name, epoch, outcome: Outcome::Done(OUTPUT.into()), last_state: None },
        );
    }

    /// Drops the steps that have outlasted their grace period. The last commit stands.
    pub(super) fn drop_late(&mut self) {
        for at in 0..NODES {
            let copy = self.nodes[at].copy.as_ref();
            if let Some(copy) = copy.filter(|copy| copy.stop.is_some_and(|by| by <= self.now)) {
                let checkpoint = copy.last_commit.clone();
                self.stopped(at, checkpoint);
            }
        }
    }

    fn stopped(&mut self, at: usize, checkpoint: Option<(Header, Bytes)>) {
        let Some(copy) = self.nodes[at].copy.take() else { return };
        let (name, epoch) = (copy.spec.name, copy.lease.epoch);
        self.give(
            at,
            Event::Stopped { name, epoch, final_checkpoint: checkpoint, lost_work: None },
        );
    }
}
