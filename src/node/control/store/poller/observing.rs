//! Gathers the facts about this node and its peers that the reconciler asks for.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::time::sleep;

use super::Poller;
use crate::node::control::Control;
use crate::rules::ids::Kind;
use crate::rules::interface::Gone;
use crate::rules::machine::OwnTask;
use crate::rules::mode::Mode;
use crate::rules::record::CheckState;
use crate::rules::rows::{
    BEAT_INTERVAL, Capacity, ClusterSurvey, KindCapacity, Liveness, PollShare,
};
use crate::store::Session;
use crate::store::client::{Client, session_text};
use crate::store::timings::LIVENESS_TIMEOUT;

/// The kinds that workers without a link run, and whether one of them has a free slot.
pub(super) type SharedKinds = BTreeMap<Kind, bool>;

impl Control {
    pub(super) fn capacity_for_rows(&mut self, client: &Client, shared: &SharedKinds) -> Capacity {
        self.count_idle();
        if let Some(driver) = &mut self.store_driver {
            let mut actors = self.machine.config().actor_kinds.iter();
            driver.outsiders.shared_actors = actors.find(|kind| shared.contains_key(kind)).cloned();
        }
        let machine = &self.machine;
        let (slots, mut kinds) = machine.free_slots_in(Mode::External);
        // An unchecked worker polls for no kind, so one that does may have passed its check (Rule 45).
        let is_checked = machine.check() == CheckState::Passed;
        kinds.retain(|(kind, _)| {
            machine.may_fetch(kind) && (is_checked || !shared.contains_key(kind))
        });
        let kinds = kinds.into_iter().map(|(kind, slots)| KindCapacity {
            slots,
            waiting_for_slot: self.runner.queued(&kind),
            share: match self.shedding.delays_starts() {
                true => PollShare::None,
                false => machine.share_of_poll(&kind),
            },
            short_ends: client.short_ends(&kind),
            is_shared: shared.get(&kind) == Some(&true),
            kind,
        });
        Capacity {
            slots: slots.min(machine.config().max_names.saturating_sub(machine.name_count())),
            load: machine.load(),
            quiet_runs: machine.quiet_run_count(),
            kinds: kinds.collect(),
            takes_sleepers: machine.accepts_waking_tasks(),
            is_store_up: client.trouble().is_none(),
        }
    }

    pub(super) fn busy_slots(&self) -> u32 {
        let (free, _) = self.machine.free_slots_in(Mode::External);
        self.machine.config().record.max_running.saturating_sub(free as u32)
    }

    /// Leaves out the facts about writes and reviews, which the poller has.
    pub(super) fn survey(&mut self) -> ClusterSurvey {
        self.runner.note_sole_claims(|name| {
            self.machine.own_task(name).is_some_and(OwnTask::is_sole_claimant)
        });
        let peers = self.machine.members().iter().map(|(session, peer)| {
            let reachable = match peer.gone {
                None if peer.is_announced => Liveness::Reachable,
                None | Some((Gone::Silent, _)) => Liveness::Silent,
                Some(_) => Liveness::Ended,
            };
            (session_text(session), reachable)
        });
        ClusterSurvey {
            sessions: peers.chain([(session_text(&self.me), Liveness::Reachable)]).collect(),
            relinked: self.take_relinked(),
            silence_floor: self.silence_floor,
            trusts_refusals: self.machine.config().trusts_refusals,
            has_tasks: self.runner.has_holds(),
            is_draining: self.shutdown.draining.is_some(),
            has_lost_task: self.take_stopped_losers(),
            has_settled_disk: self.machine.has_resolved_found_runs(),
            ..ClusterSurvey::default()
        }
    }
}

impl Poller {
    /// Publishes the kinds of the workers without a link, for ever.
    pub(super) async fn find_shared_kinds(&self, shared: watch::Sender<SharedKinds>) {
        let health_rx = self.client.watch_health();
        loop {
            sleep(BEAT_INTERVAL).await;
            let sessions = match self.client.may_have_unlinked() {
                true => self.client.sessions().await.unwrap_or_default(),
                false => Vec::new(),
            };
            let is_unlinked = |it: &Session| {
                it.silent_for < LIVENESS_TIMEOUT && !health_rx.borrow().present.contains(&it.name)
            };
            let mut kinds = SharedKinds::new();
            for (kind, has_slot) in sessions.into_iter().filter(is_unlinked).flat_map(|it| it.kinds)
            {
                *kinds.entry(kind).or_default() |= has_slot;
            }
            shared.send_replace(kinds);
        }
    }
}
