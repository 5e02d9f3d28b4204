//! How many nodes hold an end: as many as hold a checkpoint, whoever goes (Rule 12). Whoever publishes
//! it answers for the copies; who holds one that the publisher does not name gives it one.

use std::time::Duration;

use bytes::Bytes;

use crate::claim::{Claim, Spec};
use crate::ids::{Name, NodeId, RunId, SessionId};
use crate::io::Action;
use crate::limits;
use crate::machine::copies::{Copies, END};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::record::NodeState;
use crate::time::Time;

/// The end of a run, as it is held here.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub claim: Claim,
    /// When it came.
    pub at: Time,
    /// The store has it: before that, nobody may rely on what is held here (C5).
    pub stored: bool,
    /// Held without its output: that has been dropped, or never came.
    pub bare: bool,
    /// If this node publishes it: the peers that hold it too.
    pub copies: Option<Copies>,
    /// The publisher, if it knows of the copy here.
    pub told: Option<SessionId>,
    /// The encoded record of a flow.
    pub record: Option<Bytes>,
}

impl End {
    pub(crate) const fn new(claim: Claim, at: Time, bare: bool) -> Self {
        Self { claim, at, stored: false, bare, copies: None, told: None, record: None }
    }
}

/// Ends looked at in one tick: nobody waits for a copy, and there may be very many.
const AT_ONCE: usize = 64;

impl Task {
    /// This node publishes an end from now on, of which these peers hold a copy.
    pub(crate) fn answer_for_end(&mut self, env: &mut Env, copies: Copies) {
        if let Some(end) = self.end.as_deref_mut() {
            end.copies = Some(copies);
            env.agenda.copies_due.insert(self.name.clone());
        }
    }

    /// The peers that are known to hold the end that this node publishes; none if it does not.
    pub(crate) fn end_copies(&self) -> Option<&Copies> {
        self.end.as_deref()?.copies.as_ref()
    }

    /// Reads the output of an end that too few peers hold.
    fn copy_end(&mut self, env: &mut Env) {
        let Some(run) = self.copied_run(env) else {
            // Whoever has what it brought gives it to its publisher, which answers for the copies from then on.
            if let Some(end) = self.end.as_deref_mut().filter(|end| !end.bare) {
                (end.copies, end.told) = (None, None);
            }
            return;
        };
        if self.lacking(env).is_empty() {
            return;
        }
        env.push(Action::LoadEnd { name: self.name.clone(), run });
        // It may be lost on its way.
        env.alarm_in(&self.name, env.config.timing.convergence());
    }

    /// Is every copy where it should be?
    pub(crate) fn look_copies(&mut self, env: &mut Env) {
        if self.copied_run(env).is_some() && !self.lacking(env).is_empty() {
            env.agenda.copies_due.insert(self.name.clone());
        }
    }

    /// The run whose end is held here whole and can still be read.
    pub(crate) fn copied_run(&self, env: &Env) -> Option<RunId> {
        let end = self.end.as_deref()?;
        let young = env.now.at.since(end.at) < self.retention(env);
        let mine = self.local.as_deref();
        let over = mine.is_none_or(|local| local.is_over());
        (young && over && !end.bare).then_some(end.claim.run)
    }

    /// The peers that are to get a copy.
    fn lacking(&self, env: &Env) -> Vec<SessionId> {
        self.unaware(env).into_iter().chain(self.new_end_holders(env)).collect()
    }

    /// The further peers that should hold an end that this node publishes. A node that drains wants one more, and counts only
    /// peers that it knows to live: it will not be there when the others turn out to be dead.
    fn new_end_holders(&self, env: &Env) -> Vec<SessionId> {
        let Some(copies) = self.end_copies() else { return Vec::new() };
        let staying = copies.holders(END).filter(|peer| env.stays(peer) && !env.is_doubted(peer));
        let staying: Vec<&SessionId> = staying.collect();
        let wanted = env.config.replicas + usize::from(env.said.state == NodeState::Draining);
        self.spread(env).choose(&staying, wanted.saturating_sub(staying.len()), |session, peer| {
            (peer.keeps() && !copies.has(session, END)).then(|| env.doubts(session))
        })
    }

