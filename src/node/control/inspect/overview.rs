//! The control thread's part of the first screen: the nodes, and the counts of this node's tasks.

use std::collections::BTreeMap;

use crate::inspect::{NodeInfo, Rest, Verdict, summary};
use crate::node::control::Control;
use crate::node::shared::control_loop::NodeRoster;
use crate::node::shared::records::is_listed_by_store;
use crate::node::wire::question::OwnCount;
use crate::registry::TaskState;
use crate::rules::ids::{Kind, SessionId};
use crate::rules::interface::Gone;
use crate::rules::record::{NodeRecord, NodeState};

impl Control {
    pub(crate) fn roll(&self) -> NodeRoster {
        let info = |session: &SessionId, state, gone: Option<Gone>, record: Option<&NodeRecord>| {
            NodeInfo {
                node: session.node.clone(),
                revision: record.map(|record| record.revision.clone()),
                state,
                gone,
                labels: record.map(|record| record.labels.clone()).unwrap_or_default(),
                zone: record.and_then(|record| record.location.zone.clone()).map(String::from),
                host: record.and_then(|record| record.location.host.clone()).map(String::from),
                tasks: 0,
                max_running: record.map(|record| record.max_running),
                stop: Verdict::Unknown,
                stop_text: String::new(),
                report: None,
                unanswered: None,
            }
        };
        let (own, state) = (&self.machine.config().record, self.machine.state());
        let mut nodes = vec![(self.me.clone(), info(&self.me, state, None, Some(own)))];
        let (mut records, mut full) = (vec![own], state != NodeState::Up || self.machine.is_full());
        for shown in self.peers.shown(self.machine.members()) {
            // An earlier process of this very node has been replaced.
            if shown.gone.is_some() && shown.session.node == self.me.node {
                continue;
            }
            let peer = self.machine.members().get(&shown.session);
            let record = peer.and_then(|peer| peer.record.as_ref());
            if shown.gone.is_none() {
                records.extend(record);
                // A node whose runtime is blocked says that it is full, too.
                let at_limit = shown.full
                    && record.is_some_and(|record| shown.running >= record.max_running)
                    && peer.is_some_and(|peer| peer.blocking.is_empty());
                full &= shown.state != NodeState::Up || at_limit;
            }
            nodes.push((
                shown.session.clone(),
                info(&shown.session, shown.state, shown.gone, record),
            ));
        }
        nodes.sort_by(|(a, _), (b, _)| (&a.node, a).cmp(&(&b.node, b)));
        // A node that has died again and again is shown once.
        nodes.dedup_by(|later, earlier| later.1.gone.is_some() && later.0.node == earlier.0.node);
        let (missed, twice) =
            (self.inspection.symptoms.missed().to_vec(), self.machine.may_run_alone());
        let deploy = summary::deploy(&records).into_iter().chain(self.import_progress());
        NodeRoster { nodes, deploy: deploy.reduce(|a, b| format!("{a}; {b}")), full, missed, twice }
    }

    /// Counts the tasks that this node holds, and that no store counts. Each registered kind occurs.
    pub(crate) fn count_own(&self) -> Vec<OwnCount> {
        let config = self.machine.config();
        let registered =
            config.record.kinds.keys().map(|kind| ((kind, TaskState::Running, Rest::Awake), 0));
        let mut counts: BTreeMap<_, u32> = registered.collect();
        for own in self.machine.own_tasks() {
            let Some(entry) = self.shared_state.registry.get(&own.claim().name) else { continue };
            let is_counted =
                entry.retired.is_some() || (config.uses_store() && is_listed_by_store(&entry));
            if entry.session == self.me && !entry.expired && !is_counted {
                let rest = self.runner.read_account(&entry.name, Rest::of).unwrap_or_default();
                *counts.entry((own.kind(), entry.state, rest)).or_default() += 1;
            }
        }
        let count = |((kind, state, rest), tasks): ((&Kind, _, _), _)| OwnCount {
            kind: kind.clone(),
            state,
            rest,
            tasks,
        };
        counts.into_iter().map(count).collect()
    }
}
