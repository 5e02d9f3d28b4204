//! Children, time limits, retries of failed runs, and the events that 466079c added.

use std::error::Error as StdError;
use std::fmt::Debug;
use std::future::pending;
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::{
    ChildError, CutStep, Cx, DrainReport, Error, Handle, HandleError, InvalidName, Name, Node,
    NodeError, NodeEvent, NodeId, OutputError, Result, Retry, Run, RunCx, StartReason, Status,
    Step, Task, TaskState,
};
use serde::Serialize;

use crate::{Double, alone, ready, soon};

implement! {
    ChildError: StdError;
    CutStep: Clone, Debug, Eq, Serialize;
    StartReason: Copy, Debug, Eq, Hash, Serialize;
}

structs_with! {
    ChildError { name: Name, why: OutputError }
    CutStep { name: Name, step: u64, lost: Duration, times: u32 }
    DrainReport { cut: Vec<CutStep> }
    Status { blocked: bool }
}

enums_with! {
    StartReason { Died {}, Silent {}, DrainCut {}, Unstoppable {}, Fenced {}, Replaced {}, Resumed {} }
    TaskState { Waiting {} }
    HandleError { Gone {}, Node { 0: NodeError } }
    NodeEvent {
        CutOff { missed: Vec<NodeId> },
        CutOffEnded {},
        StoodStill { lasted: Duration, elsewhere: Vec<Name> },
        StartReason { name: Name, reason: StartReason },
        StepCut { name: Name, step: u64, lost: Duration, times: u32 },
        Blocking { name: Name, lasts: Duration },
        RuntimeBlocked { by: Vec<Name>, lasts: Duration },
        RuntimeUnblocked {}
    }
}

const _: &str = StartReason::Died.as_str();
const _: fn(&Handle<Double>) -> Result<Name, InvalidName> = Handle::name;
const _: fn(&Cx) -> Result<Node> = Cx::node;
const _: fn(&Error) -> Option<&ChildError> = Error::downcast_ref;

/// Adds up the outputs of two children.
struct Parent;

impl Task for Parent {
    const KIND: &'static str = "parent";
    type Args = ();
    type State = ();
    type Output = (u64, [String; 2]);

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<Self::Output>> {
        let attached = cx.child::<Double>("a", 1).await?;
        let detached = cx.detached_child::<Double>(String::from("b"), 2).await?;
        let sum = cx.wait(&attached).await? + cx.wait(&detached).await?;
        Ok(Step::Done((sum, [attached.name()?.to_string(), detached.name()?.to_string()])))
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(Duration::from_secs(3600))
    }

    fn retention(&self) -> Option<Duration> {
        Some(Duration::from_secs(3600))
    }
}

/// A parent finds its children by these names after a deploy.
#[tokio::test]
async fn children_are_named_after_the_run_of_their_parent() {
    let node = ready(alone().task(Parent)).await;
    let parent = soon(node.run::<Parent>("p", ())).await.unwrap();
    let tag = parent.run().unwrap().uuid.as_u128() as u32;
    let names = [format!("p~{tag:08x}/a"), format!("p+{tag:08x}/b")];
    assert_eq!(soon(parent.output()).await, Ok((6, names)));
    soon(node.close()).await;
}

/// Hangs in its first attempt.
#[derive(Default)]
struct HangsOnce(AtomicBool);

impl Task for HangsOnce {
    const KIND: &'static str = "hangs-once";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        if !self.0.swap(true, Ordering::SeqCst) {
            pending::<()>().await;
        }
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(1)
    }

    fn timeout(&self) -> Option<Duration> {
        Some(Duration::from_millis(200))
    }
}

#[tokio::test]
async fn run_that_timed_out_can_be_retried() {
    let node = ready(alone().task(HangsOnce::default())).await;
    let task = soon(node.run::<HangsOnce>("h", ())).await.unwrap();
    assert!(matches!(soon(task.output()).await, Err(OutputError::Failed(_))));
    soon(task.retry()).await.unwrap();
    assert_eq!(soon(task.output()).await, Ok(()));
    soon(node.close()).await;
}

struct Endless;

impl Run for Endless {
    const KIND: &'static str = "endless";
    type Args = ();
    type State = ();
    type Output = ();

    async fn run(&self, _: &mut RunCx<()>, (): &()) -> Result<()> {
        pending().await
    }

    fn timeout(&self) -> Option<Duration> {
        None
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(Duration::from_millis(200))
    }

    fn retention(&self) -> Option<Duration> {
        None
    }
}

#[tokio::test]
async fn own_loop_fails_at_its_run_timeout() {
    let node = ready(alone().task(handover::Running(Endless))).await;
    let task = soon(node.run::<handover::Running<Endless>>("e", ())).await.unwrap();
    assert!(matches!(soon(task.output()).await, Err(OutputError::Failed(_))));
    soon(node.close()).await;
}
