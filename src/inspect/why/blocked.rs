//! The sentences for a task that no node runs.

use std::time::Duration;

use super::{Facts, URGENT_WAIT_TIME, suspect};
use crate::inspect::Why;
use crate::inspect::lack::lacking;
use crate::inspect::step_end::running_step;
use crate::inspect::words::{list, ms, span};
use crate::rules::interface::Gone;
use crate::rules::machine::{Blocker, MissingNode, Stopping, TakeoverObstacle};
use crate::rules::message::Refusal;
use crate::rules::mode::Mode;

impl Facts<'_> {
    pub(super) fn alone(&self, lead: &str) -> Why {
        let me = self.me;
        Why::urgent(
            "alone",
            format!(
                "{lead}; {me} reaches no other node and may itself be isolated, so it delays takeovers"
            ),
            "check the network, or ask another node",
        )
    }

    pub(super) fn no_node(&self, lead: &str, lack: &MissingNode) -> Why {
        let (reason, text, advice) = lacking(lack, "");
        let then = "the task then resumes automatically";
        match self.cordoned.first().filter(|_| lack.refusal == Refusal::NotUp) {
            Some(first) => {
                let (nodes, more) = (list(&self.cordoned), self.cordoned.len() > 1);
                let are = if more { "are" } else { "is" };
                let text =
                    format!("{lead} needs a node, and {nodes}, which could run it, {are} cordoned");
                Why::urgent(
                    reason,
                    text,
                    format!("uncordon {first}, or start another node; {then}"),
                )
                .with_command("uncordon", first.as_str())
            }
            None => Why::urgent(
                reason,
                format!("{lead} needs a node, and {text}"),
                format!("{advice}; {then}"),
            ),
        }
    }

    pub(super) fn why_blocked(&self, blocker: &Blocker) -> Why {
        let name = self.entry.name.as_str();
        let step = running_step(self.account.as_ref().map(|(account, _)| account), self.now);
        match blocker {
            Blocker::NoNode(lack) => self.no_node("is parked: it", lack),
            Blocker::Unreadable(why) => Why::urgent(
                "unreadable",
                format!("is parked: it cannot be read by {why}"),
                "roll back, or deploy a build that reads the task's state; the task then resumes automatically",
            ),
            Blocker::Undeclared => crate::inspect::declared::undeclared(),
            // No command is proposed: `resume` gives work up for good.
            Blocker::StateLost => Why::urgent(
                "state_lost",
                "is parked: no reachable node holds its newest checkpoint",
                "bring back a node that holds the checkpoint; or resume the task, which then \
                 restarts from an older checkpoint or from the beginning",
            ),
            Blocker::AwaitsLastNodes(nodes) => {
                crate::inspect::restart::waits_for_nodes(nodes, self.me)
            }
            Blocker::AwaitsIsolatedRetry { since, needs_node } => {
                suspect(name, self.now.since(*since), *needs_node)
            }
            Blocker::AwaitsAnswers(nodes) if nodes.is_empty() => {
                Why::calm("starting", "is about to start")
            }
            Blocker::AwaitsAnswers(nodes) => Why::calm(
                "starting",
                format!("waits for an answer from {} before it starts", list(nodes)),
            ),
            Blocker::AwaitsCheckpoint => {
                Why::calm("starting", "starts once its checkpoint has arrived")
            }
            Blocker::AwaitsVotes => Why::urgent(
                "no_votes",
                "waits for the votes of a majority of the voters",
                "check that the voters are up and reachable, and that all nodes have the same `voters`",
            ),
            Blocker::AwaitsStop(Stopping::Move(to)) => {
                let to = to.as_ref().map_or_else(|| "another node".to_owned(), ToString::to_string);
                Why::calm("moving", format!("moves to {to} at the end of {step}"))
            }
            Blocker::AwaitsStop(Stopping::Pause) => {
                Why::calm("pausing", format!("pauses at the end of {step}"))
            }
            Blocker::AwaitsStop(Stopping::Restart) => Why::calm(
                "resuming",
                format!("was paused and resumed, and continues from its last state after {step}"),
            ),
            Blocker::AwaitsStop(Stopping::Cancel) => {
                Why::calm("cancelling", format!("is cancelled, and stops at the end of {step}"))
            }
            Blocker::AwaitsStop(Stopping::Conflict) => Why::calm(
                "conflict",
                format!("conflicts with another copy of the task, and stops at the end of {step}"),
            )
            .with_command("show", name),
            Blocker::Unstoppable => Why::urgent(
                "unstoppable",
                "was asked to stop, but its code has not returned",
                "restart the node's process to free the task; make blocking code check `Cx::stopping`",
            ),
            Blocker::Vacant { gone, since, obstacle: bar } => {
                self.vacant(*gone, self.now.since(*since), bar.as_ref())
            }
        }
    }

    pub(super) fn vacant(
        &self,
        gone: Option<Gone>,
        lasts: Duration,
        bar: Option<&TakeoverObstacle>,
    ) -> Why {
        let (node, me) = (&self.entry.node, self.me);
        let lead = match gone {
            Some(Gone::Dead | Gone::Superseded) => format!("is not running: {node} has died"),
            Some(Gone::Left) => format!("is not running: {node} has left"),
            Some(_) => format!("may still run on {node}, which is unreachable"),
            None => format!("is not running: {node} has stopped it"),
        };
        match bar {
            Some(TakeoverObstacle::NoNode(lack)) if gone == Some(Gone::Silent) => {
                let (reason, text, advice) = lacking(lack, "other ");
                let advice = format!(
                    "bring {node} back, or make sure that its process has ended and {advice}"
                );
                Why::urgent(reason, format!("{lead}; {text}"), advice)
            }
            Some(TakeoverObstacle::NoNode(lack)) => self.no_node(&format!("{lead}; it"), lack),
            Some(TakeoverObstacle::Fenced(Mode::Quorum)) => Why::urgent(
                "fenced",
                format!("{lead}; {me} lacks a majority of the voters, and may not run it"),
                "check that the voters are up and reachable, and that all nodes have the same \
                 `voters`; with a majority, the task resumes automatically",
            ),
            Some(TakeoverObstacle::Fenced(_)) => Why::urgent(
                "fenced",
                format!("{lead}; {me} is isolated, and may not run the task alone"),
                "check that the other nodes are up and reachable; the task then resumes automatically",
            ),
            Some(TakeoverObstacle::Alone) => self.alone(&lead),
            Some(TakeoverObstacle::PausedUntil(until)) => Why::calm(
                "brake",
                format!(
                    "{lead}; many nodes became unreachable at once, so takeovers pause for another {}",
                    span(ms(until.since(self.now)))
                ),
            )
            .advise("check the network"),
            None if lasts > URGENT_WAIT_TIME * 3 => Why::urgent(
                "takeover",
                format!("{lead}; no node has taken it over in {}", span(ms(lasts))),
                "check `handover status` for problems on the nodes that could run the task",
            ),
            None => Why::calm("takeover", format!("{lead}; another node is about to take it over")),
        }
    }
}
