//! The record that remains of a retired run.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::ops::Not;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::branch::Progress;
use crate::claim::{Claim, ClaimOutline, Phase, RunContext, Spec};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::lease::Epoch;
use crate::limits;
use crate::mode::TakeoverTerms;
use crate::nodes::Nodes;
use crate::timeline::FlowRecord;

/// A run that has left gossip (Rule 32).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tombstone {
    #[serde(rename = "n")]
    pub name: Name,
    #[serde(rename = "r")]
    pub run: RunId,
    #[serde(rename = "k")]
    pub kind: Kind,
    /// A terminal phase, or `Released` for a run that waits in the store.
    #[serde(rename = "p")]
    pub phase: Phase,
    /// The epoch under which the run ended, or the highest epoch seen if no claim with a higher one can be valid.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// The session that retired the run.
    #[serde(rename = "s")]
    pub session: SessionId,
    /// The time since the run ended. An age needs no agreement between clocks.
    #[serde(rename = "a")]
    pub age: Duration,
    /// The age at which the body expires.
    #[serde(rename = "t")]
    pub retention: Duration,
    /// A checkpoint of the run has been acknowledged, so the run must not restart from its initial state.
    #[serde(rename = "c", default, skip_serializing_if = "Not::not")]
    pub checkpointed: bool,
    /// The run is a child whose parent may still ask for the result, so neither the tombstone nor its body expires.
    #[serde(rename = "f", default, skip_serializing_if = "Not::not")]
    pub pinned: bool,
    /// The store has the authoritative record of the run, and this tombstone is only a cache.
    #[serde(rename = "l", default, skip_serializing_if = "Not::not")]
    pub in_store: bool,
    /// The run was never in gossip (Rule 30).
    #[serde(rename = "q", default, skip_serializing_if = "Not::not")]
    pub was_quiet: bool,
    /// The run was an actor. Its id must stay closed, so other tombstones never displace this one (Rule 50).
    #[serde(rename = "x", default, skip_serializing_if = "Not::not")]
    pub is_closed_actor: bool,
    /// The run's failure was dismissed, retried or replaced. If 0.5.0 drops the mark, each node sets it again.
    #[serde(rename = "d", default, skip_serializing_if = "Not::not")]
    pub is_resolved: bool,
    /// None once the retention has expired.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Body>,
}

/// The part of a [`Tombstone`] that expires with the retention.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Body {
    /// The output, or the last state of a failed run.
    #[serde(
        rename = "o",
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { limits::OUTPUT }>"
    )]
    pub output: Option<Bytes>,
    /// The note of the run's last claim, such as the error of a failed run.
    #[serde(
        rename = "e",
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>"
    )]
    pub note: String,
    /// The args of a failed run, for a retry. A child's args are also kept for its parent, if they are short.
    #[serde(
        rename = "a",
        default,
        skip_serializing_if = "Bytes::is_empty",
        deserialize_with = "limits::bytes::<_, _, { limits::ARGS }>"
    )]
    pub args: Bytes,
    /// The nodes on which a failed run may run, for a retry.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Box<Nodes>>,
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Box<RunContext>>,
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The encoded [`FlowRecord`] of a flow.
    #[serde(
        rename = "h",
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { FlowRecord::MAX_BYTES }>"
    )]
    pub record: Option<Bytes>,
}

impl Tombstone {
    pub fn has_valid_phase(&self) -> bool {
        self.phase.is_terminal() || (self.in_store && self.phase == Phase::Released)
    }

    pub const fn is_expired(&self) -> bool {
        self.body.is_none()
    }

    /// Whether this is the only record of a failure that needs an operator.
    pub(crate) fn is_open_failure(&self) -> bool {
        self.phase == Phase::Failed && !(self.is_expired() || self.is_resolved || self.in_store)
    }

    /// Whether the run is a pinned child, and old enough to check that its parent still lives.
    pub(crate) fn is_pin_due(&self) -> bool {
        self.pinned && self.age >= self.retention.min(super::PIN_REVIEW_AGE)
    }

