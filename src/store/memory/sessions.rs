//! The sessions, and the runs that they keep.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::Tables;
use super::listing::is_in_scope;
use super::row::Row;
use crate::rules::ids::{Kind, Name};
use crate::store::{Action, ActiveRuns, Filter, Poll, Report, Session};

#[derive(Clone, Debug)]
pub(super) struct LastBeat {
    at_ms: u64,
    kinds: Vec<(Kind, bool)>,
}

impl Tables {
    pub(super) fn note_session(&mut self, session: &str, poll: &Poll) {
        if poll.beat {
            let kinds =
                poll.kinds.iter().map(|(kind, capacity)| (kind.clone(), *capacity > 0)).collect();
            self.last_beats.insert(session.to_owned(), LastBeat { at_ms: self.now_ms, kinds });
        }
        for evicted in &poll.evict {
            let Some(beat) = self.last_beats.remove(evicted) else { continue };
            let kept = self.rows.values_mut().filter(|row| row.assignee.as_ref() == Some(evicted));
            kept.for_each(|row| row.end_life(beat.at_ms));
        }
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
        let mut groups = BTreeMap::new();
        for (name, row) in self.rows.iter().filter(|(name, row)| is_in_scope(filter, name, row)) {
            let Some(session) = row.session().filter(|it| sessions.contains(it)) else { continue };
            let (report, state, kind) = (row.current_report(), self.state(row), &row.work.kind);
            let is_parked = report.is_some_and(|it| it.parked.is_some());
            if filter.parked == Some(!is_parked) {
                continue;
            }
            if let Some(Report { reason, needs_you, .. }) = report {
                let group = groups.entry((session, kind, state, reason, is_parked, needs_you));
                group.or_insert_with(|| (self.summary(name, row), 0)).1 += 1;
            }
            let is_listed = if filter.reported { report.is_some() } else { state.is_none() };
            if is_listed {
                *counts.entry((session.clone(), kind.clone())).or_default() += 1;
                rows.push((name, row));
            }
        }
        self.sort(&mut rows, filter);
        let page = rows.iter().take(filter.limit);
        ActiveRuns {
            runs: page.map(|(name, row)| self.summary(name, row)).collect(),
            counts: counts
                .into_iter()
                .map(|((assignee, kind), runs)| (assignee, kind, runs))
                .collect(),
            reported: groups.into_values().collect(),
        }
    }

    pub(super) fn report(
        &mut self,
        me: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Vec<Name> {
        let mut again = Vec::new();
        for (name, run, report) in reports {
            let is_own = |row: &&mut Row| {
                row.run == *run && (row.is_owner(me) || row.assignee.as_deref() == Some(me))
            };
            let Some(row) = self.rows.get_mut(name).filter(is_own) else { continue };
            if row.held && report.as_ref().is_some_and(|it| it.parked.is_some()) {
                again.push(name.clone());
            } else {
                row.report = row.owner.as_ref().map(|(_, held)| held.epoch).zip(report.clone());
            }
        }
        again
    }
}

impl Row {
    pub(super) fn session(&self) -> Option<&String> {
        self.assignee.as_ref().or(self.owner.as_ref().map(|(session, _)| session))
    }

    pub(super) fn current_report(&self) -> Option<&Report> {
        let ((epoch, report), (_, held)) = self.report.as_ref().zip(self.owner.as_ref())?;
        let is_awake = self.started && self.end.is_none() && self.sleep.is_none();
        let applies = match report.parked {
            Some(_) => self.command != Some(Action::Pause),
            None => self.assignee.is_some() && !self.paused,
        };
        (*epoch == held.epoch && is_awake && self.quarantine.is_none() && applies).then_some(report)
    }
}
