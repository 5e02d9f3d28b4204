//! The control loop: it alone holds a node's state, takes events in order, and carries out what the
//! machine decides.

mod actions;
mod backlog;
pub(super) mod blocking;
pub(super) mod calls;
mod capacity;
pub(super) mod checkpoints;
mod deltas;
pub(super) mod discovery;
pub(super) mod disk;
pub(super) mod draining;
mod inputs;
pub(super) mod inspect;
mod intake;
pub(super) mod own_address;
pub(super) mod pauses;
pub(super) mod peers;
pub(super) mod pending;
mod protected;
pub(super) mod queries;
mod reach;
pub(super) mod readiness;
mod reads;
pub(super) mod registrations;
mod requests;
mod shedding;
pub(super) mod store;
mod task_events;
pub(super) mod telemetry;
pub(super) mod tokens;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::blocking::Runtime;
use self::calls::Calls;
use self::checkpoints::Checkpoints;
use self::deltas::Deltas;
use self::discovery::Discovery;
use self::draining::Draining;
pub(super) use self::inputs::Inputs;
use self::inputs::{ANSWERS, Input, Turns, ready};
use self::inspect::Inspection;
use self::own_address::OwnAddress;
use self::pauses::Exchange;
use self::peers::Peers;
use self::pending::Pending;
use self::queries::Queries;
use self::readiness::Readiness;
use self::registrations::Registrations;
use self::shedding::Shedding;
use self::store::StoreDriver;
use self::telemetry::Telemetry;
use self::tokens::Tokens;
use super::shared::grace::Grace;
use crate::checkpoint::Answer;
use crate::clock::{self, SharedClock};
use crate::gossip::Gossip;
use crate::link::Links;
use crate::node::shared::command::Farewell;
use crate::node::shared::event::NodeEvent;
use crate::node::shared::metrics;
use crate::node::shared::shared_state::SharedState;
use crate::node::shared::timings::DISK_FLUSH_TIMEOUT;
use crate::rules::claim::Phase;
use crate::rules::ids::SessionId;
use crate::rules::interface::Event;
use crate::rules::machine::{Machine, OwnTask};
use crate::rules::mode::Mode;
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::task::Runner;

/// After this much work the loop yields. Links and gossip share its thread, and send nothing meanwhile.
const TIME_SLICE: Duration = Duration::from_micros(300);
/// The loop reads the clock at least this often, because timers may stand still during a suspend.
const MAX_SLEEP: Duration = Duration::from_millis(50);
const _: () = assert!(MAX_SLEEP.as_millis() < crate::rules::names::MAX_TURN_INTERVAL.as_millis());
/// At this interval the loop sets the gauges, checks the tasks' runtime, and saves a changed
/// address book.
pub(super) const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

/// Ends the process.
pub(crate) type LastResort = Arc<dyn Fn() + Send + Sync>;

/// The state of a running node. The control loop alone owns it; each file of this folder adds the
/// methods for its own part.
pub(super) struct Control {
    pub(super) cluster: String,
    pub(super) me: SessionId,
    pub(super) address: SocketAddr,
    pub(super) revision: String,
    pub(super) clock: SharedClock,
    pub(super) shared_state: Arc<SharedState>,
    pub(super) _closing: Closing,
    pub(super) machine: Machine,
    pub(super) gossip: Gossip,
    pub(super) links: Links,
    pub(super) runner: Runner,

    // The state of the concerns beside tasks.
    pub(super) discovery: Discovery,
    pub(super) own_address: OwnAddress,
    pub(super) readiness: Readiness,
    pub(super) names: Registrations,
    pub(super) tokens: Tokens,
    /// The store, if the node has one.
    pub(super) store_driver: Option<StoreDriver>,
    /// See `NodeBuilder::without_store`.
    pub(super) has_left_store: bool,
    pub(super) telemetry: Telemetry,
    pub(super) inspection: Inspection,
    pub(super) controls: Exchange,

    // The state of the loop itself.
    pub(super) checkpoints: Checkpoints,
    pub(super) deltas: Deltas,
    pub(super) peers: Peers,
    pub(super) calls: Calls,
    pub(super) queries: Queries,
    pub(super) runtime: Runtime,
    pub(super) shedding: Shedding,
    pub(super) shutdown: Shutdown,
    /// Modes whose tasks this node has stopped, because too few peers receive its heartbeats.
    pub(super) fenced: BTreeSet<Mode>,
    /// Ends the process.
    pub(super) abort: LastResort,
    /// The failure timeout, `Timing::silence_floor`.
    pub(super) silence_floor: Duration,
    /// Gossip has ended and does not restart.
    pub(super) mute: bool,
}