    /// Reconstructs the claim that the tombstone has replaced.
    pub fn claim(&self) -> Claim {
        let outline =
            ClaimOutline::of(self.name.clone(), self.session.clone(), self.run, self.epoch);
        Claim {
            phase: self.phase.clone(),
            terms: TakeoverTerms::available(Duration::ZERO),
            checkpointed: self.checkpointed,
            note: self.body.as_ref().map(|body| body.note.clone()).unwrap_or_default(),
            output_expired: self.is_expired(),
            ..outline.into()
        }
    }

    /// The run's spec. Its args may be missing unless the run has failed, because only a failed run can start again.
    pub fn spec(&self) -> Spec {
        let Body { args, nodes, context, .. } = self.body.clone().unwrap_or_default();
        Spec {
            name: self.name.clone(),
            run: self.run,
            kind: self.kind.clone(),
            args,
            nodes,
            context,
        }
    }

    /// Whether this run was never in gossip, and the store created `run` after it. The node of `run` may have
    /// lacked this tombstone, so its run number and epoch need not be higher.
    pub(crate) fn was_quiet_before(&self, run: RunId) -> bool {
        self.was_quiet && self.run.uuid < run.uuid
    }

    /// Whether `run` is later than this run, even if its number is lower: it began after this run had expired, or this
    /// run was never in gossip. A number is lower if its node lacked the tombstone, as after a rollback.
    fn predates(&self, run: RunId) -> bool {
        if self.was_quiet_before(run) {
            return true;
        }
        let times = run.started_unix_ms().zip(self.run.started_unix_ms());
        let later_by = times.and_then(|(later, own)| later.checked_sub(own));
        self.is_expired()
            && run.uuid != self.run.uuid
            && later_by.is_some_and(|ms| Duration::from_millis(ms) >= self.retention)
    }

    /// Whether `run` is this tombstone's run, or an earlier run of the name.
    pub fn includes_run(&self, run: RunId) -> bool {
        run <= self.run && !self.predates(run)
    }

    /// Whether a claim is obsolete: it is of the retired run or an earlier one, and adds nothing to this tombstone.
    pub fn covers_claim(&self, claim: &Claim) -> bool {
        if self.predates(claim.run) {
            return false;
        }
        if claim.phase == Phase::Superseded {
            return claim.run.number <= self.run.number;
        }
        if self.in_store || self.phase == Phase::Failed && !claim.phase.is_terminal() {
            let is_earlier = !self.in_store && claim.run < self.run;
            return is_earlier || claim.run <= self.run && claim.epoch <= self.epoch;
        }
        let end = self.claim();
        match claim.phase.is_terminal() && claim.run == self.run {
            // Several sessions can publish the same end, so their claims need no comparison.
            true if claim.phase == self.phase => {
                self.phase != Phase::Failed || claim.epoch <= self.epoch
            }
            true => end.outranks(claim),
            false => end.ends_run_of(claim),
        }
    }

    /// Whether this tombstone replaces another one of its name. All nodes decide this alike.
    pub(super) fn replaces(&self, old: &Self) -> bool {
        let key = |it: &Self| (it.run, it.phase.clone(), it.epoch);
        if (self.was_quiet || old.was_quiet) && self.run.uuid != old.run.uuid {
            return self.run.uuid > old.run.uuid;
        }
        if old.predates(self.run) || self.predates(old.run) {
            return old.predates(self.run);
        }
        if key(self) != key(old) {
            // For runs in a store, compare epochs: run numbers start again on a node that has no tombstone.
            return if self.in_store {
                self.epoch >= old.epoch
            } else {
                self.claim().outranks(&old.claim())
            };
        }
        let has_output = |it: &Self| it.body.as_ref().map(|body| body.output.is_some());
        (has_output(old), has_output(self)) == (Some(false), Some(true))
    }
}
