//! The node's own checkpoint store: requests to its worker, and the worker's answers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Control;
use super::backlog::Backlog;
use super::disk::Keep;
use super::pending::{Pending, Written};
use crate::checkpoint::{
    self as store, Damage, QueueFull, Reply, Request, StoreError, StoreWorker,
};
use crate::messaging::Batch;
use crate::msgpack;
use crate::node::shared::event::NodeEvent;
use crate::node::wire::Answer;
use crate::rules::branch::{Header, Progress};
use crate::rules::ids::{Name, RunId};
use crate::rules::interface::Event;
use crate::task::unpack_last;

/// Reads that wait for the store: a node that takes over all names there can be has one for each.
const MAX_WAITING: usize = 1_000_000;

pub(crate) struct Checkpoints {
    pub(super) worker: StoreWorker<Pending>,
    /// Requests that the worker was too busy to accept.
    pub(super) backlog: Backlog<QueueFull<Pending>>,
    pub(crate) disk: Keep,
    /// The newest committed progress of each task that runs, is parked or has ended here.
    pub(crate) progress: BTreeMap<Name, (RunId, Progress)>,
    /// Tasks whose run could not be written to disk.
    pub(crate) unrecorded: BTreeSet<Name>,
}

impl Checkpoints {
    pub(crate) fn new(worker: StoreWorker<Pending>, disk: Keep) -> Self {
        let (progress, unrecorded) = Default::default();
        Self { worker, backlog: Backlog::new(MAX_WAITING), disk, progress, unrecorded }
    }
}

impl Control {
    /// Asks the store. A write that it is too busy for has failed, and is tried again by whoever it
    /// matters to; what nobody would ask for again waits, and what is read for the machine, since to be
    /// busy is not to have lost it. Nothing overtakes what waits: it may be about the same run.
    pub(crate) fn ask_store(&mut self, pending: Pending, request: Request) {
        // Nobody would ask for those again, or to be busy is not to have lost it.
        let may_wait = matches!(
            pending,
            Pending::Load(_)
                | Pending::LastState
                | Pending::Write(
                    Written::Deletion { .. } | Written::Run { .. } | Written::Archive { .. }
                )
        );
        let store = &mut self.checkpoints.worker;
        let asked = QueueFull(pending, request);
        let submit = |QueueFull(pending, request)| store.submit(pending, request).err();
        if let Some(full) = self.checkpoints.backlog.submit(asked, may_wait, submit) {
            let why = full.to_string();
            match full.0 {
                Pending::Write(written) => self.on_written(written, Some(why)),
                Pending::Load(header) => self.on_loaded(*header, Err(why)),
                Pending::Base(header) => self.refuse_deltas(&header.name),
                Pending::End { .. } => {
                    tracing::debug!(target: "handover::task", why, "the result of a run will be replicated later");
                }
                Pending::LastState => self.warn(format!("a last state cannot be read: {why}")),
                Pending::Output(whom) | Pending::Events(whom) => self.reply(whom, None),
            }
        }
    }

    /// Asks for what the store was too busy to be asked for.
    pub(crate) fn ask_waiting(&mut self) {
        let store = &mut self.checkpoints.worker;
        self.checkpoints
            .backlog
            .retry(|QueueFull(pending, request)| store.submit(pending, request).err());
    }

