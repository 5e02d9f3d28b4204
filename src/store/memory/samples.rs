//! The samples behind the charts.

use std::collections::BTreeMap;

use super::Tables;
use crate::store::{Sample, Stats};

const KEPT_MINUTES: u64 = 25 * 60;

impl Tables {
    pub(super) fn add_samples(&mut self, samples: &[Sample]) {
        for Sample { kind, minute, stats } in samples {
            self.samples.entry((*minute, kind.clone())).or_default().add(stats);
        }
        let oldest = (self.now_ms / 60_000).saturating_sub(KEPT_MINUTES);
        self.samples.retain(|(minute, _), _| u64::from(*minute) >= oldest);
    }

    pub(super) fn samples(&self, first: u32, minutes: u32) -> Vec<Sample> {
        let mut sums = BTreeMap::<_, Stats>::new();
        for ((minute, kind), stats) in self.samples.iter().filter(|((at, _), _)| *at >= first) {
            sums.entry((minute - minute % minutes.max(1), kind)).or_default().add(stats);
        }
        sums.into_iter().map(|((at, kind), stats)| Sample::new(kind.clone(), at, stats)).collect()
    }
}
