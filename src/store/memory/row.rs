//! One task's record, and the rules for the right to run the task.

use std::time::Duration;

use uuid::Uuid;

use super::crashes::Crashes;
use super::forwarding::Forwarding;
use super::keeps_failures;
use crate::checkpoint::envelope;
use crate::clock::ms;
use crate::rules::ids::Name;
use crate::rules::inbox::Inbox;
use crate::rules::lease::Epoch;
use crate::rules::undo::UndoStage;
use crate::store::timings::DEFAULT_RETENTION;
use crate::store::{
    Action, Answer, Checkpoint, Claim, CommandLog, End, Enqueue, GENERATION_SHIFT, Held, Report,
    Summary, Waits, Work,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Epochs {
    pub(super) generation: u64,
    counter: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) run: Uuid,
    pub(super) work: Work,
    pub(super) how: Enqueue,
    pub(super) number: u64,
    /// The time of the creation or of the last retry.
    pub(super) queued_ms: u64,
    /// The time of the last end, which a retry does not clear.
    last_end_ms: u64,
    pub(super) started: bool,
    /// With the time at which the record may be deleted.
    pub(super) end: Option<(End, u64)>,
    /// The last end is a failure that was dismissed.
    pub(super) dismissed: bool,
    pub(super) assignee: Option<String>,
    /// The last claim.
    pub(super) owner: Option<(String, Held)>,
    /// The run has slept or was retried since the last claim, so gossip may count leases from zero.
    pub(super) lease_is_void: bool,
    pub(super) held: bool,
    /// A poll made the run's first claim, which has the lease 0.
    pub(super) was_claimed_by_poll: bool,
    /// The epoch of the last claim whose offer was accepted.
    offer_epoch: Option<Epoch>,
    pub(super) checkpoint: Option<Checkpoint>,
    /// The checkpoint that came with the end of a finished run, or what stays of a cancelled flow's.
    pub(super) remains: Option<Checkpoint>,
    pub(super) paused: bool,
    /// The reason for the pause of a poison task.
    pub(super) quarantine: Option<String>,
    pub(super) deaths: u32,
    pub(super) crashes: Crashes,
    /// With the epoch of the last claim before it.
    pub(super) report: Option<(Epoch, Report)>,
    pub(super) sleep: Option<Alarm>,
    /// The signals that end the sleep.
    pub(super) awaited: Vec<Name>,
    pub(super) inbox: Inbox,
    pub(super) forwarding: Forwarding,
    /// The run has received a signal that no poll has dealt with.
    pub(super) is_signalled: bool,
    /// The error before the run's sleep.
    pub(super) last_error: Option<String>,
    /// The run was retried, and has not been claimed since.
    pub(super) retried: bool,
    /// The retention of a cancellation that waits for the holder.
    pub(super) cancelling: Option<Duration>,
    /// The last versioned command: a pause, a cancel, or a resume that no claim has followed yet.
    pub(super) command: Option<Action>,
    pub(super) version: u64,
    pub(super) commands: CommandLog,
    pub(super) paused_for: Duration,
    pub(super) follow_up: Option<Box<FollowUp>>,
    pub(super) previous: Option<Previous>,
    /// The stage of the checkpoint. Only a failure outlasts it, and only the stage `Pending`.
    pub(super) undo: Option<UndoStage>,
}

/// The end of a sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Alarm {
    pub(super) at_ms: u64,
    pub(super) listens: bool,
}

impl Alarm {
    /// Marks a run that was paused in the queue.
    pub(super) const NEVER: Self = Self { at_ms: u64::MAX, listens: false };
}

/// The run that is enqueued when the record's run has ended.
#[derive(Clone, Debug)]
pub(super) struct FollowUp {
    pub(super) run: Uuid,
    pub(super) work: Work,
    pub(super) how: Enqueue,
}

