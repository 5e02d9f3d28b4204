//! An auction with a deadline, spectators, and an order for the winner.
//!
//! `cargo run -p handover --example auction [BUCKET_SECONDS]` starts a web node and two workers in one
//! process, and prints how to bid and to watch. After the first bid, it stops the auction's worker.

#![allow(unreachable_pub, reason = "a program has no callers")]

mod auction;
mod shop;
mod web;

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use handover::prelude::*;

use self::auction::{Auction, Order};
use self::shop::Shop;

#[tokio::main]
async fn main() -> Result<()> {
    let seconds = std::env::args().nth(1).map_or(Ok(30), |text| text.parse())?;
    let web = Node::builder("auctions").node_id("web").start().await?;
    let (seed, length) = (web.address(), Duration::from_secs(seconds));
    let workers = [worker("a", seed, length).await?, worker("b", seed, length).await?];
    web.wait_for(3).await?;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/auctions/vase", listener.local_addr()?);
    println!("watch: curl -N {url}");
    println!(r#"bid:   curl {url} --json '{{"bidder": "you", "cents": 500}}'"#);

    let deploy = async {
        let vase = web.actor::<Auction>("vase");
        vase.follow(None).any(async |change| change.position().number() > 0).await;
        let owner = web.whereis(vase.name()).map(|entry| entry.session);
        for worker in workers.iter().filter(|it| Some(it.session()) == owner.as_ref()) {
            println!("a worker has stopped, and {} auction has moved", worker.drain().await.moved);
        }
    };
    let (served, ()) = tokio::join!(axum::serve(listener, web::router(&web)).into_future(), deploy);
    Ok(served?)
}

async fn worker(id: &str, seed: SocketAddr, length: Duration) -> Result<Node> {
    let shop = Shop::new(async |_key, request| {
        println!("{request}");
        Ok(())
    });
    let node = Node::builder("auctions").in_memory().actor(Auction(length)).task(Order(shop));
    let node = node.node_id(id).seeds(seed).start().await?;
    node.wait_ready().await?;
    Ok(node)
}
