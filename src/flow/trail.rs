//! Shows operators the steps of a flow.

use std::sync::Arc;

use super::StepError;
use super::call::Options;
use super::engine::State;
use crate::rules::branch::{Trail, TrailStep};
use crate::rules::limits;

impl State {
    /// A call begins, or continues.
    pub(super) fn show_begun(&self, options: &Options) {
        let (name, began_ms) = (clipped(&options.label), self.cx.wall_ms());
        let is_new = !self.edit_step(options, |step| {
            (step.name, step.took_ms, step.has_failed) = (name.clone(), None, false);
        });
        if is_new {
            self.edit_trail(|steps| {
                steps.push(TrailStep { name, began_ms, ..TrailStep::default() });
                steps.drain(..steps.len().saturating_sub(Trail::MAX));
            });
        }
        self.cx.shared().account.lock().retry = options.retry.clone().map(Box::new);
    }

    /// A call, or one of its items, is attempted after so many failures in a row.
    pub(super) fn show_attempt(&self, options: &Options, failures: u32) {
        if failures > 0 {
            self.edit_step(options, |step| step.retries = step.retries.max(failures));
        }
    }

    pub(super) fn show_ended(&self, options: &Options, error: Option<&StepError>) {
        let now_ms = self.cx.wall_ms();
        self.edit_step(options, |step| {
            step.took_ms = Some(now_ms.saturating_sub(step.began_ms));
            step.has_failed = error.is_some();
        });
        self.cx.shared().account.lock().retry = None;
    }

    /// Returns whether the trail has the call, under its name or its first name.
    fn edit_step(&self, options: &Options, edit: impl FnOnce(&mut TrailStep)) -> bool {
        let names = [clipped(&options.label), clipped(&options.path)];
        self.edit_trail(|steps| {
            steps.iter_mut().rfind(|step| names.contains(&step.name)).map(edit).is_some()
        })
    }

    fn edit_trail<T>(&self, edit: impl FnOnce(&mut Vec<TrailStep>) -> T) -> T {
        let mut account = self.cx.shared().account.lock();
        edit(&mut Arc::make_mut(account.trail.get_or_insert_default()).0)
    }
}

fn clipped(name: &str) -> String {
    limits::clipped(name.to_owned(), Trail::MAX_NAME)
}
