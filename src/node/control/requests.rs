//! What handles ask of the control loop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use super::draining::{Draining, Successors, names_for_log};
use super::pending::{Pending, Questioner};
use super::queries::{Asker, Handle};
use super::shedding::Start;
use super::{Control, Ending};
use crate::checkpoint::Request;
use crate::inspect::Happened;
use crate::inspect::words::ms;
use crate::node::shared::command::{Command, Continuation};
use crate::node::shared::drain::DrainReport;
use crate::node::shared::event::NodeEvent;
use crate::node::shared::status::{KindStatus, RunningTask, Status};
use crate::node::shared::{INBOX, is_implicit, metrics};
use crate::node::wire::{Answer, Query, Wire};
use crate::registry::{Entry, TaskState};
use crate::rules::archive::Body;
use crate::rules::branch::{Header, Progress};
use crate::rules::claim::Claim;
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::interface::{Action, CallError, Event};
use crate::rules::machine::OwnTask;
use crate::rules::record::Versions;
use crate::signal::Signal;

/// The tasks of a runtime that has shut down get this long to move before they are released.
const RUNTIME_LOSS_DRAIN_BUDGET: Duration = Duration::from_secs(5);

impl Control {
    pub(crate) fn on_command(&mut self, command: Command) {
        match command {
            Command::Run { spec, again, reply } => self.start_in_turn(Start { spec, again, reply }),
            Command::Wake { spec, reply } => {
                let call = self.calls.add(reply);
                self.feed(Event::WakeSleeper { call, spec });
            }
            Command::RunHere { spec, is_quiet, reply } => {
                let call = self.calls.add(reply);
                self.feed(Event::RunHere { call, spec, is_quiet });
            }
            Command::ControlRun { name, run, command: run_command, reply } => {
                let call = self.calls.add(reply);
                self.feed(Event::Command { call, name, run, command: run_command });
            }
            Command::SetAside { name, run, last, reply } => {
                let call = self.calls.add(reply);
                self.feed(Event::SetAside { call, name, run, payload: last });
            }
            Command::Retry { name, run, failure, how, last, reply } => {
                let now = self.shared_state.registry.get(&name).map(|it| (it.state, it.epoch));
                // The registry does not show a claim that the previous command has made.
                let is_claimed =
                    self.machine.own_task(&name).is_some_and(|it| it.claim().epoch > failure);
                if now != Some((TaskState::Failed, failure))
                    || (how != Continuation::Retry && is_claimed)
                {
                    let _ = reply.send(Err(CallError::Superseded));
                    return;
                }
                let (call, last) = (self.calls.add(reply), last.map(|last| *last));
                self.feed(match how {
                    Continuation::Cancel => {
                        Event::CancelFailure { call, name, run, last_state: last }
                    }
                    _ => Event::Retry { call, name, run, last_state: last },
                });
            }
            Command::Move { name, run, node, reply } => {
                let call = self.calls.add(reply);
                self.feed(Event::Move { call, name, run, node });
            }
            Command::Rebalance(how) => self.feed(Event::Rebalance(how)),
            Command::Ask { query, attempt, reply } => self.ask(query, attempt, reply),
            Command::Names(scope, wish) => self.on_wish(scope, wish),
            Command::Checked(outcome) => self.on_checked(outcome),
            Command::Cordon(on) => self.feed(Event::Cordon(on)),
            Command::Drain { budget, reply } => self.drain(budget, reply),
            Command::Hurry { signal } => self.hurry(signal),
            Command::Abort { signal } => self.finish_drain(signal),
            Command::Leave { reply } => {
                self.shutdown.goodbye.push(reply);
                self.feed(Event::Leave);
            }
            Command::Close => self.shutdown.ending = Some(Ending::Closed),
            // The caller may have stopped waiting.
            Command::Ping { reply } => _ = reply.send(()),
            Command::Read(read) => read.run(self),
            Command::Status { reply } => {
                // Whoever asked may have stopped waiting.
                let _ = reply.send(self.status());
            }
            #[cfg(test)]
            Command::DoomGossip => self.gossip.doom(),
        }
    }

