//! Says why a node that has started is not ready: it cannot be reached or has not met its
//! cluster (Rule 44), or its service's own check has not passed (Rule 45).

use std::time::Duration;

use super::Control;
use super::discovery::SurveyedSeed;
use crate::inspect::Why;
use crate::inspect::words::list;
use crate::rules::interface::Event;
use crate::rules::record::{CheckState, NodeState};
use crate::rules::seeds::SeedAnswer;
use crate::rules::time::Time;

/// A start that takes no longer than this logs no warning.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Readiness {
    /// The last error of the service's check.
    failure: Option<String>,
    next_warning: Time,
}

impl Readiness {
    pub(crate) fn new(started: Time) -> Self {
        Self { failure: None, next_warning: started + FIRST_WARNING_DELAY }
    }
}

impl Control {
    pub(super) fn on_checked(&mut self, outcome: Result<(), String>) {
        self.readiness.failure = outcome.err();
        if self.readiness.failure.is_none() {
            tracing::info!(target: "handover::node", session = %self.me, "the service's own check has passed");
            self.feed(Event::ReadyCheckPassed);
            self.shared_state.update(|view| std::mem::take(&mut view.is_unchecked));
        }
    }

    pub(super) fn report_unreadiness(&mut self, now: Time) {
        if now < self.readiness.next_warning {
            return;
        }
        let Some(Why { text, advice, command, .. }) = self.why_unready() else { return };
        self.readiness.next_warning = now + WARNING_INTERVAL;
        let advice = advice.unwrap_or_default();
        let command = command.map(|it| format!(": `{it}`")).unwrap_or_default();
        self.warn(format!("this node {text}; {advice}{command}"));
    }

    /// Also names an outdated peer of a node that is up.
    pub(super) fn why_unready(&self) -> Option<Why> {
        if let Some(why) = self.why_outdated() {
            return Some(why);
        }
        if let Some(why) = self.why_unreachable() {
            return Some(why);
        }
        if self.machine.awaits_cluster() {
            return Some(self.why_unjoined());
        }
        let is_up = matches!(self.machine.state(), NodeState::Up | NodeState::Cordoned);
        (is_up && self.machine.check() != CheckState::Passed).then(|| self.why_unchecked())
    }

    fn why_outdated(&self) -> Option<Why> {
        let node = self.machine.members().outdated_node()?;
        let effect = match self.machine.state() {
            NodeState::Joining => "so it is not ready and starts nothing",
            _ => "so no new node becomes ready",
        };
        Some(Why::urgent(
            "outdated_peer",
            format!("has a peer, {node}, that runs a release of handover before 0.5.0, {effect}"),
            format!("upgrade {node} to 0.5.0, or stop it"),
        ))
    }

    fn why_unjoined(&self) -> Why {
        let survey = &self.discovery.survey;
        let is_unmet = |answer: &SeedAnswer| match answer {
            SeedAnswer::Node(it, _) => {
                !self.machine.members().get(it).is_some_and(|it| it.has_synced)
            }
            _ => false,
        };
        let findings = [
            finding(
                survey,
                |it| *it == SeedAnswer::BadHandshake,
                "the handshake fails, as it does with another key or cluster name, at",
            ),
            finding(survey, |it| *it == SeedAnswer::Unresolved, "no address is known from"),
            finding(survey, |it| *it == SeedAnswer::Refused, "nothing listens at"),
            finding(survey, |it| *it == SeedAnswer::Silent, "no answer comes from"),
            finding(survey, is_unmet, "TCP works, but no gossip over UDP has come from"),
        ];
        let findings: Vec<String> = findings.into_iter().flatten().collect();
        let cause = match findings.is_empty() {
            true if survey.is_empty() => "it is still looking up its seeds".to_owned(),
            true => "its seeds list no other node, and its mode needs a peer".to_owned(),
            false => findings.join("; "),
        };
        let remedy = match self.unmet_seeds().next() {
            Some((_, seed)) => format!("open port {} for UDP between all nodes", seed.port()),
            None => "check the key, the cluster name, the port, and that the seeds list every \
                     node, ready or not"
                .to_owned(),
        };
        Why::urgent(
            "cluster_not_met",
            format!("has not met its cluster, so it is not ready and starts nothing: {cause}"),
            format!("{remedy}; only if no other node is running, let this one start without them"),
        )
        .with_command("stop-waiting", self.me.node.as_str())
    }

    fn why_unchecked(&self) -> Why {
        let cause = self.readiness.failure.as_deref().unwrap_or("the check has not returned yet");
        Why::urgent(
            "check_not_passed",
            format!("has not passed its service's own check, so it is not ready: {cause}"),
            "fix that cause, or undo the rollout",
        )
        .urgent_if(self.machine.check() == CheckState::Overdue)
    }
}

/// The words, followed by the seeds that gave such an answer. None if no seed did.
fn finding(
    survey: &[SurveyedSeed],
    is_such: impl Fn(&SeedAnswer) -> bool,
    words: &str,
) -> Option<String> {
    let seeds = survey.iter().filter(|seed| is_such(&seed.answer));
    let seeds: Vec<String> = seeds
        .map(|seed| seed.listed.clone().map_or_else(|name| name, |at| at.to_string()))
        .collect();
    (!seeds.is_empty()).then(|| format!("{words} {}", list(&seeds)))
}
