//! A counter that continues on another node when its process stops.
//!
//! ```text
//! cargo run -p handover --example quickstart                      # prints its address, then counts
//! cargo run -p handover --example quickstart -- 127.0.0.1:PORT    # joins; press Ctrl-C in the first node
//! ```

use handover::{Cx, Node, Result, Step, Task, signal};
use std::{env, net::SocketAddr, process, time::Duration};

struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = u64;
    type State = u64; // the checkpoint, which moves with the task
    type Output = u64;

    async fn step(&self, _: &mut Cx, up_to: &u64, n: &mut u64) -> Result<Step<u64>> {
        tokio::time::sleep(Duration::from_millis(500)).await; // the work
        *n += 1;
        println!("{n}");
        Ok(if *n < *up_to { Step::More } else { Step::Done(*n) })
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let id = process::id().to_string(); // the default id is the host name
    let mut node = Node::builder("demo").node_id(id).in_memory().declare(Count, [("sheep", 1000)]);
    if let Some(seed) = env::args().nth(1) {
        node = node.seeds(seed.parse::<SocketAddr>()?); // any node of the cluster
    }
    let node = node.start().await?; // the first node waits 5 s for others, and then counts
    println!("listening on {}", node.address());
    let report = node.drain_on(signal::term_or_int()).await; // Ctrl-C: tasks move to other nodes
    println!("{} moved", report.moved);
    Ok(node.leave().await?)
}
