//! When the tasks of a session are taken from it in an external store (Rule 30).
//!
//! A session counts a number up in the store each second. The count decides nothing but when to try: the store accepts a
//! write by its epoch alone. Beats are counted in this node's own answered polls, so a store that was away makes nobody look
//! absent.

use std::collections::BTreeMap;

/// Gossip's word on a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// It is there.
    Present,
    /// It has left or died.
    Ended,
    /// It is silent, or was never heard of.
    Missed,
}

/// A session that gossip holds for dead may be behind a firewall that refuses: it gets so many polls to beat.
const AFTER_DEATH: u32 = 2;

/// The beats of the sessions, and for how many polls each has stood still.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Absences(BTreeMap<String, (u64, u32)>);

/// The conclusions from one poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Roll {
    /// Sessions whose tasks are to be taken from them.
    pub evict: Vec<String>,
    /// A session beats that gossip does not hear: it may take this node for dead, too.
    pub is_cut: bool,
}

impl Absences {
    /// Takes the beats of one poll in. A missed session gets `patience` polls to beat.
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

    /// The first poll, from 0, after which the session is evicted.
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
