//! The steps of `run`, `enqueue` and `child` that all backends share. None of them is generic, so a
//! program compiles them once and not for each kind of task.

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::Backend;
use super::task::TaskRef;
use crate::node::shared::error::RunError;
use crate::registry::TaskState;
use crate::rules::claim::{RunContext, Spec};
use crate::rules::family::{self, Bond};
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::nodes::Nodes;
use crate::store::Enqueue;
use crate::task::codec::{self, Limits};
use crate::task::yielding::is_internal_step;
use crate::task::{Cx, EncodeError, Job};

/// The name, kind and arguments of a run that a caller wants.
#[derive(Clone, Copy)]
pub(crate) struct NewRun<'a> {
    name: &'a str,
    kind: &'a str,
    args: &'a dyn Args,
    bound: Option<u32>,
    limit: Option<&'a (Name, u32)>,
}

impl<'a> NewRun<'a> {
    pub(crate) fn of<T: Job>(name: &'a str, args: &'a T::Args) -> Self {
        Self::new(name, T::kind(), args)
    }

    pub(crate) const fn new(name: &'a str, kind: &'a str, args: &'a dyn Args) -> Self {
        Self { name, kind, args, bound: None, limit: None }
    }

    /// See [`RunContext::fan_out_limit`].
    pub(crate) const fn with_bound(self, bound: Option<u32>) -> Self {
        Self { bound, ..self }
    }

    /// Gives a child a key and its limit.
    pub(crate) const fn with_limit(self, limit: Option<&'a (Name, u32)>) -> Self {
        Self { limit, ..self }
    }
}

/// Arguments of any type. The backend decides how large they may be.
pub(crate) trait Args: Sync {
    fn encode(&self, limits: &Limits) -> Result<Bytes, EncodeError>;
}

impl<A: Serialize + DeserializeOwned + Sync> Args for A {
    fn encode(&self, limits: &Limits) -> Result<Bytes, EncodeError> {
        codec::encode_args(self, limits)
    }
}

/// Arguments that were checked when they were encoded.
pub(crate) struct EncodedArgs(pub(crate) Bytes);

impl Args for EncodedArgs {
    fn encode(&self, _: &Limits) -> Result<Bytes, EncodeError> {
        Ok(self.0.clone())
    }
}

/// The run that a call has started or joined.
type Started<'a> = BoxFuture<'a, Result<TaskRef, RunError>>;

impl dyn Backend {
    /// Starts a run on one of `nodes`, or joins the name's run.
    pub(crate) fn run<'a>(&'a self, new: NewRun<'a>, again: bool, nodes: Nodes) -> Started<'a> {
        Box::pin(async move {
            let nodes = (nodes != Nodes::all()).then(|| Box::new(nodes));
            let spec = Spec { nodes, ..self.spec(new)? };
            let (name, own, args) = (spec.name.clone(), spec.run.uuid, spec.args.clone());
            let start = || {
                let spec = spec.clone();
                self.call(Some(&name), move |it| it.start(spec, again))
            };
            let task = self.start_with_majority(&spec, again, start).await?;
            if again || task.means(own) {
                return Ok(task);
            }
            let has_failed = task.state() == Some(TaskState::Failed);
            Ok(task.joined_by(args, has_failed))
        })
    }

    /// Enqueues a run, or joins the name's run.
    pub(crate) fn run_later<'a>(&'a self, new: NewRun<'a>, how: Enqueue) -> Started<'a> {
        Box::pin(async move {
            let spec = self.spec(new)?;
            let name = spec.name.clone();
            Ok(TaskRef::stored(self.node(), name, self.submit(spec, how).await?))
        })
    }

    /// Enqueues a run in the place of one that has ended. All callers choose the same run, so none of them
    /// replaces it if it ends before the last call.
    pub(crate) async fn run_after(&self, new: NewRun<'_>, ended: Uuid) -> Result<(), RunError> {
        let run = RunId { number: 0, uuid: Uuid::from_u128(ended.as_u128().saturating_add(1)) };
        let how = Enqueue { again: true, ..Enqueue::default() };
        self.submit(Spec { run, ..self.spec(new)? }, how).await.map(drop)
    }