    /// Answers from here if possible, or else asks the node that should know.
    fn ask(&mut self, query: Query, attempt: usize, asker: Handle) {
        let Some(entry) = query.name().and_then(|name| self.shared_state.registry.get(name)) else {
            let _ = asker.send(None);
            return;
        };
        let whom = self.who_knows(&entry, &query, attempt);
        match whom {
            None => self.answer(query, Questioner::Here(asker)),
            Some(to) => self.ask_of(&to, query, Asker::Handle(asker)),
        }
    }

    /// Asks one other node.
    pub(crate) fn ask_of(&mut self, to: &SessionId, query: Query, asker: Asker) {
        if let Some(id) = self.queries.open(self.clock.boot(), to.clone(), asker) {
            self.send(to, &Wire::Query { id, query });
        }
    }

    /// Who to ask at the given attempt: the holder, then those that keep a copy. None is this node.
    fn who_knows(&self, entry: &Entry, query: &Query, attempt: usize) -> Option<SessionId> {
        if matches!(query, Query::Kind { .. })
            && self.machine.kind_of(&entry.name, entry.run).is_some()
        {
            return None;
        }
        // Each node has the same tombstone, but the copy here may lack the output.
        if entry.retired.is_some() && attempt.is_multiple_of(2) {
            return None;
        }
        let mut known = vec![entry.session.clone()];
        // Progress of a task that runs is known to its holder alone.
        let copies = matches!(query, Query::Output { .. } | Query::Kind { .. })
            || entry.state != TaskState::Running;
        if copies || attempt > 1 {
            for node in entry.replicas.iter().chain([&self.me.node]) {
                if *node == self.me.node {
                    known.push(self.me.clone());
                }
                known.extend(self.peers.of_node(node).into_iter().cloned());
            }
        }
        // Whom no link reaches is asked last: the holder may have died with its answer.
        known.sort_by_key(|session| *session != self.me && !self.peers.is_linked(session));
        let whom = known.swap_remove(attempt % known.len());
        (whom != self.me).then_some(whom)
    }

    /// Answers from what is known here.
    pub(crate) fn answer(&mut self, query: Query, whom: Questioner) {
        match query {
            Query::Progress { name, run } => {
                let progress = self.progress_of(&name, run);
                self.reply(whom, progress.map(Answer::Progress));
            }
            Query::Output { name, run } => {
                match self.body_of(&name, run).and_then(|it| it.output) {
                    Some(output) => self.reply(whom, Some(Answer::Output(output))),
                    None => self.ask_store(Pending::Output(whom), Request::Output { name, run }),
                }
            }
            Query::State { name, run } => {
                let has_ended =
                    self.shared_state.registry.get(&name).is_some_and(|it| it.state.is_ended());
                if let Some(record) =
                    has_ended.then(|| self.machine.flow_record(&name, run)).flatten()
                {
                    return self.reply(whom, Some(Answer::Output(record.results)));
                }
                let latest = self.machine.own_task(&name).and_then(OwnTask::latest_header).cloned();
                match latest
                    .filter(|it| it.run == run && it.len as usize <= crate::store::MAX_PAYLOAD)
                {
                    Some(Header { position, writer, .. }) => {
                        self.ask_store(
                            Pending::Output(whom),
                            Request::Load { name, run, position, writer },
                        );
                    }
                    None => self.reply(whom, None),
                }
            }
            Query::Events { name, run } => {
                let latest = self
                    .machine
                    .own_task(&name)
                    .and_then(OwnTask::latest_header)
                    .filter(|it| it.run == run);
                match latest.map(|it| (it.position, it.writer.clone())) {
                    Some((position, writer)) => {
                        let load = Request::Load { name, run, position, writer };
                        self.ask_store(Pending::Events(whom), load);
                    }
                    None => self.reply(whom, None),
                }
            }
            Query::Kind { name, run } => {
                let kind = self.machine.kind_of(&name, run).cloned();
                self.reply(whom, kind.map(Answer::Kind));
            }
            Query::CurrentKind { name } => {
                // No push follows for a run that has left gossip.
                let entry =
                    self.shared_state.registry.get(&name).filter(|entry| entry.retired.is_none());
                let kind = entry.and_then(|entry| self.machine.kind_of(&name, entry.run).cloned());
                self.reply(whom, kind.map(Answer::Kind));
            }
            Query::LastRun { name } => {
                let last = self.machine.last_run(&name);
                let is_retired =
                    self.shared_state.registry.get(&name).is_some_and(|it| it.retired.is_some());
                let tombstone = self
                    .machine
                    .archives()
                    .get(&name)
                    .filter(|it| is_retired && !it.in_store)
                    .map(Box::new);
                self.reply(whom, Some(Answer::LastRun { last, tombstone }));
            }
            Query::Yielded { name } => {
                let since = self.telemetry.tally.runs_since(&name);
                let runs_for = since.map(|since| self.clock.boot().since(since));
                self.reply(whom, runs_for.map(Answer::RunsFor));
            }
            Query::Inspect(question) => {
                let reply = self.inspect(*question);
                self.reply(whom, reply.map(|reply| Answer::Inspected(Box::new(reply))));
            }
            Query::Later => self.reply(whom, None),
        }
    }