/// How far the node is on its way out.
pub(super) struct Shutdown {
    pub(super) drain_budget: Duration,
    pub(super) draining: Option<Draining>,
    /// The start and the deadline of a drain that moves no tasks yet.
    unbegun_drain: Option<(Time, Time)>,
    /// Callers that wait until the node has said goodbye.
    goodbye: Vec<oneshot::Sender<Farewell>>,
    ending: Option<Ending>,
    protected: protected::ProtectedSteps,
}

impl Shutdown {
    pub(super) const fn new(drain_budget: Duration, grace: Grace) -> Self {
        Self {
            drain_budget,
            draining: None,
            unbegun_drain: None,
            goodbye: Vec::new(),
            ending: None,
            protected: protected::ProtectedSteps::new(grace),
        }
    }
}

/// How the loop ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// After a goodbye.
    Left,
    /// Abruptly.
    Closed,
    /// As abruptly, but not before what runs here has ended: nobody has asked for it.
    Deserted,
}

impl Control {
    /// Runs until told to leave or close, or until nobody holds the node any more.
    pub(super) async fn run(mut self, mut inputs: Inputs) {
        let worked = AssertUnwindSafe(self.work(&mut inputs)).catch_unwind().await;
        if worked.is_err() {
            tracing::error!(target: "handover::node", session = %self.me, "the control loop has panicked: the node ends as if it had crashed");
            self.shutdown.ending = Some(Ending::Deserted);
        }
        // Nobody is to wait for an answer that will not come.
        let Inputs { commands, gossip, links, runner, store, seeds } = inputs;
        drop((commands, gossip, links, runner, seeds));
        Box::pin(self.end(store)).await;
        if let Err(panic) = worked {
            resume_unwind(panic);
        }
    }

    async fn work(&mut self, inputs: &mut Inputs) {
        self.report_damage(self.checkpoints.disk.store.take_damage());
        self.act();
        let (mut worked, mut turns) = (Duration::ZERO, Turns::default());
        let mut ended = self.clock.boot();
        while self.shutdown.ending.is_none() {
            let has_work = turns.has_backlog() || self.shedding.has_due_starts();
            let timeout =
                if has_work { ended } else { self.next_timeout().clamp(ended, ended + MAX_SLEEP) };
            let mut yielded = Duration::ZERO;
            if worked >= TIME_SLICE {
                worked = Duration::ZERO;
                yield_now().await;
                yielded = self.clock.boot().since(ended);
            }
            let first = self.next(inputs, timeout, turns.has_backlog()).await;
            let (began, due) = (Instant::now(), self.clock.boot().back(yielded).min(timeout));
            self.count_idle();
            // What is ready is taken together, so that the machine can answer it together.
            for input in turns.take(first, inputs, due, self.machine.is_taking_over()) {
                self.take(input);
            }
            self.keep_time();
            self.ask_waiting();
            self.act();
            // A store in memory has answered already, and its acknowledgements can share a packet.
            for answer in ready(&mut inputs.store, ANSWERS) {
                self.on_store(answer);
            }
            self.act();
            self.act_on_names();
            self.keep_tokens_rising();
            ended = self.clock.boot();
            self.shed_work(ended, turns.finish(ended));
            worked += began.elapsed();
        }
    }

    fn next_timeout(&self) -> Time {
        let next = self.machine.next_timeout();
        self.names.next_turn().map_or(next, |turn| turn.min(next))
    }

