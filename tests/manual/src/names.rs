//! The code of docs/guides/names.md, and the lines about names on the front pages.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt;
use handover::errors::LockError;
use handover::names::{Held, Names};
use handover::nodes::NodeId;
use handover::prelude::*;
use handover::tasks::{Fence, Name};
use handover::{Seeds, Timing};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

async fn front(node: &Node) -> Result<()> {
    // ANCHOR: front
    let names = node.names();
    names.ready().await?;
    let _guard = names.register("worker/7", &"10.0.0.7:80").await?; // ends with this node
    println!("{:?}", names.whereis("worker/7")); // on any node, from memory
    names.with_lock("report", |lock| write_report(lock.token())).await?; // waits for its turn
    // ANCHOR_END: front
    Ok(())
}

async fn write_report(_: Option<Fence>) {}

async fn register(node: &Node) -> Result<()> {
    // ANCHOR: register
    let names = node.names();
    names.ready().await?; // waits until this node knows its peers' names
    let _guard = names.register("worker/7", &"10.0.0.7:80").await?;

    // On any node:
    if let Some(worker) = names.lookup("worker/7") {
        let address: String = worker.meta()?;
        println!("{address} on {}", worker.node());
    }
    // ANCHOR_END: register
    Ok(())
}

async fn elect<F: Future<Output = Result<()>>>(
    names: Names,
    lead: impl Fn(Held) -> F,
) -> Result<()> {
    // ANCHOR: leader
    loop {
        // `lead` is your async function. It receives the lock as a `Held`.
        match names.with_lock("leader", &lead).await {
            Err(LockError::Lost) => continue, // wait for the next turn
            ended => return ended?,           // `lead` has returned, or the node is closed
        }
    }
    // ANCHOR_END: leader
}

// ANCHOR: connection
async fn serve(names: Names, user: u64, socket: mpsc::Sender<String>) -> Result<()> {
    let to_user = socket.clone();
    let deliver = move |line: String| std::future::ready(to_user.try_send(line).is_ok());
    let process = names.replacing().process(format!("user/{user}"), &(), deliver).await?;
    tokio::select! {
        _ = process.lost() => {} // the user has a newer connection
        () = socket.closed() => {} // the user has hung up
    }
    Ok(()) // drops `process`, which releases the name if this connection still has it
}
// ANCHOR_END: connection

async fn greet(names: &Names) -> Result<bool> {
    // ANCHOR: call
    let is_sent: bool = names.call("user/7", "hello".to_owned()).await?; // from any node
    // ANCHOR_END: call
    Ok(is_sent)
}

async fn track(names: Names, show: impl Fn(&HashMap<Name, NodeId>)) {
    // ANCHOR: presence
    let mut online = HashMap::new();
    let mut users = names.follow("user/");
    while let Some((name, holder)) = users.next().await {
        match holder {
            Some(holder) => online.insert(name, holder.node().clone()),
            None => online.remove(&name),
        };
        show(&online);
    }
    // ANCHOR_END: presence
}

async fn talk(names: &Names) -> Result<()> {
    // ANCHOR: groups
    let _member = names.join_process("lobby", &(), async |line: String| println!("{line}")).await?;
    names.publish("lobby", "hello".to_owned()).await; // reaches the members on all nodes
    // ANCHOR_END: groups
    Ok(())
}

const SOON: Duration = Duration::from_secs(30);

async fn two_nodes(test: &str) -> Result<[Node; 2]> {
    let (cluster, mut timing) = (format!("{test}-{}", std::process::id()), Timing::default());
    timing.solo_after = Duration::from_millis(500);
    let node = |id| Node::builder(&cluster).node_id(id).timing(timing.clone());
    let a = node("a").start().await?;
    let b = node("b").seeds(Seeds::from(a.address())).start().await?;
    for node in [&a, &b] {
        node.wait_for(2).await?;
        node.names().ready().await?;
    }
    Ok([a, b])
}

#[tokio::test]
async fn the_second_candidate_leads_with_a_higher_token_when_the_first_leaves() -> Result<()> {
    let [a, b] = two_nodes("leader").await?;
    let (began, mut terms) = mpsc::unbounded_channel();
    let lead = move |lock: Held| {
        let _ = began.send(lock.token());
        std::future::pending()
    };
    let first = tokio::spawn(elect(a.names(), lead.clone()));
    let old = timeout(SOON, terms.recv()).await?.flatten();
    tokio::spawn(elect(b.names(), lead));
    assert!(timeout(Duration::from_millis(200), terms.recv()).await.is_err());

    a.leave().await?;
    let new = timeout(SOON, terms.recv()).await?.flatten();
    assert!(old.zip(new).is_some_and(|(old, new)| old.epoch < new.epoch));
    assert!(timeout(SOON, first).await??.is_err());
    Ok(b.leave().await?)
}

#[tokio::test]
async fn each_connection_replaces_the_last_and_the_presence_list_follows() -> Result<()> {
    let [a, b] = two_nodes("users").await?;
    let (shown, mut online) = watch::channel(Vec::new());
    let show = move |online: &HashMap<Name, NodeId>| {
        shown.send_replace(online.iter().map(|(name, node)| format!("{name} {node}")).collect());
    };
    let list = tokio::spawn(track(a.names(), show));
    let mut last: Option<(JoinHandle<Result<()>>, mpsc::Receiver<String>)> = None;
    for (node, expected) in [(&a, "user/7 a"), (&b, "user/7 b"), (&b, "user/7 b"), (&a, "user/7 a")]
    {
        let (socket, mut user) = mpsc::channel(1);
        let connection = tokio::spawn(serve(node.names(), 7, socket));
        if let Some((old, _user)) = last.take() {
            timeout(SOON, old).await???;
        }
        timeout(SOON, online.wait_for(|online| *online == [expected])).await??;
        // The list does not change when a node replaces its own connection, which may still be registering.
        let greeted = async {
            loop {
                match greet(&a.names()).await {
                    Ok(is_sent) => return is_sent,
                    Err(_) => tokio::time::sleep(SOON / 100).await,
                }
            }
        };
        assert!(timeout(SOON, greeted).await?);
        assert_eq!(user.try_recv()?, "hello");
        last = Some((connection, user));
    }
    drop(last);
    timeout(SOON, online.wait_for(Vec::is_empty)).await??;
    a.leave().await?;
    timeout(SOON, list).await??;
    Ok(b.leave().await?)
}

#[tokio::test]
async fn the_short_examples_run() -> Result<()> {
    let node = Node::builder("names").single_process().start().await?;
    front(&node).await?;
    register(&node).await?;
    talk(&node.names()).await?;
    Ok(node.leave().await?)
}
