//! The processor time of an empty step, with and without `Task::lazy_encoding`.
//!
//! ```text
//! cargo bench --bench encoding
//! ```

use std::time::Duration;

use handover::{Cx, Node, Result, Step, Task};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const ROUNDS: usize = 7;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Shape {
    Text,
    Records,
}

/// 64 bytes when encoded.
#[derive(Clone, Serialize, Deserialize)]
struct Record {
    id: u32,
    text: String,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    steps: u32,
    text: String,
    records: Vec<Record>,
}

struct Empty<const LAZY: bool>;

impl<const LAZY: bool> Task for Empty<LAZY> {
    const KIND: &'static str = if LAZY { "lazy" } else { "default" };
    type Args = (Shape, usize, u32);
    type State = State;
    type Output = ();

    async fn step(
        &self,
        _: &mut Cx,
        &(shape, bytes, steps): &Self::Args,
        state: &mut State,
    ) -> Result<Step<()>> {
        match shape {
            _ if state.steps > 0 => {}
            Shape::Text => state.text = "x".repeat(bytes),
            Shape::Records => {
                state.records = vec![Record { id: u32::MAX, text: "x".repeat(48) }; bytes / 64];
            }
        }
        state.steps += 1;
        Ok(if state.steps < steps { Step::More } else { Step::Done(()) })
    }

    fn lazy_encoding(&self) -> bool {
        LAZY
    }
}

/// The tasks run on this thread, so neither the control loop nor other processes count.
fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

async fn median<const LAZY: bool>(
    node: &Node,
    shape: Shape,
    kib: usize,
) -> anyhow::Result<Duration> {
    let steps = if LAZY { 50_000 } else { (50_000 / kib as u32).max(300) };
    let mut times = Vec::new();
    for round in 0..ROUNDS {
        let (name, before) = (format!("{LAZY}/{shape:?}/{kib}/{round}"), thread_time());
        node.run::<Empty<LAZY>>(&name, (shape, kib << 10, steps)).await?.output().await?;
        times.push((thread_time() - before) / steps);
    }
    times.sort();
    Ok(times[ROUNDS / 2])
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    if !std::env::args().any(|argument| argument == "--bench") {
        println!("Nothing is measured without --bench, which `cargo bench` gives.");
        return Ok(());
    }
    let builder = Node::builder("encoding").in_memory().listen("127.0.0.1:0");
    let node = builder.task(Empty::<false>).task(Empty::<true>).start().await?;
    node.wait_ready().await?;
    for kib in [1, 8, 64, 1024] {
        for shape in [Shape::Text, Shape::Records] {
            let default = median::<false>(&node, shape, kib).await?;
            let lazy = median::<true>(&node, shape, kib).await?;
            println!("{kib} KiB, {shape:?}: {default:.1?} a step, {lazy:.1?} with lazy encoding");
        }
    }
    node.close().await;
    Ok(())
}