    async fn next(&self, inputs: &mut Inputs, timeout: Time, has_backlog: bool) -> Input {
        let (wait, is_full) = (timeout.since(self.clock.boot()), self.machine.limits_reached() > 0);
        tokio::select! {
            biased;
            command = inputs.commands.recv() => command.map_or(Input::Deserted, Input::Command),
            Some(event) = inputs.links.recv() => Input::Link(event),
            Some(answer) = inputs.store.recv() => Input::Store(Box::new(answer)),
            Some(event) = inputs.runner.recv(), if !has_backlog => Input::Runner(Box::new(event)),
            event = inputs.gossip.recv(), if !self.mute && !has_backlog => {
                event.map_or(Input::Mute, Input::Gossip)
            }
            Some(found) = inputs.seeds.recv() => Input::Seeds(found),
            () = self.runner.lost(), if !self.runtime.is_lost => Input::Lost,
            () = async { self.runner.freed().await; yield_now().await }, if is_full => Input::Time,
            // There may be a million, of which each turn takes some.
            () = async { self.shared_state.names.released().await; yield_now().await } => Input::Time,
            // A timer that is due already still waits for the next tick of the wheel. Gossip and links have their turn.
            () = yield_now(), if wait.is_zero() => Input::Time,
            () = sleep(wait) => Input::Time,
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Gossip(event) => self.on_gossip(event),
            Input::Releases(event) => self.feed(*event),
            Input::Mute => self.on_gossip_ended("all tasks of this node have ended".into(), false),
            Input::Link(event) => self.on_link(event),
            Input::Runner(event) => self.on_runner(*event),
            Input::Store(answer) => self.on_store(*answer),
            Input::Seeds(found) => self.on_seeds(found),
            Input::Deserted => {
                tracing::warn!(target: "handover::node", "the last handle was dropped without `leave`: the node ends as if it had crashed");
                self.shutdown.ending = Some(Ending::Deserted);
            }
            Input::Lost => self.on_runtime_lost(),
            Input::Time => {}
        }
    }

    /// Tells the machine.
    pub(crate) fn feed(&mut self, event: Event) {
        let now = clock::now(&*self.clock);
        self.machine.set_epoch_floor(self.tokens.epoch_floor(now.at));
        self.machine.handle(now, event);
    }

    /// What is due by the clock alone.
    fn keep_time(&mut self) {
        let now = self.clock.boot();
        self.review_address(now);
        self.review_protections(now);
        if now >= self.machine.next_timeout() {
            self.feed(Event::Tick);
        }
        self.queries.expire(now);
        self.runner.commit_overdue(now);
        for name in self.telemetry.tally.expire(now) {
            self.on_overlap(name, None);
        }
        self.measure_overlaps(now);
        self.tell_conflicts(now);
        self.keep_history(now);
        self.show_drain(now);
        self.begin_drain(false);
        if self.shutdown.draining.as_mut().is_some_and(|draining| draining.is_overdue(now)) {
            tracing::warn!(target: "handover::drain", "the drain budget is spent: running steps are dropped, and the remaining tasks are released");
            self.feed(Event::DrainNow);
        }
        if self.is_drain_stored()
            || self.shutdown.draining.as_ref().is_some_and(|draining| draining.is_hopeless(now))
        {
            self.finish_drain(None);
        }
        if let Some(peers) = self.peers.changed(now, self.machine.members()) {
            metrics::peers(peers.iter().filter(|peer| peer.gone.is_none()).count());
            self.shared_state.update(|view| {
                view.set_peers(peers);
                true
            });
        }
        if std::mem::take(&mut self.peers.rerouted) {
            self.shared_state.routers.reroute(self.machine.unlinked_peers());
            self.tell_routers_of_peers();
        }
        self.shared_state.routers.review_silences(|peer| self.machine.watch_peer(peer));
        self.report_seeds(now);
        let lacks_nodes = self.lacks_nodes();
        let votes = self.machine.may_vote();
        self.shared_state.update(|view| {
            let before = (view.lacks_nodes, view.votes);
            (view.lacks_nodes, view.votes) = (lacks_nodes, votes);
            before != (lacks_nodes, votes)
        });
        self.checkpoints.disk.save_stop(|| self.machine.stop_record(), now);
        if self.machine.has_own_claims() {
            self.checkpoints.disk.show_life(now, self.clock.wall_ms());
        }
        if now.since(self.telemetry.gauged) >= GAUGE_INTERVAL {
            self.telemetry.gauged = now;
            metrics::overload(&self.shedding.overload);
            self.count_failed_attempts();
            self.keep_controls(now);
            self.look_for_outsiders(now);
            self.expire_deltas(now);
            // These pass over all tasks.
            if self.shedding.may_scan() {
                self.set_gauges();
                self.look_at_runtime();
                self.look_for_store();
                self.mark_waiting(capacity::MARKS);
            }
            self.watch_network(now);
            self.report_unreadiness(now);
            self.checkpoints.disk.save_members(
                self.gossip.address_book(),
                now,
                self.clock.wall_ms(),
            );
        }
    }

    /// Counting takes a pass over the drain's tasks, so not at each of its turns.
    fn show_drain(&self, now: Time) {
        let Some(draining) = self.shutdown.draining.as_ref().filter(|drain| !drain.is_over())
        else {
            return;
        };
        let shown_ms = self.shared_state.drain_progress().map_or(0, |shown| shown.elapsed_ms);
        if draining.lasts(now) >= Duration::from_millis(shown_ms) + MAX_SLEEP / 2 {
            self.shared_state.show_drain(draining.progress(now));
        }
    }

