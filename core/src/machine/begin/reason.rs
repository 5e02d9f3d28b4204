//! Derives the detailed reason that is reported when a task starts here, such as how its previous owner was lost.

use crate::interface::{Cause, Gone};
use crate::machine::Env;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::reason::StartReason;
use crate::record::NodeState;

impl Task {
    /// Returns `None` if nothing is known beyond the start's [`Cause`].
    pub(super) fn start_reason(&self, env: &Env, local: &Local) -> Option<StartReason> {
        if local.arrival.resumed.is_some() {
            return Some(StartReason::Resumed);
        }
        let before = local.arrival.from.as_ref().filter(|_| local.arrival.cause == Cause::Crash)?;
        let peer = env.members.get(before)?;
        let drained = matches!(peer.state, NodeState::Draining | NodeState::Leaving);
        let name = &local.draft.name;
        let lease = self.claims.get(before).map(|claim| (name, claim.epoch));
        let mut unstoppable = peer.unstoppable.iter().map(|(name, epoch)| (name, *epoch));
        match peer.gone {
            _ if unstoppable.any(|stuck| Some(stuck) == lease) => Some(StartReason::Unstoppable),
            Some((Gone::Dead, _)) => Some(StartReason::Died),
            Some((Gone::Superseded, _)) => Some(StartReason::Replaced),
            Some((Gone::Silent, _)) if drained => Some(StartReason::DrainCut),
            Some((Gone::Silent, _)) => Some(StartReason::Silent),
            Some((Gone::Left, _)) => None,
            None => peer.fenced_since.map(|_| StartReason::Fenced),
        }
    }
}
