//! Decides when to evict a session: to make the store unassign that session's runs (Rule 30).
//!
//! Each session increments a heartbeat counter in the store every second. The counter only decides when to evict:
//! safety rests on the epochs, by which the store accepts writes. Stalls are measured in this node's own answered
//! polls, so an outage of the store makes no session look absent.

use std::collections::BTreeMap;

/// Whether a session is alive, according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Reachable,
    /// The session has left or died.
    Ended,
    /// The session is silent, or gossip has never known it.
    Silent,
}

/// An ended session is evicted only after this many polls without its heartbeat: a firewall can fake a death. A node
/// with tasks beats several times between two polls. Its quiet runs wait for the eviction.
const POLLS_AFTER_DEATH: u32 = 1;

/// Each session's heartbeat counter, and the number of polls for which the counter has not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct HeartbeatCounters(BTreeMap<String, (u64, u32)>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PollFindings {
    pub to_evict: Vec<String>,
    /// A session that gossip cannot reach still raises its heartbeat counter. It may also consider this node dead.
    pub is_partitioned: bool,
}

impl HeartbeatCounters {
    /// Takes one poll's heartbeat counters. A silent session is evicted after `timeout_polls` polls without a change.
    pub(super) fn evaluate(
        &mut self,
        beats: Vec<(String, u64)>,
        timeout_polls: u32,
        liveness: impl Fn(&str) -> Liveness,
    ) -> PollFindings {
        let (before, mut findings) = (std::mem::take(&mut self.0), PollFindings::default());
        for (session, beat) in beats {
            let last = before.get(&session);
            let stalled =
                last.filter(|(last, _)| *last == beat).map_or(0, |(_, stalled)| stalled + 1);
            match liveness(&session) {
                Liveness::Reachable => {}
                Liveness::Ended if stalled >= POLLS_AFTER_DEATH => {
                    findings.to_evict.push(session.clone());
                }
                Liveness::Silent if stalled >= timeout_polls => {
                    findings.to_evict.push(session.clone());
                }
                _ => findings.is_partitioned |= last.is_some() && stalled == 0,
            }
            self.0.insert(session, (beat, stalled.min(timeout_polls.max(POLLS_AFTER_DEATH))));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the first poll after which the session is evicted.
    fn evicted_at(liveness: Liveness, beat: impl Fn(u64) -> u64) -> Option<u64> {
        let mut absences = HeartbeatCounters::default();
        (0..100).find(|poll| {
            !absences
                .evaluate(vec![("b".into(), beat(*poll))], 10, |_| liveness)
                .to_evict
                .is_empty()
        })
    }

    #[test]
    fn only_a_session_that_gossip_and_the_store_both_miss_is_evicted() {
        assert_eq!(evicted_at(Liveness::Silent, |_| 7), Some(10));
        assert_eq!(evicted_at(Liveness::Ended, |_| 7), Some(1));
        assert_eq!(evicted_at(Liveness::Silent, |poll| poll.min(30)), Some(40));
        assert_eq!(evicted_at(Liveness::Reachable, |_| 7), None);
        assert_eq!(evicted_at(Liveness::Silent, |poll| poll / 9), None);
        assert_eq!(evicted_at(Liveness::Ended, |poll| poll), None);
    }

    #[test]
    fn an_unreachable_session_that_beats_shows_a_partition() {
        let mut absences = HeartbeatCounters::default();
        let mut evaluate = |beat, liveness| {
            absences.evaluate(vec![("b".into(), beat)], 10, |_| liveness).is_partitioned
        };
        assert!(!evaluate(1, Liveness::Silent), "one number shows no life");
        assert!(evaluate(2, Liveness::Silent));
        assert!(!evaluate(3, Liveness::Reachable));
    }
}