    /// Tells the user of an event, and remembers it if it is a sign of trouble.
    pub(super) fn announce(&mut self, event: NodeEvent) {
        self.inspection.symptoms.note(self.clock.boot(), &event);
        self.shared_state.tell(event);
    }

    fn set_gauges(&mut self) {
        self.telemetry.tally.gauge(&self.machine);
        metrics::names(self.machine.name_count());
        metrics::archive(&self.machine.archives().read().replicated);
        metrics::registrations(self.shared_state.names.index.held_count());
    }

    /// Shows where the node stands.
    pub(super) fn show_state(&self, state: NodeState) {
        let draining = self.shutdown.draining.is_some();
        let up = matches!(state, NodeState::Up | NodeState::Cordoned);
        let ready = up && !draining && self.fenced.is_empty() && !self.runtime.is_blocked;
        self.shared_state.update(|view| {
            let changed = (view.state, view.ready, view.draining) != (state, ready, draining);
            (view.state, view.ready, view.draining) = (state, ready, draining);
            changed
        });
    }

    /// Ends everything. Links listen to the last, so that nobody takes the node for dead before its
    /// tasks have stopped (Rule 5); a node that nobody controls any more falls silent before that, lest
    /// one closure keep all its tasks from others.
    async fn end(mut self, mut stored: mpsc::Receiver<Answer<Pending>>) {
        // However it ends: others have its names from now on.
        self.names.close();
        let left = self.shutdown.ending == Some(Ending::Left);
        // Ends the tasks of a node that closes abruptly; one that left has none.
        let promised = self
            .machine
            .own_tasks()
            .map(OwnTask::claim)
            .any(|claim| claim.phase == Phase::Running && claim.terms.mode == Mode::Quorum);
        let closures = self.runner.cancel_all();
        self.close_store(left).await;
        let deserted = self.shutdown.ending == Some(Ending::Deserted);
        if deserted {
            self.shared_state.close();
        }
        let (mut asked, flushed_by) = (Ok(()), Instant::now() + DISK_FLUSH_TIMEOUT);
        if left {
            // What was submitted, or waits for that, is still stored; then the channel ends.
            let all = async {
                self.ask_waiting();
                while !self.checkpoints.backlog.is_empty() && stored.recv().await.is_some() {
                    self.ask_waiting();
                }
            };
            asked = timeout_at(flushed_by, all).await;
        }
        drop(self.checkpoints.worker);
        if left && (asked.is_err() || timeout_at(flushed_by, emptied(&mut stored)).await.is_err()) {
            tracing::error!(target: "handover::task", "the disk does not keep up: the last checkpoints may not have been written");
        }
        if !deserted {
            self.links.stop_listening();
        }
        self.gossip.shutdown().await;
        if deserted {
            // Its voters give to others what it ran, as soon as it has been silent for long enough.
            let patience = self.silence_floor / 2;
            if !promised {
                closures.await;
            } else if timeout(patience, closures).await.is_err() {
                tracing::error!(target: "handover::node", "a task's code did not stop, and another node is about to run the task: ending the process");
                (self.abort)();
            }
            self.links.stop_listening();
        }
        self.links.shutdown().await;
        // What closes the database waits for the disk, and nobody is to wait for longer than that takes.
        let (executor, disk, until) = (
            self.checkpoints.disk.executor,
            self.checkpoints.disk,
            Instant::now() + DISK_FLUSH_TIMEOUT,
        );
        let answered = timeout_at(until, emptied(&mut stored)).await;
        let record = self.machine.stop_record();
        let token_mark = self.tokens.last_mark(self.clock.boot());
        let closed = executor.blocking(move || disk.close(!deserted, record, token_mark));
        if answered.is_err() || timeout_at(until, closed).await.is_err() {
            tracing::error!(target: "handover::task", "the disk does not keep up: the node ends without waiting for the checkpoint store to close");
        }
        tracing::info!(target: "handover::node", session = %self.me, left, "the node has ended");
    }
}

/// Returns when all that was submitted has been answered, and nothing more can be.
async fn emptied(stored: &mut mpsc::Receiver<Answer<Pending>>) {
    while stored.recv().await.is_some() {}
}

/// Ends every stream and wait of the handles, however the loop ends.
pub(super) struct Closing(pub(super) Arc<SharedState>);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close();
    }
}
