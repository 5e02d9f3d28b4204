//! What each peer was last sent of each task, so that the next checkpoint can be a delta.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::checkpoint::envelope;
use crate::node::wire::delta::CheckpointDelta;
use crate::rules::branch::{Header, Position};
use crate::rules::delta::{Delta, MAX_WHOLE, Signature};
use crate::rules::ids::{Name, RunId, SessionId};
use crate::rules::message::Message;
use crate::rules::time::Time;

/// A delta without an answer is forgotten after this time. The machine has sent it again by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    sent: BTreeMap<Name, BTreeMap<SessionId, Sent>>,
    /// The last comparison, which the task's other replicas usually need next.
    last: Option<Comparison>,
}

/// Of one task and one peer.
#[derive(Debug, Default)]
struct Sent {
    /// The last checkpoint. A link delivers in order, so it need not be acknowledged yet.
    base: Option<Base>,
    /// The checkpoints that went as deltas, until the peer answers. The machine's windows bound them.
    unanswered: VecDeque<(Position, Time, Message)>,
}

#[derive(Debug)]
struct Base {
    run: RunId,
    position: Position,
    writer: SessionId,
    signature: Arc<Signature>,
}

#[derive(Debug)]
struct Comparison {
    base: Option<Arc<Signature>>,
    header: Header,
    /// The length of the envelope.
    len: usize,
    delta: Option<Delta>,
    signature: Arc<Signature>,
}

impl Comparison {
    /// None for a checkpoint that is too small for a delta.
    fn new(base: Option<&Arc<Signature>>, header: &Header, state: &[u8]) -> Option<Self> {
        // Only the steps of a flow make a header long.
        if state.len() <= MAX_WHOLE && header.trail.is_none() {
            return None;
        }
        let bytes = envelope::encode(header, state).ok().filter(|it| it.len() > MAX_WHOLE)?;
        // The receiver verifies the result, so the seed need not be secret.
        let (delta, signature) =
            base.map_or_else(|| (None, Signature::new(&bytes, 0)), |base| base.diff(&bytes));
        let (base, header, signature) = (base.cloned(), header.clone(), Arc::new(signature));
        Some(Self { base, header, len: bytes.len(), delta, signature })
    }

    fn is_of(&self, base: Option<&Arc<Signature>>, header: &Header) -> bool {
        self.base.as_ref().map(Arc::as_ptr) == base.map(Arc::as_ptr) && self.header == *header
    }
}

impl Outgoing {
    /// Notes a checkpoint that goes to a peer. Returns the delta to send in its place, if there is
    /// one, with the length of the whole envelope.
    pub(super) fn encode(
        &mut self,
        now: Time,
        to: &SessionId,
        message: &Message,
    ) -> Option<(CheckpointDelta, usize)> {
        let Message::Checkpoint { claim, spec, header, state, time_in_step: in_step } = message
        else {
            return None;
        };
        let (run, position) = (header.run, header.position);
        let base = self.sent.get(&header.name).and_then(|peers| peers.get(to)?.base.as_ref());
        let base = base.filter(|base| base.run == run);
        // The machine repeats a checkpoint that may have been lost.
        if base.is_some_and(|base| (base.position, &base.writer) == header.key()) {
            return None;
        }
        let signature = base.map(|base| &base.signature);
        let known = self.last.take().filter(|last| last.is_of(signature, header));
        let compared = known.or_else(|| Comparison::new(signature, header, state))?;
        let Comparison { len, delta, signature, .. } = self.last.insert(compared);

        let sent = self.sent.entry(header.name.clone()).or_default().entry(to.clone()).or_default();
        let (writer, signature) = (header.writer.clone(), Arc::clone(signature));
        let base = sent.base.replace(Base { run, position, writer, signature })?;
        let delta = CheckpointDelta {
            delta: delta.clone()?,
            claim: claim.clone(),
            spec: spec.clone(),
            in_step: *in_step,
            position,
            base: base.position,
            base_writer: base.writer,
        };
        sent.unanswered.push_back((position, now, message.clone()));
        Some((delta, *len))
    }

    /// The peer has kept or rejected a checkpoint.
    pub(crate) fn answered(&mut self, by: &SessionId, name: &Name, position: Position) {
        if let Some(sent) = self.sent.get_mut(name).and_then(|peers| peers.get_mut(by)) {
            sent.unanswered.retain(|(of, ..)| *of != position);
        }
    }

    /// The peer could not apply a delta. Returns the whole checkpoint, to be sent at once.
    pub(super) fn refused(
        &mut self,
        by: &SessionId,
        name: &Name,
        position: Position,
    ) -> Option<Message> {
        let sent = self.sent.get_mut(name)?.get_mut(by)?;
        let at = sent.unanswered.iter().position(|(of, ..)| *of == position);
        let whole = at.and_then(|at| sent.unanswered.remove(at)).map(|(.., message)| message);
        // The later deltas fail too. Only a whole checkpoint ends that.
        sent.base.take_if(|base| whole.is_none() || base.position != position);
        whole
    }

    /// Forgets the bases of the tasks that commit no more here, and the deltas without an answer.
    pub(super) fn expire(&mut self, now: Time, may_commit: impl Fn(&Name) -> bool) {
        self.last = None;
        self.sent.retain(|name, peers| {
            let may_commit = may_commit(name);
            peers.retain(|_, sent| {
                sent.unanswered.retain(|(_, at, _)| now.since(*at) < ANSWER_TIMEOUT);
                sent.base.take_if(|_| !may_commit);
                sent.base.is_some() || !sent.unanswered.is_empty()
            });
            !peers.is_empty()
        });
    }

    /// The link has broken, perhaps with a base on it, or the peer is gone.
    pub(crate) fn forget_peer(&mut self, peer: &SessionId) {
        for sent in self.sent.values_mut().filter_map(|peers| peers.get_mut(peer)) {
            sent.base = None;
        }
    }

    /// The peer is told to drop its copy of a task.
    pub(crate) fn forget_copy(&mut self, peer: &SessionId, name: &Name) {
        if let Some(sent) = self.sent.get_mut(name).and_then(|peers| peers.get_mut(peer)) {
            sent.base = None;
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.last.is_none()
    }
}
