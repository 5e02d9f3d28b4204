//! Keeps a task's signal marks, and a flow's trail, in step with its checkpoints (Rule 33).

use std::sync::Arc;

use super::TaskLoop;
use super::holding::overdue;
use super::sleep::Sleep;
use crate::rules::branch::Wait;
use crate::rules::ids::Name;
use crate::rules::interface::Outcome;
use crate::rules::timeline::FlowRecord;
use crate::task::cx::Shared;
use crate::task::probe::{self, SleeperVerdict};
use crate::task::signals::Reader;

impl TaskLoop {
    pub(super) fn reader(&self) -> Option<&Reader> {
        self.cx.shared().reader.get()
    }

    /// Starts from the annotations of the checkpoint that this loop resumes.
    pub(super) fn inherit_annotations(&self) {
        self.restore_annotations();
        // A store may lack the checkpoint until this loop has committed it.
        let kept = self.chain.kept().filter(|_| self.channels.row_lease.is_none());
        if let Some(marks) = kept.and_then(|(header, _)| header.signals.as_deref()) {
            self.cx.shared().signals().confirm(marks);
        }
    }

    /// Goes back to the annotations of the kept state.
    pub(super) fn restore_annotations(&self) {
        let header = self.chain.kept().map(|(header, _)| header);
        let marks = header.and_then(|header| header.signals.as_deref());
        if marks.is_some() || self.reader().is_some() {
            self.cx.shared().signals().restore(marks);
        }
        self.cx.shared().account.lock().trail = header.and_then(|header| header.trail.clone());
    }

    /// Adds the annotations to the state that has just been kept.
    pub(super) fn annotate(&mut self) {
        let trail = self.cx.shared().account.lock().trail.clone();
        self.chain.annotate(self.reader().and_then(Reader::marks), trail);
    }

    /// Keeps the attempts and the end of a flow's step, although the step's state is discarded.
    pub(super) fn keep_trail(&mut self) {
        if let Some((header, _)) = self.chain.kept().filter(|_| !self.chain.is_ahead()) {
            let trail = self.cx.shared().account.lock().trail.clone();
            self.chain.annotate(header.signals.clone(), trail);
        }
    }

    /// Keeps the step in which a flow was interrupted, for the timeline of a run that is cancelled.
    pub(super) fn keep_interrupted_step(&mut self) {
        let Some(trail) = self.cx.shared().account.lock().trail.clone() else { return };
        if self.channels.row_lease.is_some() && !self.chain.is_ahead() {
            self.keep_initial_if_none();
        }
        self.keep_trail();
        // Without a store to decide, an empty checkpoint could win against another copy's work.
        if self.chain.kept().is_none() {
            let record = FlowRecord { trail, ..FlowRecord::default() };
            self.cx.shared().account.lock().record = Some(Box::new(record));
        }
    }

    /// Leaves the record of a flow that ends. Call it before the instance is dropped.
    pub(super) fn record_flow(&mut self, outcome: &Outcome) {
        let Some(mut trail) = self.cx.shared().account.lock().trail.clone() else { return };
        if let Outcome::Failed(error) = outcome {
            Arc::make_mut(&mut trail).push_failure(error, self.channels.clock.wall_ms());
            self.cx.shared().account.lock().trail = Some(Arc::clone(&trail));
            self.keep_trail();
        }
        let kept = self
            .chain
            .kept()
            .and_then(|(header, state)| FlowRecord::from_checkpoint(header, Some(state)));
        let results = self.instance.as_ref().and_then(|instance| instance.results());
        let results = results.or(kept.map(|kept| kept.results)).unwrap_or_default();
        let record = FlowRecord { trail, results, ..FlowRecord::default() };
        self.cx.shared().account.lock().record = Some(Box::new(record));
    }

    /// Lets the inbox consume the kept state's reads, once that state is durable.
    pub(super) fn confirm_signals(&self) {
        if let Some((header, _)) = self.chain.kept()
            && let Some(marks) = &header.signals
            && self.channels.commands.borrow().acknowledged >= Some(header.position)
        {
            self.cx.shared().signals().confirm(marks);
        }
    }

    /// Before a step. `slept` is the delay before it, if that has run to its end.
    pub(super) fn prepare_signals(&self, slept: Option<Sleep>) {
        let Some(reader) = self.reader() else { return };
        let wait = self.chain.kept().and_then(|(header, _)| header.wait);
        // The step is likely to give up on its signal, so it must not rely on a stale copy.
        if slept.is_some_and(|sleep| sleep.ends_on_signal) && wait.is_some_and(Wait::is_long) {
            reader.invalidate();
        }
        reader.begin_step();
    }

    /// Tells the inbox which signals the run has read in the end, since no checkpoint follows.
    /// Returns false if the time to stop is over first.
    pub(super) async fn note_last_reads(&mut self, outcome: &Outcome) -> bool {
        let marks = match outcome {
            Outcome::Done(_) => self.reader().and_then(Reader::marks),
            // The failed step has taken its reads back.
            _ => self.chain.kept().and_then(|(header, _)| header.signals.clone()),
        };
        let ids = self.reader().zip(marks).map(|(reader, marks)| reader.unconsumed(&marks));
        let (ids, row_lease) = (ids.unwrap_or_default(), self.channels.row_lease.clone());
        let (inboxes, spec) = (&self.cx.shared().inboxes, &self.spec);
        let noting = async {
            // During an import, both need to know.
            inboxes.note_last_reads(spec, ids.clone()).await;
            if let Some(row_lease) = row_lease {
                row_lease.note_last_reads(ids).await;
            }
        };
        tokio::select! {
            biased;
            () = noting => true,
            () = overdue(&mut self.channels) => false,
        }
    }

    /// Returns the wait with which this loop starts, unless this build of a flow would not wait so.
    pub(super) async fn check_wait(&mut self, sleep: Sleep) -> Option<Sleep> {
        let waits = !sleep.is_backoff && sleep.until > self.channels.now();
        let Some((header, state)) = self.chain.kept().filter(|_| waits) else { return Some(sleep) };
        let args = (&*self.spec.args, self.writing.limits);
        let verdict = probe::replay(&*self.kind, &self.cx, args, (header, state)).await;
        (verdict == SleeperVerdict::Agrees).then_some(sleep)
    }

    pub(super) fn has_read_signal(&self) -> bool {
        self.reader().is_some_and(Reader::has_read)
    }

    /// The signals that end the wait after the last step.
    pub(super) fn awaited_signals(&self) -> Vec<Name> {
        self.reader().map(Reader::awaited).unwrap_or_default()
    }
}

/// Completes when a signal ends the wait after the last step. Cancel-safe.
pub(super) async fn arrival(shared: &Shared) {
    let reader = shared.signals();
    // Boxed, so that the loop of a task without signals stays small.
    Box::pin(async move { reader.arrived(&reader.awaited()).await }).await;
}
