//! Decides what the retry of one failed run does. No I/O.

use bytes::Bytes;

use crate::inspect::why::child_in;
use crate::messaging::attachment::{Attachment, own_state};
use crate::node::shared::error::HandleError;
use crate::rules::aside;
use crate::rules::branch::Header;
use crate::rules::family;
use crate::rules::ids::{Name, RunId};
use crate::task::failed_children::ChildKeys;
use crate::task::rewind::{LastState, NoRewind, Obstacle, ObstacleKind, Rewind};

/// A failed run, and the request to retry it.
#[derive(Clone, Copy)]
pub(crate) struct RetryRequest<'a> {
    pub(crate) name: &'a Name,
    pub(crate) run: RunId,
    pub(crate) error: &'a str,
    pub(crate) header: Option<&'a Header>,
    pub(crate) state: Option<&'a Bytes>,
    pub(crate) from: Option<&'a str>,
    /// Other code or settings than those that failed may run the retry.
    pub(crate) may_be_fixed: bool,
}

pub(crate) struct RetryPlan {
    /// The checkpoint that takes the place of the last one.
    pub(crate) rewound: Option<(Header, Bytes)>,
    /// A step from which the operator may have to retry instead.
    pub(crate) doubt: Option<Obstacle>,
    /// The child whose end has failed the run, if the run will wait for it again.
    pub(crate) culprit: Option<Name>,
    /// The run would fail again if the culprit has ended for good.
    pub(crate) needs_culprit: bool,
    parent: (Name, RunId),
    awaited: Awaited,
}

/// The further children that the retried run may wait for.
enum Awaited {
    None,
    /// Those of a flow's calls with these paths.
    OfCalls(Vec<String>),
    AllBut(ChildKeys),
}

impl RetryRequest<'_> {
    /// # Errors
    /// The retry would run nothing, or the step `from` cannot be forgotten.
    pub(crate) fn plan(self) -> Result<RetryPlan, HandleError> {
        let Self { name, run, error, from, .. } = self;
        if let Some(obstacle) = aside::why_not_retryable(name, run, error) {
            let cause = format!("{name} {obstacle}");
            return Err(HandleError::NothingToRetry { task: name.clone(), step: None, cause });
        }
        let culprit = child_in(error).filter(|child| family::key_of(child, name, run).is_some());
        let handled = self.header.and_then(ChildKeys::of);
        let mut plan = RetryPlan {
            rewound: None,
            doubt: None,
            needs_culprit: false,
            parent: (name.clone(), run),
            // A checkpoint that 0.2.0 has stored does not say whether the run has children.
            awaited: (handled.or_else(|| culprit.as_ref().map(|_| ChildKeys::default())))
                .map_or(Awaited::None, Awaited::AllBut),
            culprit,
        };
        let own = self.state.map(own_state);
        let Some(flow) = own.and_then(|state| LastState { state: &state, error }.plan(from)) else {
            return match from {
                Some(step) => Err(self.refusal(step, NoRewind::UnknownStep(Vec::new()))),
                None => Ok(plan),
            };
        };
        let flow = flow.map_err(|why| self.refusal(from.unwrap_or_default(), why))?;
        if let Some(obstacle) = &flow.obstacle {
            self.check(obstacle)?;
        }
        plan.culprit.take_if(|_| flow.keeps_error);
        // A retry from an earlier step may take a path without that child.
        let has_other_path = from.is_some_and(|step| !error.contains(&format!("{step}\": ")));
        plan.needs_culprit = !self.may_be_fixed && !has_other_path;
        (plan.doubt, plan.awaited) = (flow.obstacle, Awaited::OfCalls(flow.children));
        plan.rewound =
            self.header.zip(self.state).zip(flow.state).map(|(last, state)| successor(last, state));
        Ok(plan)
    }

    fn check(self, Obstacle { step, kind }: &Obstacle) -> Result<(), HandleError> {
        let name = self.name;
        let cause = match kind {
            ObstacleKind::StoredError => {
                format!(
                    "{name} has stored the error of its step {step:?}, and would return it again"
                )
            }
            ObstacleKind::EarlierError if !self.may_be_fixed => format!(
                "{name} has stored an error of its step {step:?}, has no unfinished step, and no \
                 deploy has followed its failure"
            ),
            ObstacleKind::FailedOnce => {
                format!(
                    "the step {step:?} of {name} runs at most once, and may have had its effect"
                )
            }
            ObstacleKind::UnknownOutcome if !self.may_be_fixed => {
                format!("the step {step:?} of {name} runs at most once, and its outcome is unknown")
            }
            _ => return Ok(()),
        };
        Err(HandleError::NothingToRetry { task: name.clone(), step: Some(step.clone()), cause })
    }

    fn refusal(self, step: &str, why: NoRewind) -> HandleError {
        match why {
            NoRewind::UnknownStep(stored) => {
                HandleError::UnknownStep { step: step.to_owned(), stored }
            }
            // With its old key, a step would get the answer from before its undo.
            NoRewind::Undone => HandleError::NothingToRetry {
                task: self.name.clone(),
                step: None,
                cause: format!("{} has undone its work, and its keys are used up", self.name),
            },
            NoRewind::Undoing => HandleError::Refused(
                "the run is undoing its work: retry it without a step, to continue the undo".into(),
            ),
            NoRewind::Unencodable(why) => HandleError::Refused(why),
        }
    }
}

