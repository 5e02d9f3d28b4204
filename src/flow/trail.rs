//! Shows operators the steps of a flow.

use std::sync::Arc;

use super::StepError;
use super::call::Options;
use super::engine::State;
use super::journal::{EntryKind, Stage, UNDO};
use crate::codec;
use crate::error::Error;
use crate::rules::branch::{Trail, TrailStep};
use crate::rules::inbox::StoredSignal;
use crate::rules::limits;
use crate::rules::timeline::CallKind;
use crate::task::undo::{UndoCause, UndoState};

impl State {
    /// A call begins, or continues. A call that has ended before gets a second entry.
    pub(super) fn show_begun(&self, options: &Options, kind: Option<EntryKind>) {
        let (name, now_ms) =
            (limits::clipped(options.label.clone(), Trail::MAX_NAME), self.cx.wall_ms());
        let kind = call_kind(options, kind.or_else(|| self.journal.kind(&options.path)));
        let cause = options.is_undo.then(|| self.journal.undo_state());
        self.edit_trail(|trail| {
            if let Some(at) = position(trail, options) {
                trail.0[at].name = name;
                return;
            }
            // Only the calls of one join are open together. An undo or a deploy has left the others.
            if self.open_call.is_none() {
                trail
                    .0
                    .iter_mut()
                    .filter(|step| is_open(step))
                    .for_each(|it| interrupt(it, now_ms));
            }
            if let Some(UndoState::Begun(UndoCause::Failure(error))) = cause {
                trail.push_failure(&error, now_ms);
            }
            trail.push(TrailStep { name, began_ms: now_ms, kind, ..TrailStep::default() });
        });
        self.cx.shared().account.lock().retry = options.retry.clone().map(Box::new);
    }

    /// A call, or one of its items, is attempted after so many failures in a row.
    pub(super) fn show_attempt(&self, options: &Options, failures: u32) {
        // The entry of a joined or guarded call did not exist yet when the call began.
        let kind = call_kind(options, self.journal.kind(&options.path));
        self.edit_step(options, |trail, at| {
            let step = &mut trail.0[at];
            (step.kind, step.retries) = (kind, step.retries.max(failures));
        });
    }

    /// An attempt of a call, or of its item `path`, has failed.
    pub(super) fn show_error(&self, options: &Options, path: &str, error: &Error) {
        if error.is_moved() || error.requested_delay().is_some() {
            return;
        }
        let text = match path.rsplit_once('/').filter(|_| path != options.path) {
            Some((_, item)) => format!("item \"{}\": {error}", item.trim_end_matches(UNDO)),
            None => error.to_string(),
        };
        self.edit_step(options, |trail, at| trail.set_error(at, text));
    }

    pub(super) fn show_ended(&self, options: &Options, error: Option<&StepError>) {
        let (now_ms, signal) = (self.cx.wall_ms(), self.signal_read(options));
        self.edit_step(options, |trail, at| {
            let step = &mut trail.0[at];
            step.took_ms = Some(now_ms.saturating_sub(step.began_ms));
            match error {
                None => step.signal = signal.unwrap_or_default(),
                Some(_) if options.may_expire => step.has_expired = true,
                Some(error) => {
                    step.has_failed = true;
                    trail.set_error(at, error.message.clone());
                }
            }
        });
        self.cx.shared().account.lock().retry = None;
    }

    /// Ends a call of a join that has not ended, because another call has failed.
    pub(super) fn show_abandoned(&self, options: &Options) {
        let now_ms = self.cx.wall_ms();
        self.edit_step(options, |trail, at| interrupt(&mut trail.0[at], now_ms));
    }

    /// The name of the signal that is a call's result.
    fn signal_read(&self, options: &Options) -> Option<String> {
        self.journal.kind(&options.path).filter(|kind| *kind == EntryKind::Signal)?;
        let Stage::Done(value) = self.journal.stage(&options.path)? else { return None };
        let signal: StoredSignal = codec::decode(&value).ok()?;
        Some(limits::clipped(signal.name.to_string(), Trail::MAX_SIGNAL))
    }

    /// Passes the position of the call to `edit`, if the call is open.
    fn edit_step(&self, options: &Options, edit: impl FnOnce(&mut Trail, usize)) {
        self.edit_trail(|trail| {
            if let Some(at) = position(trail, options) {
                edit(trail, at);
            }
        });
    }

    fn edit_trail(&self, edit: impl FnOnce(&mut Trail)) {
        let mut account = self.cx.shared().account.lock();
        edit(Arc::make_mut(account.trail.get_or_insert_default()));
    }
}

/// Finds an open call, under its name or its first name.
fn position(trail: &Trail, options: &Options) -> Option<usize> {
    let is_named = |step: &TrailStep, name: &str| match name.len() > Trail::MAX_NAME {
        true => step.name == limits::clipped(name.to_owned(), Trail::MAX_NAME),
        false => step.name == name,
    };
    trail.0.iter().rposition(|step| {
        is_open(step)
            && (step.kind == CallKind::Undo) == options.is_undo
            && (is_named(step, &options.label) || is_named(step, &options.path))
    })
}

const fn is_open(step: &TrailStep) -> bool {
    step.took_ms.is_none()
}

const fn interrupt(step: &mut TrailStep, now_ms: u64) {
    (step.took_ms, step.is_interrupted) = (Some(now_ms.saturating_sub(step.began_ms)), true);
}

const fn call_kind(options: &Options, kind: Option<EntryKind>) -> CallKind {
    match kind {
        _ if options.is_undo => CallKind::Undo,
        Some(EntryKind::Sleep) => CallKind::Sleep,
        Some(EntryKind::Signal) => CallKind::Signal,
        Some(EntryKind::Child | EntryKind::Children) => CallKind::Child,
        _ => CallKind::Step,
    }
}
