//! Explains what a parked task waits for.

use std::collections::BTreeSet;
use std::fmt;

use crate::claim::{Phase, Spec};
use crate::ids::Kind;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::message::Refusal;
use crate::placement::Candidate;

/// The condition that a parked or quarantined task waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ParkedFor {
    /// A node that runs the kind and, if the task has a state, reads this version of it.
    Node(Kind, Option<u32>),
    /// Another build, because the present builds of this kind could not read the run.
    Build(Kind),
    /// `resume`, because the task's state is lost or cannot be saved.
    State,
    /// `resume` or another revision, because the process died during the task's isolated retry (Rule 28).
    Quarantine,
    /// The task's turn to run in isolation, because it is suspected of crashing its process (Rule 28).
    IsolatedRetry,
}

impl ParkedFor {
    /// The reason for the wait, in one word.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Node(..) => "no_node",
            Self::Build(_) => "unread",
            Self::State => "state",
            Self::Quarantine => "quarantine",
            Self::IsolatedRetry => "trial",
        }
    }
}

impl fmt::Display for ParkedFor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(kind, Some(version)) => write!(f, "{kind}@{version}"),
            Self::Node(kind, None) | Self::Build(kind) => write!(f, "{kind}"),
            Self::State | Self::Quarantine => f.write_str("resume"),
            Self::IsolatedRetry => f.write_str("trial"),
        }
    }
}

impl Task {
    /// Explains to an operator why no node runs the task, and what to do.
    pub(crate) fn why_no_node(&self, env: &Env, spec: &Spec, version: Option<u32>) -> String {
        let mut what = format!("the kind {}", spec.kind);
        if let Some(version) = version {
            what.push_str(&format!(" and reads version {version} of its state"));
        }
        if !self.candidates(env, spec, version, &BTreeSet::new()).is_empty() {
            return format!(
                "another node runs {what}: the task moves there if that node has capacity"
            );
        }
        match env.why_no_candidate(spec, version) {
            Refusal::Incompatible => format!("no live node runs {what}: start one that does"),
            Refusal::Excluded => format!(
                "no live node that runs {what} is allowed to run the task: start a node with the \
                 required labels or id"
            ),
            Refusal::Full => format!(
                "every node that runs {what} is full: raise `max_running`, or start another node"
            ),
            _ => format!(
                "every node that runs {what} is starting, cordoned, unreachable or stopping: \
                 wait, or start another node"
            ),
        }
    }

    /// Whether a present peer could run the task, regardless of its capacity.
    pub(crate) fn is_runnable_elsewhere(&self, env: &Env) -> bool {
        let Some(local) = &self.local else { return false };
        let version = self.state_version(local);
        env.members.iter().any(|(session, peer)| {
            let suits = |record| {
                Candidate { session, record, load: peer.load }.can_run(&local.spec, version)
            };
            peer.gone.is_none() && peer.record.as_ref().is_none_or(suits)
        })
    }

    /// The condition that a task parked here waits for. `None` if it is not parked, or is only paused.
    pub(crate) fn needs(&self, env: &Env) -> Option<ParkedFor> {
        let local =
            self.local.as_deref().filter(|local| matches!(local.activity, Activity::Kept(_)))?;
        // A task that is suspected of crashes and cannot run here waits for a node, not for its isolated retry.
        let may_run = || self.may_take(env, &local.spec, self.state_version(local));
        match *local.phase() {
            _ if self.is_declared_nowhere(env) => None,
            _ if self.is_suspect(env) && may_run() => Some(ParkedFor::IsolatedRetry),
            Phase::Parked { until_resumed: false } if local.draft.unreadable_by.is_some() => {
                Some(ParkedFor::Build(local.spec.kind.clone()))
            }
            Phase::Parked { until_resumed: false } => {
                Some(ParkedFor::Node(local.spec.kind.clone(), self.state_version(local)))
            }
            Phase::Parked { until_resumed: true } => Some(ParkedFor::State),
            Phase::Quarantined => Some(ParkedFor::Quarantine),
            _ => None,
        }
    }

    pub(crate) fn state_version(&self, local: &Local) -> Option<u32> {
        local.state_version().or_else(|| self.best_state_version(local.draft.run))
    }
}
