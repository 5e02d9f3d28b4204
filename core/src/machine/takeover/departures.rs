//! Tells newly linked nodes which sessions are gone, because gossip still lists those sessions for a while.

use crate::ids::SessionId;
use crate::interface::{Action, Gone};
use crate::limits;
use crate::machine::{Env, MAX_FORGOTTEN, Machine};
use crate::message::Message;
use crate::time::Time;

/// The most departures reported to a newly linked peer, newest first. This covers an hour of the busiest deploys.
const MAX_DEPARTURES: usize = 1024;

impl Machine {
    pub(crate) fn on_reported_gone(&mut self, sessions: Vec<(SessionId, Gone)>) {
        for (session, why) in sessions.into_iter().take(limits::PER_MESSAGE) {
            if is_told_to_peers(why)
                && !self.env.is_forgotten(&session)
                && self.env.members.on_reported_gone(self.env.now.at, &session, why)
            {
                self.on_gone(&session, why);
            }
        }
    }

    pub(crate) fn on_reported_forgotten(&mut self, sessions: Vec<SessionId>) {
        for session in sessions.into_iter().take(MAX_FORGOTTEN) {
            if session != self.env.config.me
                // Half of the capacity is reserved for the sessions that this node has seen die.
                && self.env.forgotten.sessions.len() < MAX_FORGOTTEN / 2
                && self.env.members.may_be_forgotten(self.env.now.at, &session)
            {
                self.env.mark_forgotten(&session);
            }
        }
    }
}

impl Env {
    /// Tells a newly linked peer which sessions have left, were superseded, have died or are forgotten (Rule 24).
    pub(super) fn send_departures(&mut self, to: &SessionId) {
        let mut gone: Vec<(Time, SessionId, Gone)> = Vec::new();
        for (session, peer) in self.members.iter() {
            if let Some((why, at)) = peer.gone.filter(|(why, _)| is_told_to_peers(*why)) {
                gone.push((at, session.clone(), why));
            }
        }
        gone.sort_unstable_by(|a, b| (b.0, &b.1).cmp(&(a.0, &a.1)));
        let gone: Vec<(SessionId, Gone)> = gone
            .into_iter()
            .map(|(_, session, why)| (session, why))
            .filter(|(session, _)| session != to)
            .take(MAX_DEPARTURES)
            .collect();
        for sessions in gone.chunks(limits::PER_MESSAGE) {
            self.send_direct(to, Message::Gone { sessions: sessions.to_vec() });
        }
        // Declaring a session dead takes two observers, so pass on this node's own observations.
        let refused: Vec<SessionId> = self.evidence.refused_ports.iter().cloned().collect();
        for session in refused.into_iter().filter(|session| session != to).take(MAX_DEPARTURES) {
            self.send_direct(to, Message::Dead { session });
        }
        let forgotten: Vec<SessionId> = self.forgotten.sessions.keys().cloned().collect();
        for sessions in forgotten.chunks(limits::PER_MESSAGE) {
            self.send_direct(to, Message::Forgotten { sessions: sessions.to_vec() });
        }
    }
    /// Sends without a relay. A peer without a link gets these reports when its link comes up.
    fn send_direct(&mut self, to: &SessionId, message: Message) {
        self.push(Action::Send { to: to.clone(), message });
    }

    /// The message that tells a peer how `session` has ended, if this node knows.
    pub(super) fn departure_report(&self, session: &SessionId) -> Option<Message> {
        if self.is_forgotten(session) {
            return Some(Message::Forgotten { sessions: vec![session.clone()] });
        }
        let (why, _) = self.members.get(session)?.gone.filter(|(why, _)| is_told_to_peers(*why))?;
        Some(Message::Gone { sessions: vec![(session.clone(), why)] })
    }
}

/// Whether this reason for a departure is passed on to peers. Silence is not, because each node must observe it itself.
const fn is_told_to_peers(why: Gone) -> bool {
    matches!(why, Gone::Left | Gone::Superseded | Gone::Dead)
}
