//! Retries of flows and families.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use handover::Error;
use handover::errors::HandleError;
use handover::inspect::{BulkCommand, TaskQuery};
use handover::prelude::*;
use handover::tasks::Kind;

use crate::cluster::{Count, ready, soon};
use crate::support::Server;

/// Has a large state and a child, whose step fails twice. An alert follows the first failure.
#[derive(Clone, Default)]
struct Order(Arc<AtomicU32>);

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, is_child: &bool) -> Result<()> {
        f.step("load", async |_| Ok("x".repeat(200_000))).await?;
        if !is_child {
            return f.child::<Self>("part", true).await;
        }
        let ship = f.step("ship", async |_| match self.0.fetch_add(1, Ordering::Relaxed) {
            0 | 1 => Err(Error::fatal("broken")),
            _ => Ok(()),
        });
        let shipped = ship.await;
        if self.0.load(Ordering::Relaxed) == 1 {
            f.step("alert", async |_| Ok(())).await?;
        }
        shipped
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn child_is_retried_from_a_step_and_then_with_its_parent() {
    let (server, order) = (Server::new().await, Order::default());
    let a =
        ready(Count::default().builder("a", &server.url()).await.task(order.clone()), None).await;
    let admin = Count::default().node("admin", &server.url(), Some(&a)).await;
    soon(a.run::<Order>("order", false).await.unwrap().output()).await.unwrap_err();

    let mut orders = TaskQuery::default();
    orders.kind = Some(Kind::new("order").unwrap());
    let bulk = admin.bulk(BulkCommand::Retry, &orders).await.unwrap();
    assert_eq!((bulk.changed, bulk.failed), (0, 2), "{bulk:?}");
    let refused = admin.task("order").retry().await;
    let Err(HandleError::NothingToRetry { task: child, step: Some(step), .. }) = refused else {
        panic!("{refused:?}");
    };
    admin.task(child.as_str()).retry_from(step).await.unwrap();
    soon(a.get::<Order>(child.as_str()).output()).await.unwrap_err();
    assert_eq!(order.0.load(Ordering::Relaxed), 2);

    admin.task("order").retry().await.unwrap();
    assert_eq!(soon(a.get::<Order>("order").output()).await, Ok(()));
    assert_eq!(order.0.load(Ordering::Relaxed), 3);
    admin.close().await;
    a.close().await;
}
