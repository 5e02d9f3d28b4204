//! Polls: heartbeats, cleanup, and the choice of the next runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::row::Row;
use super::writes::tag;
use super::{Notice, Tables, keeps_failures};
use crate::rules::family;
use crate::rules::ids::Name;
use crate::store::timings::DEFAULT_RETENTION;
use crate::store::{Admitted, End, MAX_INLINE_ARGS, MAX_WOKEN, Poll, Polled, Waits, Work};

/// The notice of a cancellation is dropped after this time, because its assignee must be gone.
const NOTICE_TTL_MS: u64 = 600_000;

impl Tables {
    pub(super) fn assign(&mut self, session: &str, poll: &Poll) -> Polled {
        let (generation, controls_version) = (self.epochs.generation, self.controls_version);
        let mut assigned = Polled { generation, controls_version, ..Polled::default() };
        self.promote_follow_ups();
        assigned.unread = self.settle_signals();
        self.note_session(session, poll);
        if poll.beat {
            *self.beats.entry(session.to_owned()).or_default() += 1;
            let assignees = self.rows.values().filter_map(|row| Some((row.assignee.clone()?, 0)));
            let beats: BTreeMap<_, _> = assignees.chain(self.beats.clone()).collect();
            assigned.beats = beats.into_iter().collect();
            self.delete_expired();
        }
        self.beats.retain(|session, _| !poll.evict.contains(session));
        for row in self.rows.values_mut() {
            let is_free = poll.again && row.holder(&self.epochs).is_none();
            let is_lost = |assignee: &mut String| {
                poll.evict.contains(assignee) || (is_free && assignee == session)
            };
            row.held &= row.assignee.take_if(is_lost).is_none();
        }
        let (mine, others) = self.notices.drain(..).partition(|notice| notice.assignee == session);
        self.notices = others;
        let mut noticed = Vec::new();
        for Notice { name, run, is_command, .. } in Vec::into_iter(mine) {
            match is_command {
                true => noticed.push(name),
                false => assigned.cancelled.push((name, run)),
            }
        }
        assigned.ended = self.report_ends(session);
        self.deliver_signals(session, poll, &mut assigned);
        self.take(session, poll, &mut assigned);
        // A run that the poll has started from the queue has waited.
        let runs = assigned.runs.iter().zip(&assigned.admitted);
        let resumed: Vec<_> =
            runs.filter(|(_, it)| it.waited.is_none()).map(|(run, _)| &run.0).collect();
        assigned.commands = self.commands_for(&noticed, |name, row| {
            resumed.contains(&name) || (poll.again && row.assignee.as_deref() == Some(session))
        });
        assigned.clock_us = self.now_ms.saturating_mul(1000);
        assigned
    }

    /// Claims the new runs that a poll has just assigned: see `Store::poll`.
    pub(super) fn claim_assigned(
        &mut self,
        (session, revision): (&str, &str),
        poll: &Poll,
        claims: &[usize],
        assigned: &mut Polled,
    ) {
        if poll.again {
            let earlier = self.rows.iter().filter_map(|(name, row)| {
                let (by, held) = row.holder(&self.epochs)?;
                let is_listed = by == session && held.lease == 0 && row.checkpoint.is_none();
                (is_listed && row.was_claimed_by_poll && row.end.is_none())
                    .then(|| (name.clone(), row.run, held.epoch))
            });
            assigned.earlier_claims = earlier.collect();
        }
        let kinds = poll.kinds.iter().map(|(kind, _)| kind);
        let mut left: BTreeMap<_, _> = kinds.zip(claims.iter().copied()).collect();
        for ((name, run, work), admitted) in assigned.runs.iter().zip(&mut assigned.admitted) {
            if let Some(left @ 1..) = left.get_mut(&work.kind)
                && let Some(row) = self.rows.get_mut(name)
                && row.queued_ms.min((run.as_u128() >> 80) as u64) >= self.claims_from_ms
                && (admitted.waited.is_some() && admitted.key.is_none())
                && (row.owner.is_none() && row.version == 0 && !(row.paused || row.retried))
            {
                *left -= 1;
                admitted.epoch = Some(row.claim_in_poll((session, revision), &mut self.epochs));
            }
        }
    }

