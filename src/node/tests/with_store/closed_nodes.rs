//! A closed node can still reach its store, but changes nothing there.

use super::*;
use crate::controls::Target;
use crate::errors::{ControlError, SignalError};
use crate::inspect::{BulkCommand, TaskQuery};
use crate::tasks::Signal;

#[tokio::test(start_paused = true)]
async fn a_closed_node_refuses_commands_and_signals() {
    let shop = Shop::new();
    let node = shop.node("a", None).await;
    let fails = Plan { steps: 1, fails: Some(Failure::Fatal), ..Plan::default() };
    let failed = node.run::<Planned>("failed", fails).await.unwrap();
    node.run::<Planned>("asleep", sleeper(3600)).await.unwrap();
    shop.until("failed", |it| *it == Status::Failed).await;
    shop.until_asleep("asleep").await;
    node.close().await;

    let paused = node.pause_all(Target::kind("planned").unwrap(), "").await;
    assert!(matches!(paused, Err(ControlError::Closed(_))), "{paused:?}");
    for command in [BulkCommand::Cancel, BulkCommand::Retry, BulkCommand::Dismiss] {
        let applied = node.bulk(command, &TaskQuery::default()).await;
        assert!(matches!(applied, Err(RunError::Closed(_))), "{command:?}: {applied:?}");
    }
    assert_eq!(failed.retry().await, Err(HandleError::Closed(NodeClosed)));
    assert_eq!(failed.dismiss().await, Err(HandleError::Closed(NodeClosed)));
    let sent = node.get::<Planned>("unknown").signal(Signal::new("go"), ()).await;
    assert!(matches!(sent, Err(SignalError::Task(HandleError::Closed(_)))), "{sent:?}");

    assert_eq!(shop.status("failed").await, Some(Status::Failed));
    assert!(matches!(shop.status("asleep").await, Some(Status::Sleeping(_))));
}
