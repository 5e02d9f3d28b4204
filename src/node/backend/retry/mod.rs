//! The retry of a failed run and of its failed descendants.
//!
//! Children are retried before their parent. So the parent does not find their old failures, and a
//! call that is interrupted can be repeated.

mod declared;
pub(crate) mod plan;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use self::plan::{RetryPlan, RetryRequest};
use super::task::TaskRef;
use super::{Backend, nodes};
use crate::inspect::scope::children_prefix;
use crate::node::shared::command::Continuation;
use crate::node::shared::error::HandleError;
use crate::node::shared::local::LocalNode;
use crate::registry::Entry;
use crate::rules::branch::Header;
use crate::rules::family::{self, Bond};
use crate::rules::ids::{Kind, Name, RunId};
use crate::store::{Status, Summary};
use crate::task::rewind::Obstacle;

/// A retry, or the cancel of a failed run, waits this long for the run to start, so that lookups do
/// not still show the failure.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of one run's children that are retried at a time.
const CHILDREN_AT_ONCE: usize = 32;

/// The answer to [`super::Operations::failure`].
pub(crate) enum Found {
    Failed(Box<Failure>),
    /// Somebody else has retried the run, or it has never failed.
    Continues,
    /// The run is paused, parked or quarantined, as the error says.
    Halted(HandleError),
}

pub(crate) struct Failure {
    pub(super) run: RunId,
    pub(super) error: String,
    /// The last checkpoint. With a row, only the parts that a retry needs.
    pub(super) header: Option<Header>,
    pub(super) state: Option<Bytes>,
    pub(super) record: FailureRecord,
}

pub(super) enum FailureRecord {
    Gossip(Entry),
    Row(Summary),
}

impl dyn Backend {
    /// Retries one run for a caller. With `from`, the run forgets that step and all later ones.
    pub(crate) fn retry<'a>(
        &'a self,
        task: &'a TaskRef,
        from: Option<&'a str>,
    ) -> BoxFuture<'a, Result<(), HandleError>> {
        Box::pin(async move {
            let registry = task.node.registry();
            let (known, mut changes) = (registry.get(&task.name), registry.changes_of(&task.name));
            let is_retried = match Retries::new(self).retry_if_failed(task, from).await {
                Err(error @ (HandleError::Ended | HandleError::Cancelled)) => {
                    return self.restart_declared(task, from, error).await;
                }
                result => result?,
            };
            if is_retried {
                let is_unchanged = || task.active().is_none() && registry.get(&task.name) == known;
                let restarted = async { while is_unchanged() && changes.next().await.is_ok() {} };
                let _ = timeout(RESTART_TIMEOUT, restarted).await;
            }
            Ok(())
        })
    }

    /// Fails as a plain retry would, if the run or the child that has failed it has nothing to run.
    /// Otherwise returns a step from which the operator may have to retry. Changes nothing.
    pub(crate) fn check_retry<'a>(
        &'a self,
        task: &'a TaskRef,
    ) -> BoxFuture<'a, Result<Option<Obstacle>, HandleError>> {
        Box::pin(async move {
            let found = self.call(Some(&task.name), |it| it.failure(task)).await?;
            let Found::Failed(failure) = found else { return Ok(None) };
            let plan = plan(task, &failure, None).await?;
            if let Some(child) = plan.culprit.clone() {
                let checked = self.check_retry(&TaskRef::named(self.node(), child)).await;
                judge_culprit(&plan, checked.map(drop))?;
            }
            Ok(plan.doubt)
        })
    }
}

/// The retries of one call, or of one batch of a command by filter.
pub(super) struct Retries<'a> {
    backend: &'a dyn Backend,
    /// The nodes have no index of children, so all retries share one search.
    failed_children: OnceLock<BTreeSet<String>>,
}

impl<'a> Retries<'a> {
    pub(super) const fn new(backend: &'a dyn Backend) -> Self {
        Self { backend, failed_children: OnceLock::new() }
    }

