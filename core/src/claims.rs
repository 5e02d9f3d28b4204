//! All sessions' claims of one name, and who owns the name by them: a join, the same for everyone who knows the same.

use super::claim::{Claim, Phase};
use super::ids::{RunId, SessionId};
use super::lease::Epoch;

/// The claims of one name, in the order of their sessions: nearly always one or two, and a map would
/// make room for eleven.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claims {
    list: Vec<Claim>,
    /// The highest epoch ever seen; survives the claims that carried it (L2).
    epoch: Option<Epoch>,
}

impl Claims {
    /// All of them.
    pub fn iter(&self) -> std::slice::Iter<'_, Claim> {
        self.list.iter()
    }

    /// Whether nobody claims the name.
    pub const fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    fn find(&self, session: &SessionId) -> Result<usize, usize> {
        self.list.binary_search_by(|claim| claim.session.cmp(session))
    }

    /// A session's claim.
    pub fn get(&self, session: &SessionId) -> Option<&Claim> {
        self.find(session).ok().and_then(|at| self.list.get(at))
    }

    fn get_mut(&mut self, session: &SessionId) -> Option<&mut Claim> {
        self.find(session).ok().and_then(|at| self.list.get_mut(at))
    }

    /// Takes a session's claim in. Of two claims of one session the later (by number, then version) stands, whatever
    /// order they arrive in. Returns whether anything changed, and the claim that gave way.
    pub(super) fn merge(&mut self, claim: Claim) -> (bool, Option<Claim>) {
        match self.find(&claim.session) {
            Ok(at) => match self.list.get_mut(at).filter(|held| replaces(&claim, held)) {
                Some(held) => (true, Some(std::mem::replace(held, claim))),
                None => (false, None),
            },
            Err(at) => {
                self.list.reserve_exact(1);
                self.list.insert(at, claim);
                (true, None)
            }
        }
    }

    /// Drops a session's claim. Its epoch stays remembered.
    pub(super) fn remove(&mut self, session: &SessionId) -> Option<Claim> {
        self.find(session).ok().map(|at| self.list.remove(at))
    }

    /// Counts a session's live claim as released: its header says so. Returns whether anything changed.
    pub fn told_released(&mut self, session: &SessionId) -> bool {
        let held = self.get_mut(session).filter(|claim| claim.phase.is_held());
        held.map(told_released).is_some()
    }

    /// Counts a session's failure as a release: another one has gone on above it (Rule 9).
    pub fn outlived(&mut self, session: &SessionId) {
        if let Some(claim) = self.get_mut(session).filter(|claim| claim.phase == Phase::Failed) {
            claim.phase = Phase::Released;
        }
    }

    /// The epoch of the last failure of a run that somebody has retried.
    pub fn retried(&self, run: RunId) -> Option<Epoch> {
        self.iter().filter(|claim| claim.run == run).filter_map(|claim| claim.retried).max()
    }

    /// The highest (Rule 9), of a run that stands if there is any.
    pub fn top(&self) -> Option<&Claim> {
        highest(self.iter())
    }

    /// The highest of one run, one that stands if there is any.
    pub fn top_of(&self, run: RunId) -> Option<&Claim> {
        highest(self.iter().filter(|claim| claim.run == run))
    }

    /// Who owns a name: the highest claim that ended it or holds it, else the highest of all. A
    /// withdrawn claim above a running one hides nobody, whatever runs they are of.
    pub fn owner(&self) -> Option<&Claim> {
        // Nor does a run that stepped back for another one, or was only asked for where its job has ended.
        let over = |claim: &Claim| self.iter().any(|end| end.run < claim.run && end.ends(claim));
        let standing = self.iter().filter(|claim| claim.phase != Phase::Superseded && !over(claim));
        let Some(newest) = standing.map(|claim| claim.run).max() else {
            return self.top();
        };
        self.iter()
            .filter(|claim| {
                claim.run == newest && (claim.phase.is_held() || claim.phase.is_terminal())
            })
            .filter(|claim| !self.is_failure_below_release(claim))
            .max_by(|a, b| a.order(b))
            .or_else(|| {
                let top = self.top()?;
                self.iter()
                    .filter(|claim| claim.phase.has_begun() && !top.succeeds(claim))
                    .max_by(|a, b| a.order(b))
                    .or(Some(top))
            })
    }

    /// Whether a later claim of a failed run was released. The run then continues (Rule 9), and needs its checkpoints.
    fn is_failure_below_release(&self, claim: &Claim) -> bool {
        let is_release = |other: &Claim| {
            matches!(other.phase, Phase::Released | Phase::Transferred { .. })
                && other.run == claim.run
                && other.epoch > claim.epoch
        };
        claim.phase == Phase::Failed && self.iter().any(is_release)
    }

    /// The claim that a name stands for by now: the highest that holds it or has ended, and does not
    /// merely ask for it.
    pub fn standing(&self) -> Option<&Claim> {
        self.iter().filter(|claim| claim.has_won()).max_by(|a, b| a.order(b))
    }

    /// Who has a name in hand, for lookups and orders: its owner, but as long as the target of a
    /// transfer has only accepted it, its source.
    pub fn holder(&self) -> Option<&Claim> {
        let owner = self.owner()?;
        let source = match &owner.phase {
            Phase::Incoming { from } => self.get(from),
            _ => None,
        };
        Some(
            source
                .filter(|source| source.run == owner.run && source.phase.is_held())
                .unwrap_or(owner),
        )
    }

    /// The run that ended under the highest claim, if the newest run has ended.
    pub fn ended(&self) -> Option<&Claim> {
        self.owner().filter(|claim| claim.phase.is_terminal())
    }

    /// The highest run number among them.
    pub fn last_run(&self) -> Option<RunId> {
        self.iter().map(|claim| claim.run).max()
    }

    /// The highest epoch ever seen.
    pub const fn epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    /// Remembers that an epoch was seen.
    pub fn raise(&mut self, epoch: Epoch) {
        self.epoch = self.epoch.max(Some(epoch));
    }
}

impl<'a> IntoIterator for &'a Claims {
    type Item = &'a Claim;
    type IntoIter = std::slice::Iter<'a, Claim>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A header says that a claim was released. Who reports that follows with the claim itself: until then it is its node.
pub(super) fn told_released(claim: &mut Claim) {
    (claim.phase, claim.unkept) = (Phase::Released, true);
}

fn highest<'a>(claims: impl Iterator<Item = &'a Claim>) -> Option<&'a Claim> {
    let stands = |claim: &Claim| claim.phase != Phase::Superseded;
    claims.max_by(|a, b| stands(a).cmp(&stands(b)).then_with(|| a.order(b)))
}

/// Whether `new` stands for its session instead of `old`: a session numbers its claims and counts
/// the changes of each, so the later one is known in whatever order they arrive.
fn replaces(new: &Claim, old: &Claim) -> bool {
    let later = |claim: &Claim| (claim.number, claim.version, claim.phase == Phase::Released);
    later(new).cmp(&later(old)).then_with(|| new.order(old)).is_gt()
}
