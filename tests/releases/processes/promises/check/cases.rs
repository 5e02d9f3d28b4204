//! Counts the cases that the rules have judged, apart from those that they have excused.

use std::collections::BTreeMap;
use std::fmt;

/// A promise that has excuses. The other rules judge every task and room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    StartLeadsToEnd,
    StopIsObeyed,
    RetryIsObeyed,
    SignalIsRead,
    SignalIsInOutput,
    EndIsFinal,
    CancelLeadsToUndos,
    FollowUpIsRead,
    CallSucceeds,
    BidIsHonoured,
    PaymentIsKept,
}

/// Why a case passes, although the history does not show that its promise was kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// The request timed out, or its node stopped before it answered.
    UnknownOutcome,
    /// The task may have been too new for the command's filter.
    NotSelected,
    /// Another command may have come later, and reversed this one.
    Superseded,
    /// A step began while the owner still had time to learn of the command.
    WithinGrace,
    /// As `WithinGrace`, but only because an outage of the database extended that time.
    DatabaseOutage,
    /// No caller had seen the failure, and a retry of a run that has not failed changes nothing.
    NotFailedYet,
    /// The failure that a caller saw may have been retried already.
    EarlierRetry,
    /// A retry by filter skips a run that was cancelled in the step that failed.
    CancelledAsItFailed,
    /// The task may be paused or cancelled, so it need not read signals.
    MayBeStopped,
    /// The signal came after the task's last look. Only the run's end tells the sender so.
    AfterLastLook,
}

/// The number of cases for each promise and excuse. Checked cases have no excuse.
#[derive(Debug, Default)]
pub struct Cases(BTreeMap<Promise, BTreeMap<Option<Excuse>, usize>>);

impl Cases {
    /// Counts one case. Returns whether the rule must judge it.
    pub(super) fn count(&mut self, promise: Promise, excuse: Option<Excuse>) -> bool {
        *self.0.entry(promise).or_default().entry(excuse).or_default() += 1;
        excuse.is_none()
    }

    pub fn checked(&self) -> usize {
        self.0.values().filter_map(|counts| counts.get(&None)).sum()
    }
}

/// A line for each promise.
impl fmt::Display for Cases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (promise, counts) in &self.0 {
            write!(f, "  {promise:?}: {} checked", counts.get(&None).unwrap_or(&0))?;
            for (excuse, count) in counts {
                if let Some(excuse) = excuse {
                    write!(f, ", {count} excused as {excuse:?}")?;
                }
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
