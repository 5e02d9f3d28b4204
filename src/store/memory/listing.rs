//! Summaries, listings and counts.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::Tables;
use super::row::Row;
use super::writes::tag;
use crate::rules::ids::Name;
use crate::store::{Count, End, Filter, Limit, Listing, Order, State, Status, Summary, Waits};

impl Tables {
    pub(super) fn summary(&self, name: &Name, row: &Row) -> Summary {
        let status = self.status(row, |key| self.started_with(key));
        let signals = row.sleep.map(|_| row.awaited.clone()).unwrap_or_default();
        let (kind, note) = (row.work.kind.clone(), note(row).to_owned());
        let prefix = format!("{name}~{:08x}/", tag(row.run));
        let has_children = self.rows.keys().any(|child| child.as_str().starts_with(&prefix));
        Summary {
            signals,
            key: row.key().cloned(),
            nodes: row.work.nodes.clone(),
            ended_ms: row.ended_ms(),
            has_children,
            version: row.version,
            session: row.session().cloned(),
            dismissed: row.is_dismissed(),
            paused_for: row.paused_for,
            is_undoing: row.is_undoing(),
            report: row.current_report().cloned().map(Box::new),
            ..Summary::new(name.clone(), row.run, kind, status, note)
        }
    }

    pub(super) fn matches(&self, filter: &Filter, name: &Name, row: &Row) -> bool {
        let state = self.state(row);
        let has_state = match state {
            Some(state) => filter.states.is_empty() || filter.states.contains(&state),
            None if row.work.kind.is_internal() => false,
            None => filter.with_active || (filter.with_parents && self.has_children(name, row.run)),
        };
        let is_omitted = (filter.with_note && note(row).is_empty())
            || (filter.without_queued && state == Some(State::Waiting) && !row.started)
            || (filter.failed_only_with_undos
                && state == Some(State::Failed)
                && !row.is_open()
                && !self.is_failed_parent(name, row))
            || (filter.without_dismissed && row.is_dismissed());
        !is_omitted
            && is_in_scope(filter, name, row)
            && has_state
            && filter.sleeping.is_none_or(|wanted| self.is_sleeping(row) == wanted)
    }

    pub(super) fn sort(&self, rows: &mut [(&Name, &Row)], filter: &Filter) {
        rows.sort_by(|(a_name, a), (b_name, b)| {
            let order = match filter.order {
                Order::Name => Ordering::Equal,
                Order::Kind => a.work.kind.as_str().cmp(b.work.kind.as_str()),
                Order::State => self.state(a).cmp(&self.state(b)),
                Order::Created => a.run.as_bytes()[..6].cmp(&b.run.as_bytes()[..6]),
                Order::Time => a.time_ms().cmp(&b.time_ms()),
            };
            order.then_with(|| a_name.as_str().cmp(b_name.as_str()))
        });
        if filter.descending {
            rows.reverse();
        }
    }

    pub(super) fn list(&self, filter: &Filter) -> Listing {
        let mut rows: Vec<_> =
            self.rows.iter().filter(|(name, row)| self.matches(filter, name, row)).collect();
        self.sort(&mut rows, filter);
        let page = rows.iter().skip(filter.offset).take(filter.limit);
        Listing {
            runs: page.map(|(name, row)| self.summary(name, row)).collect(),
            total: rows.len(),
        }
    }

    pub(super) fn counts(&self) -> Vec<Count> {
        let (mut counts, mut slots_used) = (BTreeMap::new(), self.started_by_key());
        for row in self.rows.values() {
            let (kind, Some(state)) = (&row.work.kind, self.state(row)) else { continue };
            let count =
                counts.entry((kind, state)).or_insert_with(|| Count::new(kind.clone(), state, 0));
            count.runs += 1;
            count.dismissed += usize::from(row.is_dismissed());
            if self.is_sleeping(row) {
                count.sleeping += 1;
            } else if state == State::Waiting {
                count.due_since_ms = count.due_since_ms.into_iter().chain(row.due_ms()).min();
                if let Some(Limit { key, max }) = row.how.limit.as_ref().filter(|_| !row.started) {
                    let used = slots_used.entry(key.clone()).or_default();
                    let is_blocked = *used >= *max as usize
                        || self.controls.paused_keys.contains_key(key)
                        || self.controls.rates.contains_key(key);
                    count.blocked += usize::from(is_blocked);
                    *used += usize::from(!is_blocked);
                }
            }
        }
        counts.into_values().collect()
    }

    fn is_sleeping(&self, row: &Row) -> bool {
        matches!(self.status(row, |_| 0), Status::Scheduled(_) | Status::Sleeping(_))
    }

    pub(super) fn state(&self, row: &Row) -> Option<State> {
        // A run waits whether or not its limit is reached.
        self.status(row, |_| 0).state()
    }

    fn status(&self, row: &Row, started: impl FnOnce(&Name) -> usize) -> Status {
        match (&row.end, row.sleep) {
            (Some((End::Finished(_), _)), _) => Status::Finished,
            (Some((End::Failed(_), _)), _) => Status::Failed,
            (Some((End::Cancelled, _)), _) => Status::Cancelled,
            _ if !row.started => match row.waits(self.now_ms, started) {
                Waits::Time(at) => Status::Scheduled(at),
                Waits::Limit(limit) => Status::Blocked(limit),
                Waits::Room => Status::Ready,
            },
            _ if row.quarantine.is_some() => Status::Quarantined,
            _ if row.paused => Status::Paused,
            (_, Some(alarm)) if self.now_ms < alarm.at_ms => Status::Sleeping(alarm.at_ms),
            _ if row.assignee.is_none() => Status::Ready,
            _ if row.cancelling.is_some() => Status::Cancelling,
            _ => Status::Active,
        }
    }
}

/// Whether a run matches the fields of a filter that do not depend on its state.
pub(super) fn is_in_scope(filter: &Filter, name: &Name, row: &Row) -> bool {
    let Some(rest) = name.as_str().strip_prefix(&filter.prefix) else { return false };
    !(filter.folded && has_child_mark(rest))
        && (filter.kinds.is_empty() || filter.kinds.contains(&row.work.kind))
        && filter.key.as_ref().is_none_or(|key| row.key() == Some(key))
        && filter.since_ms.is_none_or(|since| row.time_ms() >= since)
        && filter.until_ms.is_none_or(|until| row.time_ms() < until)
        && filter.after.as_ref().is_none_or(|after| name.as_str() > after.as_str())
}

fn has_child_mark(text: &str) -> bool {
    let is_digit = |it: &u8| matches!(it, b'0'..=b'9' | b'a'..=b'f');
    let is_mark = |it: &[u8]| matches!(it, [b'~', tag @ .., b'/'] if tag.iter().all(is_digit));
    text.as_bytes().windows(10).any(is_mark)
}

fn note(row: &Row) -> &str {
    match &row.end {
        Some((End::Failed(error), _)) => error,
        _ => row.quarantine.as_ref().or(row.last_error.as_ref()).map_or("", String::as_str),
    }
}
