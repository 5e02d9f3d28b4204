//! Inboxes and forwarders move their signals into a store (Rule 43).

use std::sync::Arc;

use uuid::Uuid;

use super::forwarder::forwarder_of;
use crate::node::backend::task::TaskRef;
use crate::node::shared::local::LocalNode;
use crate::node::shared::{inbox_of, signal_ids};
use crate::node::wire::Query;
use crate::registry::{Entry, TaskState};
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::inbox::StoredSignal;
use crate::store::client::Client;
use crate::store::{Action, Answer, Command, Work};
use crate::task::signals::report_unread;

/// Whether the name's forwarder, or else the run's inbox, has ended with this signal among its keys.
/// A row keeps imported keys only for its own run, and takes none after that run's end.
pub(in crate::node::backend) async fn is_repetition(
    node: &Arc<LocalNode>,
    (task, run): (&Name, Option<Uuid>),
    signal: &StoredSignal,
) -> bool {
    let holder = run
        .map_or_else(|| forwarder_of(task), inbox_of)
        .ok()
        .and_then(|name| node.registry().get(&name));
    let Some(Entry { name, run, .. }) =
        holder.filter(|it| it.state == TaskState::Finished && !it.expired)
    else {
        return false;
    };
    let query = Query::Output { name: name.clone(), run };
    let output = TaskRef::placed(node, name, run).fetch(query).await;
    output.ok().flatten().is_some_and(|output| signal_ids(&output).contains(&signal.id))
}

/// Adds a signal to a run's row. A repetition is harmless.
pub(super) async fn signal(client: &Client, (task, run): (&Name, Uuid), signal: &StoredSignal) {
    send(client, Command::new(task.clone(), run, Action::Signal(signal.clone()))).await;
}

/// Adds a signal that the name's run reads, or else the run `next`. A repetition is harmless.
pub(super) async fn forward(client: &Client, next: &Spec, signal: &StoredSignal) {
    let action = Action::Forward { signal: signal.clone(), next: Work::of(next) };
    send(client, Command::new(next.name.clone(), next.run.uuid, action)).await;
}

async fn send(client: &Client, command: Command) {
    let task = command.name.clone();
    if !matches!(client.ask(command).await, Answer::Run(..)) {
        report_unread(&task, None, 1);
    }
}
