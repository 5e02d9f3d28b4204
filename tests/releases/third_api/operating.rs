//! Controls, bulk commands, counts, schedules and trace contexts.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::time::Duration;

use handover::controls::{Controls, Pause, Rate, Target};
use handover::errors::{
    ControlError, HandleError, InvalidName, InvalidRate, NodeClosed, RunError, StartError,
};
use handover::inspect::{
    Activity, BulkCommand, BulkCursor, BulkPreview, BulkProgress, FlowStep, InvalidCursor,
    KindCounts, Overview, Rest, ScheduleInfo, Sort, TaskData, TaskInfo, TaskPage, TaskQuery,
    ThrottleInfo, Trends, Window,
};
use handover::store::{ControlChange, Stats, StoreError};
use handover::trace::{self, Bridge, TraceContext};
use handover::{Enqueue, Kind, Name, Node, NodeId, Seeds};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::Span;

use crate::{Double, alone, ready, soon, yields};

implement! {
    Target: Clone, Debug, Display, Eq;
    ControlChange: Clone, Debug, Eq;
    Pause: Clone, Debug, Eq, Serialize, DeserializeOwned;
    TaskData: Clone, Debug, Eq, Serialize, DeserializeOwned;
    ThrottleInfo: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Trends: Clone, Debug, Eq, Serialize, DeserializeOwned;
    TraceContext: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Controls: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    BulkProgress: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    FlowStep: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    Rate: Copy, Debug, Display, Eq, FromStr<Err = InvalidRate>, Serialize, DeserializeOwned;
    BulkCursor: Clone, Debug, Display, Eq, FromStr, Serialize, DeserializeOwned;
    BulkCommand: Copy, Debug, Eq, Serialize, DeserializeOwned;
    BulkPreview: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    ScheduleInfo: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    KindCounts: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    Window: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    Rest: Copy, Debug, Default, Ord, Serialize, DeserializeOwned;
    ControlError: Clone, Eq, StdError;
    InvalidCursor: Clone, Eq, StdError;
    InvalidRate: Clone, Eq, StdError;
}

structs_with! {
    Pause { since_unix_ms: u64, reason: String }
    Controls {
        paused_kinds: BTreeMap<Kind, Pause>, paused_keys: BTreeMap<Name, Pause>,
        rates: BTreeMap<Name, Rate>
    }
    BulkPreview { total: usize, sample: Vec<TaskInfo>, cursor: BulkCursor }
    BulkProgress { changed: usize, failed: usize, errors: Vec<String>, next: Option<BulkCursor> }
    TaskData {
        name: Name, kind: Option<Kind>, args: Option<Value>, output: Option<Value>,
        state: Option<Value>, notes: Vec<String>
    }
    KindCounts {
        waiting: usize, startable: usize, oldest_wait_ms: Option<u64>, running: usize,
        sleeping: usize, held: usize, paused: usize, parked: usize, failed: usize, finished: usize,
        cancelled: usize
    }
    ThrottleInfo { key: Name, rate: Rate, waiting: usize }
    Trends {
        first_unix_ms: u64, period_ms: u64, periods: usize, kinds: BTreeMap<Kind, Vec<Stats>>,
        from_store: bool
    }
    Overview {
        kinds: BTreeMap<Kind, KindCounts>, backlog_unknown: bool, controls: Controls,
        throttles: Vec<ThrottleInfo>
    }
    ScheduleInfo {
        name: String, kind: Kind, expression: String, zone: String, next_unix_ms: Option<u64>,
        task_name: Name, task: Option<TaskInfo>, last_run: Option<TaskInfo>
    }
    TaskInfo {
        rest: Rest, ended_unix_ms: Option<u64>, key: Option<Name>, traceparent: Option<String>,
        children_prefix: Option<String>
    }
    Activity { steps: Vec<FlowStep> }
    FlowStep { name: String, began_unix_ms: u64, took_ms: Option<u64>, attempts: u32, failed: bool }
    TaskQuery {
        rest: Option<Rest>, key: Option<Name>, since_unix_ms: Option<u64>,
        until_unix_ms: Option<u64>, folded: bool
    }
    TaskPage { backlog_error: Option<String> }
    Enqueue { follow_up: bool }
}

