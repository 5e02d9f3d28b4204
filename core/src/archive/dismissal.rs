//! The record that an operator has dismissed a failure, in a cluster without a store.
//!
//! A dismissal is a tombstone without a body, under a name derived from the failure. So it reaches every node and disk
//! as any tombstone does. A failure after a retry has a higher epoch, and so another name.
//!
//! Other releases read this too: never change how the name is derived.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use super::{Archive, Tombstone};
use crate::claim::Phase;
use crate::family;
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::lease::Epoch;
use crate::record::NodeRecord;

const KIND: &str = "handover.dismissed";

/// One failure of a run.
#[derive(Clone, Copy, Debug)]
pub struct Failure<'a> {
    pub name: &'a Name,
    pub run: RunId,
    pub epoch: Epoch,
}

impl Failure<'_> {
    /// The name of the tombstone that dismisses the failure. A child's failure is kept while its
    /// parent lives, so its dismissal is named as a child of the same parent, where that fits.
    fn dismissal_name(self) -> Option<Name> {
        let (run, epoch) = (self.run.uuid, self.epoch.0.to_be_bytes());
        let hash = xxh3_128(&[self.name.as_str().as_bytes(), run.as_bytes(), &epoch].concat());
        let own = format!("{KIND}/{hash:032x}");
        let sibling = family::parent_of(self.name)
            .and_then(|(it, _)| Name::new(format!("{}+{:08x}/{own}", it.name, it.run_tag)).ok());
        sibling.or_else(|| Name::new(own).ok())
    }

    /// The tombstone that records this failure as dismissed for the time `retention`.
    pub(crate) fn dismissal(self, by: SessionId, retention: Duration) -> Option<Tombstone> {
        let name = self.dismissal_name()?;
        Some(Tombstone {
            // One that lasts anyway would keep its pin for ever, and push other records out.
            pinned: family::parent_of(&name).is_some() && retention < NodeRecord::MAX_RETENTION,
            name,
            run: RunId { number: 1, ..self.run },
            kind: Kind::new(KIND).ok()?,
            phase: Phase::Cancelled,
            epoch: self.epoch,
            session: by,
            age: Duration::ZERO,
            retention,
            checkpointed: false,
            in_store: false,
            was_quiet: false,
            is_closed_actor: false,
            is_resolved: false,
            body: None,
        })
    }
}

impl Archive {
    pub(crate) fn dismissal_of(&self, failure: Failure<'_>) -> Option<Tombstone> {
        self.get(&failure.dismissal_name()?)
    }
}

pub(crate) fn is_dismissed_name(name: &Name) -> bool {
    name.as_str().rsplit_once('/').is_some_and(|(start, _)| start.ends_with(KIND))
}