/// The checkpoint of a state that follows the last one, so that replicas and stores prefer it.
fn successor((last, last_state): (&Header, &Bytes), mut state: Bytes) -> (Header, Bytes) {
    let mut header = last.clone();
    let attachment = Attachment::take(&mut header, &mut last_state.clone());
    (header.len, header.hash) = (state.len() as u64, Header::hash_of(&state));
    header.position.seq = header.position.seq.saturating_add(1);
    attachment.attach(&mut header, &mut state);
    (header, state)
}

impl RetryPlan {
    /// Whether [`Self::retries`] can hold for any child but the culprit.
    pub(crate) fn has_further_children(&self) -> bool {
        self.culprit.is_some()
            || match &self.awaited {
                Awaited::None => false,
                Awaited::OfCalls(paths) => !paths.is_empty(),
                Awaited::AllBut(_) => true,
            }
    }

    /// Whether a failed task is a child that is retried with the run.
    pub(crate) fn retries(&self, child: &Name) -> bool {
        let Some(key) = self.key(child) else { return false };
        let is_of = |path: &String| {
            key.strip_prefix(path).is_some_and(|it| it.is_empty() || it.starts_with(['/', '#']))
        };
        self.is_beside_culprit(child)
            || match &self.awaited {
                Awaited::None => false,
                Awaited::OfCalls(paths) => paths.iter().any(is_of),
                Awaited::AllBut(handled) => !handled.covers(key),
            }
    }

    /// Whether a child is the culprit, or belongs to the culprit's fan-out.
    pub(crate) fn is_beside_culprit(&self, child: &Name) -> bool {
        let fan_out = |child| Some(family::split_position(self.key(child)?)?.0);
        self.culprit.as_ref().is_some_and(|culprit| {
            culprit == child || fan_out(culprit).is_some_and(|key| fan_out(child) == Some(key))
        })
    }

    fn key<'a>(&self, child: &'a Name) -> Option<&'a str> {
        family::key_of(child, &self.parent.0, self.parent.1)
    }

    /// The refusal if the culprit has ended in this way, and cannot be retried.
    pub(crate) fn without_culprit(&self, end: &str) -> Result<(), HandleError> {
        let Some(child) = self.culprit.as_ref().filter(|_| self.needs_culprit) else {
            return Ok(());
        };
        let task = self.parent.0.clone();
        let cause = format!("{task} waits for its child {child}, which {end}");
        Err(HandleError::NothingToRetry { task, step: None, cause })
    }
}
