//! What the code of a task says where copies of it meet again (Rule 22).

use std::cmp::Ordering;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::codec::{Limits, Value, check_len};
use super::erased::{self, Writing};
use super::kinds::Registered;
use crate::error::{Error, Result};
use crate::messaging::attachment::{Attachment, by_promises};
use crate::rules::branch::{Header, Progress};
use crate::rules::claim::Spec;
use crate::rules::ids::NodeId;
use crate::rules::lease::Epoch;
use crate::rules::reconcile::{Choice, Side, reconcile};

/// The last state of one of two copies of a task that ran at the same time.
#[derive(Debug)]
#[non_exhaustive]
pub struct Branch<S> {
    /// The copy's state, upgraded to the current version.
    pub state: S,
    /// The progress that the copy reported. `None` if it reported none, or if this branch is the
    /// result of a merge.
    pub progress: Option<Progress>,
    /// The number of successful steps since the run began, on any node. Steps from before the
    /// copies diverged count in both branches.
    pub steps: u64,
    /// The node on which the copy last ran.
    pub node: NodeId,
    /// The epoch under which the copy ran. A receiver that checks fencing tokens has refused the
    /// lower of the two epochs since it first saw the higher one.
    pub epoch: Epoch,
}

/// The state from which a task continues after two branches are reconciled.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reconciled<S> {
    /// The state of the branch with more progress. If both branches reported progress, their `done`
    /// values are compared, and otherwise their numbers of steps. The surviving copy wins a tie.
    ///
    /// Before that, a branch wins if it alone has sent saved answers or saved events that the other
    /// branch lacks. If both may have, the branch from the side of the majority wins.
    MoreProgress,
    /// The state of the surviving copy.
    Mine,
    /// The state of the other copy.
    Theirs,
    /// A new state that combines both branches. Its number of steps is one more than that of the
    /// longer branch.
    Merged(S),
}

impl<S> Branch<S> {
    pub(super) fn new(side: &Side, state: S) -> Self {
        Self {
            state,
            progress: side.progress.clone(),
            steps: side.seq,
            node: side.header.writer.node.clone(),
            epoch: side.header.position.epoch,
        }
    }
}

impl<S> Reconciled<S> {
    pub(super) fn encode(self, encode: impl FnOnce(S) -> Result<(u32, Bytes)>) -> Result<Choice> {
        Ok(match self {
            Self::MoreProgress => Choice::MoreProgress,
            Self::Mine => Choice::Mine,
            Self::Theirs => Choice::Theirs,
            Self::Merged(state) => {
                let (version, state) = encode(state)?;
                Choice::Merged(version, state)
            }
        })
    }
}

/// Has a kind's code choose between branches, two at a time. Where it fails or panics, or there is none, the
/// default decides. `had_majority` is about the first branch.
pub(super) fn choose(
    kind: Option<&Registered>,
    spec: &Spec,
    branches: Vec<(Header, Bytes)>,
    limits: Limits,
    had_majority: Option<bool>,
) -> Option<Side> {
    let first = branches.first().map(|(header, _)| header.writer.clone());
    reconcile(branches, |mine, theirs| {
        let ((mine, my_attachment), (theirs, their_attachment)) = (detach(mine), detach(theirs));
        match kind.map_or(Choice::MoreProgress, |kind| ask(kind, spec, (&mine, &theirs), limits)) {
            Choice::MoreProgress => {
                match by_promises(
                    (&mine.header, &my_attachment),
                    (&theirs.header, &their_attachment),
                    had_majority.filter(|_| first.as_ref() == Some(&mine.header.writer)),
                ) {
                    Ordering::Greater => Choice::Mine,
                    Ordering::Less => Choice::Theirs,
                    Ordering::Equal => Choice::MoreProgress,
                }
            }
            Choice::Merged(version, mut state) => {
                // A merged state continues with the keys and events of the surviving copy.
                my_attachment.attach(&mut mine.header.clone(), &mut state);
                Choice::Merged(version, state)
            }
            choice => choice,
        }
    })
}

/// Adds the fields that this build does not know to a merged state. Where both sides have one, the first wins.
fn with_carried(
    kind: &Registered,
    spec: &Spec,
    (version, mut merged): (u32, Bytes),
    sides: [&Side; 2],
    limits: &Limits,
) -> Result<Bytes> {
    for side in sides {
        let state = Some((side.state_version, &side.state));
        let (mut carried, loss) = erased::survey(&*kind.erased, spec, state, true, limits);
        if loss.is_some() || (version != side.state_version && !carried.is_empty()) {
            return Err(Error::fatal(
                "the merged state would lack data that this build does not know",
            ));
        }
        merged = carried.add_within(&merged, kind.settings.users_part(&merged));
    }
    check_len(merged.len(), Value::State, limits)?;
    Ok(merged)
}

fn detach(side: &Side) -> (Side, Attachment) {
    let mut side = side.clone();
    let attachment = Attachment::take(&mut side.header, &mut side.state);
    (side, attachment)
}

fn ask(kind: &Registered, spec: &Spec, (mine, theirs): (&Side, &Side), limits: Limits) -> Choice {
    let writing = Writing { limits, version: kind.writes.clone() };
    let ask = || match kind.erased.reconcile(&spec.args, mine, theirs, writing)? {
        Choice::Merged(version, state) => {
            let merged = with_carried(kind, spec, (version, state), [mine, theirs], &limits)?;
            Ok(Choice::Merged(version, merged))
        }
        choice => Ok(choice),
    };
    let choice = catch_unwind(AssertUnwindSafe(ask))
        .unwrap_or_else(|panic| Err(Error::panicked("reconciling", &*panic)));
    choice.unwrap_or_else(|error| {
        tracing::error!(
            target: "handover::conflict", name = ?spec.name, error = crate::error::one_line(&error),
            "`Task::reconcile` failed: the task continues from the branch with more progress",
        );
        Choice::MoreProgress
    })
}
