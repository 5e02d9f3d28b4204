//! Counts the tasks of each kind, now and over time.

use std::collections::{BTreeMap, BTreeSet};

use crate::inspect::{KindCounts, Rest, Trends, Window};
use crate::node::backend::Sampled;
use crate::node::shared::kinds::OTHER;
use crate::node::shared::records::task_state;
use crate::node::shared::samples::minute_of;
use crate::node::wire::question::OwnCount;
use crate::node::{Node, NodeClosed, RunError};
use crate::registry::TaskState;
use crate::rules::ids::Kind;
use crate::store::{Count, Sample, State, Stats};

/// # Operators: trends
impl Node {
    /// The counts of the store or the queue, with a bounded number of kinds.
    pub(in crate::node) fn with_bounded_kinds(&self, counts: &[Count]) -> Vec<Count> {
        let (node, peers) = (self.local(), self.peers());
        let of_peers: BTreeSet<&Kind> = peers.iter().flat_map(|peer| &peer.kinds).collect();
        let is_registered = |kind: &Kind| of_peers.contains(kind) || node.kinds.get(kind).is_some();
        node.shared_state.kinds.bound(counts, is_registered)
    }

    /// Adds up the nodes' counts and those of the tasks that no node has.
    pub(super) async fn count_kinds(
        &self,
        own: Vec<OwnCount>,
        inactive: &[Count],
    ) -> Result<BTreeMap<Kind, KindCounts>, NodeClosed> {
        let waiting = inactive.iter().filter(|count| count.state == State::Waiting);
        let mut runnable: BTreeSet<Kind> = waiting.map(|count| count.kind.clone()).collect();
        let unlinked =
            if runnable.is_empty() { Vec::new() } else { self.backend().unlinked().await };
        // More nodes would not start a kind that no node runs.
        let asking = self.local().read(move |control| {
            runnable.retain(|it| {
                it.as_str() != OTHER && control.admission(it, &unlinked).reason != "no_kind"
            });
            runnable
        });
        let runnable = asking.await?;
        let (controls, now_ms) =
            (self.local().shared_state.controls.get(), self.local().clock.wall_ms());
        let mut kinds = BTreeMap::<Kind, KindCounts>::new();
        for OwnCount { kind, state, rest, tasks } in own {
            kinds.entry(kind).or_default().count(state, rest, tasks as usize);
        }
        for count in inactive {
            let (of, awake) = (
                kinds.entry(count.kind.clone()).or_default(),
                count.runs.saturating_sub(count.sleeping),
            );
            of.count(task_state(count.state), Rest::Awake, awake);
            if count.state == State::Waiting {
                of.count(TaskState::Waiting, Rest::Sleeping, count.sleeping);
            }
            if count.state == State::Waiting && runnable.contains(&count.kind) {
                of.oldest_wait_ms = count.due_since_ms.map(|since| now_ms.saturating_sub(since));
                if !controls.paused_kinds.contains_key(&count.kind) {
                    of.startable = awake.saturating_sub(count.blocked);
                }
            }
        }
        kinds.retain(|kind, _| !kind.is_internal());
        Ok(kinds)
    }

    /// Returns each kind's throughput, failures, waiting time and backlog over the last hour or day.
    /// For the present numbers, see [`Overview::kinds`](crate::inspect::Overview::kinds). Cancel-safe.
    ///
    /// # Errors
    /// The store did not answer, or the node is closed.
    #[doc(hidden)]
    pub async fn trends(&self, window: Window) -> Result<Trends, RunError> {
        let (periods, minutes) = match window {
            Window::Hour => (60, 1),
            Window::Day => (96, 15),
        };
        let first = (minute_of(self.local().clock.wall_ms()) / minutes).saturating_sub(periods - 1)
            * minutes;
        let Sampled { samples, from_store } = self.backend().samples(first, minutes).await?;
        let (mut kinds, periods) = (BTreeMap::new(), periods as usize);
        for Sample { kind, minute, stats } in samples {
            let series = kinds.entry(kind).or_insert_with(|| vec![Stats::default(); periods]);
            // Another node's clock may be ahead.
            series[((minute.saturating_sub(first) / minutes) as usize).min(periods - 1)]
                .add(&stats);
        }
        let (first_unix_ms, period_ms) = (u64::from(first) * 60_000, u64::from(minutes) * 60_000);
        Ok(Trends { first_unix_ms, period_ms, periods, kinds, from_store })
    }
}
