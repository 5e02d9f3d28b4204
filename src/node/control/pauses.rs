//! The control loop's part: exchanges the settings with peers, and without a store gives out the
//! turns of rates.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::Control;
use super::queries::Asker;
use crate::node::wire::Query;
use crate::node::wire::question::Question;
use crate::rules::controls::{ControlChange, Settings};
use crate::rules::ids::{Kind, Name, SessionId};
use crate::rules::rates::{PERMIT_TTL, Pacer, Permits, Rate};
use crate::rules::time::Time;

/// The interval at which one peer gets the settings again, in case a message was lost.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two reports that a kind's steps have become long or short.
const STEP_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// This file's part of the control loop's state.
#[derive(Default)]
pub(in crate::node) struct Exchange {
    settings: Settings,
    /// The last peer that got the settings again, and when.
    repaired: (Option<SessionId>, Time),
    /// Whether each kind's steps were long at its last report, and the time of that report.
    reported_steps: BTreeMap<Kind, (bool, Time)>,
    pacer: Pacer,
    /// Since when this node has given out the turns.
    paces_since: Option<Time>,
}

impl Exchange {
    pub(super) fn of_nodes(&self) -> crate::rules::controls::Controls {
        self.settings.controls()
    }

    /// Whether a node of this cluster has lacked a store that the cluster had used.
    pub(super) fn knows_of_store(&self) -> bool {
        self.settings.has_missed_store()
    }
}

impl Control {
    /// Returns the new settings, and the write to this node's disk.
    pub(super) fn change_controls(
        &mut self,
        change: &ControlChange,
    ) -> (Settings, Option<JoinHandle<()>>) {
        self.controls.settings.record_change(change, self.clock.wall_ms());
        (self.controls.settings.clone(), self.apply_settings())
    }

    /// Merges the settings of a peer, or those from this node's disk.
    pub(in crate::node) fn merge_settings(&mut self, settings: Settings) {
        if self.controls.settings.merge(settings) {
            self.apply_settings();
        }
    }

    /// Records that this node lacks its cluster's store, for its disk and for the nodes that follow it.
    pub(in crate::node) fn note_missing_store(&mut self) {
        if !self.has_left_store {
            tracing::error!(target: "handover::store", "this node has no store, but its cluster has used one: restore the `store` setting");
        }
        self.controls.settings.set_missed_store(self.clock.wall_ms());
        self.spread_settings();
    }

    /// Removes the pauses and rates that a store has now, so that no later import brings them back.
    pub(super) fn remove_controls_of_nodes(&mut self) {
        for change in self.controls.of_nodes().changes() {
            let removal = match change {
                ControlChange::Pause(target, _) => ControlChange::Resume(target),
                ControlChange::SetRate(key, _) => ControlChange::SetRate(key, None),
                other => other,
            };
            self.controls.settings.record_change(&removal, self.clock.wall_ms());
        }
        self.apply_settings();
    }

    pub(super) fn obey_settings(&self) {
        self.shared_state
            .controls
            .set_of_nodes(self.controls.of_nodes(), !self.machine.config().uses_store());
    }

    fn spread_settings(&mut self) {
        self.apply_settings();
        let peers: Vec<SessionId> = self.reachable_peers().cloned().collect();
        peers.iter().for_each(|peer| self.send_settings(peer));
    }

    fn apply_settings(&self) -> Option<JoinHandle<()>> {
        self.obey_settings();
        self.checkpoints.disk.save_settings(&self.controls.settings)
    }

    /// Call this when a peer's link or record arrives, so that the settings precede every task.
    pub(in crate::node) fn send_settings(&mut self, to: &SessionId) {
        if !self.controls.settings.is_empty() && self.reaches(to).is_ok() {
            let question = Question::Settings(self.controls.settings.clone());
            self.ask_of(
                to,
                Query::Inspect(Box::new(question)),
                Asker::Handle(oneshot::channel().0),
            );
        }
    }

    /// Call this once a second.
    pub(in crate::node) fn keep_controls(&mut self, now: Time) {
        self.paces_for(now);
        self.report_steps(now);
        if now.since(self.controls.repaired.1) >= REPAIR_INTERVAL {
            let last = self.controls.repaired.0.as_ref();
            let next = self.reachable_peers().find(|peer| Some(*peer) > last);
            let next = next.or_else(|| self.reachable_peers().next()).cloned();
            next.iter().for_each(|peer| self.send_settings(peer));
            self.controls.repaired = (next, now);
        }
    }

    /// The length of a kind's longer recent steps, here or else on another node.
    pub(in crate::node) fn usual_steps(&self) -> BTreeMap<&Kind, Duration> {
        let known = self.runner.meters().filter_map(|(kind, meter)| {
            Some((kind, meter.usual_step().or_else(|| self.controls.settings.long_steps(kind))?))
        });
        known.collect()
    }

    /// Reports the kinds whose steps have begun or ceased to outlast the drain budget. A node that
    /// joins in a deploy needs that fact before it has finished such a step itself.
    fn report_steps(&mut self, now: Time) {
        let Exchange { settings, reported_steps, .. } = &mut self.controls;
        let mut has_changed = false;
        for (kind, meter) in self.runner.meters() {
            let Some(usual) = meter.usual_step() else { continue };
            let is_long = usual > self.shutdown.drain_budget;
            let is_news = |(was_long, at): &(bool, Time)| {
                *was_long != is_long && (is_long || now.since(*at) >= STEP_REPORT_INTERVAL)
            };
            if reported_steps.get(kind).is_none_or(is_news) {
                reported_steps.insert(kind.clone(), (is_long, now));
                if settings.long_steps(kind).is_some() != is_long {
                    settings.set_long_steps(kind, is_long.then_some(usual), self.clock.wall_ms());
                    has_changed = true;
                }
            }
        }
        if has_changed {
            self.spread_settings();
        }
    }

    /// The node that gives out the turns in a cluster without a store: the oldest reachable one.
    pub(super) fn pacing_node(&self) -> &SessionId {
        self.reachable_peers().next().map_or(&self.me, |oldest| oldest.min(&self.me))
    }

    fn paces_for(&mut self, now: Time) -> Option<Duration> {
        let since = self.controls.paces_since.unwrap_or(now);
        self.controls.paces_since = (*self.pacing_node() == self.me).then_some(since);
        self.controls.paces_since.map(|since| now.since(since))
    }

    pub(in crate::node) fn reserve(&mut self, key: &Name, rate: Rate, wanted: u32) -> Permits {
        let now = self.clock.boot();
        // Each node may still hold one batch of turns from this node's predecessor.
        let quiet = PERMIT_TTL * (self.reachable_peers().take(9).count() as u32 + 2);
        match self.paces_for(now) {
            Some(age) if age >= quiet => self.controls.pacer.reserve(key, rate, wanted, now),
            age => Permits::new(age.map_or(PERMIT_TTL / 2, |age| quiet - age), 0),
        }
    }
}
