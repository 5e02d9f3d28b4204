//! Weighs the dry run of a drain.

use std::collections::BTreeMap;

use super::lack::lacking;
use super::words::{count, list, span};
use super::{DrainProgress, LongStep, Move, Obstacle, StopCheck, Taker, Verdict, Votes};
use crate::rules::ids::{Name, NodeId};
use crate::rules::machine::DrainForecast;

/// Everything that a node knows of its own stop.
pub(crate) struct Prospect {
    pub(crate) rehearsal: DrainForecast,
    /// Steps that a drain may have to wait for, the longest first.
    pub(crate) steps: Vec<LongStep>,
    /// The oldest step that may outlast the budget, for all that is known of its length.
    pub(crate) open_ended: Option<LongStep>,
    /// The protected steps whose limits exceed the budget, each with the rest of its time, the longest first.
    pub(crate) protected: Vec<(Name, u64)>,
    pub(crate) budget_ms: u64,
    pub(crate) drain: Option<DrainProgress>,
    /// Another node that was told yes, and for how long that still holds.
    pub(crate) promised: Option<(NodeId, u64)>,
}

impl Obstacle {
    pub(crate) fn new(reason: &str, verdict: Verdict, text: String, advice: &str) -> Self {
        Self { reason: reason.to_owned(), verdict, text, advice: advice.to_owned() }
    }

    /// Another node was told yes.
    pub(crate) fn promised(node: &NodeId, left_ms: u64) -> Self {
        let text = format!("{node} has reserved the next stop for another {}", span(left_ms));
        Self::new("promised", Verdict::Wait, text, "stop that node first, or wait")
    }
}

impl StopCheck {
    /// Nothing is known, and nothing speaks against it yet.
    pub(crate) fn blank(node: NodeId) -> Self {
        Self {
            node,
            verdict: Verdict::Yes,
            text: "yes".to_owned(),
            obstacles: Vec::new(),
            tasks: 0,
            takers: Vec::new(),
            moves: Vec::new(),
            only_here: Vec::new(),
            long_steps: Vec::new(),
            budget_ms: 0,
            votes: None,
            reserved_ms: None,
        }
    }

    /// Adds a reason against the stop.
    pub(crate) fn object(&mut self, obstacle: Obstacle) {
        if obstacle.verdict > self.verdict {
            let word = match obstacle.verdict {
                Verdict::No => "no",
                Verdict::Unknown => "unknown",
                _ => "wait",
            };
            (self.verdict, self.text) = (obstacle.verdict, format!("{word}: {}", obstacle.text));
        }
        let at = self.obstacles.partition_point(|known| known.verdict >= obstacle.verdict);
        self.obstacles.insert(at, obstacle);
    }
}

impl Prospect {
    pub(crate) fn weigh(mut self, node: NodeId) -> StopCheck {
        let mut check = StopCheck::blank(node);
        if let Some(drain) = self.drain {
            self.weigh_drain(drain, &mut check);
        }
        self.steps.retain(|step| step.step_ms > self.budget_ms);
        if self.drain.is_none_or(|drain| !drain.over) {
            self.obstacles().into_iter().flatten().for_each(|obstacle| check.object(obstacle));
        }
        let DrainForecast { mut moves, only_copies: mut only_here, voters, .. } = self.rehearsal;
        let mut takers = BTreeMap::<NodeId, usize>::new();
        for to in moves.iter().filter_map(|(_, to)| to.clone()) {
            *takers.entry(to).or_default() += 1;
        }
        moves.sort_unstable_by(|a, b| {
            (a.1.is_some(), a.0.as_str()).cmp(&(b.1.is_some(), b.0.as_str()))
        });
        only_here.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        only_here.truncate(StopCheck::MAX_LISTED);
        self.steps.truncate(StopCheck::MAX_LISTED);
        let tasks = moves.len();
        let moves = moves.into_iter().take(StopCheck::MAX_LISTED);
        StopCheck {
            tasks,
            takers: takers.into_iter().map(|(node, tasks)| Taker { node, tasks }).collect(),
            moves: moves.map(|(task, to)| Move { task, to }).collect(),
            only_here,
            long_steps: self.steps,
            budget_ms: self.budget_ms,
            votes: voters.map(|(staying, needed)| Votes { staying: staying.len(), needed }),
            ..check
        }
    }

