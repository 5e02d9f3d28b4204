//! The sessions, and the runs that they keep.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Tables;
use super::listing::is_in_scope;
use crate::rules::ids::Kind;
use crate::store::{ActiveRuns, Filter, Poll, Session};

#[derive(Clone, Debug)]
pub(super) struct LastBeat {
    at_ms: u64,
    kinds: Vec<(Kind, bool)>,
}

impl Tables {
    pub(super) fn note_session(&mut self, session: &str, poll: &Poll) {
        if poll.beat {
            let kinds = poll.kinds.iter().map(|(kind, room)| (kind.clone(), *room > 0)).collect();
            self.last_beats.insert(session.to_owned(), LastBeat { at_ms: self.now_ms, kinds });
        }
        self.last_beats.retain(|session, _| !poll.evict.contains(session));
    }

    pub(super) fn sessions(&self) -> Vec<Session> {
        let session = |(name, beat): (&String, &LastBeat)| {
            let silent_for = Duration::from_millis(self.now_ms.saturating_sub(beat.at_ms));
            Session::new(name.clone(), silent_for, beat.kinds.clone())
        };
        self.last_beats.iter().map(session).collect()
    }

    pub(super) fn list_active(&self, sessions: &[String], filter: &Filter) -> ActiveRuns {
        let (mut rows, mut counts) = (Vec::new(), BTreeMap::<_, usize>::new());
        for (name, row) in &self.rows {
            if let Some(keeper) = row.keeper.as_ref().filter(|it| sessions.contains(it))
                && self.state(row).is_none()
                && is_in_scope(filter, name, row)
            {
                *counts.entry((keeper.clone(), row.work.kind.clone())).or_default() += 1;
                rows.push((name, row));
            }
        }
        self.sort(&mut rows, filter);
        let page = rows.iter().take(filter.limit);
        ActiveRuns {
            runs: page.map(|(name, row)| self.summary(name, row)).collect(),
            counts: counts.into_iter().map(|((keeper, kind), runs)| (keeper, kind, runs)).collect(),
        }
    }
}
