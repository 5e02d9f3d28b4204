//! Gives watchers the ends of the quiet runs whose tombstones were lost with their node (Rule 30).

use std::sync::Arc;

use tokio::time::sleep;

use crate::clock::ms;
use crate::node::control::Control;
use crate::node::shared::shared_state::SharedState;
use crate::rules::ids::SessionId;
use crate::rules::rows::BEAT_INTERVAL;
use crate::store::client::{Client, session_text};
use crate::store::timings::LOST_END_MARGIN;
use crate::store::{Filter, Order, State};

const PAGE: usize = 1000;
/// The most reads for one node, including those that fail.
const MAX_READS: usize = 30;

impl Control {
    /// Looks for the last ends of a peer that is gone without a goodbye, if this node has watchers.
    pub(crate) fn find_lost_ends(&mut self, session: &SessionId) {
        let Some(driver) = &mut self.store_driver else {
            return;
        };
        let Some(peer) = self.machine.members().get(session) else { return };
        if !(peer.has_record() && self.shared_state.registry.has_watchers()) {
            return;
        }
        let silent_for = self.clock.boot().since(peer.heartbeat_at);
        let last_seen_ms = self.clock.wall_ms().saturating_sub(ms(silent_for));
        let filter = Filter {
            states: vec![State::Finished],
            since_ms: Some(last_seen_ms.saturating_sub(ms(LOST_END_MARGIN))),
            until_ms: Some(last_seen_ms.saturating_add(ms(LOST_END_MARGIN))),
            order: Order::Time,
            limit: PAGE,
            ignores_total: true,
            ..Filter::default()
        };
        while driver.lost_ends.try_join_next().is_some() {}
        let (client, shared_state) = (driver.client.clone(), self.shared_state.clone());
        driver.lost_ends.spawn(report_unknown(client, shared_state, session.clone(), filter));
    }
}

async fn report_unknown(
    client: Arc<Client>,
    shared_state: Arc<SharedState>,
    session: SessionId,
    mut filter: Filter,
) {
    let owner = Some(session_text(&session));
    // The node's last write may still commit, and the takeovers need the store first.
    sleep(BEAT_INTERVAL).await;
    for _ in 0..MAX_READS {
        let Ok(page) = client.list(&filter).await else {
            sleep(BEAT_INTERVAL).await;
            continue;
        };
        for row in page.runs.iter().filter(|row| row.session == owner) {
            if shared_state.registry.get(&row.name).is_none_or(|known| known.run.uuid < row.run) {
                shared_state.registry.finished_unseen(&row.name, &session.node);
            }
        }
        if page.runs.len() < PAGE {
            return;
        }
        filter.offset += PAGE;
    }
}
