//! Keeps as many copies of a run's end as of a checkpoint, whichever nodes leave (Rule 12). The end's publisher is
//! responsible for the copies. A node whose copy the publisher does not list sends that copy to the publisher.

use std::time::Duration;

use bytes::Bytes;

use crate::claim::{Claim, Spec};
use crate::ids::{Name, NodeId, RunId, SessionId};
use crate::interface::Action;
use crate::limits;
use crate::machine::copies::{Copies, END_POSITION};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::record::NodeState;
use crate::time::Time;

/// This node's copy of a run's end: its terminal claim, and what is known about its output.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub claim: Claim,
    /// When the run ended, or when this node learned of it.
    pub ended_at: Time,
    /// The checkpoint store has the end. Until then it must not be acknowledged (invariant C5).
    pub is_stored: bool,
    /// The output is missing: it has expired, or never arrived.
    pub lacks_output: bool,
    /// The peers that have a copy too. Set only if this node is responsible for the copies.
    pub copies: Option<Copies>,
    /// The session that publishes the end, once it knows of this node's copy.
    pub informed_publisher: Option<SessionId>,
    pub flow_record: Option<Bytes>,
}

impl End {
    pub(crate) const fn new(claim: Claim, at: Time, lacks_output: bool) -> Self {
        Self {
            claim,
            ended_at: at,
            is_stored: false,
            lacks_output,
            copies: None,
            informed_publisher: None,
            flow_record: None,
        }
    }
}

/// The most ends that are copied to peers in one tick. These copies are not urgent, and there may be very many.
const ENDS_PER_TICK: usize = 64;

impl Task {
    /// Makes this node responsible for the end's copies. `copies` lists the peers that have the end already.
    pub(crate) fn start_replicating_end(&mut self, env: &mut Env, copies: Copies) {
        if let Some(end) = self.end.as_deref_mut() {
            end.copies = Some(copies);
            env.scheduler.end_copies_due.insert(self.name.clone());
        }
    }

    /// The peers that are known to have the end. `None` unless this node is responsible for the copies.
    pub(crate) fn end_copies(&self) -> Option<&Copies> {
        self.end.as_deref()?.copies.as_ref()
    }

    fn load_end_to_send(&mut self, env: &mut Env) {
        let Some(run) = self.run_with_output(env) else {
            // This node cannot send the output. Any node that can sends it to the publisher, which makes the copies.
            if let Some(end) = self.end.as_deref_mut().filter(|end| !end.lacks_output) {
                (end.copies, end.informed_publisher) = (None, None);
            }
            return;
        };
        if self.peers_lacking_end(env).is_empty() {
            return;
        }
        env.push(Action::LoadEnd { name: self.name.clone(), run });
        // Check again later, because the message may be lost.
        env.set_alarm_in(&self.name, env.config.timing.convergence());
    }

    pub(crate) fn evaluate_end_copies(&mut self, env: &mut Env) {
        if self.run_with_output(env).is_some() && !self.peers_lacking_end(env).is_empty() {
            env.scheduler.end_copies_due.insert(self.name.clone());
        }
    }

    /// The run whose end this node has with its output, while the retention lasts.
    pub(crate) fn run_with_output(&self, env: &Env) -> Option<RunId> {
        let end = self.end.as_deref()?;
        let is_retained = env.now.at.since(end.ended_at) < self.retention(env);
        let mine = self.local.as_deref();
        let over = mine.is_none_or(|local| local.is_closed());
        (is_retained && over && !end.lacks_output).then_some(end.claim.run)
    }

    fn peers_lacking_end(&self, env: &Env) -> Vec<SessionId> {
        self.uninformed_publisher(env).into_iter().chain(self.new_end_holders(env)).collect()
    }

    /// The further peers that should get an end that this node publishes. A draining node aims for one more copy, and
    /// counts only peers that it knows to be alive, because it cannot replace a dead one later.
    fn new_end_holders(&self, env: &Env) -> Vec<SessionId> {
        let Some(copies) = self.end_copies() else { return Vec::new() };
        let staying = copies
            .holders(END_POSITION)
            .filter(|peer| env.is_staying(peer) && !env.may_be_dead(peer));
        let staying: Vec<&SessionId> = staying.collect();
        let wanted = env.config.replicas + usize::from(env.status.state == NodeState::Draining);
        self.replica_picker(env).choose(
            &staying,
            wanted.saturating_sub(staying.len()),
            |session, peer| {
                (peer.can_be_replica() && !copies.has_acked(session, END_POSITION))
                    .then(|| env.risks_about(session))
            },
        )
    }