/// The run whose record this record has replaced.
#[derive(Clone, Debug)]
pub(super) struct Previous {
    pub(super) run: Uuid,
    pub(super) end: std::mem::Discriminant<End>,
    /// The run's last owner, if a follow-up replaced the run. That session may repeat its end.
    pub(super) owner: Option<String>,
}

impl Epochs {
    fn mint(&mut self) -> Epoch {
        self.counter += 1;
        Epoch((self.generation << GENERATION_SHIFT) + self.counter)
    }

    pub(super) const fn is_present(&self, epoch: Epoch) -> bool {
        epoch.0 >> GENERATION_SHIFT == self.generation
    }
}

impl Row {
    /// Creates the record of a run that waits.
    pub(super) fn new(run: Uuid, work: Work, how: Enqueue, number: u64, now_ms: u64) -> Self {
        Self {
            run,
            work,
            how,
            number,
            queued_ms: now_ms,
            last_end_ms: 0,
            started: false,
            end: None,
            dismissed: false,
            paused_for: Duration::ZERO,
            assignee: None,
            owner: None,
            lease_is_void: false,
            offer_epoch: None,
            held: false,
            was_claimed_by_poll: false,
            checkpoint: None,
            remains: None,
            paused: false,
            quarantine: None,
            deaths: 0,
            crashes: Crashes::default(),
            report: None,
            sleep: None,
            awaited: Vec::new(),
            inbox: Inbox::default(),
            forwarding: Forwarding::default(),
            is_signalled: false,
            last_error: None,
            retried: false,
            cancelling: None,
            command: None,
            version: 0,
            commands: CommandLog::default(),
            follow_up: None,
            previous: None,
            undo: None,
        }
    }

    /// Returns why a run has not started. `started` counts the started runs of a limit's key.
    pub(super) fn waits(&self, now_ms: u64, started: impl FnOnce(&Name) -> usize) -> Waits {
        match (self.how.not_before_ms, &self.how.limit) {
            (Some(at), _) if now_ms < at => Waits::Time(at),
            (_, Some(limit)) if started(&limit.key) >= limit.max as usize => {
                Waits::Limit(limit.clone())
            }
            _ => Waits::Room,
        }
    }

    /// Returns the key of the limit against which the run counts now.
    pub(super) fn counted_key(&self) -> Option<&Name> {
        self.key()
            .filter(|_| self.started && self.end.is_none() && self.sleep != Some(Alarm::NEVER))
    }

    pub(super) fn key(&self) -> Option<&Name> {
        self.how.limit.as_ref().map(|limit| &limit.key)
    }

    /// Returns the time from which a queued or sleeping run is due.
    pub(super) fn due_ms(&self) -> Option<u64> {
        match self.started {
            _ if self.awaits_undo() => None,
            true => self.sleep.map(|alarm| alarm.at_ms),
            false => Some(self.queued_ms.max(self.how.not_before_ms.unwrap_or(0))),
        }
    }

    pub(super) fn ended_ms(&self) -> Option<u64> {
        self.end.as_ref().map(|_| self.last_end_ms)
    }

    pub(super) const fn is_dismissed(&self) -> bool {
        self.dismissed && self.end.is_some()
    }

    /// Dismisses the failure that a summary describes. Returns whether that has changed the row.
    /// `noted` is the retention of the row's kind.
    pub(super) fn dismiss(
        &mut self,
        failure: &Summary,
        now_ms: u64,
        noted: Option<Duration>,
    ) -> bool {
        let is_open = (self.run, self.ended_ms()) == (failure.run, failure.ended_ms)
            && self.undo.is_none()
            && !self.dismissed;
        let (Some((End::Failed(_), until_ms)), true) = (&mut self.end, is_open) else {
            return false;
        };
        if keeps_failures(noted) {
            *until_ms = now_ms.saturating_add(ms(DEFAULT_RETENTION)).max(*until_ms);
        }
        self.dismissed = true;
        true
    }

    /// Returns the time by which listings filter and sort.
    pub(super) fn time_ms(&self) -> u64 {
        self.ended_ms().unwrap_or((self.run.as_u128() >> 80) as u64)
    }

