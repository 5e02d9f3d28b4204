//! Describes tasks that no node has: they wait in the store or the queue, or have ended.

use std::collections::BTreeMap;

use crate::inspect::scope::children_prefix;
use crate::inspect::serving::dead_letters;
use crate::inspect::undoing::undoing;
use crate::inspect::why::{self, child_in, failed};
use crate::inspect::words::{ms, span};
use crate::inspect::{Activity, Rest, TaskInfo, Unanswered, Why};
use crate::node::control::Control;
use crate::node::shared::records::task_state;
use crate::node::shared::unlinked::Unlinked;
use crate::node::shared::work::trace_in;
use crate::registry::TaskState;
use crate::rules::family;
use crate::rules::ids::{Kind, NodeId, RunId};
use crate::rules::mode::Mode;
use crate::rules::record::NodeState;
use crate::store::client::node_of;
use crate::store::{Report, State, Status, Summary};

impl Control {
    pub(crate) fn describe_summaries(
        &self,
        runs: Vec<Summary>,
        unlinked: &[Unlinked],
    ) -> Vec<TaskInfo> {
        let mut admissions = BTreeMap::new();
        let describe = |mut summary: Summary| {
            let report = summary.report.take();
            let kind = &summary.kind;
            let admission =
                admissions.entry(kind.clone()).or_insert_with(|| self.admission(kind, unlinked));
            let assignee = Unlinked::find(unlinked, summary.session.as_deref());
            let assignee = assignee.filter(|_| summary.status.state().is_none());
            let is_cancelled = summary.status == Status::Cancelling;
            let info = self.describe_summary(summary, admission);
            let info = match assignee {
                Some(assignee) => on_unlinked_node(info, assignee, is_cancelled),
                None => info,
            };
            // The lack of a node comes first.
            match report.filter(|_| !info.why.needs_you) {
                Some(report) => as_reported(info, *report),
                None => info,
            }
        };
        runs.into_iter().map(describe).collect()
    }

