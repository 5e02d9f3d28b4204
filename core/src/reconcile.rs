//! Chooses the state that continues after a run was found running on two nodes (Rule 22). The order of claims has
//! already decided which node continues.

use std::sync::Arc;

use bytes::Bytes;

use super::branch::{Ancestor, Header, Progress, Wait};

/// The state of one copy of a run, or the result of merging two.
#[derive(Clone, Debug, PartialEq)]
pub struct Side {
    /// The checkpoint's header. A merged side has the first side's, with the earlier wait and both sides' signal marks.
    pub header: Header,
    /// The number of commits. After a merge, one more than the higher count of the two merged states.
    pub seq: u64,
    /// The reported progress. `None` for a merged side.
    pub progress: Option<Progress>,
    /// The version of the state's format.
    pub state_version: u32,
    pub state: Bytes,
}

/// Which of two sides' states continues.
#[derive(Clone, Debug, PartialEq)]
pub enum Choice {
    /// The side with more progress if both report it, or else with more commits. A tie goes to the conflict's winner.
    MoreProgress,
    /// The state of the conflict's winner.
    Mine,
    /// The state of the conflict's loser.
    Theirs,
    /// A new state, with the version of its format.
    Merged(u32, Bytes),
}

impl Side {
    fn new((header, state): (Header, Bytes)) -> Self {
        Self {
            seq: header.position.seq,
            progress: header.progress.clone(),
            state_version: header.state_version,
            header,
            state,
        }
    }

    fn with_reads_of(mut self, other: &Self, is_merged: bool) -> Self {
        if let Some(theirs) = &other.header.signals {
            Arc::make_mut(self.header.signals.get_or_insert_default()).absorb(theirs, is_merged);
        }
        self
    }

    /// Compares progress if both sides report it. Otherwise compares commits, which both count from a common ancestor.
    fn is_ahead_of(&self, other: &Self) -> bool {
        match (&self.progress, &other.progress) {
            (Some(mine), Some(theirs)) if mine.done != theirs.done => mine.done > theirs.done,
            (Some(_), Some(_)) => false,
            _ => self.seq > other.seq,
        }
    }
}

/// Reduces the branches to one state, two at a time. The winner's branch must come first. `None` if there are no
/// branches.
pub fn reconcile(
    branches: Vec<(Header, Bytes)>,
    mut choose: impl FnMut(&Side, &Side) -> Choice,
) -> Option<Side> {
    let mut sides = branches.into_iter().map(Side::new);
    let first = sides.next()?;
    Some(sides.fold(first, |mine, theirs| match choose(&mine, &theirs) {
        Choice::MoreProgress if theirs.is_ahead_of(&mine) => theirs.with_reads_of(&mine, false),
        Choice::MoreProgress | Choice::Mine => mine.with_reads_of(&theirs, false),
        Choice::Theirs => theirs.with_reads_of(&mine, false),
        Choice::Merged(version, state) => {
            let seq = mine.seq.max(theirs.seq).saturating_add(1);
            let header = Header { wait: earlier_wait(&mine.header, &theirs.header), ..mine.header };
            Side { header, seq, progress: None, state_version: version, state }
                .with_reads_of(&theirs, true)
        }
    }))
}

/// The wait of a merged state, which ends when the earlier of the two waits would. It counts from `mine.wall_ms`.
fn earlier_wait(mine: &Header, theirs: &Header) -> Option<Wait> {
    let (wait, wakes_ms) = (mine.wait?, theirs.wakes_at_ms()?);
    Some(Wait { ms: wait.ms.min(wakes_ms.saturating_sub(mine.wall_ms)), ..wait })
}

/// The lineage of a state that was reconciled from these branches, so that it descends from all of them.
pub fn lineage_of<'a>(branches: impl IntoIterator<Item = &'a Header>) -> Vec<Ancestor> {
    let mut lineage: Vec<Ancestor> = Vec::new();
    for point in branches.into_iter().flat_map(Header::next_lineage) {
        let known = lineage
            .iter_mut()
            .find(|known| (known.epoch, &known.writer) == (point.epoch, &point.writer));
        match known {
            Some(known) => known.seq = known.seq.max(point.seq),
            None => lineage.push(point),
        }
    }
    lineage.sort_by(|a, b| (a.epoch, &a.writer).cmp(&(b.epoch, &b.writer)));
    let surplus = lineage.len().saturating_sub(Header::MAX_LINEAGE);
    lineage.drain(..surplus);
    lineage
}