    pub(super) async fn retry(&self, task: &TaskRef) -> Result<(), HandleError> {
        self.retry_if_failed(task, None).await.map(drop)
    }

    /// Returns false if the run continues already.
    async fn retry_if_failed(
        &self,
        task: &TaskRef,
        from: Option<&str>,
    ) -> Result<bool, HandleError> {
        match self.retry_family(task, from).await? {
            None => Ok(true),
            Some(Found::Halted(error)) => Err(error),
            Some(_) if from.is_some() => Err(HandleError::Refused(
                "the run has not failed, or was retried meanwhile: no step was forgotten".into(),
            )),
            Some(_) => Ok(false),
        }
    }

    /// Returns what it has found instead of a failure.
    fn retry_family<'b>(
        &'b self,
        task: &'b TaskRef,
        from: Option<&'b str>,
    ) -> BoxFuture<'b, Result<Option<Found>, HandleError>> {
        Box::pin(async move {
            let (name, mut is_first) = (Some(&task.name), true);
            loop {
                let failure = match self.backend.call(name, |it| it.failure(task)).await? {
                    Found::Failed(failure) => failure,
                    other => return Ok(Some(other)),
                };
                let plan = plan(task, &failure, from).await?;
                if (plan.has_further_children() || from.is_some()) && self.is_orphan(task).await {
                    return Err(HandleError::Cancelled);
                }
                let has_children = self.retry_children(task, failure.run, &plan).await?;
                // Until gossip has spread a child's retry, the parent's next node may show the failure.
                if has_children && matches!(failure.record, FailureRecord::Gossip(_)) {
                    sleep(task.node.convergence).await;
                }
                let continued =
                    self.backend.call(name, |it| it.continue_run(task, *failure, plan.rewound));
                match continued.await {
                    // The run has changed since it was read. A second look says how.
                    Err(HandleError::Superseded) if std::mem::take(&mut is_first) => {}
                    Err(HandleError::Superseded) if from.is_some() => {
                        return Ok(Some(Found::Continues));
                    }
                    result => return result.map(|()| None),
                }
            }
        })
    }

    /// Whether the store has the task's parent as cancelled, and would refuse the task's retry.
    async fn is_orphan(&self, task: &TaskRef) -> bool {
        let Some((parent, Bond::Attached)) = family::parent_of(&task.name) else { return false };
        self.backend.row(&parent.name).await.is_some_and(|row| {
            family::tag(RunId { number: 0, uuid: row.run }) == parent.run_tag
                && matches!(row.status, Status::Cancelled | Status::Cancelling)
        })
    }

    /// Returns whether a child may have been retried just now, also by another call.
    async fn retry_children(
        &self,
        parent: &TaskRef,
        run: RunId,
        plan: &RetryPlan,
    ) -> Result<bool, HandleError> {
        // First, so that its refusal leaves everything as it was.
        if let Some(culprit) = plan.culprit.clone() {
            judge_culprit(plan, self.retry_child(culprit).await)?;
        }
        let prefix = children_prefix(&parent.name, run).filter(|_| plan.has_further_children());
        let Some(prefix) = prefix else { return Ok(plan.culprit.is_some()) };
        let mut children = self.failed_under(&prefix).await?;
        children.retain(|child| plan.retries(child) && plan.culprit.as_ref() != Some(child));
        let has_children = plan.culprit.is_some() || !children.is_empty();
        let retry = |child: Name| async move {
            let is_needed = plan.is_beside_culprit(&child);
            match self.retry_child(child).await {
                Err(error @ HandleError::NothingToRetry { step: Some(_), .. }) if is_needed => {
                    Err(error)
                }
                Err(error) if has_ended_for_good(&error) => Ok(()),
                result => result,
            }
        };
        let mut results = stream::iter(children).map(retry).buffer_unordered(CHILDREN_AT_ONCE);
        let mut first_error = None;
        while let Some(result) = results.next().await {
            first_error = first_error.or(result.err());
        }
        first_error.map_or(Ok(has_children), Err)
    }

    async fn retry_child(&self, name: Name) -> Result<(), HandleError> {
        self.retry_family(&TaskRef::named(self.backend.node(), name), None).await.map(drop)
    }

    async fn failed_under(&self, prefix: &str) -> Result<Vec<Name>, HandleError> {
        let node = self.backend.node();
        let rows = self.backend.call(None, |it| it.failed_under(prefix)).await?;
        let needs_search = rows.is_none() || !node.kinds.are_all_external(node.mode);
        let mut names = BTreeSet::from_iter(rows.into_iter().flatten());
        if needs_search {
            let all = self.failed_children.get_or_init(|| nodes::retry::failed_children(node));
            let under = all.range(prefix.to_owned()..).take_while(|name| name.starts_with(prefix));
            names.extend(under.filter_map(|name| Name::new(name).ok()));
        }
        Ok(names.into_iter().collect())
    }
}

