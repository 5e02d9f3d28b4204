//! Finds tasks that wait for each other's answers.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::inspect::serving::call_cycle;
use crate::node::Node;
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::task::yielding::serving_task;

/// The longest cycle that is found.
const MAX_TASKS: usize = 16;
/// The delay between two checks of whether a call from a step is part of a cycle.
const CYCLE_CHECK_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::MAX);

/// Each task with its step, and the task that this step waits for.
type Waits = Vec<(Option<u64>, Name)>;

impl Node {
    /// The tasks that `first` waits for, if they lead back to it.
    pub(super) async fn call_cycle(&self, first: &Name) -> Option<Vec<Name>> {
        // The owners answer at different times, so one round could join waits that never met.
        let waits = self.follow_waits(first).await?;
        let is_lasting = self.follow_waits(first).await? == waits;
        is_lasting.then(|| waits.into_iter().map(|(_, name)| name).collect())
    }

    async fn follow_waits(&self, first: &Name) -> Option<Waits> {
        let (mut waits, mut name) = (Waits::new(), first.clone());
        while waits.len() < MAX_TASKS {
            let owner = self.registry().get(&name)?.session;
            let activity = self.describe(vec![(name, owner)]).await.ok()?.pop()?.activity?;
            name = activity.asked.filter(|next| waits.iter().all(|(_, seen)| seen != next))?;
            waits.push((activity.step, name.clone()));
            if name == *first {
                return Some(waits);
            }
        }
        None
    }

    /// Awaits a call. If a serving task makes it, and it is part of a cycle, logs that.
    pub(crate) async fn reporting_cycle<F: Future>(&self, call: Pin<&mut F>) -> F::Output {
        let Some(caller) = serving_task() else { return call.await };
        tokio::select! {
            biased;
            answer = call => answer,
            never = Box::pin(self.report_cycle(caller)) => never,
        }
    }

    async fn report_cycle(&self, caller: Name) -> ! {
        let mut backoff = CYCLE_CHECK_BACKOFF;
        loop {
            sleep(backoff.next_delay()).await;
            if let Some(cycle) = self.call_cycle(&caller).await {
                tracing::warn!(target: "handover::task", "{caller} {}", call_cycle(&cycle).text);
                pending::<!>().await;
            }
        }
    }
}