    /// Wakes the sleepers that have their signal. Reports the other signalled runs.
    fn deliver_signals(&mut self, session: &str, poll: &Poll, assigned: &mut Polled) {
        for (name, row) in self.rows.iter_mut().filter(|(_, row)| row.is_signalled) {
            match (&row.assignee, &mut row.sleep) {
                (Some(assignee), _) if assignee != session => continue,
                (Some(_), _) => assigned.signalled.push(name.clone()),
                (None, Some(alarm)) if !row.paused && row.inbox.has_unread(&row.awaited) => {
                    alarm.at_ms = alarm.at_ms.min(self.now_ms);
                }
                (None, Some(alarm)) if !row.paused && alarm.at_ms > self.now_ms => {
                    if poll.kinds.iter().all(|(kind, _)| *kind != row.work.kind) {
                        continue;
                    }
                    assigned.unawaited.push(name.clone());
                }
                (None, _) => {}
            }
            row.is_signalled = false;
        }
    }

    fn promote_follow_ups(&mut self) {
        let ended = self.rows.iter().filter(|(_, row)| row.end.is_some());
        let due: Vec<_> =
            ended.filter_map(|(name, row)| Some((name.clone(), row.follow_up.clone()?))).collect();
        for (name, next) in due {
            if self.rows.get(&name).is_some_and(Row::has_forwarded) {
                self.set_aside(&name);
            }
            match self.rows.get(&name).is_some_and(Row::is_open) {
                true => self.request_undo(&name, DEFAULT_RETENTION),
                false => drop(self.enqueue(&name, next.run, &next.work, &next.how)),
            }
        }
    }