    /// The result of a retired run, within its retention.
    pub(crate) fn body_of(&self, name: &Name, run: RunId) -> Option<Body> {
        self.machine.archives().get(name).filter(|tombstone| tombstone.run == run)?.body
    }

    pub(crate) fn progress_of(&self, name: &Name, run: RunId) -> Option<Progress> {
        let entry = self.shared_state.registry.get(name).filter(|entry| entry.run == run)?;
        if entry.retired.is_some() {
            return Some(self.body_of(name, run).and_then(|it| it.progress).unwrap_or_default());
        }
        // The owner's checkpoints in the store are newer.
        if self.runner.is_on_standby(name) {
            return None;
        }
        if let Some(progress) = self.runner.progress(name) {
            return Some(progress);
        }
        match self.checkpoints.progress.get(name) {
            Some((run, progress)) if *run == entry.run => Some(progress.clone()),
            // Held here and nothing was ever said; elsewhere more may be known.
            _ if entry.session == self.me => Some(Progress::default()),
            _ => None,
        }
    }

    pub(crate) fn reply(&mut self, whom: Questioner, answer: Option<Answer>) {
        match whom {
            Questioner::Here(asker) => {
                // Whoever asked may have stopped waiting.
                let _ = asker.send(answer);
            }
            Questioner::There { to, id } => self.send(&to, &Wire::Answer { id, answer }),
        }
    }

    pub(crate) fn drain(&mut self, budget: Duration, reply: oneshot::Sender<DrainReport>) {
        if let Some(draining) = &mut self.shutdown.draining {
            draining.wait(reply);
            return;
        }
        let now = self.clock.boot();
        let holding = self.machine.own_tasks().filter(|own| own.claim().phase.holds_name()).count();
        let mut draining = Draining::new(now, budget).of(holding);
        draining.wait(reply);
        let deadline = draining.deadline();
        self.shared_state.show_drain(draining.progress(now));
        self.shutdown.draining = Some(draining);
        self.record(None, Happened::Draining { tasks: holding });
        tracing::info!(target: "handover::drain", session = %self.me, tasks = holding, ?budget, "draining");
        self.shutdown.unbegun_drain = Some((now, deadline));
        self.begin_drain(false);
        self.show_state(self.machine.state());
    }

    /// Begins to hand the tasks over, unless that has begun, or is to wait for an import.
    pub(super) fn begin_drain(&mut self, at_once: bool) {
        let Some((asked, deadline)) = self.shutdown.unbegun_drain else { return };
        let waited = self.clock.boot().since(asked);
        let has_time = waited < deadline.since(asked) / 2 && !self.runtime.is_lost;
        if !at_once && has_time && self.import_precedes_drain(waited) {
            return;
        }
        self.shutdown.unbegun_drain = None;
        self.runner.draining(Some(deadline));
        self.mark_waiting(usize::MAX);
        self.log_protected_steps(deadline);
        self.review_protections_now();
        self.feed(Event::Drain { deadline });
    }

