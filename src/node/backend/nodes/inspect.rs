//! Checkpoints and the numbers for the charts, from the nodes.

use bytes::Bytes;

use crate::checkpoint::envelope;
use crate::inspect::TaskInfo;
use crate::messaging::attachment::own_state;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::node::shared::local::LocalNode;
use crate::node::wire::Query;
use crate::node::wire::question::{Question, Reply};
use crate::registry::TaskState;
use crate::rules::branch::Header;
use crate::rules::timeline::FlowRecord;
use crate::store::Sample;

pub(crate) async fn state(task: &TaskRef, info: &TaskInfo) -> Result<Option<Bytes>, HandleError> {
    let (name, run) = (info.name.clone(), info.run);
    if info.state == TaskState::Failed {
        return Ok(task.fetch(Query::Output { name, run }).await?.and_then(|it| state_in(&it)));
    }
    Ok(task.fetch(Query::State { name, run }).await?.as_ref().map(own_state))
}

/// The task's state in an encoded checkpoint.
pub(crate) fn state_in(checkpoint: &Bytes) -> Option<Bytes> {
    envelope::decode(checkpoint).ok().map(|(_, state)| own_state(&state))
}

pub(crate) async fn last_header(task: &TaskRef, info: &TaskInfo) -> Option<Header> {
    // Only a flow's error begins like that, and the state of another task may be huge.
    if info.state != TaskState::Failed
        || !task.node.registry().get(&info.name)?.note.starts_with("step \"")
    {
        return None;
    }
    Some(task.last_state(info.run, 0).await.ok()???.0)
}

pub(crate) async fn flow_record(node: &LocalNode, info: &TaskInfo) -> Option<FlowRecord> {
    let (name, run) = (info.name.clone(), info.run);
    node.read(move |control| control.machine().flow_record(&name, run)).await.ok()?
}

pub(crate) async fn samples(
    node: &LocalNode,
    first: u32,
    minutes: u32,
) -> Result<Vec<Sample>, NodeClosed> {
    let replies = node.inquire_reachable(Question::Samples { first, minutes }).await?;
    let samples = |reply| if let Reply::Samples(theirs) = reply { theirs } else { Vec::new() };
    Ok(replies.into_iter().flat_map(samples).collect())
}