    /// The one that publishes the end that is held here, and does not know of this copy: it may only
    /// have heard of the end, and is the one that is asked for what it brought.
    pub(crate) fn unaware(&self, env: &Env) -> Option<SessionId> {
        let (run, end, me) = (self.copied_run(env)?, self.end.as_deref()?, &env.config.me);
        let ends = self.claims.iter().filter(|claim| claim.run == run && !env.is_void(claim));
        let publisher = ends.filter(|c| c.phase.is_terminal()).max_by(|a, b| a.order(b))?;
        let knows = publisher.session == *me
            || publisher.replicas.contains(&me.node)
            || end.told.as_ref() == Some(&publisher.session);
        (!knows).then(|| publisher.session.clone())
    }

    /// What an end brought has been read; nothing where the task brought nothing.
    pub(crate) fn on_loaded_end(&mut self, env: &mut Env, run: RunId, output: Option<Bytes>) {
        if self.copied_run(env) != Some(run) {
            return;
        }
        let (Some(spec), Some(end)) = (self.spec_of(run), self.end.as_deref()) else { return };
        let age = env.now.at.since(end.at);
        for to in self.lacking(env) {
            env.send_end(&to, end, spec, output.as_ref(), age);
        }
    }

    /// A peer holds a copy: whoever looks for the output learns where it is.
    pub(crate) fn copied(&mut self, env: &mut Env, from: &SessionId, run: RunId) {
        let is_unaware = self.unaware(env).as_ref() == Some(from);
        let Some(end) = self.end.as_deref_mut().filter(|end| end.claim.run == run) else { return };
        if is_unaware {
            end.told = Some(from.clone());
            env.agenda.dirty.insert(self.name.clone());
        }
        let Some(copies) = &mut end.copies else { return };
        copies.acknowledge(from, END);
        let nodes = copies.holders(END).map(|session| session.node.clone());
        let nodes: Vec<NodeId> = nodes.take(limits::OF_ONE).collect();
        if let Some(local) = &mut self.local
            && local.draft.replicas != nodes
        {
            local.draft.replicas = nodes;
            self.publish(env);
        }
    }
}

impl Machine {
    /// Somebody may be there now who can hold what too few do.
    pub(crate) fn review_copies(&mut self) {
        let few = self.tasks.iter().filter(|task| !task.new_end_holders(&self.env).is_empty());
        let few: Vec<Name> = few.map(|task| task.name.clone()).collect();
        self.env.agenda.copies_due.extend(few);
    }

    /// Goes on with the ends that want a copy, a few at a time.
    pub(crate) fn tick_copies(&mut self) {
        if !matches!(self.env.said.state, NodeState::Up | NodeState::Cordoned | NodeState::Draining)
        {
            return;
        }
        for _ in 0..AT_ONCE {
            let Some(name) = self.env.agenda.copies_due.pop_first() else { return };
            self.on(&name, |task, env| task.copy_end(env));
        }
    }
}

impl Env {
    /// Gives a peer an end with what it brought. The last state of a failed run can be longer than an output, which
    /// nobody may send: it has a field of its own.
    pub(crate) fn send_end(
        &mut self,
        to: &SessionId,
        end: &End,
        spec: &Spec,
        brought: Option<&Bytes>,
        age: Duration,
    ) {
        let is_long = brought.is_some_and(|brought| brought.len() > limits::OUTPUT);
        let (output, last) = if is_long { (None, brought) } else { (brought, None) };
        let (output, last) = (output.cloned(), last.cloned());
        let (claim, spec, record) = (end.claim.clone(), spec.clone(), end.record.clone());
        self.send(to, Message::Ended { claim, spec, output, last, age, record });
    }
}