    /// No task can run here any more: they are handed over as they stand, and nothing new may land.
    pub(crate) fn on_runtime_lost(&mut self) {
        self.runtime.is_lost = true;
        tracing::error!(target: "handover::node", session = %self.me, "the tasks' runtime has been shut down: the tasks are handed over from their last checkpoints");
        self.shared_state.tell(NodeEvent::RuntimeLost);
        // Nobody waits for this report; whoever drains later gets it.
        self.drain(RUNTIME_LOSS_DRAIN_BUDGET, oneshot::channel().0);
        self.runner.reap();
    }

    fn hurry(&mut self, signal: Option<Signal>) {
        self.begin_drain(true);
        let now = self.clock.boot();
        if self.shutdown.draining.as_mut().is_some_and(|draining| draining.hurry(now, signal)) {
            tracing::warn!(target: "handover::drain", "the drain is hurried: running steps are dropped, and the last checkpoints are handed over");
            self.feed(Event::DrainNow);
        }
    }

    /// Reports the drain as it stands, if it has not been yet.
    pub(crate) fn finish_drain(&mut self, abort: Option<Signal>) {
        self.begin_drain(true);
        let Some(draining) = self.shutdown.draining.as_mut().filter(|drain| !drain.is_over())
        else {
            return;
        };
        // In the time there was.
        let running = self.runner.not_stopped();
        running.iter().for_each(|(name, _)| draining.unstoppable(name));
        for (name, epoch) in running {
            self.feed(Event::Unstoppable { name, epoch });
        }
        // Their steps belong in the report, which is made here and nowhere else.
        while let Some(action) = self.machine.poll() {
            if !matches!(action, Action::Drained) {
                self.carry_out(action);
            }
        }
        let (now, (own, whereabouts)) = (self.clock.boot(), self.own_claims_and_whereabouts());
        let Some(draining) = self.shutdown.draining.as_mut() else {
            return;
        };
        let report = draining.finish(now, &own, &whereabouts, abort);
        metrics::drained(report);
        tracing::info!(
            target: "handover::drain",
            session = %self.me,
            moved = report.moved,
            parked = report.parked,
            only_on_disk = report.only_on_disk,
            released = report.released,
            ended = report.ended,
            unstoppable = report.unstoppable.len(),
            abandoned = report.abandoned.len(),
            cut = report.cut.len(),
            cut_protected = report.cut_protected.len(),
            elapsed = ?report.elapsed,
            outcome = report.outcome(),
            "drained"
        );
        if !report.abandoned.is_empty() {
            // The process may be killed before it leaves.
            let tasks = names_for_log(&report.abandoned);
            tracing::warn!(target: "handover::drain", tasks, "these tasks are not handed over, and are lost unless a node takes them before this one leaves");
        }
        self.shared_state.drained(report.clone());
        let drained = Happened::Drained {
            moved: report.moved + report.released,
            parked: report.parked,
            cut: report.cut.len(),
            cut_protected: report.cut_protected.len(),
            left: report.unstoppable.len() + report.abandoned.len(),
            elapsed_ms: ms(report.elapsed),
        };
        self.shared_state.show_drain(draining.progress(now));
        draining.tell();
        // Before the goodbye, which follows at once.
        self.record(None, drained);
        self.send_history();
    }

    /// Makes the report final, because this node does no more for its tasks, and names the lost ones.
    pub(crate) fn close_drain_report(&mut self) {
        let (own, whereabouts) = self.own_claims_and_whereabouts();
        let closed = self.shutdown.draining.as_mut().and_then(|it| it.close(&own, &whereabouts));
        let Some(report) = closed else { return };
        if !report.abandoned.is_empty() {
            let (count, tasks) = (report.abandoned.len(), names_for_log(&report.abandoned));
            tracing::error!(target: "handover::drain", count, tasks, "work is lost: no other node or store has the last state of these tasks, so they are parked or resume from an older state; if this node has a data directory, restart it on that directory");
        }
        self.shared_state.drained(report.clone());
    }

