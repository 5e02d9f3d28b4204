//! What users and operators ask of a node.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{World, name};
use crate::branch::Header;
use crate::claim::{Phase, RunCommand, Spec};
use crate::ids::{Kind, NodeId, RunId, SessionId};
use crate::interface::Event;
use crate::nodes::Nodes;

impl World {
    pub(in super::super) fn start(&mut self, at: &SessionId, task: &str) -> u64 {
        self.start_kind(at, task, "count", false)
    }

    pub(in super::super) fn start_kind(
        &mut self,
        at: &SessionId,
        task: &str,
        kind: &str,
        again: bool,
    ) -> u64 {
        self.start_on(at, task, kind, again, None)
    }

    pub(in super::super) fn start_on(
        &mut self,
        at: &SessionId,
        task: &str,
        kind: &str,
        is_rerun: bool,
        nodes: Option<Nodes>,
    ) -> u64 {
        let spec = Spec { nodes: nodes.map(Box::new), ..self.new_spec(task, kind) };
        let call = self.calls;
        self.give(at, Event::Run { call, spec, is_rerun });
        call
    }

    /// A poll of the store has claimed the row of a run for a busy node.
    pub(in super::super) fn start_polled(&mut self, at: &SessionId, spec: Spec) -> u64 {
        self.calls += 1;
        let call = self.calls;
        self.short_runs.insert((at.clone(), spec.run.uuid));
        self.give(at, Event::RunHere { call, spec, is_quiet: true });
        call
    }

    pub(in super::super) fn new_spec(&mut self, task: &str, kind: &str) -> Spec {
        self.calls += 1;
        let uuid = Uuid::from_u128(u128::from(self.now.as_micros()) << 64 | u128::from(self.calls));
        Spec {
            name: name(task),
            run: RunId { number: 0, uuid },
            kind: Kind::new(kind).unwrap(),
            args: Bytes::from_static(b"args"),
            nodes: None,
            context: None,
        }
    }

    pub(in super::super) fn command(
        &mut self,
        at: &SessionId,
        task: &str,
        command: RunCommand,
    ) -> u64 {
        self.calls += 1;
        let call = self.calls;
        self.give(at, Event::Command { call, name: name(task), run: None, command });
        call
    }

    /// Retries a failed run at some nodes, with what any node has kept of it.
    pub(in super::super) fn retry(&mut self, at: &[&SessionId], task: &str) -> Vec<u64> {
        let living = self.nodes.values().filter(|node| node.alive);
        let runs = living.flat_map(|node| &node.disk.runs).filter(|((of, _), _)| *of == name(task));
        let mut failed = runs.filter_map(|((_, run), stored)| {
            let (end, last) = stored.end.as_ref()?;
            (end.claim.phase == Phase::Failed).then_some((*run, last.clone()?))
        });
        let (run, last) = failed.next_back().expect("a failure with its last state");
        let last: (Header, Bytes) = rmp_serde::from_slice(&last).unwrap();
        let retry = |at: &&SessionId| {
            self.calls += 1;
            let (call, last) = (self.calls, Some(last.clone()));
            self.give(at, Event::Retry { call, name: name(task), run, last_state: last });
            call
        };
        at.iter().map(retry).collect()
    }

    pub(in super::super) fn move_to(&mut self, at: &SessionId, task: &str, node: &NodeId) -> u64 {
        self.calls += 1;
        let call = self.calls;
        let (name, node) = (name(task), node.clone());
        self.give(at, Event::Move { call, name, run: None, node });
        call
    }

    pub(in super::super) fn drain(&mut self, at: &SessionId, budget: Duration) {
        let deadline = self.now + budget;
        self.give(at, Event::Drain { deadline });
    }
}
