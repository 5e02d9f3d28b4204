//! The cost of an idle second, a start, a short task and a checkpoint, by the number of nodes.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::machine;
use crate::tasks::Rhythm;

/// The number of sleeping tasks, and of short tasks.
const TASKS: u64 = 4800;
/// The number of tasks that save a checkpoint every second.
const CHECKPOINTING: u64 = 1000;
/// The length of a measurement of steady load, and the time for gossip to finish after a burst.
const WINDOW: Duration = Duration::from_secs(5);

/// The resources that the whole cluster has used.
#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_seconds: f64,
    bytes: f64,
}

impl Usage {
    fn of(pids: &[u32]) -> anyhow::Result<Self> {
        let cpu_seconds = pids.iter().copied().map(machine::cpu_seconds).sum::<Result<_, _>>()?;
        Ok(Self { cpu_seconds, bytes: machine::loopback_bytes()? })
    }

    fn per(self, count: f64) -> Self {
        Self { cpu_seconds: self.cpu_seconds / count, bytes: self.bytes / count }
    }

    fn json(self) -> Value {
        json!({ "cpu_ms": (self.cpu_seconds * 1e5).round() / 100.0, "bytes": self.bytes.round() })
    }
}

/// The usage during `work` and for [`WINDOW`] afterwards, less `idle` for each second.
async fn cost<T>(
    pids: &[u32],
    idle: Usage,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Usage> {
    let (before, began) = (Usage::of(pids)?, Instant::now());
    work.await?;
    sleep(WINDOW).await;
    let (after, seconds) = (Usage::of(pids)?, began.elapsed().as_secs_f64());
    Ok(Usage {
        cpu_seconds: after.cpu_seconds - before.cpu_seconds - idle.cpu_seconds * seconds,
        bytes: after.bytes - before.bytes - idle.bytes * seconds,
    })
}

/// The usage in one second of the present load, less `idle`.
async fn per_second(pids: &[u32], idle: Usage) -> anyhow::Result<Usage> {
    Ok(cost(pids, idle, async { Ok(()) }).await?.per(WINDOW.as_secs_f64()))
}

fn mean_resident_mib(pids: &[u32]) -> anyhow::Result<f64> {
    let total: f64 = pids.iter().copied().map(machine::resident_mib).sum::<Result<_, _>>()?;
    Ok(total / pids.len() as f64)
}

/// The costs of tasks are summed over the cluster. Nothing else may use the loopback interface.
pub async fn measure(nodes: usize) -> anyhow::Result<Value> {
    let mut cluster = Cluster::of(nodes, &[]).await?;
    let pids = &(1..=nodes).map(|number| cluster.pid(number)).collect::<Result<Vec<_>, _>>()?;
    sleep(WINDOW).await;
    let (empty, empty_mib) = (per_second(pids, Usage::default()).await?, mean_resident_mib(pids)?);

    let sleeps = Rhythm { wait_ms: 3_600_000, ..Rhythm::default() };
    let starts = cost(pids, empty, cluster.submit(1, "sleeper", TASKS, sleeps)).await?;
    let (idle, full_mib) = (per_second(pids, Usage::default()).await?, mean_resident_mib(pids)?);
    // By now each node has used many of its gossip pages, as the nodes of an old cluster have.
    let short = cost(pids, idle, cluster.run_short(1, 0..TASKS)).await?;

    let before = per_second(pids, Usage::default()).await?;
    let steps = Rhythm { step_ms: 1000, pad: 1024, ..Rhythm::default() };
    cluster.submit(1, "stepper", CHECKPOINTING, steps).await?;
    sleep(WINDOW).await;
    let checkpoints = per_second(pids, before).await?;
    cluster.finish().await?;
    Ok(json!({
        "nodes": nodes,
        "second_of_an_empty_node": empty.per(nodes as f64).json(),
        "second_of_a_node_with_sleepers": idle.per(nodes as f64).json(),
        "start_of_a_sleeper": starts.per(TASKS as f64).json(),
        "short_task": short.per(TASKS as f64).json(),
        "checkpoint_of_1_kib": checkpoints.per(CHECKPOINTING as f64).json(),
        "mib_of_an_empty_node": empty_mib.round(),
        "kib_per_task_on_each_node": ((full_mib - empty_mib) * 10_240.0 / TASKS as f64).round() / 10.0,
    }))
}
