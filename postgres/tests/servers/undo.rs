//! The SQL functions that users call, for a flow with undos on a real node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use handover::prelude::*;
use handover::{Error, Node, Seeds};

use crate::support::{Server, until};

#[derive(Clone, Default)]
struct Trip(Arc<Mutex<Vec<String>>>);

impl Flow for Trip {
    const KIND: &'static str = "trip";
    /// Whether the trip fails after its booking.
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, fails: &bool) -> Result<()> {
        let note = |what: &str, name: &str| {
            self.0.lock().unwrap().push(format!("{what} {name}"));
            std::future::ready(Ok(()))
        };
        f.step("book", |s| note("book", s.name())).undo(|s, _| note("release", s.name())).await?;
        if *fails {
            return Err(Error::fatal("a bug"));
        }
        f.sleep("wait", Duration::from_secs(3600)).await
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_in_sql_has_a_sleeping_or_failed_flow_undone_unless_it_skips_the_undos() {
    let (server, trip) = (Server::new().await, Trip::default());
    let node =
        Node::builder(observer::cluster_name()).seeds(Seeds::None).store(server.store().await);
    let node = node.task(trip.clone()).start().await.unwrap();
    let mut cases = Vec::new();
    for level in ["read committed", "serializable"] {
        for call in ["cancel", "cancel_without_undo"] {
            cases.extend(
                [false, true].map(|fails| (format!("{level} {call} {fails}"), level, call, fails)),
            );
        }
    }
    for (name, .., fails) in &cases {
        server.execute(&format!("select handover.start('{name}', 'trip', '{fails}')")).await;
    }
    let count = async |condition| {
        server.number(&format!("select count(*) from handover.tasks where {condition}")).await
    };
    until("all rest", async || count("undo = 'pending' and keeper is null").await == 8).await;

    for (name, level, call, _) in &cases {
        let sql = format!(
            "begin isolation level {level}; select 1 / handover.{call}('{name}')::int; commit"
        );
        server.execute(&sql).await;
    }
    until("all end", async || count("stage = 'cancelled' and undo is null").await == 8).await;
    for (name, _, call, _) in &cases {
        let is_undone = trip.0.lock().unwrap().contains(&format!("release {name}"));
        assert_eq!(is_undone, *call == "cancel", "{name}");
    }

    server.execute("select handover.start('again', 'trip', 'true')").await;
    until("it fails", async || count("stage = 'failed'").await == 1).await;
    trip.0.lock().unwrap().clear();
    server.execute("select handover.start('again', 'trip', 'false', again => true)").await;
    until("the new run sleeps", async || count("wake_at > now()").await == 1).await;
    assert_eq!(*trip.0.lock().unwrap(), ["release again", "book again"]);
    node.close().await;
}

/// Starts a trip if it is told to, and fails.
struct Agent;

impl Task for Agent {
    const KIND: &'static str = "agent";
    type Args = bool;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, has_child: &bool, (): &mut ()) -> Result<Step<()>> {
        if *has_child {
            cx.child::<Trip>("trip", false).await?;
        }
        Err(Error::fatal("a bug"))
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_cancel_of_a_failed_parent_reaches_its_children() {
    use handover::inspect::{BulkCommand, TaskQuery};

    let (server, trip) = (Server::new().await, Trip::default());
    let node =
        Node::builder(observer::cluster_name()).seeds(Seeds::None).store(server.store().await);
    let node = node.task(trip.clone()).task(Agent).start().await.unwrap();
    let levels = ["read committed", "repeatable read", "serializable"];
    for name in levels.into_iter().chain(["handle", "without undo", "filter", "childless"]) {
        let has_child = name != "childless";
        server.execute(&format!("select handover.start('{name}', 'agent', '{has_child}')")).await;
    }
    let count = async |condition| {
        server.number(&format!("select count(*) from handover.tasks where {condition}")).await
    };
    until("all rest", async || count("stage = 'failed' or wake_at > now()").await == 13).await;

    for level in levels {
        let cancel = format!("select 1 / handover.cancel('{level}')::int");
        server.execute(&format!("begin isolation level {level}; {cancel}; commit")).await;
    }
    node.task("handle").cancel().await.unwrap();
    node.task("without undo").cancel_without_undo().await.unwrap();
    let mut agents = TaskQuery::default();
    agents.kind = Some(handover::tasks::Kind::new("agent").unwrap());
    assert_eq!(node.bulk_preview(BulkCommand::Cancel, &agents).await.unwrap().total, 1);
    assert_eq!(node.bulk(BulkCommand::Cancel, &agents).await.unwrap().changed, 1);
    assert_eq!(server.number("select handover.cancel('childless')::int::bigint").await, 0);

    until("all end", async || count("stage = 'cancelled'").await == 12).await;
    assert_eq!(trip.0.lock().unwrap().iter().filter(|it| it.starts_with("release")).count(), 6);
    node.close().await;
}
