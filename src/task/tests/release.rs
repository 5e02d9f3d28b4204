//! A task that stops gives up its row in the store.

use super::*;
use crate::store::client::Client;
use crate::store::{MemoryStore, Store};
use crate::task::Arrival;

#[tokio::test(start_paused = true)]
async fn last_state_reaches_the_store_although_other_tasks_start_before_the_stop_is_handled() {
    let mut world = World::new(Script::new(|_, _, at| {
        Box::pin(async move {
            tokio::time::sleep(ms(20)).await;
            at.n += 1;
            Ok(Step::More)
        })
    }));
    let (store, me) = (MemoryStore::default(), (&session(1), "r1".to_owned()));
    let client =
        Arc::new(Client::new(Arc::new(store.clone()), me, world.clock.clone(), ms(60_000)));
    let writer = client.clone();
    tokio::spawn(async move { writer.write_all().await });
    let arrival = Some(Arrival {
        is_quiet: false,
        without_rows: Vec::new(),
        client,
        poll_claim: None,
        over: None,
        follows_refusal: false,
        fresh: true,
        is_sole: true,
        foreign: false,
        retention: Duration::ZERO,
        settles_in: Duration::ZERO,
    });
    world.runner.start(Launch { arrival, ..fresh(spec(Script::KIND, "stops")) });
    tokio::time::sleep(ms(100)).await;
    world.stop("stops", ms(1000));
    let stopped = world.last().await;
    tokio::time::sleep(ms(1)).await;
    for number in 0..8 {
        world.start(&format!("other/{number}"));
    }
    world.runner.tell_store(&stopped);
    tokio::time::sleep(ms(100)).await;
    let run = spec(Script::KIND, "stops").run.uuid;
    assert!(store.checkpoint(&name("stops"), run).await.unwrap().is_some());
}