    /// The end's publisher, if it does not know of this node's copy. Callers ask the publisher for the output, but it
    /// may know the end only from gossip.
    pub(crate) fn uninformed_publisher(&self, env: &Env) -> Option<SessionId> {
        let (run, end, me) = (self.run_with_output(env)?, self.end.as_deref()?, &env.config.me);
        let ends = self.claims.iter().filter(|claim| claim.run == run && !env.is_void(claim));
        let publisher = ends.filter(|c| c.phase.is_terminal()).max_by(|a, b| a.order(b))?;
        let knows = publisher.session == *me
            || publisher.replicas.contains(&me.node)
            || end.informed_publisher.as_ref() == Some(&publisher.session);
        (!knows).then(|| publisher.session.clone())
    }

    /// Sends the end to the peers that need it, once its output is loaded. `output` is `None` if the run had none.
    pub(crate) fn on_loaded_end(&mut self, env: &mut Env, run: RunId, output: Option<Bytes>) {
        if self.run_with_output(env) != Some(run) {
            return;
        }
        let (Some(spec), Some(end)) = (self.spec_of(run), self.end.as_deref()) else { return };
        let age = env.now.at.since(end.ended_at);
        for to in self.peers_lacking_end(env) {
            env.send_end(&to, end, spec, output.as_ref(), age);
        }
    }

    /// Records that a peer has a copy of the end, and lists that peer in the claim so that callers find the output.
    pub(super) fn record_end_holder(&mut self, env: &mut Env, from: &SessionId, run: RunId) {
        let is_unaware = self.uninformed_publisher(env).as_ref() == Some(from);
        let Some(end) = self.end.as_deref_mut().filter(|end| end.claim.run == run) else { return };
        if is_unaware {
            end.informed_publisher = Some(from.clone());
            env.scheduler.dirty.insert(self.name.clone());
        }
        let Some(copies) = &mut end.copies else { return };
        copies.acknowledge(from, END_POSITION);
        let nodes = copies.holders(END_POSITION).map(|session| session.node.clone());
        let nodes: Vec<NodeId> = nodes.take(limits::PER_NAME).collect();
        if let Some(local) = &mut self.local
            && local.draft.replicas != nodes
        {
            local.draft.replicas = nodes;
            self.publish(env);
        }
    }
}

impl Machine {
    /// Called when the set of possible replicas has changed.
    pub(crate) fn schedule_end_copies(&mut self) {
        let underreplicated =
            self.tasks.iter().filter(|task| !task.new_end_holders(&self.env).is_empty());
        let underreplicated: Vec<Name> = underreplicated.map(|task| task.name.clone()).collect();
        self.env.scheduler.end_copies_due.extend(underreplicated);
    }

    pub(crate) fn tick_end_copies(&mut self) {
        if !matches!(
            self.env.status.state,
            NodeState::Up | NodeState::Cordoned | NodeState::Draining
        ) {
            return;
        }
        for _ in 0..ENDS_PER_TICK {
            let Some(name) = self.env.scheduler.end_copies_due.pop_first() else { return };
            self.update(&name, |task, env| task.load_end_to_send(env));
        }
    }
}

impl Env {
    /// Sends a peer an end with its output, or with the last state of a failed run. A state above the size limit of
    /// outputs travels in a field of its own.
    pub(super) fn send_end(
        &mut self,
        to: &SessionId,
        end: &End,
        spec: &Spec,
        payload: Option<&Bytes>,
        age: Duration,
    ) {
        let is_long = payload.is_some_and(|payload| payload.len() > limits::OUTPUT);
        let (output, last) = if is_long { (None, payload) } else { (payload, None) };
        let (output, last) = (output.cloned(), last.cloned());
        let (claim, spec, record) = (end.claim.clone(), spec.clone(), end.flow_record.clone());
        self.send(to, Message::Ended { claim, spec, output, last_state: last, age, record });
    }
}
