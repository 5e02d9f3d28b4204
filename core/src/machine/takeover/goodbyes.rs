//! Who is gone, told to nodes that were not there to see it: gossip goes on speaking of the dead.

use crate::ids::SessionId;
use crate::io::{Action, Gone};
use crate::limits;
use crate::machine::{Env, MAX_BURIED, Machine};
use crate::message::Message;
use crate::time::Time;

/// Goodbyes told when a link comes up, the latest: those of an hour of the busiest deploys.
const MAX_TOLD: usize = 1024;

impl Machine {
    pub(crate) fn on_told_gone(&mut self, sessions: Vec<(SessionId, Gone)>) {
        for (session, why) in sessions.into_iter().take(limits::LISTED) {
            if is_told(why)
                && !self.env.is_buried(&session)
                && self.env.members.told_gone(self.env.now.at, &session, why)
            {
                self.on_gone(&session, why);
            }
        }
    }

    pub(crate) fn on_buried(&mut self, sessions: Vec<SessionId>) {
        for session in sessions.into_iter().take(MAX_BURIED) {
            if session != self.env.config.me
                // Half of the graves are for those that this node has seen die.
                && self.env.graves.buried.len() < MAX_BURIED / 2
                && self.env.members.may_be_buried(self.env.now.at, &session)
            {
                self.env.bury(&session);
            }
        }
    }
}

impl Env {
    /// Tells a peer whose link has come up which sessions have left, were superseded, died before this
    /// node's eyes, or are buried (Rule 24).
    pub(crate) fn tell_gone(&mut self, to: &SessionId) {
        let mut gone: Vec<(Time, SessionId, Gone)> = Vec::new();
        for (session, peer) in self.members.iter() {
            if let Some((why, at)) = peer.gone.filter(|(why, _)| is_told(*why)) {
                gone.push((at, session.clone(), why));
            }
        }
        gone.sort_unstable_by(|a, b| (b.0, &b.1).cmp(&(a.0, &a.1)));
        let gone: Vec<(SessionId, Gone)> = gone
            .into_iter()
            .map(|(_, session, why)| (session, why))
            .filter(|(session, _)| session != to)
            .take(MAX_TOLD)
            .collect();
        for sessions in gone.chunks(limits::LISTED) {
            self.tell_peer(to, Message::Gone { sessions: sessions.to_vec() });
        }
        // A verdict needs two observers, and this is one.
        let refused: Vec<SessionId> = self.evidence.refused.iter().cloned().collect();
        for session in refused.into_iter().filter(|session| session != to).take(MAX_TOLD) {
            self.tell_peer(to, Message::Dead { session });
        }
        let buried: Vec<SessionId> = self.graves.buried.keys().cloned().collect();
        for sessions in buried.chunks(limits::LISTED) {
            self.tell_peer(to, Message::Buried { sessions: sessions.to_vec() });
        }
    }
    /// Not by relay: whoever is not linked is told when it is.
    fn tell_peer(&mut self, to: &SessionId, message: Message) {
        self.push(Action::Send { to: to.clone(), message });
    }

    /// What is known here of the end of a session that somebody does not hear.
    pub(crate) fn end_of(&self, session: &SessionId) -> Option<Message> {
        if self.is_buried(session) {
            return Some(Message::Buried { sessions: vec![session.clone()] });
        }
        let (why, _) = self.members.get(session)?.gone.filter(|(why, _)| is_told(*why))?;
        Some(Message::Gone { sessions: vec![(session.clone(), why)] })
    }
}

/// Whether a node that was not there is told of such an end. Silence is for every node to see for itself.
const fn is_told(why: Gone) -> bool {
    matches!(why, Gone::Left | Gone::Superseded | Gone::Dead)
}
