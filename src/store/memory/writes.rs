//! Writes: creating, claiming, checkpointing and ending a run.

use std::mem::discriminant;

use uuid::Uuid;

use super::Tables;
use super::row::{FollowUp, Previous, Row};
use crate::rules::family::{self, Bond, Parent};
use crate::rules::ids::Name;
use crate::rules::undo::UndoStage;
use crate::store::timings::MIN_RETENTION;
use crate::store::{Action, Answer, Change, Claim, End, Enqueue, Work, Write};

impl Tables {
    pub(super) fn write(&mut self, session: &str, revision: &str, write: &Write) -> Answer {
        self.try_write(session, revision, write).unwrap_or_else(|refusal| refusal)
    }

    fn try_write(
        &mut self,
        me: &str,
        revision: &str,
        Write { name, run, change }: &Write,
    ) -> Result<Answer, Answer> {
        match change {
            Change::Enqueue(work, how) => return Ok(self.enqueue(name, *run, work, how)),
            Change::Start(work) | Change::Claim(Claim { work, .. }) => {
                if self.rows.get(name).is_none_or(|old| !old.is_open() && old.run < *run) {
                    self.insert(name, *run, work, &Enqueue::default(), Some(me));
                }
            }
            _ => {}
        }
        let (row, epochs) = (self.rows.get_mut(name).ok_or(Answer::OtherRun)?, &mut self.epochs);
        match change {
            Change::Enqueue(..) | Change::Start(_) => {
                Ok(Answer::Run(row.run, row.work.kind.clone()))
            }
            Change::End { end, .. } if row.run != *run => {
                let is_repeated = row.previous.as_ref().is_some_and(|it| {
                    (it.run, it.end, it.owner.as_deref()) == (*run, discriminant(end), Some(me))
                });
                is_repeated.then(|| Answer::Ended(end.clone(), None)).ok_or(Answer::OtherRun)
            }
            _ if row.run != *run => Err(Answer::OtherRun),
            Change::Claim(claim) => {
                row.may_claim(me, claim, epochs)?;
                Ok(match row.due_cancel() {
                    Some(retention) => self.cancel(name, retention, Some(me)),
                    None => row.claim((me, revision), claim, epochs, self.now_ms),
                })
            }
            Change::Keep { held, checkpoint, release } => {
                let epoch = row.confirm(me, *held, epochs)?;
                row.keep(checkpoint.as_ref());
                if *release {
                    (row.held, row.deaths) = (false, 0);
                    // A poll's claim that goes back without a state must not count as a crash.
                    row.lease_is_void =
                        row.was_claimed_by_poll && held.lease == 0 && row.checkpoint.is_none();
                }
                Ok(match row.due_cancel().filter(|_| *release) {
                    Some(retention) => self.cancel(name, retention, Some(me)),
                    None => Answer::Holds(epoch),
                })
            }
            Change::End { held, end, checkpoint, retention } => {
                row.may_end(me, *held, end, epochs)?;
                row.keep(checkpoint.as_ref().filter(|_| held.is_some()));
                if *end == End::Cancelled {
                    // Only the holder ends a run with undos. If another node has ended it in gossip, it starts again.
                    if row.undo.is_some() {
                        row.undo.take_if(|_| held.is_some());
                        (row.retried, _) = (true, row.assignee.take_if(|_| !row.held));
                    }
                    self.cancel(name, *retention, held.map(|_| me));
                    return Ok(Answer::Ended(End::Cancelled, None));
                }
                // A failure must not undo a cancel: a retry would continue the run.
                if let (End::Failed(_), Some(retention)) = (end, row.cancelling) {
                    match (row.undo, &row.owner) {
                        (Some(UndoStage::Done), _) => {}
                        (Some(_), Some((_, held))) => return Ok(Answer::Holds(held.epoch)),
                        _ => return Ok(self.cancel(name, retention, Some(me))),
                    }
                }
                row.remains = checkpoint.clone().filter(|_| matches!(end, End::Finished(_)));
                row.finish(end.clone(), self.now_ms, *retention);
                Ok(Answer::Ended(end.clone(), None))
            }
            Change::Pause => {
                if row.started && row.holder(epochs).is_none() && row.cancelling.is_none() {
                    row.pause();
                    row.forget(&Action::Pause);
                }
                Ok(Answer::Paused)
            }
        }
    }

