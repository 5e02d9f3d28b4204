//! What the row of an ended flow keeps.

use std::time::Duration;

use handover::inspect::TimelineOutcome::{Done, Interrupted};
use handover::prelude::*;
use serde_json::json;

use crate::cluster::{Count, Order, ready, soon};
use crate::support::{Server, until};

const GO: Signal<u32> = Signal::new("go");

/// Loads as many bytes as its args say, and waits.
struct Load;

impl Flow for Load {
    const KIND: &'static str = "load";
    type Args = usize;
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, bytes: &usize) -> Result<u32> {
        f.step("load", async |_| Ok("x".repeat(*bytes))).await?;
        f.signal("wait", GO).within(Duration::from_secs(3600)).await
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_flow_that_ends_or_is_cancelled_in_sql_keeps_its_record_without_any_node() {
    let server = Server::new().await;
    let (count, url) = (Count::default(), server.url());
    let a = ready(count.builder("a", &url).await.task(Load), None).await;
    let flows =
        [("finished", 3), ("small", 3), ("serializable", 3), ("medium", 9000), ("large", 99_000)];
    for (name, bytes) in flows {
        a.run::<Load>(name, bytes).await.unwrap();
    }
    a.run::<Count>("plain", Order::endless()).await.unwrap();
    let sleepers = "select count(*) from handover.tasks where wake_at is not null";
    until("they sleep in the store", async || server.number(sleepers).await == 5).await;
    for _ in 0..9 {
        a.task("finished").pause().await.unwrap();
        a.task("finished").resume().await.unwrap();
    }
    a.get::<Load>("finished").signal(GO, 7).await.unwrap();
    soon(a.get::<Load>("finished").output()).await.unwrap();
    a.close().await;
    server
        .execute("select handover.cancel(unnest(array['small', 'medium', 'large', 'plain']))")
        .await;
    server
        .execute(
            "begin isolation level serializable; select handover.cancel('serializable'); commit",
        )
        .await;

    let b = count.node("b", &url, None).await;
    for (name, bytes) in flows {
        let timeline = b.task(name).info().await.unwrap().timeline.unwrap();
        let shown =
            Vec::from_iter(timeline.entries.iter().map(|it| (it.name.as_str(), it.outcome)));
        let data = b.task(name).data().await.unwrap();
        if name == "finished" {
            let commands = [("pause", Done), ("resume", Done)].repeat(8);
            assert_eq!(shown, [vec![("load", Done), ("wait", Done)], commands].concat());
            assert_eq!(timeline.commands_left_out, 2);
            assert_eq!(data.state, Some(json!({ "load": "xxx", "wait": 7 })));
        } else {
            assert_eq!(shown, [("load", Done), ("wait", Interrupted), ("cancel", Done)], "{name}");
            let results = (name != "large").then(|| json!({ "load": "x".repeat(bytes) }));
            assert_eq!((data.notes.is_empty(), data.state), (name != "large", results), "{name}");
        }
    }
    assert_eq!(b.task("plain").info().await.unwrap().timeline, None);
    let kept = |name| {
        format!(
            "select coalesce(length(state), 0)::bigint from handover.tasks where name = '{name}'"
        )
    };
    assert_eq!(server.number(&kept("plain")).await, 0);
    assert!(server.number(&kept("large")).await < 1000);
    b.close().await;
}
