//! The gauge of the tasks that no node has: they wait in the store or the queue, or have ended.
//! The same round samples the backlog for the charts, and sends the samples to the store.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::node::WeakNode;
use crate::node::shared::metrics;
use crate::node::shared::records::task_state;
use crate::node::shared::samples::minute_of;
use crate::store::{State, Stats};

const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// A count keeps the node alive, so it must not take long.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sets the gauge until the node ends. A count that fails leaves the last values.
pub(in crate::node) async fn gauge(node: WeakNode) {
    let mut shown = BTreeMap::new();
    loop {
        sleep(COUNT_INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.local().shared_state.view().closed)
        else {
            return;
        };
        let Ok(Ok(counts)) = timeout(COUNT_TIMEOUT, node.backend().count()).await else { continue };
        let before = std::mem::take(&mut shown);
        for count in node.with_bounded_kinds(&counts).into_iter().chain(node.count_archived()) {
            if count.state == State::Waiting {
                let stats = Stats {
                    backlog: count.runs.saturating_sub(count.sleeping) as u64,
                    ..Stats::default()
                };
                node.local().shared_state.samples.add(
                    &count.kind,
                    minute_of(node.local().clock.wall_ms()),
                    stats,
                );
            }
            *shown.entry((count.kind, task_state(count.state))).or_default() += count.runs;
        }
        for (kind, state) in before.keys().filter(|key| !shown.contains_key(key)) {
            metrics::inactive(kind, *state, 0);
        }
        shown.iter().for_each(|((kind, state), runs)| metrics::inactive(kind, *state, *runs));
        let saving = node.backend().without_waits().save_samples();
        drop(node);
        saving.await;
    }
}
