//! The first screen's lines about an import, and about a store that a node lacks.

use std::time::Duration;

use crate::clock::ms;
use crate::inspect::Why;
use crate::inspect::words::{count, list, span};
use crate::node::control::Control;
use crate::rules::import::ImportStage;

/// An import needs an operator after this time without progress, and sooner while calls wait for
/// it.
const STALL_THRESHOLD: Duration = Duration::from_secs(600);
const URGENT_STALL_THRESHOLD: Duration = Duration::from_secs(30);
/// The first screen lists the names that were started without the store for this long.
const REPORT_TTL: Duration = Duration::from_secs(3600);

pub(super) const fn activity(stage: ImportStage) -> &'static str {
    match stage {
        ImportStage::Waiting => "the import into the store begins when every node has the store",
        ImportStage::Claiming => "importing into the store, 1 of 3: running tasks",
        ImportStage::Closing | ImportStage::Copying => {
            "importing into the store, 2 of 3: paused, failed and queued tasks, while calls wait"
        }
        ImportStage::Finishing => "importing into the store, 3 of 3: signals and ended tasks",
        _ => "the import into the store is complete",
    }
}

impl Control {
    /// The cluster's progress, if any node is importing.
    pub(crate) fn import_progress(&self) -> Option<String> {
        let peers = self.machine.members().iter().filter(|(_, peer)| peer.is_present());
        let peers = peers.map(|(_, peer)| (peer.load.import, peer.load.import_left as usize));
        let own =
            self.store_driver.as_ref().map(|it| (self.machine.config().import, it.import.left.0));
        let all = Vec::from_iter(peers.chain(own).filter(|(stage, _)| stage.is_importing()));
        let stage = all.iter().map(|(stage, _)| *stage).min()?;
        let left = all.iter().filter(|it| it.0 == stage).map(|it| it.1).max()?;
        let lacking = self.machine.peers_without_store();
        Some(match stage {
            ImportStage::Waiting if !lacking.is_empty() => {
                format!("{} (not yet: {})", activity(stage), list(&lacking))
            }
            ImportStage::Waiting | ImportStage::Closing => activity(stage).to_owned(),
            _ => format!("{} ({left} left on the slowest node)", activity(stage)),
        })
    }

    /// Notes if this node lacks a store that a peer uses. Call this once a second.
    pub(crate) fn look_for_store(&mut self) {
        if self.store_driver.is_some() || self.controls.knows_of_store() {
            return;
        }
        let is_used = self.machine.members().iter().any(|(session, peer)| match peer.load.import {
            // A peer that has not told its stage shows its store only in its claims.
            ImportStage::Unknown => !self.machine.store_claims_of(session).is_empty(),
            stage => stage >= ImportStage::Copying,
        });
        if is_used {
            self.note_missing_store();
        }
    }

    pub(crate) fn misses_store(&self) -> bool {
        self.store_driver.is_none() && self.controls.knows_of_store() && !self.has_left_store
    }

    pub(crate) fn import_troubles(&self) -> Vec<Option<Why>> {
        let Some(driver) = &self.store_driver else {
            return vec![self.misses_store().then(missing_store)];
        };
        let (stage, now) = (self.machine.config().import, self.clock.boot());
        let (left, since) = driver.import.left;
        let do_calls_wait = matches!(stage, ImportStage::Closing | ImportStage::Copying);
        let lacking = self.machine.peers_without_store();
        let awaited = match &driver.import.example {
            _ if stage == ImportStage::Waiting && !lacking.is_empty() => {
                Some((list(&lacking), "give every node the same `store`".to_owned()))
            }
            Some(name) => Some((
                format!("{}, such as {name}", count(left, "task", "tasks")),
                "ask `why` about that task: it must reach the end of a step, and have its state"
                    .to_owned(),
            )),
            None => None,
        };
        let threshold = if do_calls_wait { URGENT_STALL_THRESHOLD } else { STALL_THRESHOLD };
        let is_stalled = stage.is_importing()
            && driver.client.trouble().is_none()
            && now.since(since) >= threshold;
        let stalled = awaited.filter(|_| is_stalled).map(|(awaited, advice)| {
            let waited = span(ms(now.since(since)));
            let text = format!(
                "cannot finish its import into the store: it has waited {waited} for {awaited}"
            );
            Why::urgent("import_stalled", text, advice)
        });

        let state = driver.client.import.state();
        let names = |is_displaced: bool| {
            let names = state.started_without_store.iter().filter(|it| *it.1 == is_displaced);
            let names = Vec::from_iter(names.map(|(name, _)| name));
            (!names.is_empty() && now.since(driver.import.reported.1) < REPORT_TTL)
                .then(|| list(&names))
        };
        let advice = "check their effects for repeats; the nodes' logs have all names";
        let started = names(false).map(|names| {
            let text = format!("has imported tasks that were started without the store: {names}");
            Why::urgent("started_without_store", text, advice)
        });
        let displaced = names(true).map(|names| {
            let text = format!(
                "has dropped runs that were started without the store, because the store has other runs of their names: {names}"
            );
            Why::urgent("displaced_by_store", text, advice)
        });
        vec![stalled, displaced, started]
    }
}

fn missing_store() -> Why {
    Why::urgent(
        "store_missing",
        "has no store, but its cluster has used one: the sleeping, queued and ended tasks there are \
         out of this node's reach, their names can start again, and the store's pauses and rates \
         do not apply",
        "restore the node's `store` setting, and those tasks continue; to leave them behind, build \
         the node with `without_store`",
    )
}
