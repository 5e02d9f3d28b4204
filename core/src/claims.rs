//! All sessions' claims to one name, and the owner that follows from them. Nodes that know the same claims find the
//! same owner, in whatever order the claims arrived.

use super::claim::{Claim, Phase};
use super::ids::{RunId, SessionId};
use super::lease::Epoch;

/// The claims to one name, ordered by session. There are nearly always one or two, so this is a list: a `BTreeMap`
/// would allocate space for eleven.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claims {
    list: Vec<Claim>,
    /// The highest epoch ever seen. It outlives the claims that carried it, so that new claims can exceed it.
    highest_epoch: Option<Epoch>,
}

impl Claims {
    pub fn iter(&self) -> std::slice::Iter<'_, Claim> {
        self.list.iter()
    }

    pub const fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    fn index_of(&self, session: &SessionId) -> Result<usize, usize> {
        self.list.binary_search_by(|claim| claim.session.cmp(session))
    }

    pub fn get(&self, session: &SessionId) -> Option<&Claim> {
        self.index_of(session).ok().and_then(|at| self.list.get(at))
    }

    fn get_mut(&mut self, session: &SessionId) -> Option<&mut Claim> {
        self.index_of(session).ok().and_then(|at| self.list.get_mut(at))
    }

    /// Adds a session's claim, unless a later claim of that session is known (by number, then version). Returns whether
    /// anything changed, and the claim that was replaced.
    pub(super) fn merge(&mut self, claim: Claim) -> (bool, Option<Claim>) {
        match self.index_of(&claim.session) {
            Ok(at) => match self.list.get_mut(at).filter(|known| replaces(&claim, known)) {
                Some(known) => (true, Some(std::mem::replace(known, claim))),
                None => (false, None),
            },
            Err(at) => {
                self.list.reserve_exact(1);
                self.list.insert(at, claim);
                (true, None)
            }
        }
    }

    /// Drops a session's claim. The highest epoch stays remembered.
    pub(super) fn remove(&mut self, session: &SessionId) -> Option<Claim> {
        self.index_of(session).ok().map(|at| self.list.remove(at))
    }

    /// Marks a session's active claim as released, because its datagram header says so. Returns whether anything
    /// changed.
    pub fn mark_released(&mut self, session: &SessionId) -> bool {
        let known = self.get_mut(session).filter(|claim| claim.phase.holds_name());
        known.map(mark_released).is_some()
    }

    /// Turns a session's failure into a release, because another session has continued the run under a higher claim
    /// (Rule 9).
    pub fn revoke_failure(&mut self, session: &SessionId) {
        if let Some(claim) = self.get_mut(session).filter(|claim| claim.phase == Phase::Failed) {
            claim.phase = Phase::Released;
        }
    }

    /// The epoch of the run's last failure that was retried.
    pub fn retried_epoch(&self, run: RunId) -> Option<Epoch> {
        self.iter().filter(|claim| claim.run == run).filter_map(|claim| claim.retried_epoch).max()
    }

    /// The highest claim (Rule 9). A superseded claim is returned only if there is no other.
    pub fn highest(&self) -> Option<&Claim> {
        highest(self.iter())
    }

    pub fn highest_of(&self, run: RunId) -> Option<&Claim> {
        highest(self.iter().filter(|claim| claim.run == run))
    }

    /// The claim that owns the name: the highest that holds or has ended the newest run. If there is none, a claim that
    /// still runs the task, even in another run, is preferred to a higher claim that was given up.
    pub fn owner(&self) -> Option<&Claim> {
        // Ignore superseded runs, and runs that were only requested although the same job has already ended.
        let over =
            |claim: &Claim| self.iter().any(|end| end.run < claim.run && end.ends_run_of(claim));
        let current = self.iter().filter(|claim| claim.phase != Phase::Superseded && !over(claim));
        let Some(newest) = current.map(|claim| claim.run).max() else {
            return self.highest();
        };
        self.iter()
            .filter(|claim| {
                claim.run == newest && (claim.phase.holds_name() || claim.phase.is_terminal())
            })
            .filter(|claim| !self.is_failure_below_release(claim))
            .max_by(|a, b| a.order(b))
            .or_else(|| {
                let top = self.highest()?;
                self.iter()
                    .filter(|claim| claim.phase.is_active_owner() && !top.is_later_job(claim))
                    .max_by(|a, b| a.order(b))
                    .or(Some(top))
            })
    }

    /// Whether `claim` is a failure, and a later claim of its run was released or handed over. The run then continues
    /// (Rule 9).
    fn is_failure_below_release(&self, claim: &Claim) -> bool {
        let is_release = |other: &Claim| {
            matches!(other.phase, Phase::Released | Phase::Transferred { .. })
                && other.run == claim.run
                && other.epoch > claim.epoch
        };
        claim.phase == Phase::Failed && self.iter().any(is_release)
    }

    /// The highest claim, apart from those in the phases `Claimed`, `Released` and `Superseded`.
    pub fn established(&self) -> Option<&Claim> {
        self.iter().filter(|claim| claim.is_established()).max_by(|a, b| a.order(b))
    }

    /// The claim that lookups and commands address: the owner's, or the source's until a handover is complete.
    pub fn addressee(&self) -> Option<&Claim> {
        let owner = self.owner()?;
        let source = match &owner.phase {
            Phase::Incoming { from } => self.get(from),
            _ => None,
        };
        Some(
            source
                .filter(|source| source.run == owner.run && source.phase.holds_name())
                .unwrap_or(owner),
        )
    }

    /// The owner's claim, if the newest run has ended.
    pub fn ended(&self) -> Option<&Claim> {
        self.owner().filter(|claim| claim.phase.is_terminal())
    }

    pub fn highest_run(&self) -> Option<RunId> {
        self.iter().map(|claim| claim.run).max()
    }

    pub const fn highest_epoch(&self) -> Option<Epoch> {
        self.highest_epoch
    }

    pub fn raise_epoch(&mut self, epoch: Epoch) {
        self.highest_epoch = self.highest_epoch.max(Some(epoch));
    }
}

impl<'a> IntoIterator for &'a Claims {
    type Item = &'a Claim;
    type IntoIter = std::slice::Iter<'a, Claim>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Marks a claim as released because a datagram header says so. Until the released claim itself arrives, assume that
/// its node has reported the release to users.
pub(super) fn mark_released(claim: &mut Claim) {
    (claim.phase, claim.release_reported) = (Phase::Released, true);
}

fn highest<'a>(claims: impl Iterator<Item = &'a Claim>) -> Option<&'a Claim> {
    let stands = |claim: &Claim| claim.phase != Phase::Superseded;
    claims.max_by(|a, b| stands(a).cmp(&stands(b)).then_with(|| a.order(b)))
}

/// Whether `new` replaces `old` as its session's claim. A session numbers its claims and counts the changes of each, so
/// the order of arrival does not matter.
fn replaces(new: &Claim, old: &Claim) -> bool {
    let later = |claim: &Claim| (claim.number, claim.version, claim.phase == Phase::Released);
    later(new).cmp(&later(old)).then_with(|| new.order(old)).is_gt()
}