    fn describe_summary(&self, summary: Summary, admission: &Why) -> TaskInfo {
        let Summary {
            name,
            run,
            kind,
            status,
            note,
            signals,
            key,
            nodes,
            ended_ms,
            has_children,
            session,
            dismissed,
            is_undoing,
            ..
        } = summary;
        let entry = self.shared_state.registry.get(&name).filter(|entry| entry.run.uuid == run);
        let run = entry.as_ref().map_or(RunId { number: 0, uuid: run }, |entry| entry.run);
        let left = |at: u64| at.saturating_sub(self.clock.wall_ms());
        let archived = self.body_of(&name, run).and_then(|body| body.context).unwrap_or_default();
        let (key, trace) = (key.or(archived.key), trace_in(&nodes).or(archived.trace));
        let controls = self.shared_state.controls.get();
        let pause = controls
            .pause_of(&kind, key.as_ref())
            .filter(|_| !is_undoing)
            .map(|(target, _)| why::all_paused(&target));
        let rate =
            key.as_ref().and_then(|key| controls.rates.get_key_value(key)).map(|(key, rate)| {
                Why::calm(
                    "waits_for_rate",
                    format!("waits for its turn; tasks with the key {key} start at {rate}"),
                )
            });
        let rate = rate.or_else(|| {
            let group = (kind.clone(), key.clone()?);
            let text = format!("waits behind tasks with the key {} that wait for a rate", group.1);
            self.shared_state
                .throttled
                .is_deferred(&group)
                .then(|| Why::calm("waits_for_rate", text))
        });
        let why = match &status {
            _ if status.state() == Some(State::Waiting) && admission.needs_you => admission.clone(),
            Status::Ready => pause.or(rate).unwrap_or_else(|| admission.clone()),
            Status::Scheduled(at) => Why::calm(
                "waits_for_time",
                format!("waits for its start time, which is in {}", span(left(*at))),
            ),
            Status::Blocked(limit) => pause.unwrap_or_else(|| {
                Why::calm(
                    "waits_for_limit",
                    format!("waits for one of the {} slots of {}", limit.max, limit.key),
                )
            }),
            Status::Sleeping(at) if !signals.is_empty() => {
                why::waits_for_signal(&signals, Some(left(*at)))
            }
            Status::Sleeping(at) if note.is_empty() && why::finite(left(*at)).is_none() => {
                Why::calm(
                    "sleeping",
                    "sleeps in the store; if it reads messages, its next call wakes it",
                )
            }
            Status::Sleeping(at) if note.is_empty() => Why::calm(
                "sleeping",
                format!("sleeps in the store; its next step begins in {}", span(left(*at))),
            ),
            Status::Sleeping(at) => dead_letters(&name, &note).unwrap_or_else(|| {
                Why::urgent(
                    "failing",
                    format!("is failing, and tries again in {}; {note}", span(left(*at))),
                    "fix the cause; the task then continues automatically",
                )
            }),
            Status::Active | Status::Cancelling if self.store_driver.is_none() => {
                Why::calm("starting", "is about to start")
            }
            Status::Cancelling => Why::calm(
                "cancelling",
                "is cancelled, and ends once its node has stopped it, or is declared dead",
            ),
            Status::Active => Why::calm(
                "in_store",
                format!(
                    "is assigned to {} in the store, and gossip has not reported it yet; if that \
                     node is gone, the task resumes once the node is declared dead",
                    session.as_deref().and_then(node_of).as_ref().map_or("a node", NodeId::as_str)
                ),
            ),
            Status::Paused => Why::calm("paused", "is paused, and keeps its state")
                .advise("resume the task")
                .with_command("resume", name.as_str()),
            Status::Quarantined => Why::urgent(
                "quarantined",
                format!("is quarantined: {note}"),
                "fix the cause, then resume the task",
            )
            .with_command("resume", name.as_str()),
            Status::Finished => Why::calm("finished", "has finished"),
            Status::Cancelled => Why::calm("cancelled", "was cancelled"),
            Status::Failed
                if dismissed
                    || entry
                        .as_ref()
                        .is_some_and(|it| self.shared_state.registry.is_dismissed(it)) =>
            {
                why::dismissed(&name, &note)
            }
            Status::Failed => {
                let child =
                    child_in(&note).and_then(|child| self.shared_state.registry.get(&child));
                failed(&name, &note, false, child.as_ref())
            }
        };
        let why = if is_undoing { undoing(&name, why) } else { why };
        let activity = match status {
            Status::Sleeping(at) => Some(why::finite(left(at))),
            Status::Failed => Some(None),
            _ => None,
        };
        let last_error = Some(note).filter(|note| !note.is_empty());
        TaskInfo {
            timeline: None,
            rest: match status {
                Status::Scheduled(_) | Status::Sleeping(_) => Rest::Sleeping,
                _ => Rest::Awake,
            },
            ended_unix_ms: ended_ms
                .or_else(|| self.shared_state.registry.ended_ms(entry.as_ref()?))
                .filter(|_| status.is_ended()),
            key,
            traceparent: trace.map(|it| it.traceparent().to_owned()),
            unread_signals: 0,
            children_prefix: children_prefix(&name, run).filter(|_| has_children),
            parent: family::parent_of(&name).map(|(parent, _)| parent.name),
            name,
            kind: Some(kind),
            state: status.state().map_or(TaskState::Waiting, task_state),
            node: session
                .as_deref()
                .and_then(node_of)
                .or(entry.map(|it| it.node))
                .unwrap_or_else(no_node),
            run,
            started_unix_ms: run.started_unix_ms(),
            why,
            activity: activity.map(|next_try_ms| Activity {
                next_try_ms,
                last_error,
                waits_for: (!signals.is_empty()).then(|| why::signals(&signals)),
                ..Activity::default()
            }),
            unanswered: None,
        }
    }

