//! Calls that take longer than a node's 5 s, and make progress.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use handover::actor::{Actor, ActorCx, Handler};
use handover::prelude::*;
use tokio::time::sleep;

use crate::cluster::{Count, ready};
use crate::proxy::Proxy;
use crate::support::Server;

const MB: usize = 1_000_000;

struct Blob;

impl Actor for Blob {
    const KIND: &'static str = "blob";
    type State = String;
    type Event = ();
    type Messages = (usize,);
}

impl Handler<usize> for Blob {
    const NAME: &'static str = "grow";
    type Answer = usize;

    async fn handle(&self, _: &mut ActorCx<Self>, text: &mut String, by: usize) -> Result<usize> {
        // Random, so that compression gains little.
        let noise = RandomState::new();
        text.extend((0..by).map(|at| char::from(noise.hash_one(at) as u8 & 0x7f)));
        Ok(text.len())
    }
}

async fn start(url: &str) -> Node {
    ready(Count::default().builder("a", url).await.actor(Blob), None).await
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_large_state_loads_through_a_slow_link_and_delays_no_small_one() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    let node = start(&proxy.url).await;
    assert_eq!(node.actor::<Blob>("large").ask(MB).await, Ok(MB));
    node.leave().await.unwrap();

    proxy.limit_speed(MB as u32 / 10);
    let node = start(&proxy.url).await;
    let large = node.actor::<Blob>("large");
    let small = async {
        sleep(Duration::from_secs(2)).await;
        assert_eq!(node.actor::<Blob>("small").ask(1).await, Ok(1));
        assert_eq!(node.actor::<Blob>("small").state().await.unwrap().len(), 1);
        Instant::now()
    };
    let load = async { (large.ask(0).await, Instant::now()) };
    let ((loaded, large_at), read, small_at) = tokio::join!(load, large.state(), small);
    assert_eq!((loaded, read.map(|it| it.len())), (Ok(MB), Ok(MB)));
    assert!(small_at + Duration::from_secs(2) < large_at, "{small_at:?}, {large_at:?}");
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn connect_timeout_allows_a_slow_handshake_after_the_start() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    let node = start(&format!("{}?connect_timeout=20", proxy.url)).await;
    assert_eq!(node.actor::<Blob>("a").ask(1).await, Ok(1));
    proxy.delay_handshakes(6500);
    proxy.lead_to(Some(server.port));
    assert_eq!(node.actor::<Blob>("a").ask(1).await, Ok(2));
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_for_a_long_check_of_the_generation() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    let node = start(&format!("{}?connect_timeout=2", proxy.url)).await;
    assert_eq!(node.actor::<Blob>("a").ask(1).await, Ok(1));
    let slow = "alter function handover.checked_generation rename to quick_generation;
        create function handover.checked_generation(seen bigint) returns bigint language sql
        as $$ select pg_sleep(7) where current_query() like 'set transaction%';
            select handover.quick_generation(seen) $$";
    server.execute(slow).await;
    proxy.lead_to(Some(server.port));
    assert_eq!(node.actor::<Blob>("a").ask(1).timeout(Duration::from_secs(60)).await, Ok(2));
}