    fn weigh_drain(&self, drain: DrainProgress, check: &mut StopCheck) {
        let left = self.rehearsal.moves.len();
        if drain.over && left == 0 {
            return;
        }
        let text = match self
            .protected
            .first()
            .map(|it| &it.0)
            .or(self.steps.first().map(|it| &it.task))
        {
            _ if drain.over => {
                format!("its drain has left {} behind", count(left, "task", "tasks"))
            }
            Some(task) => format!("the node is draining; {task} is in a step"),
            None => format!("the node is draining: {} of {} handed over", drain.done, drain.total),
        };
        let (verdict, advice) = match drain.over {
            true => (
                Verdict::No,
                "run `handover why` for each task; the tasks resume from their last checkpoints \
                 after the process exits",
            ),
            false => (Verdict::Wait, "wait for the end of the drain"),
        };
        check.object(Obstacle::new("draining", verdict, text, advice));
    }

    fn obstacles(&self) -> [Option<Obstacle>; 8] {
        let rehearsal = &self.rehearsal;
        // A node that joins may be the replacement.
        let (unless_joined, joins) = match rehearsal.joining.as_slice() {
            [] => (Verdict::No, String::new()),
            nodes => (Verdict::Wait, format!("; {} has yet to join", list(nodes))),
        };
        let (held, one, many) = match rehearsal.moves.len() {
            0 => (rehearsal.only_copies.len(), "result or checkpoint", "results or checkpoints"),
            tasks => (tasks, "task", "tasks"),
        };
        let last = (!rehearsal.has_remaining_peer && held > 0).then(|| {
            let fate = match rehearsal.has_disk {
                _ if rehearsal.is_all_in_store => {
                    "would wait in the store until another node starts"
                }
                true => "would wait on its disk until it starts again",
                false => "would be lost",
            };
            let text =
                format!("no other node would remain: {} {fate}{joins}", count(held, one, many));
            Obstacle::new("last_node", unless_joined, text, "start another node first")
        });
        let stranded = rehearsal.stranded.as_ref().filter(|_| rehearsal.has_remaining_peer);
        let stranded = stranded.map(|(task, lack, all)| {
            let (_, lacks, advice) = lacking(lack, "other ");
            let more = if *all > 1 { format!(" and {} more", all - 1) } else { String::new() };
            let text = format!("{task}{more} would stall: {lacks}{joins}");
            Obstacle::new("no_taker", unless_joined, text, &advice)
        });
        let voters = rehearsal.voters.as_ref().filter(|(staying, needed)| staying.len() < *needed);
        let voters = voters.map(|(staying, needed)| {
            let staying = count(staying.len(), "voter", "voters");
            let text = format!("{staying} would remain, and a majority is {needed}{joins}");
            Obstacle::new("voters", unless_joined, text, "bring the missing voters back first")
        });
        let long = self.steps.first().map(|LongStep { task, step_ms }| {
            let (takes, waits) = (span(*step_ms), span(self.budget_ms));
            format!("a step of {task} takes {takes} or more, and the drain budget is {waits}")
        });
        let open_ended = self.open_ended.as_ref().map(|LongStep { task, step_ms }| {
            let (age, waits) = (span(*step_ms), span(self.budget_ms));
            format!(
                "a step of {task} has run for {age}, and may outlast the drain budget of {waits}"
            )
        });
        let long = long.or(open_ended).map(|text| {
            let advice = "wait for the step to end, or accept that it is repeated; a drain waits only for \
                          steps with `uninterrupted_for`";
            Obstacle::new("long_step", Verdict::Wait, text, advice)
        });
        let protected = self.protected.first().map(|(task, left_ms)| {
            let more = match self.protected.len() - 1 {
                0 => String::new(),
                more => format!(" (and {})", count(more, "other task", "other tasks")),
            };
            let text =
                format!("{task}{more} is in a step that may take another {}", span(*left_ms));
            let advice = match self.drain {
                Some(_) => "wait for the step to end; the node then leaves",
                None => {
                    "wait for the step to end; or drain the node, which then stays until that end"
                }
            };
            Obstacle::new("protected_step", Verdict::Wait, text, advice)
        });
        // A drain that has begun waits for nobody's turn.
        let has_choice = self.drain.is_none();
        let draining = (has_choice && !rehearsal.draining.is_empty()).then(|| {
            let text = format!("{} is still draining", list(&rehearsal.draining));
            Obstacle::new("other_draining", Verdict::Wait, text, "wait for the end of that drain")
        });
        let outnumbered = (has_choice && !rehearsal.outnumbered_by.is_empty()).then(|| {
            let silent = list(&rehearsal.outnumbered_by);
            let text =
                format!("the node reaches no majority of the cluster: {silent} became unreachable");
            Obstacle::new(
                "minority",
                Verdict::Wait,
                text,
                "first check the network and the unreachable nodes",
            )
        });
        let promised = self.promised.as_ref().filter(|_| has_choice);
        let promised = promised.map(|(node, left_ms)| Obstacle::promised(node, *left_ms));
        [last, stranded, voters, long, protected, draining, outnumbered, promised]
    }
}
