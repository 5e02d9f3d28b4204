//! Finds the peers' quiet runs, for the calls that must not miss them (Rule 30).

use std::time::Duration;

use tokio::time::timeout;

use super::StoreBackend;
use crate::node::wire::question::Question;
use crate::rules::ids::SessionId;
use crate::rules::interface::Gone;
use crate::rules::rows::BEAT_INTERVAL;
use crate::store::client::session_of;
use crate::store::{Filter, Order, Session, Summary};

/// A stalled peer delays a call by this much. Its runs arrive when it has caught up.
const REVEAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The most rows that are searched for the quiet runs of stopped peers, newest first.
const MAX_SEARCHED_ROWS: usize = 10_000;

impl StoreBackend {
    /// Asks all peers for their quiet runs, or for `only` this one if its row has a node and gossip does not.
    pub(super) async fn ask_for_quiet_runs(&self, only: Option<&Summary>) {
        let node = &self.0.node;
        let is_missing = |row: &&Summary| {
            row.status.state().is_none() && self.0.active_run(&row.name) != Some(row.run)
        };
        let owner = only.filter(is_missing).and_then(|row| session_of(row.session.as_deref()?));
        if only.is_some() && owner.is_none() {
            return;
        }
        let is_asked =
            |it: &SessionId| *it != node.session && owner.as_ref().is_none_or(|owner| owner == it);
        let fetch = async {
            let peers = node.read(|it| it.reachable()).await.ok()?;
            let question = Question::Reveal(only.map(|row| row.name.clone()));
            let questions = peers.into_iter().filter(is_asked).map(|to| (to, question.clone()));
            node.inquire_all(Vec::from_iter(questions)).await.ok()?;
            // Lookups show the runs from the control loop's next turn on.
            node.read(|_| ()).await.ok()
        };
        let _ = timeout(REVEAL_TIMEOUT, fetch).await;
    }

    /// Reads the quiet runs of the peers that have died or missed a heartbeat. Only their rows show
    /// them, until the store evicts those peers.
    pub(super) async fn read_lost_quiet_runs(&self, filter: &Filter) -> Option<Vec<Summary>> {
        let client = &self.0.client;
        if client.trouble().is_some() {
            return None;
        }
        let mut sessions = client.sessions().await.ok()?;
        let stopped = self.0.node.read(move |control| {
            sessions.retain(|Session { name, silent_for, .. }| {
                let peer = session_of(name).and_then(|it| control.machine().members().get(&it));
                peer.is_some_and(|peer| {
                    matches!(peer.gone, Some((Gone::Dead, _))) || *silent_for >= BEAT_INTERVAL * 2
                })
            });
            Vec::from_iter(sessions.into_iter().map(|it| it.name))
        });
        let stopped = stopped.await.ok().filter(|it| !it.is_empty())?;
        let (order, limit) = (Order::Created, MAX_SEARCHED_ROWS);
        let newest = Filter { order, descending: true, limit, ..filter.clone() };
        let mut runs = client.list_active(&stopped, &newest).await.ok()?.runs;
        runs.retain(|row| self.0.active_run(&row.name) != Some(row.run));
        Some(runs)
    }
}