    fn delete_expired(&mut self) {
        let is_needed = |name: &Name| {
            family::parent_of(name).is_some_and(|(parent, _)| {
                self.parent_row(&parent).is_some_and(|row| {
                    tag(row.run) == parent.run_tag
                        && matches!(row.end, None | Some((End::Failed(_), _)))
                })
            })
        };
        let is_kept = |row: &Row| {
            matches!(row.end, Some((End::Failed(_), _)))
                && !row.dismissed
                && keeps_failures(self.retentions.get(&row.work.kind).copied())
        };
        let has_expired =
            |row: &Row| row.end.as_ref().is_some_and(|(_, at)| *at <= self.now_ms) && !is_kept(row);
        let expired = self.rows.iter().filter(|(name, row)| has_expired(row) && !is_needed(name));
        for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.rows.remove(&name);
        }
        self.notices.retain(|notice| self.now_ms < notice.at_ms.saturating_add(NOTICE_TTL_MS));
    }

    fn take(&mut self, session: &str, poll: &Poll, assigned: &mut Polled) {
        let (mut started, now) = (self.started_by_key(), self.now());
        let is_large = |row: &Row| row.work.args.len() > MAX_INLINE_ARGS;
        let full = poll.kinds.iter().filter(|(_, capacity)| *capacity == 0);
        let mut spare_undos: BTreeMap<_, _> =
            full.clone().map(|(kind, _)| (kind, self.spare_undos(session, kind))).collect();
        // The highest priority of a new run that waits only for a slot.
        let mut highest = i32::MIN;
        let mut open: Vec<_> = self.rows.iter_mut().collect();
        open.retain(|(_, row)| row.end.is_none() && row.assignee.is_none());
        open.retain(|(_, row)| match row.started {
            _ if row.is_undoing() => true,
            true => row.sleep.is_none() || self.controls.pause_of(&row.work.kind, None).is_none(),
            // As in Postgres, only the row's own key counts. The node holds a child whose given key is paused.
            false => {
                self.controls.pause_of(&row.work.kind, None).is_none()
                    && row.key().is_none_or(|key| !self.controls.paused_keys.contains_key(key))
            }
        });
        open.sort_by_cached_key(|(name, row)| {
            let rank = Reverse((row.how.priority, ancestors(name)));
            let wakes_ms = row.sleep.filter(|_| !row.is_queued()).map(|alarm| alarm.at_ms);
            (row.is_queued(), wakes_ms, rank, row.number)
        });
        let mut capacities = BTreeMap::from_iter(poll.kinds.clone());
        let mut spare: BTreeMap<_, _> = full.map(|(kind, _)| (kind, MAX_WOKEN)).collect();
        let mut left = poll.room;
        for (name, row) in open {
            let key = row.key().filter(|_| row.is_queued());
            let rate = key.and_then(|key| self.controls.rates.get_key_value(key));
            let delay = rate.map(|(key, rate)| self.start_turns.delay(key, *rate, now));
            let delay_ms = delay.unwrap_or_default().as_micros().div_ceil(1000) as u64;
            let held_ms =
                key.and_then(|key| self.deferred.get(&(row.work.kind.clone(), key.clone())));
            let delay_ms =
                held_ms.map_or(0, |until| until.saturating_sub(self.now_ms)).max(delay_ms);
            let waits = match row.sleep {
                Some(alarm) if self.now_ms < alarm.at_ms => Waits::Time(alarm.at_ms),
                _ if delay_ms > 0 => Waits::Time(self.now_ms.saturating_add(delay_ms)),
                _ if row.started => Waits::Room,
                _ => row.waits(self.now_ms, |key| started.get(key).copied().unwrap_or(0)),
            };
            let is_new = !row.started && !row.awaits_undo();
            if is_new && waits == Waits::Room && capacities.contains_key(&row.work.kind) {
                highest = highest.max(row.how.priority);
            }
            let spare = match row.awaits_undo() {
                true => spare_undos
                    .get_mut(&row.work.kind)
                    .filter(|_| !row.retried && row.how.priority >= highest),
                false => spare.get_mut(&row.work.kind).filter(|_| row.sleep.is_some()),
            };
            if let Waits::Time(at) = waits
                && (poll.room > 0 || spare.is_some())
            {
                let next = Duration::from_millis(at - self.now_ms);
                assigned.next = Some(assigned.next.map_or(next, |sooner| sooner.min(next)));
            }
            match (waits, spare, capacities.get_mut(&row.work.kind)) {
                (Waits::Room, Some(spare @ 1..), _) => *spare -= 1,
                (Waits::Room, _, Some(capacity @ 1..)) if left > 0 => {
                    (*capacity, left) = (*capacity - 1, left - 1);
                }
                _ => continue,
            }
            if let Some((key, rate)) = rate {
                self.start_turns.take_turn(key, *rate, now);
            }
            let due_ms = row.due_ms().filter(|_| !row.started);
            let waited = due_ms.map(|due| Duration::from_millis(self.now_ms.saturating_sub(due)));
            assigned.admitted.push(Admitted { key: row.key().cloned(), waited, epoch: None });
            assigned.woken.extend(row.sleep.map(|_| name.clone()));
            assigned.abandoned.extend(
                row.abandoned_by().filter(|by| *by != session).map(|by| (name.clone(), by.clone())),
            );
            let previous = row.previous.as_ref().filter(|_| !row.started);
            assigned.replaced.extend(previous.map(|it| (name.clone(), it.run)));
            if let Some(limit) = row.how.limit.as_ref().filter(|_| !row.started) {
                *started.entry(limit.key.clone()).or_default() += 1;
            }
            (row.started, row.assignee, row.sleep) = (true, Some(session.to_owned()), None);
            let args = if is_large(row) { Bytes::new() } else { row.work.args.clone() };
            assigned.runs.push((name.clone(), row.run, Work { args, ..row.work.clone() }));
            assigned.retried.extend(row.retried.then(|| name.clone()));
        }
    }

    pub(super) fn started_by_key(&self) -> BTreeMap<Name, usize> {
        let mut started = BTreeMap::new();
        for key in self.rows.values().filter_map(Row::counted_key) {
            *started.entry(key.clone()).or_default() += 1;
        }
        started
    }

    /// Counts the runs that count against the limits with this key.
    pub(super) fn started_with(&self, key: &Name) -> usize {
        self.rows.values().filter(|row| row.counted_key() == Some(key)).count()
    }
}

fn ancestors(name: &Name) -> usize {
    std::iter::successors(family::parent_of(name), |(it, _)| family::parent_of(&it.name)).count()
}
