//! Tells newly linked nodes which sessions are gone, because gossip still lists those sessions for a while.

use crate::ids::SessionId;
use crate::io::{Action, Gone};
use crate::limits;
use crate::machine::{Env, MAX_BURIED, Machine};
use crate::message::Message;
use crate::time::Time;

/// The most departures reported to a newly linked peer, newest first. This covers an hour of the busiest deploys.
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
                // Half of the capacity is reserved for the sessions that this node has seen die.
                && self.env.graves.buried.len() < MAX_BURIED / 2
                && self.env.members.may_be_buried(self.env.now.at, &session)
            {
                self.env.bury(&session);
            }
        }
    }
}

impl Env {
    /// Tells a newly linked peer which sessions have left, were superseded, have died or are forgotten (Rule 24).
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
        // Declaring a session dead takes two observers, so pass on this node's own observations.
        let refused: Vec<SessionId> = self.evidence.refused.iter().cloned().collect();
        for session in refused.into_iter().filter(|session| session != to).take(MAX_TOLD) {
            self.tell_peer(to, Message::Dead { session });
        }
        let buried: Vec<SessionId> = self.graves.buried.keys().cloned().collect();
        for sessions in buried.chunks(limits::LISTED) {
            self.tell_peer(to, Message::Buried { sessions: sessions.to_vec() });
        }
    }
    /// Sends without a relay. A peer without a link gets these reports when its link comes up.
    fn tell_peer(&mut self, to: &SessionId, message: Message) {
        self.push(Action::Send { to: to.clone(), message });
    }

    /// The message that tells a peer how `session` has ended, if this node knows.
    pub(crate) fn end_of(&self, session: &SessionId) -> Option<Message> {
        if self.is_buried(session) {
            return Some(Message::Buried { sessions: vec![session.clone()] });
        }
        let (why, _) = self.members.get(session)?.gone.filter(|(why, _)| is_told(*why))?;
        Some(Message::Gone { sessions: vec![(session.clone(), why)] })
    }
}

/// Whether peers are told of this kind of departure. Silence is not reported, because each node must observe it itself.
const fn is_told(why: Gone) -> bool {
    matches!(why, Gone::Left | Gone::Superseded | Gone::Dead)
}