    pub(super) fn finish(&mut self, end: End, now_ms: u64, retention: Duration) {
        self.close_inbox(&end);
        self.undo.take_if(|stage| *stage == UndoStage::Done || !matches!(end, End::Failed(_)));
        let until_ms = self.undo.map_or(now_ms.saturating_add(ms(retention)), |_| u64::MAX);
        (self.last_end_ms, self.command, self.dismissed) = (now_ms, None, false);
        if end == End::Cancelled {
            let remains = |it: &Checkpoint| {
                Some(Checkpoint { seq: it.seq, bytes: envelope::remains(&it.bytes)? })
            };
            self.remains = self.checkpoint.as_ref().and_then(remains);
        }
        self.checkpoint.take_if(|_| !matches!(end, End::Failed(_)));
        (self.end, self.assignee, self.held) = (Some((end, until_ms)), None, false);
        (self.sleep, self.last_error, self.quarantine, self.cancelling) = (None, None, None, None);
    }

    /// Forgets the last versioned command if it is this one.
    pub(super) fn forget(&mut self, command: &Action) {
        self.command.take_if(|last| last == command);
    }

    pub(super) fn is_owner(&self, session: &str) -> bool {
        self.owner.as_ref().is_some_and(|(by, _)| by == session)
    }

    /// The last claim, unless the store may have forgotten a later one.
    pub(super) fn sure_owner(&self, epochs: &Epochs) -> Option<&(String, Held)> {
        self.owner.as_ref().filter(|(_, held)| epochs.is_present(held.epoch))
    }

    pub(super) fn holder(&self, epochs: &Epochs) -> Option<&(String, Held)> {
        self.sure_owner(epochs).filter(|_| self.held)
    }

    /// Refuses a claim of a run that has ended, or that another claim holds.
    pub(super) fn may_claim(&self, me: &str, claim: &Claim, epochs: &Epochs) -> Result<(), Answer> {
        match &self.end {
            Some((End::Failed(_), _)) if claim.revives => {}
            Some((end, _)) => return Err(Answer::Ended(end.clone(), self.checkpoint.clone())),
            None => {}
        }
        let blocks = |(by, held): &&(String, Held)| match by == me {
            true => {
                epochs.is_present(held.epoch) && !self.lease_is_void && held.lease > claim.lease
            }
            false => self.held && claim.over.as_ref() != Some(by),
        };
        self.owner.as_ref().filter(blocks).map_or(Ok(()), |(by, _)| Err(Answer::HeldBy(by.clone())))
    }