enums_with! {
    Target { Kind { 0: Kind }, Key { 0: Name } }
    ControlChange {
        Pause { 0: Target, 1: String }, Resume { 0: Target }, SetRate { 0: Name, 1: Option<Rate> }
    }
    ControlError {
        InvalidKey { 0: InvalidName }, InternalKind { 0: Kind }, TooMany {},
        OlderNode { 0: NodeId }, Store { 0: StoreError }, Closed { 0: NodeClosed }
    }
    BulkCommand { Retry {}, Cancel {}, Pause {}, Resume {} }
    Window { Hour {}, Day {} }
    Rest { Awake {}, Sleeping {}, Held {} }
    Sort { Time {} }
    Seeds { Store {} }
    StartError { Store { 0: StoreError } }
    RunError { OlderNode { feature: &'static str, node: NodeId }, NoLedger { 0: &'static str } }
}

const _: [usize; 3] = [Controls::MAX, Controls::MAX_REASON, Overview::MAX_THROTTLES];
const _: [Rate; 2] = [Rate::per_minute(1), Rate::new(1, Duration::from_secs(1))];
const _: Duration = Rate::per_second(1).interval();
const _: &str = BulkCommand::Retry.as_str();
const _: fn(&mut BulkProgress, BulkProgress) = BulkProgress::add;
const _: fn(&mut TaskData, &[&str]) = TaskData::redact;
const _: fn(&mut Controls, ControlChange, u64) = Controls::apply;
const _: fn(&Controls, &ControlChange) -> bool = Controls::has_capacity_for;
const _: fn(Enqueue) -> Enqueue = Enqueue::follow_up;

fn _calls(node: &Node, target: Target, query: &TaskQuery, cursor: BulkCursor) {
    yields::<Result<(), ControlError>>(node.pause_all(target.clone(), "reason"));
    yields::<Result<(), ControlError>>(node.resume_all(target));
    yields::<Result<(), ControlError>>(node.set_rate("key", Some(Rate::per_second(1))));
    yields::<Result<BulkProgress, RunError>>(node.bulk(BulkCommand::Retry, query));
    yields::<Result<BulkPreview, RunError>>(node.bulk_preview(BulkCommand::Retry, query));
    yields::<Result<BulkProgress, RunError>>(node.bulk_batch(BulkCommand::Retry, query, cursor));
    yields::<Result<TaskData, HandleError>>(node.task("t").data());
    yields::<Result<Trends, RunError>>(node.trends(Window::Day));
    yields::<Result<Vec<ScheduleInfo>, RunError>>(node.schedules());
    yields::<Result<Option<Name>, RunError>>(node.run_schedule("nightly"));
}

#[tokio::test]
async fn tasks_of_a_paused_kind_can_be_cancelled_by_key() {
    let node = ready(alone().queue().max_ended_bytes(1 << 20)).await;
    let kind = Target::kind("double").unwrap();
    soon(node.pause_all(kind.clone(), "outage")).await.unwrap();
    let controls = node.controls();
    let (target, pause) = controls.pause_of(&Kind::new("double").unwrap(), None).unwrap();
    assert_eq!((&target, pause.reason.as_str()), (&kind, "outage"));
    assert_ne!(Target::key("double").unwrap(), kind);

    let enqueue = |key| node.enqueue::<Double>(key, 21, Enqueue::default().key(key).unwrap());
    let (kept, cancelled) = (soon(enqueue("a")).await.unwrap(), soon(enqueue("b")).await.unwrap());
    let mut query = TaskQuery::default();
    query.key = Some(Name::new("b").unwrap());
    assert_eq!(soon(node.bulk(BulkCommand::Cancel, &query)).await.unwrap().changed, 1);
    soon(node.resume_all(kind)).await.unwrap();
    assert_eq!(soon(kept.output()).await.unwrap(), 42);
    assert!(soon(cancelled.output()).await.is_err());
    node.close().await;
}

const PARENT: &str = "00-00000000000000000000000000000007-0000000000000008-01";

struct OneTrace;

impl Bridge for OneTrace {
    fn current(&self) -> Option<TraceContext> {
        TraceContext::new(PARENT, "a=b")
    }

    fn set_parent(&self, _: &Span, _: &TraceContext) {}

    fn add_link(&self, _: &Span, _: &TraceContext) {}
}

const _: fn(OneTrace) -> bool = trace::set_bridge;
const _: fn() -> Option<TraceContext> = trace::current;

#[test]
fn a_trace_context_has_its_parts() {
    let context = OneTrace.current().unwrap();
    assert_eq!((context.traceparent(), context.tracestate()), (PARENT, "a=b"));
    assert_eq!(context.ids(), Some((7, 8, 1)));
}
