//! Drops the claims of ended runs that a broken link has left behind (Rule 32).
//!
//! A claim can arrive over a link ahead of gossip. If the link then breaks and the run ends, this
//! node gets no tombstone, and gossip retracts no claim that it has never shown. The node would take
//! the run over when its owner leaves, and repeat it if the store has deleted its row by then.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::feeder::Feeder;
use crate::node::control::Control;
use crate::registry::{Entry, TaskState};
use crate::rules::ids::SessionId;
use crate::rules::io::Event;

/// The time between two reads of a row. Meanwhile a run that has just started gets its row, and the
/// news of one that has just ended arrives. Also the wait after a read has failed.
const BETWEEN_READS: Duration = Duration::from_secs(2);

impl Feeder {
    /// Compares the claims of these sessions with their rows.
    pub(super) async fn review_claims(self, sessions: BTreeSet<SessionId>) -> Option<()> {
        let mut entries = Vec::new();
        self.board.registry.scan(|entry| {
            if entry.in_store && is_on_node(entry.state) && sessions.contains(&entry.session) {
                entries.push(entry.clone());
            }
        });
        let suspects = self.without_live_rows(entries).await;
        sleep(BETWEEN_READS).await;
        for entry in self.without_live_rows(suspects).await {
            self.forget_claim(entry).await?;
        }
        Some(())
    }

    /// Keeps the entries whose rows have ended, are deleted, or have a later run.
    async fn without_live_rows(&self, entries: Vec<Entry>) -> Vec<Entry> {
        let reads = entries.into_iter().map(async |entry| {
            let row = loop {
                match self.client.describe(&entry.name).await {
                    Ok(row) => break row,
                    Err(_) => sleep(BETWEEN_READS).await,
                }
            };
            let run = entry.run.uuid;
            row.is_none_or(|it| it.run > run || (it.run == run && it.status.is_ended()))
                .then_some(entry)
        });
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Drops another node's claim of a run that has slept or ended in the store, unless the claim
    /// has changed since `entry` was read.
    pub(super) async fn forget_claim(&self, entry: Entry) -> Option<()> {
        self.read(move |control| {
            if control.board.registry.get(&entry.name).as_ref() == Some(&entry) {
                let changes = vec![(entry.name, None)];
                control.feed(Event::Claims { of: entry.session, changes });
            }
        })
        .await
    }
}

impl Control {
    /// Notes that a peer's link is back after a break, so that the feeder reviews its claims.
    pub(crate) fn doubt_claims_of(&mut self, session: &SessionId) {
        if let Some(stored) = self.external.as_mut().filter(|it| it.client.has_ledger()) {
            stored.relinked.insert(session.clone());
        }
    }

    /// Returns the sessions whose claims await a review, and forgets them.
    pub(super) fn take_relinked(&mut self) -> BTreeSet<SessionId> {
        self.external.as_mut().map(|it| std::mem::take(&mut it.relinked)).unwrap_or_default()
    }
}

pub(super) const fn is_on_node(state: TaskState) -> bool {
    matches!(state, TaskState::Starting | TaskState::Running)
}