    /// Why a task of this kind that may start has not started, from the facts that this node has.
    pub(crate) fn admission(&self, kind: &Kind, unlinked: &[Unlinked]) -> Why {
        let config = self.machine.config();
        let mut peers = self.peers.shown(self.machine.members());
        let is_unread = peers.iter().any(|peer| peer.gone.is_none() && peer.revision.is_none());
        peers.retain(|peer| peer.gone.is_none() && peer.kinds.contains(kind));
        let (me, mode) = (&self.me.node, config.mode_of(kind));
        let is_own = config.record.kinds.contains_key(kind);
        let turn = Why::calm("waits_for_turn", "is ready to start, and waits for its turn");
        let has_slots: Vec<bool> = unlinked.iter().filter_map(|it| it.has_slot_for(kind)).collect();
        if is_unread || self.machine.state() == NodeState::Joining || has_slots.contains(&true) {
            return turn;
        }
        if !is_own && peers.is_empty() && has_slots.is_empty() {
            // The store does not know why a node asks for no task of a kind.
            if unlinked.iter().any(Unlinked::is_live) {
                return Why::urgent(
                    "no_kind",
                    format!("waits, and no node accepts the kind {kind}"),
                    format!("start or uncordon a node that registers {kind}, or cancel the task"),
                );
            }
            return Why::urgent(
                "no_kind",
                format!("waits, and no node runs the kind {kind}"),
                format!("start a node that registers {kind}, or cancel the task"),
            );
        }
        if is_own
            && self.store_driver.is_some()
            && !config.import.is_before_switch()
            && mode != Mode::External
        {
            return Why::urgent(
                "other_mode",
                format!("waits in the store, but {me} runs the kind {kind} in the mode {mode}"),
                "run the kind in the mode external, or cancel the task",
            );
        }
        let own = is_own.then(|| (self.machine.state(), self.machine.is_full()));
        let full = has_slots.iter().map(|_| (NodeState::Up, true));
        let nodes: Vec<_> =
            peers.iter().map(|peer| (peer.state, peer.full)).chain(own).chain(full).collect();
        let mut up = nodes.iter().filter(|(state, _)| *state == NodeState::Up).peekable();
        if up.peek().is_none() {
            let is_cordoned = nodes.iter().any(|(state, _)| *state == NodeState::Cordoned);
            let text = format!("waits, and no node that runs the kind {kind} accepts tasks");
            let advice = if is_cordoned { "uncordon a node" } else { "start another node" };
            let is_coming = nodes.iter().any(|(state, _)| *state == NodeState::Joining);
            return Why::calm("none_up", text).advise(advice).urgent_if(!is_coming);
        }
        if up.all(|(_, is_full)| *is_full) {
            return Why::calm(
                "waits_for_room",
                format!("waits for a node with capacity for {kind}"),
            )
            .advise("raise `max_running`, or start another node, if tasks do not end soon");
        }
        if self.machine.saturated_kinds().contains(kind) {
            let text = format!("waits behind tasks of the kind {kind} that wait for a rate");
            return Why::calm("waits_for_rate", text).advise(
                "raise the rate, or enqueue such tasks with a key, so that others can pass them",
            );
        }
        let (free, kinds) = self.machine.free_slots_in(mode);
        if free > 0 && kinds.contains(&(kind.clone(), 0)) {
            let text =
                format!("waits for a slot; {me} runs as many tasks of the kind {kind} as it may");
            return Why::calm("waits_for_room", text)
                .advise("raise the kind's `Task::max_running`, or start another node, if its tasks do not end soon");
        }
        if self.machine.name_count() >= config.max_names {
            let text = format!("waits, because {me} knows {} tasks, its limit", config.max_names);
            return Why::urgent("too_many_names", text, "raise `max_names` on every node");
        }
        turn
    }
}

/// [`TaskInfo::node`] of a task that no known node has had.
#[expect(clippy::expect_used, reason = "the id is a constant")]
fn no_node() -> NodeId {
    NodeId::new("-").expect("a valid id")
}

/// Completes the description of a task whose node cannot be asked.
fn on_unlinked_node(info: TaskInfo, assignee: &Unlinked, is_cancelled: bool) -> TaskInfo {
    let (node, no_link) = (&assignee.node, Unanswered::NoLink.text());
    let (state, why) = if assignee.is_live() {
        let why = Why::calm("in_store", format!("runs on {node}, which {no_link}"));
        (TaskState::Running, why.advise(format!("ask {node} what the task is doing")))
    } else {
        let silence = span(ms(assignee.session.silent_for));
        let text = format!(
            "is assigned to {node}, which {no_link} and has not polled the store for {silence}; \
             if that node stays silent, another node resumes the task"
        );
        (TaskState::Waiting, Why::calm("in_store", text))
    };
    let why = if is_cancelled { info.why } else { why };
    // Tools add the node to the sentence of a run that has a number.
    let run = RunId { number: 0, ..info.run };
    TaskInfo { state, why, run, unanswered: Some(Unanswered::NoLink), ..info }
}

fn as_reported(info: TaskInfo, report: Report) -> TaskInfo {
    let Report { parked, reason, needs_you, text, advice, command } = report;
    let state = if parked.is_some() { TaskState::Parked } else { info.state };
    TaskInfo { state, why: Why { reason, text, advice, command, needs_you }, ..info }
}
