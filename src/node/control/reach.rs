//! Which peers can be asked a question.

use super::Control;
use crate::inspect::Unanswered;
use crate::rules::ids::SessionId;

impl Control {
    /// The peers that can be asked, the oldest first.
    pub(crate) fn reachable_peers(&self) -> impl Iterator<Item = &SessionId> {
        self.peers.sessions().filter(|session| self.reaches(session).is_ok())
    }

    /// Whether another session can be asked.
    pub(crate) fn reaches(&self, session: &SessionId) -> Result<(), Unanswered> {
        let peer = self.machine.members().get(session).filter(|peer| peer.gone.is_none());
        match peer.ok_or(Unanswered::Gone)?.has_record() && self.peers.is_linked(session) {
            true => Ok(()),
            false => Err(Unanswered::NoLink),
        }
    }
}
