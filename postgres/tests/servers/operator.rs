//! Mistakes of producers in SQL, and how an operator cleans up.

use handover::Node;
use handover::inspect::{BulkCommand, TaskQuery};
use handover::tasks::Kind;

use crate::cluster::{Count, soon, until_reason};
use crate::support::{Server, until};

async fn needs_you(node: &Node, expected: usize) {
    let is_so = async || node.overview().await.unwrap().needs_you == expected;
    until(&format!("{expected} need the operator"), is_so).await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn undecodable_args_fail_the_row_and_a_dismissal_ends_the_alert() {
    let server = Server::new().await;
    let a = Count::default().node("a", &server.url(), None).await;
    let start = r#"select handover.start('bad', 'count', '{"steps": "made-up-key"}', limit_max => 1);
        select handover.start('sound', 'count', '{"steps": 1}', limit_max => 1)"#;
    server.execute(start).await;
    assert_eq!(soon(a.get::<Count>("sound").output()).await, Ok(1));
    let why = until_reason(&a, "bad", "failed").await;
    assert!(why.contains("`steps`: invalid type: a string") && !why.contains("made-up"), "{why}");
    needs_you(&a, 1).await;

    a.task("bad").dismiss().await.unwrap();
    assert_eq!(a.overview().await.unwrap().needs_you, 0);
    let dismissed = "select count(*) from handover.tasks where stage = 'failed' and dismissed";
    assert_eq!(server.number(dismissed).await, 1);
    a.task("bad").retry().await.unwrap();
    needs_you(&a, 1).await;
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn dismissal_by_filter_reports_a_locked_row() {
    let server = Server::new().await;
    let a = Count::default().node("a", &server.url(), None).await;
    let failures = "select handover.start('t/' || n, 'gone') from generate_series(1, 2100) n;
        update handover.tasks set stage = 'failed', error = 'no', ended_ms = 1, delete_after = 'infinity'";
    server.execute(failures).await;
    let (user, all) = (server.client().await, TaskQuery::default());
    user.batch_execute("begin; select from handover.tasks where name = 't/7' for share")
        .await
        .unwrap();
    let done = a.bulk(BulkCommand::Dismiss, &all).await.unwrap();
    assert_eq!((done.changed, done.failed), (2099, 1), "{done:?}");
    needs_you(&a, 1).await;
    assert_eq!(a.overview().await.unwrap().troubles[0].task.as_ref().unwrap().as_str(), "t/7");
    user.batch_execute("commit").await.unwrap();
    assert_eq!(a.bulk(BulkCommand::Dismiss, &all).await.unwrap().changed, 1);
    needs_you(&a, 0).await;
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn kinds_that_no_node_runs_need_the_operator_and_are_no_backlog() {
    let server = Server::new().await;
    let a = Count::default().node("a", &server.url(), None).await;
    a.cordon().await.unwrap();
    let start = "select handover.start('typo/' || n, 'Count') from generate_series(1, 50) n;
        select handover.start('id/' || n, 'count/' || n) from generate_series(1, 500) n;
        select handover.start('sound', 'count')";
    server.execute(start).await;
    // The cordon of the only node is a problem too.
    needs_you(&a, 551 + 1).await;
    let kinds = a.overview().await.unwrap().kinds;
    assert_eq!(kinds.len(), 102);
    assert_eq!(kinds.values().map(|it| it.waiting).sum::<usize>(), 551);
    assert_eq!(kinds[&Kind::new("Count").unwrap()].waiting, 50);
    assert_eq!(kinds.values().map(|it| it.startable).sum::<usize>(), 1);
    a.close().await;
}
