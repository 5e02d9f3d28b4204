//! The rules for a fan-out: its bound holds and is used, and its results are in order.

use handover::errors::ChildError;

use super::facts::{Facts, Phase, parent_of};
use super::model::Model;
use super::plan::{Action, Script};
use crate::verdict::Invariant;

/// The key that a parent gives to `Cx::fan_out`.
pub(super) fn key(family: usize) -> String {
    format!("fan{family}")
}

/// The parent of a child of a fan-out, and the fan-out's family.
fn origin(child: &str) -> Option<(&str, usize)> {
    let (parent, _) = parent_of(child)?;
    let family = child[parent.len()..].split('/').nth(1)?.strip_prefix("fan")?;
    Some((parent, family.parse().ok()?))
}

impl Model {
    /// The number of children of a fan-out, and its bound.
    fn fan_out(&self, parent: &str, of: usize) -> Option<(usize, usize)> {
        self.tasks.get(parent)?.job.script.actions.iter().find_map(|action| match action {
            Action::FanOut { family, scripts, at_once, .. } if *family == of => {
                Some((scripts.len(), *at_once))
            }
            _ => None,
        })
    }

    /// The children of a fan-out that have had a step.
    fn fan<'a>(&'a self, parent: &'a str, family: usize) -> impl Iterator<Item = &'a Facts> {
        let later = self.tasks.range(parent.to_owned()..);
        let related = later.take_while(move |(name, _)| name.starts_with(parent));
        related.filter(move |(name, _)| origin(name) == Some((parent, family))).map(|(_, it)| it)
    }

    /// Called before a task's first step.
    pub(super) fn check_bound(&mut self, child: &str) {
        let now = self.now();
        let Some((parent, family)) = origin(child) else { return };
        let Some((_, at_once)) = self.fan_out(parent, family) else { return };
        let others = self.fan(parent, family).filter(|it| it.is_surely_under_way(now)).count();
        let Some(parent) = self.tasks.get_mut(parent) else { return };
        parent.changed = now;
        // Each run of the parent has its own children.
        let excuse = parent.start_excuse();
        self.findings.check_unless(excuse, Invariant::W3, child, others < at_once, || {
            format!("starts beside {others} children of a fan-out whose bound is {at_once}")
        });
    }

    /// Whether a fan-out can start another child, or return.
    pub(super) fn may_fan_out(&self, parent: &str, family: usize) -> bool {
        let Some((children, at_once)) = self.fan_out(parent, family) else { return false };
        let is_open = |child: &&Facts| !matches!(child.phase(self.now()), Phase::Ended(_));
        let open = self.fan(parent, family).filter(is_open).count();
        open == 0 || (open < at_once && self.fan(parent, family).count() < children)
    }

    /// Whether a retried child may be waiting for a place within the bound of its fan-out.
    pub(super) fn may_wait_for_bound(&self, name: &str, child: &Facts) -> bool {
        let is_open = |it: &&Facts| !matches!(it.phase(self.now()), Phase::Ended(_));
        origin(name).filter(|_| child.retries > 0).is_some_and(|(parent, family)| {
            let open = self.fan(parent, family).filter(is_open).count();
            self.fan_out(parent, family).is_some_and(|(_, at_once)| open > at_once)
        })
    }

    /// Each result is that of its own input. An error needs a child that failed or was cancelled.
    pub(super) fn fanned_out(
        &mut self,
        parent: &str,
        scripts: &[Script],
        results: Vec<Result<u64, ChildError>>,
    ) {
        let is_right = |(script, result): (&Script, &Result<u64, ChildError>)| match result {
            Ok(output) => *output == script.output(),
            Err(error) => self.has_no_output(error.name.as_str()),
        };
        let holds = results.len() == scripts.len() && scripts.iter().zip(&results).all(is_right);
        self.findings
            .check(Invariant::W1, parent, holds, || format!("has the results {results:?}"));
    }

    fn has_no_output(&self, child: &str) -> bool {
        // A child that was cancelled in the queue has had no step.
        self.tasks.get(child).is_none_or(|it| it.gave_up.is_some() || it.may_be_cancelled)
    }
}
