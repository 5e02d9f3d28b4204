//! Follow-ups. The data of a few indexes changes at random times, and the client then asks for one
//! more run of the index's task. These tasks have many runs, so they are judged apart from jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use handover::tasks::RunId;
use handover::{Cx, Enqueue, Node, Result, Step, Task};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::model::Model;
use super::{GOSSIP, PATIENCE, SECOND, Workload};
use crate::fabric::{Nanos, nanos};
use crate::planted::Planted;
use crate::verdict::{Excuse, Invariant, seconds};

const INDEXES: usize = 2;
/// The duration of a run, which is long enough for a sleep in the store.
const RUN: Duration = Duration::from_secs(12);

/// The indexes, by the names of their tasks.
#[derive(Debug, Default)]
pub(super) struct Indexes(BTreeMap<String, Index>);

#[derive(Debug, Default)]
struct Index {
    /// The times of the changes for which no call has been acknowledged yet.
    changes: BTreeSet<Nanos>,
    /// When the last acknowledged call was made, unless a run has read the data since.
    stale: Option<Nanos>,
    /// When a run last read the data.
    read: Nanos,
    /// The run that read the data last, unless it has returned.
    open: Option<RunId>,
    /// Since when nothing has kept the follow-up from starting, except the run before it.
    owed: Option<Nanos>,
}

impl Indexes {
    /// Changes come in pairs, so that the second often meets the run for the first.
    pub(super) fn draw(rng: &mut SmallRng, end: Nanos) -> Self {
        let mut index = |number| {
            let mut changes = BTreeSet::new();
            for _ in 0..end.div_ceil(90 * SECOND) {
                let at = rng.random_range(0..end);
                changes.extend([at, at + rng.random_range(1..=15) * SECOND]);
            }
            (format!("index-{number}"), Index { changes, ..Index::default() })
        };
        Self((0..INDEXES).map(&mut index).collect())
    }

    /// The indexes for which the client has to call.
    pub(super) fn due(&self, now: Nanos) -> impl Iterator<Item = &String> {
        let is_due = move |index: &Index| index.changes.first().is_some_and(|at| *at <= now);
        self.0.iter().filter(move |(_, index)| is_due(index)).map(|(name, _)| name)
    }

    pub(super) fn are_current(&self) -> bool {
        self.0.values().all(Index::is_current)
    }
}

impl Index {
    fn is_current(&self) -> bool {
        self.changes.is_empty() && self.stale.is_none()
    }
}

/// Reads an index's data in its first step, and then sleeps. Its steps take no time, so the model
/// need not count their slots.
pub(super) struct Refresh(pub(super) Arc<Workload>);

impl Task for Refresh {
    const KIND: &'static str = "refresh";
    type Args = ();
    type State = bool;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), has_read: &mut bool) -> Result<Step<()>> {
        let returns = std::mem::replace(has_read, true);
        tracing::debug!(target: "simulations::workload", name = cx.name(), run = %cx.run(), returns, "refreshes");
        self.0.model().refreshes(cx, returns);
        Ok(if returns { Step::Done(()) } else { Step::Wait(RUN) })
    }
}

/// The client's call after a change.
pub(super) async fn ask(workload: &Workload, node: &Node, name: &str) {
    let how = Enqueue::default();
    let how =
        if workload.plants(Planted::FollowUpsDropped) { how.again() } else { how.follow_up() };
    let (asked, was_lax) = {
        let model = workload.model();
        (model.now(), model.is_lax())
    };
    let answer = node.enqueue::<Refresh>(name, (), how).await.map(drop);
    tracing::debug!(target: "simulations::workload", name, ?answer, "asked for a follow-up");
    let mut model = workload.model();
    // Where the docs allow a second run, the follow-up may be the one that is dropped.
    let is_kept = answer.is_ok() && !was_lax && !model.is_lax();
    if answer.is_ok() && !is_kept {
        model.findings.skip(Excuse::AcceptedInFault);
    }
    if let Some(index) = model.indexes.0.get_mut(name).filter(|_| is_kept) {
        index.changes.retain(|at| *at > asked);
        index.stale = (index.read < asked).then_some(asked);
    }
}

impl Model {
    /// A follow-up begins only after the run before it has returned.
    fn refreshes(&mut self, cx: &Cx, returns: bool) {
        let (now, health) = (self.now(), self.health);
        let Some(index) = self.indexes.0.get_mut(cx.name()) else { return };
        let is_other = |open: &RunId| open.uuid != cx.run().uuid;
        if returns {
            index.open = index.open.filter(is_other);
            return;
        }
        let is_calm = health.is_calm_since(index.read.saturating_sub(GOSSIP));
        let other = index.open.filter(is_other);
        (index.open, index.read, index.stale, index.owed) = (Some(cx.run()), now, None, None);
        let excuse = Excuse::NotCalm.when(!is_calm);
        self.findings.check_unless(excuse, Invariant::W3, cx.name(), other.is_none(), || {
            format!("begins a follow-up beside the run {other:?}")
        });
    }

    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(super) fn check_follow_ups(&mut self, is_free: bool) {
        let now = self.now();
        for (name, index) in &mut self.indexes.0 {
            index.owed = (is_free && index.stale.is_some()).then(|| index.owed.unwrap_or(now));
            let Some(since) = index.owed else { continue };
            self.findings.check(Invariant::W2, name, now < since + nanos(RUN) + PATIENCE, || {
                format!("has waited for its follow-up since {}", seconds(since))
            });
        }
    }

    /// At the end of the run.
    pub(super) fn check_indexes_current(&mut self) {
        for (name, index) in &self.indexes.0 {
            self.findings.check(Invariant::W1, name, index.is_current(), || {
                format!("has not run since its data changed: {index:?}")
            });
        }
    }
}