    /// Enqueues a run, or starts it without a store and a queue. Joins the name's run, if there is one.
    pub(crate) fn run_or_enqueue<'a>(&'a self, new: NewRun<'a>) -> Started<'a> {
        Box::pin(async move {
            match self.run_later(new, Enqueue::default()).await {
                Err(RunError::NoQueue(_)) => self.run(new, false, Nodes::all()).await,
                enqueued => enqueued,
            }
        })
    }

    /// Starts, enqueues or joins a child of the task that `cx` belongs to. Returns
    /// [`RunError::Full`] only if the child has no place to wait in.
    pub(crate) fn run_child<'a>(&'a self, cx: &'a Cx, new: NewRun<'a>) -> Started<'a> {
        Box::pin(async move {
            let name = &Name::new(new.name)?;
            let is_attached =
                family::parent_of(name).is_some_and(|(_, bond)| bond == Bond::Attached);
            cx.shared().account.lock().has_children |= is_attached;
            if self.node().registry().get(name).is_some() {
                return self.run(new, false, Nodes::all()).await;
            }
            let spec = self.spec(new)?;
            let start = || {
                let spec = spec.clone();
                self.call(Some(name), move |it| it.start_child(cx, new, spec))
            };
            self.start_with_majority(&spec, false, start).await
        })
    }

    /// Calls `start` once this node has a majority. To join a run that is known here needs none.
    async fn start_with_majority<'a>(
        &self,
        spec: &Spec,
        again: bool,
        mut start: impl FnMut() -> Started<'a>,
    ) -> Result<TaskRef, RunError> {
        let node = self.node();
        let known = || {
            let is_settled = |state| !matches!(state, TaskState::Starting | TaskState::Superseded);
            let entry = node.registry().get(&spec.name);
            entry.filter(|it| !it.expired && is_settled(it.state)).map(|it| it.run)
        };
        if !again && known().is_some() {
            return start().await;
        }
        // An attempt that was dropped may have started the run, and `again` would then replace it.
        let start = || match again.then(known).flatten().filter(|it| it.uuid == spec.run.uuid) {
            Some(run) => Box::pin(ready(Ok(TaskRef::placed(node, spec.name.clone(), run)))),
            None => start(),
        };
        node.with_majority(Some(spec.kind.as_str()), start).await
    }

    /// The spec of a new run that may be placed on any node.
    pub(super) fn spec(&self, new: NewRun<'_>) -> Result<Spec, RunError> {
        let (name, kind) = (Name::new(new.name)?, Kind::new(new.kind)?);
        let args = new.args.encode(&self.limits(&kind))?;
        let run = RunId { number: 0, uuid: self.node().fresh_uuid() };
        // A schedule lives for years, and all its runs would share one trace.
        let trace = crate::trace::current().filter(|_| !kind.is_internal() && !is_internal_step());
        let context = RunContext::boxed(None, trace);
        let spec =
            Spec { name, run, kind, args, nodes: None, context }.with_fan_out_limit(new.bound);
        Ok(if new.limit.is_some() { spec.with_limit(new.limit.cloned()) } else { spec })
    }

    /// Enqueues a run. Returns the id of the run that the name has then.
    pub(super) async fn submit(&self, spec: Spec, how: Enqueue) -> Result<Uuid, RunError> {
        let node = self.node();
        #[cfg(any(test, feature = "testing"))]
        if node.detached.is_some() {
            return Ok(node.place(spec, how.again).await?.uuid);
        }
        let (name, asked) = (spec.name.clone(), spec.kind.clone());
        let enqueue = || {
            let (spec, how) = (spec.clone(), how.clone());
            self.call(Some(&name), move |it| it.enqueue(spec, how))
        };
        let (run, running) = node.with_majority(Some(asked.as_str()), enqueue).await?;
        if running == asked { Ok(run) } else { Err(RunError::OtherKind { name, running, asked }) }
    }
}
