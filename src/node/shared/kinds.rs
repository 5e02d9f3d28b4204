//! Bounds the kinds in metrics, charts and the first screen. A producer in SQL can put anything into
//! a kind, such as an id, and a recorder never forgets a series.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::mutex::Mutex;
use crate::rules::ids::Kind;
use crate::store::Count;

/// The most kinds that no node registers, and that are reported by name.
const MAX_UNKNOWN: usize = 100;
/// The name under which all further kinds are added up.
pub(crate) const OTHER: &str = "(other)";

/// The kinds that this process has reported by name.
#[derive(Debug, Default)]
pub(crate) struct ReportedKinds(Mutex<Reported>);

#[derive(Debug, Default)]
struct Reported {
    kinds: BTreeSet<Kind>,
    /// How many of the kinds no node had registered.
    unknown: usize,
}

impl ReportedKinds {
    /// Adds up the counts of the kinds beyond the limit. The largest counts keep their names.
    pub(crate) fn bound(
        &self,
        counts: &[Count],
        is_registered: impl Fn(&Kind) -> bool,
    ) -> Vec<Count> {
        let Reported { kinds, unknown } = &mut *self.0.lock();
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|count| Reverse(count.runs));
        let mut sums = BTreeMap::<_, Count>::new();
        for count in counts {
            if is_registered(&count.kind) {
                kinds.insert(count.kind.clone());
            } else if *unknown < MAX_UNKNOWN {
                *unknown += usize::from(kinds.insert(count.kind.clone()));
            }
            let named = kinds.get(&count.kind).cloned();
            let Some(kind) = named.or_else(|| Kind::new(OTHER).ok()) else { continue };
            let sum = sums.entry((kind.clone(), count.state));
            let sum = sum.or_insert_with(|| Count::new(kind, count.state, 0));
            sum.runs += count.runs;
            sum.sleeping += count.sleeping;
            sum.blocked += count.blocked;
            sum.dismissed += count.dismissed;
            sum.due_since_ms = sum.due_since_ms.into_iter().chain(count.due_since_ms).min();
        }
        sums.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::store::State;

    #[test]
    fn kinds_stay_bounded_while_unknown_ones_come_and_go() {
        let (reported, mut all) = (ReportedKinds::default(), BTreeSet::new());
        let count = |kind: String, runs| Count::new(Kind::new(kind).unwrap(), State::Waiting, runs);
        for round in 0..5 {
            let mut counts: Vec<_> = (0..500).map(|n| count(format!("{round}/{n}"), 1)).collect();
            counts.extend([count("typo".into(), 7), count(format!("real/{round}"), 1)]);
            let bounded = reported.bound(&counts, |kind| kind.as_str().starts_with("real"));
            assert_eq!(bounded.iter().map(|it| it.runs).sum::<usize>(), 508);
            all.extend(bounded.into_iter().map(|it| it.kind.to_string()));
        }
        assert_eq!(all.len(), MAX_UNKNOWN + 5 + 1);
        assert!(["typo", "real/4", OTHER].iter().all(|kind| all.contains(*kind)));
    }
}