    /// Applies a claim that [`Row::may_claim`] has allowed.
    pub(super) fn claim(
        &mut self,
        (me, revision): (&str, &str),
        claim: &Claim,
        epochs: &mut Epochs,
        now_ms: u64,
    ) -> Answer {
        let last = self.sure_owner(epochs).cloned();
        let repeated = last
            .as_ref()
            .filter(|(by, held)| by == me && held.lease == claim.lease && !self.lease_is_void);
        let is_fresh = claim.fresh && repeated.is_none();
        self.judge_crashes(is_fresh, revision);
        let is_paused = self.command == Some(Action::Pause);
        if is_paused && repeated.is_none() {
            if self.sleep.is_none() && !self.held {
                self.assignee = Some(me.to_owned());
            }
            return Answer::Paused;
        }
        if is_fresh && self.paused {
            self.deaths = 0;
            return Answer::Paused;
        }
        self.begin_life(revision, now_ms);
        let epoch = repeated.map_or_else(|| epochs.mint(), |(_, held)| held.epoch);
        let stored = self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.seq);
        let takes_offer = claim.offer.as_ref().is_some_and(|offer| {
            let of_owner = match (&offer.writer, &self.owner) {
                // The answer was lost, and the record has since named the claimant as its owner.
                _ if self.offer_epoch == Some(epoch) => true,
                (Some(_), Some(_)) if self.lease_is_void => last.is_none() && offer.seq > stored,
                (Some(writer), Some((by, held))) if writer == by => offer.lease >= held.lease,
                (Some(_), Some((_, held))) => last.is_none() && offer.lease > held.lease,
                _ => true,
            };
            of_owner && offer.seq >= stored
        });
        self.offer_epoch = takes_offer.then_some(epoch).or(self.offer_epoch);
        // A claim of a run that sleeps, or waits for its retry, may be a delayed one. The run then
        // counts as held only from its next write, so that `Poll::again` recovers it if no task runs.
        let may_be_stale = self.sleep.is_some() || (self.retried && !self.started);
        self.give(me, Held { lease: claim.lease, epoch });
        (self.end, self.paused, self.quarantine, self.held) =
            (None, is_paused, None, !may_be_stale);
        self.forget(&Action::Resume);
        match takes_offer {
            true => Answer::Holds(epoch),
            false => Answer::HoldsFrom(epoch, self.checkpoint.clone()),
        }
    }

    /// Makes the first claim of a run.
    pub(super) fn claim_in_poll(
        &mut self,
        (me, revision): (&str, &str),
        epochs: &mut Epochs,
    ) -> Epoch {
        let epoch = epochs.mint();
        self.was_claimed_by_poll = true;
        revision.clone_into(&mut self.crashes.revision);
        self.give(me, Held { lease: 0, epoch });
        epoch
    }

    /// Returns the epoch under which a session that has claimed the task continues.
    pub(super) fn confirm(
        &mut self,
        me: &str,
        mine: Held,
        epochs: &mut Epochs,
    ) -> Result<Epoch, Answer> {
        if let Some((end, _)) = &self.end {
            return Err(Answer::Ended(end.clone(), None));
        }
        let is_sure = self.sure_owner(epochs).is_some();
        // A release has no epoch while its claim is unanswered.
        let is_comparable = epochs.is_present(mine.epoch) && mine.epoch != Epoch::default();
        let epoch = match &self.owner {
            // A claim after a sleep, or a delayed one, may have the same lease as the claim before.
            Some((by, held)) if is_comparable && held.epoch > mine.epoch => {
                return Err(Answer::HeldBy(by.clone()));
            }
            Some((by, held)) if by == me && held.lease == mine.lease && !self.lease_is_void => {
                if is_sure {
                    held.epoch
                } else {
                    epochs.mint()
                }
            }
            Some((by, held)) if is_sure || held.epoch > mine.epoch => {
                return Err(Answer::HeldBy(by.clone()));
            }
            _ => epochs.mint(),
        };
        self.give(me, Held { epoch, ..mine });
        Ok(epoch)
    }

    pub(super) fn may_end(
        &mut self,
        me: &str,
        mine: Option<Held>,
        end: &End,
        epochs: &mut Epochs,
    ) -> Result<(), Answer> {
        match (mine, &self.end, self.holder(epochs)) {
            (Some(mine), ..) => self.confirm(me, mine, epochs).map(drop),
            (None, Some((end, _)), _) => Err(Answer::Ended(end.clone(), None)),
            (None, None, Some((by, _))) if *end != End::Cancelled => {
                Err(Answer::HeldBy(by.clone()))
            }
            _ => Ok(()),
        }
    }

    fn give(&mut self, me: &str, held: Held) {
        (self.owner, self.assignee) = (Some((me.to_owned(), held)), Some(me.to_owned()));
        (self.started, self.held, self.lease_is_void) = (true, true, false);
        (self.sleep, self.last_error, self.retried) = (None, None, false);
    }

    pub(super) fn keep(&mut self, new: Option<&Checkpoint>) {
        let stored = self.checkpoint.as_ref().map_or(0, |old| old.seq);
        if let Some(new) = new.filter(|new| new.seq >= stored) {
            if new.seq > stored {
                self.forget_crashes();
            }
            self.checkpoint = Some(new.clone());
            self.note_undo(new.undo());
        }
    }
}
