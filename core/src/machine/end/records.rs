//! A flow's record (`FlowRecord`) when no store keeps it: it travels with the run's end, and then with its tombstone.

use bytes::Bytes;

use crate::claim::Phase;
use crate::ids::{Name, RunId};
use crate::lease::Epoch;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::timeline::{CommandLog, FlowRecord};

impl Task {
    pub(crate) fn on_flow_record(&mut self, epoch: Epoch, record: Box<FlowRecord>) {
        if let Some(local) = self.local.as_deref_mut().filter(|local| local.is_loop_epoch(epoch)) {
            local.flow_record = Some(record);
        }
    }

    /// Returns the encoded flow record of the run that is ending here. `None` if a store keeps the record.
    pub(super) fn take_flow_record(&mut self, env: &Env, phase: &Phase) -> Option<Bytes> {
        let local = self.local.as_deref_mut()?;
        let last =
            || FlowRecord::from_checkpoint(local.latest.as_deref()?, local.latest_state.as_ref());
        let mut record = local.flow_record.take().map(|record| *record).or_else(last)?;
        let run = local.draft.run;
        if self.is_in_store(env) {
            return None;
        }
        if *phase == Phase::Failed {
            // The end of a failed run carries the whole state, which has the results.
            record.results = Bytes::new();
        }
        record.commands = self.commands(env, run);
        record.encode()
    }

    /// The commands that a run has been given. After a retry, the log in the run's tombstone is used if it is longer.
    pub(crate) fn commands(&self, env: &Env, run: RunId) -> CommandLog {
        let logged = self.command_of(run).map(|desired| desired.log.clone());
        let retired = env.retired_flow_record(&self.name, run).map(|record| record.commands);
        let count = |log: &CommandLog| log.left_out.saturating_add(log.last.len() as u64);
        logged.into_iter().chain(retired).max_by_key(count).unwrap_or_default()
    }
}

impl Env {
    fn retired_flow_record(&self, name: &Name, run: RunId) -> Option<FlowRecord> {
        FlowRecord::decode(&self.tombstone(name).filter(|it| it.run == run)?.body?.record?)
    }
}

impl Machine {
    /// The record of a flow's run that has ended, if this node has it.
    pub fn flow_record(&self, name: &Name, run: RunId) -> Option<FlowRecord> {
        let end = self.tasks.get(name).and_then(|task| task.end.as_deref());
        match end.filter(|end| end.claim.run == run).and_then(|end| end.flow_record.as_ref()) {
            Some(record) => FlowRecord::decode(record),
            None => self.env.retired_flow_record(name, run),
        }
    }

    /// The commands that a run without a store has been given.
    pub fn commands(&self, name: &Name, run: RunId) -> CommandLog {
        self.tasks.get(name).map(|task| task.commands(&self.env, run)).unwrap_or_default()
    }
}