    fn own_claims_and_whereabouts(&self) -> (BTreeMap<Name, Claim>, Successors) {
        let linked: BTreeSet<_> = self
            .peers
            .staying(self.machine.members())
            .map(|session| session.node.clone())
            .collect();
        let name = |own: OwnTask<'_>| own.claim().name.clone();
        let stored = self.machine.own_tasks().filter(|own| own.is_on_disk()).map(name);
        // The disk does not make a drain clean if peers stay that should have got the state.
        let stored = stored.filter(|name| !self.machine.was_released_unacknowledged(name));
        let stored = stored.filter(|name| !self.checkpoints.unrecorded.contains(name)).collect();
        let entries = self.shared_state.registry.in_gossip("").into_iter();
        let has = |entry: &Entry| {
            // A peer that has released a task after this node reports that task itself.
            let is_free = entry.state == TaskState::Stored;
            entry.session != self.me && !is_free && !self.machine.is_gone(&entry.session)
        };
        let elsewhere = entries.filter(has).map(|e| (e.name, e.state == TaskState::Parked));
        let elsewhere = elsewhere.collect();
        let unrunnable = self.machine.own_tasks().filter(|own| !own.is_runnable_elsewhere());
        let unrunnable = unrunnable.map(name).collect();
        let own = self.machine.own_tasks().map(|own| (name(own), own.claim().clone())).collect();
        let needs_no_node = |own: &OwnTask<'_>| {
            self.needs_no_replica(own.claim()) || self.is_spent_inbox(*own, linked.is_empty())
        };
        let in_store = self.machine.own_tasks().filter(needs_no_node).map(name).collect();
        let unsaved = self.machine.unsaved().cloned().collect();
        let failed = self.machine.failures_only_in_memory();
        (own, Successors { unsaved, stored, in_store, linked, elsewhere, unrunnable, failed })
    }

    /// Whether a task is an inbox from which no run will read. The last node reports a lost failure by its own name.
    fn is_spent_inbox(&self, own: OwnTask<'_>, is_last_node: bool) -> bool {
        let Claim { name, run, .. } = own.claim();
        let spec = self.machine.spec_of(name, *run).filter(|it| it.kind.as_str() == INBOX);
        let task = spec.and_then(|it| crate::msgpack::decode::<Name>(&it.args).ok());
        task.and_then(|it| self.shared_state.registry.get(&it)).is_some_and(|it| {
            it.run.uuid == run.uuid && (it.is_final() || (is_last_node && it.state.is_ended()))
        })
    }

    fn status(&self) -> Status {
        let view = self.shared_state.view();
        let mut tasks = BTreeMap::new();
        let mut running = Vec::new();
        for (_, state, count) in self.shared_state.registry.archived_counts() {
            *tasks.entry(state.as_str()).or_default() += count;
        }
        for entry in self.shared_state.registry.in_gossip("") {
            *tasks.entry(entry.state.as_str()).or_default() += 1;
            if entry.state == TaskState::Running && entry.session == self.me {
                let progress = self.runner.progress(&entry.name);
                running.push(RunningTask { entry, progress });
            }
        }
        Status {
            cluster: self.cluster.clone(),
            session: self.me.clone(),
            address: self.address,
            revision: self.revision.clone(),
            state: view.state,
            ready: view.serves(),
            fenced: self.fenced.clone(),
            blocked: self.runtime.is_blocked,
            peers: self.peers.shown(self.machine.members()),
            running,
            tasks,
            kinds: self.kinds(),
        }
    }

    fn kinds(&self) -> BTreeMap<Kind, KindStatus> {
        let mut kinds: BTreeMap<Kind, KindStatus> = self
            .machine
            .kinds()
            .map(|(kind, Versions { oldest, newest }, writes)| {
                (kind.clone(), KindStatus { oldest, newest, writes, one_way: 0 })
            })
            .collect();
        for own in self.machine.own_tasks().filter(|own| own.is_rollback_lossy()) {
            if let Some(kind) = kinds.get_mut(own.kind()) {
                kind.one_way += 1;
            }
        }
        // The user has not registered these kinds.
        kinds.retain(|kind, _| !is_implicit(kind.as_str(), self.machine.config().import));
        kinds
    }
}