async fn plan(
    task: &TaskRef,
    failure: &Failure,
    from: Option<&str>,
) -> Result<RetryPlan, HandleError> {
    let request = RetryRequest {
        name: &task.name,
        run: failure.run,
        error: &failure.error,
        header: failure.header.as_ref(),
        state: failure.state.as_ref(),
        from,
        may_be_fixed: match &failure.header {
            Some(header) if header.trail.is_some() => {
                has_deployed_since(&task.node, header).await?
            }
            _ => true,
        },
    };
    request.plan()
}

/// Two builds can have one revision, and a fix can be a setting. So a restart counts too.
async fn has_deployed_since(node: &LocalNode, header: &Header) -> Result<bool, HandleError> {
    let (writer, revision) = (header.writer.clone(), header.revision.clone());
    let ask = node.read(move |control| {
        let (present, machine) = (control.present(), control.machine());
        let is_other = |session| machine.revision_of(session).is_some_and(|it| it != revision);
        !present.contains(&writer) || present.iter().any(is_other)
    });
    Ok(ask.await?)
}

/// Decides what the answer to the culprit's retry means for its parent.
fn judge_culprit(plan: &RetryPlan, answer: Result<(), HandleError>) -> Result<(), HandleError> {
    match answer {
        Err(HandleError::Cancelled) => plan.without_culprit("was cancelled"),
        Err(HandleError::Gone) => plan.without_culprit("has no last state any more"),
        Err(HandleError::NothingToRetry { step: None, .. }) => {
            plan.without_culprit("has failed for good")
        }
        Err(HandleError::Ended | HandleError::Unknown | HandleError::Superseded) => Ok(()),
        answer => answer,
    }
}

/// Whether the error says that a retry has nothing to do, as opposed to a fault of the call.
const fn has_ended_for_good(error: &HandleError) -> bool {
    use HandleError::{Cancelled, Ended, Gone, NothingToRetry, Superseded, Unknown};
    matches!(error, Ended | Cancelled | Gone | Unknown | Superseded | NothingToRetry { .. })
}

/// [`super::Operations::continue_run`] for a failure in gossip.
pub(super) async fn continue_in_gossip(
    task: &TaskRef,
    failure: Failure,
    rewound: Option<(Header, Bytes)>,
) -> Result<(), HandleError> {
    match failure.record {
        // After a crash, a store would bring its own checkpoint back.
        FailureRecord::Gossip(entry) if rewound.is_none() || !entry.in_store => {
            let how = if rewound.is_some() { Continuation::Rewind } else { Continuation::Retry };
            let last = rewound.or(failure.header.zip(failure.state));
            nodes::retry::continue_run(task, &entry, last, how).await
        }
        _ => {
            let why = "a retry from a step needs the run's record in the store, which does not show the \
                       failure: try again, or start a new run";
            Err(HandleError::Refused(why.to_owned()))
        }
    }
}

/// Whether a kind is a flow. `None` if this node does not register it.
pub(crate) fn is_flow(node: &LocalNode, kind: &Kind) -> Option<bool> {
    node.kinds.get(kind).map(|kind| kind.erased.is_flow())
}