    pub(super) fn enqueue(&mut self, name: &Name, run: Uuid, work: &Work, how: &Enqueue) -> Answer {
        let Some(old) = self.rows.get_mut(name) else {
            self.insert(name, run, work, how, None);
            return Answer::Run(run, work.kind.clone());
        };
        let joined = Answer::Run(old.run, old.work.kind.clone());
        if old.run == run || !(how.again || how.follow_up) {
            return joined;
        }
        // Callers already wait for the id of an earlier follow-up.
        let promised = old.follow_up.as_ref().map(|follow_up| follow_up.run);
        let next = after(old.run, promised.unwrap_or(run));
        if !old.is_open() {
            let owner = old.follow_up.take().and(old.owner.clone()).map(|(by, _)| by);
            let run = promised.map_or(run, |_| next);
            if let Some(previous) = &mut self.insert(name, run, work, how, None).previous {
                previous.owner = owner;
            }
            return Answer::Run(run, work.kind.clone());
        }
        let has_begun = old.started || old.owner.is_some();
        let follows =
            has_begun && old.work.kind == work.kind && (how.follow_up || old.cancelling.is_some());
        if !follows && old.end.is_none() {
            return joined;
        }
        old.follow_up =
            Some(Box::new(FollowUp { run: next, work: work.clone(), how: how.clone() }));
        Answer::Run(next, work.kind.clone())
    }

    /// Creates a record, in place of the name's ended record if there is one.
    fn insert(
        &mut self,
        name: &Name,
        run: Uuid,
        work: &Work,
        how: &Enqueue,
        assignee: Option<&str>,
    ) -> &mut Row {
        self.made += 1;
        let mut row = Row::new(run, work.clone(), how.clone(), self.made, self.now_ms);
        (row.started, row.assignee) = (assignee.is_some(), assignee.map(str::to_owned));
        if let Some(old) = self.rows.get_mut(name) {
            row.inherit_signals(name, old);
        }
        if let Some(Row { run, end: Some((end, _)), follow_up, .. }) = self.rows.remove(name) {
            row.previous = Some(Previous { run, end: discriminant(&end), owner: None });
            row.follow_up = follow_up;
        }
        if let Some((parent, _)) = family::parent_of(name)
            && let Some(record) =
                self.parent_row(&parent).filter(|it| tag(it.run) == parent.run_tag)
        {
            row.how.priority = record.how.priority;
        }
        if self.has_cancelled_parent(name) {
            row.finish(End::Cancelled, self.now_ms, MIN_RETENTION);
        }
        self.rows.entry(name.clone()).or_insert(row)
    }

    /// Whether this is an attached child whose parent was cancelled.
    pub(super) fn has_cancelled_parent(&self, name: &Name) -> bool {
        let Some((parent, Bond::Attached)) = family::parent_of(name) else { return false };
        let Some(record) = self.parent_row(&parent) else { return false };
        if tag(record.run) == parent.run_tag {
            return record.cancelling.is_some() || matches!(record.end, Some((End::Cancelled, _)));
        }
        let cancelled = (parent.run_tag, discriminant(&End::Cancelled));
        record.previous.as_ref().is_some_and(|it| (tag(it.run), it.end) == cancelled)
    }

    /// Whether a run has attached children, in any stage.
    pub(super) fn has_children(&self, name: &Name, run: Uuid) -> bool {
        let prefix = format!("{}~{:08x}/", Parent::of(name, tag(run)).name, tag(run));
        self.rows.keys().any(|child| child.as_str().starts_with(&prefix))
    }
}

/// Returns the part of a run's id that the names of its children contain.
pub(super) const fn tag(run: Uuid) -> u32 {
    run.as_u128() as u32
}

/// Returns `run`, moved to the millisecond after `earlier` unless it is greater already.
pub(super) fn after(earlier: Uuid, run: Uuid) -> Uuid {
    const RANDOM: u128 = (1 << 80) - 1;
    if run > earlier {
        return run;
    }
    let time = (earlier.as_u128() | RANDOM).saturating_add(1) & !RANDOM;
    Uuid::from_u128(time | (run.as_u128() & RANDOM))
}
