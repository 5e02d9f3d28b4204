//! This node's numbers for the charts, by minute and kind. With a store, the node keeps only the
//! numbers that it has not yet sent there.

use std::collections::BTreeMap;
use std::time::Duration;

use super::metrics;
use crate::clock::ms;
use crate::mutex::Mutex;
use crate::rules::ids::Kind;
use crate::store::client::Client;
use crate::store::{Sample, Stats};

const KEPT_MINUTES: u32 = 25 * 60;

pub(in crate::node) const fn minute_of(unix_ms: u64) -> u32 {
    (unix_ms / 60_000) as u32
}

#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<BTreeMap<(u32, Kind), Stats>>);

impl Samples {
    pub(crate) fn add(&self, kind: &Kind, minute: u32, stats: Stats) {
        if kind.is_internal() || stats == Stats::default() {
            return;
        }
        let mut samples = self.0.lock();
        samples.entry((minute, kind.clone())).or_default().add(&stats);
        while let Some(old) =
            samples.first_entry().filter(|it| it.key().0 < minute.saturating_sub(KEPT_MINUTES))
        {
            old.remove();
        }
    }

    /// Counts a run that has left the queue.
    pub(in crate::node) fn started(&self, kind: &Kind, unix_ms: u64, waited: Duration) {
        metrics::waited(kind, waited);
        let stats = Stats {
            started: 1,
            wait_sum_ms: ms(waited),
            wait_max_ms: ms(waited),
            ..Stats::default()
        };
        self.add(kind, minute_of(unix_ms), stats);
    }

    /// Answers as `Store::samples` does, the newest period first.
    pub(in crate::node) fn read(&self, first: u32, minutes: u32) -> Vec<Sample> {
        let mut periods = BTreeMap::<_, Stats>::new();
        for ((minute, kind), stats) in
            self.0.lock().iter().rev().take_while(|(key, _)| key.0 >= first)
        {
            periods.entry((minute - minute % minutes.max(1), kind.clone())).or_default().add(stats);
        }
        listed(periods)
    }

    /// Moves the numbers to the store. If only the answer is lost, they count twice.
    pub(in crate::node) async fn flush(&self, client: &Client) {
        if client.trouble().is_some() {
            return;
        }
        let samples = listed(std::mem::take(&mut *self.0.lock()));
        if !samples.is_empty() && client.add_samples(&samples).await.is_err() {
            samples.iter().for_each(|it| self.add(&it.kind, it.minute, it.stats));
        }
    }
}

fn listed(samples: BTreeMap<(u32, Kind), Stats>) -> Vec<Sample> {
    samples
        .into_iter()
        .rev()
        .map(|((minute, kind), stats)| Sample::new(kind, minute, stats))
        .collect()
}