    pub(crate) fn on_store(&mut self, answer: store::Answer<Pending>) {
        match (answer.tag, answer.reply) {
            (Pending::Write(written), Reply::Written(result)) => {
                self.on_written(written, result.err().map(|error| error.to_string()));
            }
            (Pending::Load(header), Reply::Loaded(result)) => {
                self.note_fallback(&header, result.as_ref().err());
                let state = match result {
                    Ok(found) => Ok(found.map(|(_, state)| state)),
                    // Told as damage; the store holds it no more.
                    Err(StoreError::Corrupt(_)) => Ok(None),
                    Err(error) => Err(error.to_string()),
                };
                self.on_loaded(*header, state);
            }
            (Pending::Base(header), Reply::Loaded(result)) => {
                self.note_fallback(&header, result.as_ref().err());
                self.on_base(&header.name, result.ok().flatten());
            }
            (Pending::Output(whom), Reply::Output(result)) => {
                let output = self.read_output(result);
                self.reply(whom, output.map(Answer::Output));
            }
            (Pending::Output(whom), Reply::Loaded(result)) => {
                self.reply(whom, result.ok().flatten().map(|(_, state)| Answer::Output(state)));
            }
            (Pending::Events(whom), Reply::Loaded(result)) => {
                let batch =
                    result.ok().flatten().map(|(header, state)| Batch::stored(header, state));
                self.reply(
                    whom,
                    batch.and_then(|it| msgpack::encode(&it).ok()).map(Answer::Output),
                );
            }
            (Pending::End { name, run }, Reply::Output(result)) => {
                let output = self.read_output(result);
                self.feed(Event::LoadedEnd { name, run, output });
            }
            (Pending::LastState, Reply::Output(result)) => {
                match self.read_output(result).map_or(Ok(None), |packed| unpack_last(&packed)) {
                    Ok(Some((header, state))) => {
                        self.feed(Event::LoadedLastState { header, state });
                    }
                    Ok(None) => {}
                    Err(why) => self.warn(format!("a last state cannot be read: {why}")),
                }
            }
            (pending, reply) => {
                tracing::error!(target: "handover::task", ?pending, ?reply, "the checkpoint store's answer does not match the request");
            }
        }
        self.report_damage(answer.damage);
    }

    /// Tells the machine if an older checkpoint now stands for one that could not be read.
    fn note_fallback(&mut self, header: &Header, error: Option<&StoreError>) {
        if let Some(StoreError::Corrupt(damage)) = error
            && let Damage::Checkpoint { fell_back_to: Some(to), .. } = &**damage
        {
            self.feed(Event::StateDamaged { damaged: header.clone(), fallback: (**to).clone() });
        }
    }

    fn read_output(&self, result: Result<Option<Bytes>, StoreError>) -> Option<Bytes> {
        result.unwrap_or_else(|error| {
            self.warn(format!("an output cannot be read: {error}"));
            None
        })
    }

    /// Says what the store has found damaged.
    pub(crate) fn report_damage(&mut self, damage: Vec<Damage>) {
        for damage in damage {
            let what = damage.to_string();
            tracing::error!(target: "handover::task", what, "damage in the data directory");
            self.announce(NodeEvent::Damaged { what });
        }
    }

    fn on_loaded(&mut self, header: Header, state: Result<Option<Bytes>, String>) {
        let failed = state.is_err();
        let state = state.unwrap_or_else(|error| {
            let name = &header.name;
            self.warn(format!("a checkpoint of {name} cannot be read now: {error}"));
            None
        });
        self.feed(Event::LoadedState { header, state, read_failed: failed });
    }

    pub(crate) fn on_written(&mut self, written: Written, error: Option<String>) {
        match written {
            Written::Checkpoint { header, from } => {
                if error.is_none() {
                    self.checkpoints.unrecorded.remove(&header.name);
                }
                self.feed(Event::StoredState { header: *header, from, error });
            }
            Written::End { name, run, from } => {
                self.feed(Event::StoredEnd { name, run, from, error });
            }
            Written::Run { name } => {
                self.checkpoints.unrecorded.remove(&name);
                if let Some(error) = error {
                    self.checkpoints.unrecorded.insert(name.clone());
                    let text = format!("{name} would not survive a restart of all nodes: {error}");
                    self.warn_unstored(text, false);
                }
                self.feed(Event::StoredRun { name });
            }
            Written::Archive { number } => {
                if let Some(error) = error {
                    let text = format!("the records of ended tasks could not be stored: {error}");
                    self.warn_unstored(text, false);
                }
                self.feed(Event::ArchiveWritten { number });
            }
            Written::Deletion { name } => {
                if let Some(error) = error
                    && let Some(unsaid) = self.telemetry.log.undeleted.speak(self.clock.boot())
                {
                    tracing::warn!(target: "handover::task", ?name, error, unsaid, "old checkpoints could not be deleted");
                }
            }
        }
    }
}
