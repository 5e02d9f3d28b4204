//! Counts each case that the model judges, either as checked or as excused.

use std::collections::BTreeSet;

use crate::fabric::Nanos;
use crate::verdict::{Excuse, Invariant, Verdict, seconds};

/// The verdict so far.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) now: Nanos,
    pub(super) verdict: Verdict,
    /// A task breaks each invariant once at most: the first violation is the informative one.
    reported: BTreeSet<(Invariant, String)>,
}

impl Findings {
    pub(super) fn check(
        &mut self,
        invariant: Invariant,
        task: &str,
        holds: bool,
        otherwise: impl FnOnce() -> String,
    ) {
        let (holds, now) = (holds || !self.reported.insert((invariant, task.to_owned())), self.now);
        self.verdict
            .check(invariant, holds, || format!("{task} at {} {}", seconds(now), otherwise()));
    }

    /// With an excuse the case counts as excused, even if the rule holds: it could not have failed.
    pub(super) fn check_unless(
        &mut self,
        excuse: Option<Excuse>,
        invariant: Invariant,
        task: &str,
        holds: bool,
        otherwise: impl FnOnce() -> String,
    ) {
        let Some(excuse) = excuse else { return self.check(invariant, task, holds, otherwise) };
        if !holds {
            tracing::debug!(target: "simulations::workload", name = task, %excuse, "excused: {}", otherwise());
        }
        self.verdict.excuse(excuse, !holds);
    }

    /// Counts a case whose rules are not evaluated at all.
    pub(super) fn skip(&mut self, excuse: Excuse) {
        self.verdict.excuse(excuse, false);
    }

    /// Counts a case that would be a violation without the excuse.
    pub(super) fn tolerate(&mut self, excuse: Excuse) {
        self.verdict.excuse(excuse, true);
    }
}
