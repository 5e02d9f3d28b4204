//! Serves the code of other threads that runs on this one: see [`ControlLoop`].

use std::any::Any;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::Control;
use super::queries::Asker;
use crate::inspect::names::listing::NameSources;
use crate::inspect::{Happened, History, HistoryQuery, NameQuery, TaskInfo, Unanswered, Why};
use crate::node::shared::control_loop::{ControlLoop, NodeRoster};
use crate::node::shared::unlinked::Unlinked;
use crate::node::wire::question::Question;
use crate::node::wire::{Answer, Query};
use crate::rules::archive::{Body, Tombstone};
use crate::rules::claim::RunCommand;
use crate::rules::controls::{ControlChange, Settings};
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::interface::Event;
use crate::rules::machine::Machine;
use crate::rules::placement;
use crate::store::Summary;

impl Control {
    /// The whole state behind a read, for tasks that themselves run on the control thread.
    pub(crate) fn behind(control: &mut dyn ControlLoop) -> Option<&mut Self> {
        (control as &mut dyn Any).downcast_mut()
    }
}

impl ControlLoop for Control {
    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn body_of(&self, name: &Name, run: RunId) -> Option<Body> {
        Self::body_of(self, name, run)
    }

    fn spread_command(&mut self, name: Name, run: Uuid, command: RunCommand, version: u64) {
        self.feed(Event::RowCommand { name, run, command, version });
    }

    fn present(&self) -> Vec<SessionId> {
        let present = self.machine.members().iter().filter(|(_, peer)| peer.is_present());
        let mut all: Vec<SessionId> = present.map(|(session, _)| session.clone()).collect();
        all.push(self.me.clone());
        all.sort_unstable();
        all
    }

    fn reachable(&self) -> Vec<SessionId> {
        self.reachable_peers().chain([&self.me]).cloned().collect()
    }

    fn reaches(&self, session: &SessionId) -> Result<(), Unanswered> {
        Self::reaches(self, session)
    }

    fn inquire(
        &mut self,
        to: &SessionId,
        question: Question,
        reply: oneshot::Sender<Option<Answer>>,
    ) -> Result<(), Unanswered> {
        if *to == self.me {
            let _ = reply.send(self.inspect(question).map(|it| Answer::Inspected(Box::new(it))));
        } else {
            Self::reaches(self, to)?;
            self.ask_of(to, Query::Inspect(Box::new(question)), Asker::Handle(reply));
        }
        Ok(())
    }

    fn ask_witness(&mut self, query: Query, reply: oneshot::Sender<Option<Answer>>) {
        let Some(name) = query.name() else { return };
        let peers = self.machine.members().iter();
        let peers = peers.filter(|(_, peer)| peer.is_live() && peer.linked && peer.has_record());
        // The first peer of the rendezvous order is a witness, or the owner.
        let order = placement::rendezvous(name, peers.map(|(session, _)| session));
        if let Some(witness) = order.first().copied().cloned() {
            self.ask_of(&witness, query, Asker::Handle(reply));
        }
    }

    fn ask_last_run(
        &mut self,
        peer: &SessionId,
        name: Name,
        reply: oneshot::Sender<Option<Answer>>,
    ) {
        if self.machine.members().get(peer).is_some_and(|it| it.linked && it.has_record()) {
            self.ask_of(peer, Query::LastRun { name }, Asker::Handle(reply));
        }
    }

    fn keep_tombstone(&mut self, tombstone: Tombstone) {
        self.feed(Event::FetchedTombstone(tombstone));
    }

    fn change_controls(&mut self, change: &ControlChange) -> (Settings, Option<JoinHandle<()>>) {
        Self::change_controls(self, change)
    }

    fn pacing_node(&self) -> &SessionId {
        Self::pacing_node(self)
    }

    fn record(&mut self, task: Option<Name>, what: Happened) {
        Self::record(self, task, what);
    }

    fn history(&self, query: &HistoryQuery) -> History {
        self.read_history(query)
    }

    fn roll(&self) -> NodeRoster {
        Self::roll(self)
    }

    fn name_sources(&self, query: &NameQuery) -> NameSources {
        Self::name_sources(self, query)
    }

    fn misses_store(&self) -> bool {
        Self::misses_store(self)
    }

    fn describe(&self, name: &Name, unanswered: Option<Unanswered>) -> Option<TaskInfo> {
        Self::describe(self, name, unanswered)
    }

    fn describe_inactive(&self, runs: Vec<Summary>, unlinked: &[Unlinked]) -> Vec<TaskInfo> {
        self.describe_summaries(runs, unlinked)
    }

    fn admission(&self, kind: &Kind, unlinked: &[Unlinked]) -> Why {
        Self::admission(self, kind, unlinked)
    }
}
