//! Retries a failed run of the bench, by the same plan as a node.

use super::harness::{Commit, Harness};
use crate::node::{HandleError, RetryRequest};
use crate::registry::TaskState;
use crate::rules::ids::Name;
use crate::task::Past;

impl Harness {
    pub(super) fn retry(&mut self, name: &Name, from: Option<&str>) -> Result<(), HandleError> {
        let task = self.tasks.get(name).ok_or(HandleError::Unknown)?;
        let Some((TaskState::Failed, Err(error))) = &task.end else {
            return Err(HandleError::Refused("the run has not failed".to_owned()));
        };
        let (header, state) =
            task.commits.last().map(|it| (&it.checkpoint.0, &it.checkpoint.1)).unzip();
        let run = task.spec.run;
        // A test can change what its flow does without a deploy.
        let plan =
            RetryRequest { name, run, error, header, state, from, may_be_fixed: true }.plan()?;
        let children = Vec::from_iter(self.tasks.keys().filter(|it| plan.retries(it)).cloned());
        for child in children {
            match self.retry(&child, None) {
                Err(error @ HandleError::NothingToRetry { step: Some(_), .. })
                    if plan.is_beside_culprit(&child) =>
                {
                    return Err(error);
                }
                _ => {}
            }
        }
        if let Some((checkpoint, task)) = plan.rewound.zip(self.tasks.get_mut(name))
            && let Some(last) = task.commits.last()
        {
            let forced = task.commits.len() + 1;
            task.commits.push(Commit { checkpoint, forced, ..*last });
        }
        self.start_copy(name, Past::after_retry());
        Ok(())
    }
}
