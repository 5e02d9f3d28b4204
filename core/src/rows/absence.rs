//! Decides when to evict a session, which takes its runs from it in the store (Rule 30).
//!
//! Each session increments a heartbeat counter in the store every second. The counter only decides when to evict:
//! safety rests on the epochs, by which the store accepts writes. Stalls are measured in this node's own answered
//! polls, so an outage of the store makes no session look absent.

use std::collections::BTreeMap;

/// Whether a session is alive, according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// Gossip reaches the session.
    Present,
    /// The session has left or died.
    Ended,
    /// The session is silent, or gossip has never known it.
    Missed,
}

/// The polls without a beat before a dead session is evicted. A firewall can make a live session look dead.
const AFTER_DEATH: u32 = 2;

/// Each session's heartbeat counter, and the number of polls for which the counter has not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Absences(BTreeMap<String, (u64, u32)>);

/// The conclusions from one poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Roll {
    /// The sessions that are to lose their runs.
    pub evict: Vec<String>,
    /// A session that gossip cannot reach still beats. That session may also consider this node dead.
    pub is_cut: bool,
}

impl Absences {
    /// Takes one poll's heartbeat counters. A silent session is evicted after `timeout_polls` polls without a beat.
    pub(super) fn look(
        &mut self,
        beats: Vec<(String, u64)>,
        patience: u32,
        heard: impl Fn(&str) -> Heard,
    ) -> Roll {
        let (before, mut roll) = (std::mem::take(&mut self.0), Roll::default());
        for (session, beat) in beats {
            let last = before.get(&session);
            let still = last.filter(|(last, _)| *last == beat).map_or(0, |(_, still)| still + 1);
            match heard(&session) {
                Heard::Present => {}
                Heard::Ended if still >= AFTER_DEATH => roll.evict.push(session.clone()),
                Heard::Missed if still >= patience => roll.evict.push(session.clone()),
                _ => roll.is_cut |= last.is_some() && still == 0,
            }
            self.0.insert(session, (beat, still.min(patience.max(AFTER_DEATH))));
        }
        roll
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the first poll after which the session is evicted.
    fn evicted_at(heard: Heard, beat: impl Fn(u64) -> u64) -> Option<u64> {
        let mut absences = Absences::default();
        (0..100).find(|poll| {
            !absences.look(vec![("b".into(), beat(*poll))], 10, |_| heard).evict.is_empty()
        })
    }

    #[test]
    fn only_a_session_that_gossip_and_the_store_both_miss_is_evicted() {
        assert_eq!(evicted_at(Heard::Missed, |_| 7), Some(10));
        assert_eq!(evicted_at(Heard::Ended, |_| 7), Some(2));
        assert_eq!(evicted_at(Heard::Missed, |poll| poll.min(30)), Some(40));
        assert_eq!(evicted_at(Heard::Present, |_| 7), None);
        assert_eq!(evicted_at(Heard::Missed, |poll| poll / 9), None);
        assert_eq!(evicted_at(Heard::Ended, |poll| poll), None);
    }

    #[test]
    fn a_session_that_beats_unheard_shows_a_cut() {
        let mut absences = Absences::default();
        let mut look = |beat, heard| absences.look(vec![("b".into(), beat)], 10, |_| heard).is_cut;
        assert!(!look(1, Heard::Missed), "one number shows no life");
        assert!(look(2, Heard::Missed));
        assert!(!look(3, Heard::Present));
    }
}
