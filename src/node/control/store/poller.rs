//! Brings the store's work into the cluster: gives the core's [`Reconciler`] its inputs, and carries out its outputs.

mod observing;
mod placing;

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use self::observing::SharedKinds;
use crate::clock::SharedClock;
use crate::error::one_line;
use crate::node::control::Control;
use crate::node::shared::command::Command;
use crate::node::shared::control_loop::{ControlLoop, Read};
use crate::node::shared::records::ended;
use crate::node::shared::shared_state::SharedState;
use crate::registry::TaskState;
use crate::rules::interface::Event;
use crate::rules::rows::{self, Clocks, ClusterSurvey, Input, Output, Reconciler, Settings};
use crate::rules::time::Time;
use crate::store::client::{self, Client};
use crate::store::facts::Receipt;
use crate::store::{End, MAX_WOKEN, Poll, Work, Write};
use crate::task::changed;
use crate::task::signals::report_unread;

#[derive(Clone)]
pub(super) struct Poller {
    pub(super) client: Arc<Client>,
    /// Weak, since the node ends with its last handle.
    pub(super) commands: mpsc::WeakSender<Command>,
    pub(super) shared_state: Arc<SharedState>,
    pub(super) clock: SharedClock,
    pub(super) freed: Arc<Notify>,
    /// The zero of [`Clocks::timer`].
    pub(super) started: Instant,
}

/// The reconciler, and the work that it has begun. Methods return None once the node has ended.
struct Driver<'a> {
    poller: &'a Poller,
    reconciler: Reconciler,
    /// The outputs that have yet to be carried out.
    outputs: VecDeque<Output>,
    notifications: watch::Receiver<()>,
    placements: JoinSet<Option<Input>>,
    releases: JoinSet<()>,
    pauses_review: Option<AbortOnDropHandle<Option<()>>>,
    claims_review: Option<AbortOnDropHandle<Option<()>>>,
}

impl Driver<'_> {
    async fn run(mut self, shared_kinds: watch::Receiver<SharedKinds>) -> Option<()> {
        let poller = self.poller;
        let mut views = poller.shared_state.views();
        loop {
            while let Some(placed) = self.placements.try_join_next() {
                self.give(placed.ok()??);
            }
            while self.releases.try_join_next().is_some() {
                self.give(Input::Released);
            }
            let (client, shared) = (poller.client.clone(), shared_kinds.clone());
            let capacity = poller.read(move |it| it.capacity_for_rows(&client, &shared.borrow()));
            self.give(Input::Capacity(capacity.await?));
            self.perform_all().await?;

            let wait = self.reconciler.wait(poller.now(), poller.client.trouble().is_none());
            let input = tokio::select! {
                biased;
                () = poller.client.heartbeats.task_starts.notified(), if wait.for_task_start => Input::TaskStarted,
                () = sleep_until(poller.instant_of(wait.until)) => Input::Timeout,
                () = changed(&mut self.notifications) => Input::Notified,
                Some(placed) = self.placements.join_next(), if wait.for_slot => placed.ok()??,
                () = poller.freed.notified(), if wait.for_slot => continue,
                () = changed(&mut views), if wait.for_node_state => continue,
            };
            self.give(input);
            self.perform_all().await?;
        }
    }

    fn give(&mut self, input: Input) {
        self.outputs.extend(self.reconciler.handle(self.poller.now(), input));
    }

    async fn perform_all(&mut self) -> Option<()> {
        while let Some(output) = self.outputs.pop_front() {
            self.perform(output).await?;
        }
        Some(())
    }

    async fn perform(&mut self, output: Output) -> Option<()> {
        let poller = self.poller;
        let client = &poller.client;
        match output {
            Output::Poll(poll) => {
                self.notifications.mark_unchanged();
                self.give(poller.poll(poll).await);
            }
            Output::Survey(beat) => {
                let [is_reviewing_pauses, is_reviewing_claims] =
                    [&self.pauses_review, &self.claims_review]
                        .map(|review| review.as_ref().is_some_and(|it| !it.is_finished()));
                let cluster = poller.read(Control::survey).await?;
                let write_failed_at = client.write_failed_at().map(|at| poller.time_of(at));
                let cluster = ClusterSurvey {
                    write_failed_at,
                    is_reviewing_claims,
                    is_reviewing_pauses,
                    ..cluster
                };
                self.give(Input::Surveyed(beat, cluster));
            }
            Output::DelayForOthers => {
                let delay = rows::delay_for_others(poller.read(|it| it.busy_slots()).await?);
                if !delay.is_zero() {
                    sleep(delay).await;
                }
            }
            Output::KeepGrant { name, run, kind, epoch, sent_at: sent } => {
                client.keep_poll_claim((name, run), &kind, epoch, sent);
            }
            Output::ReleaseGrant(name, run) => drop(client.return_poll_claim(&name, run)),
            Output::ReleaseAndReport(name, run) => {
                if client.has_poll_claim(&name, run) {
                    self.releases.spawn(client.return_poll_claim(&name, run));
                }
            }
            Output::ReleaseUnused(grants) => {
                if let Some(release) = poller.release_unused_grants(grants).await? {
                    self.releases.spawn(async { drop(release.await) });
                }
            }
            Output::Place(spec, placement) => {
                let poller = poller.clone();
                self.placements.spawn(async move {
                    let placed = poller.place(&spec, placement).await?;
                    Some(Input::Placed(spec.name, placed))
                });
            }
            Output::FailRun(name, run, why) => {
                tracing::error!(target: "handover::store", ?name, "a task from the store cannot start, and is marked as failed: {why}");
                let change = ended(End::Failed(why), client::retention(None));
                client.send(Write { name, run, change }, drop);
            }
            Output::RefreshSignals(names) => {
                poller.read(move |it| it.runner.refresh_signals(names.as_deref())).await?;
            }
            Output::DropCancelled(runs) => poller.read(|it| it.drop_cancelled(runs)).await?,
            Output::ExchangeCommands { commands, unpaused: mut runs, fetched } => {
                let registry = &poller.shared_state.registry;
                runs.retain(|(name, _)| {
                    registry.get(name).is_some_and(|it| it.state == TaskState::Paused)
                });
                let has_stored_pause = !runs.is_empty();
                if has_stored_pause || !commands.is_empty() {
                    poller.read(move |it| it.exchange_commands(commands, &runs)).await?;
                }
                self.give(Input::CommandsExchanged { fetched, has_stored_pause });
            }
            Output::RevealQuietRuns => poller.read(|it| it.feed(Event::RevealQuiet(None))).await?,
            Output::LogEviction(session) => {
                tracing::info!(target: "handover::store", session = one_line(session), "a session is gone, so other nodes may take over its tasks");
            }
            Output::ReviewPauses => {
                let review = tokio::spawn(poller.clone().review_paused());
                self.pauses_review = Some(AbortOnDropHandle::new(review));
            }
            Output::ReviewClaims(peers) => {
                let review = tokio::spawn(poller.clone().review_claims(peers));
                self.claims_review = Some(AbortOnDropHandle::new(review));
            }
            Output::CheckGrants => poller.read(|it| it.runner.check_holds()).await?,
            Output::AnnounceBeat { sent_at: sent, reachable } => {
                client.saw(sent, reachable);
            }
        }
        Some(())
    }
}

impl Poller {
    /// Polls until the node ends. The `predecessors` had certainly ended when this node started.
    pub(crate) async fn run(self, predecessors: Vec<String>) {
        let driver = Driver {
            poller: &self,
            reconciler: Reconciler::new(Settings {
                max_woken: MAX_WOKEN,
                max_announced: rows::MAX_ANNOUNCED,
                predecessors,
            }),
            outputs: VecDeque::new(),
            notifications: self.client.wakes(),
            placements: JoinSet::new(),
            releases: JoinSet::new(),
            pauses_review: None,
            claims_review: None,
        };
        let (found, shared_kinds) = watch::channel(SharedKinds::new());
        tokio::select! {
            biased;
            _ = driver.run(shared_kinds) => {}
            () = self.find_shared_kinds(found) => {}
        }
    }

    /// Sends a poll, and records the parts of its answer that need no decision.
    async fn poll(&self, poll: rows::Poll) -> Input {
        let Ok(assigned) = self.client.poll(&Poll::of(&poll), &poll.claims).await else {
            return Input::PollFailed;
        };
        let (received, SharedState { controls, samples, .. }) = (self.now(), &*self.shared_state);
        if poll.beat {
            self.client.heartbeats.record(&assigned.beats, poll.sent, received.boot);
        }
        // After a failure, the next poll finds the same difference.
        let knows_controls = assigned.controls_version == controls.version()
            || controls.refresh(&self.client).await.is_ok();
        for it in &assigned.unread {
            report_unread(&it.name, it.kind.as_ref(), it.signals);
        }
        for ((.., work), admitted) in assigned.runs.iter().zip(&assigned.admitted) {
            if let Some(waited) = admitted.waited {
                samples.started(&work.kind, self.clock.wall_ms(), waited);
            }
        }
        let receipt = Receipt { received: received.timer, knows_controls, decode: Work::into_spec };
        Input::Answered(poll, assigned.into_facts(&receipt))
    }

    pub(super) fn now(&self) -> Clocks {
        Clocks { timer: self.time_of(Instant::now()), boot: self.clock.boot() }
    }

    fn time_of(&self, instant: Instant) -> Time {
        Time::ZERO + (instant - self.started)
    }

    fn instant_of(&self, time: Time) -> Instant {
        self.started + time.since(Time::ZERO)
    }

    pub(super) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Control) -> R + Send + 'static,
    ) -> Option<R> {
        let read = |control: &mut dyn ControlLoop| Control::behind(control).map(read);
        self.request(|reply| Command::Read(Read::new(read, reply))).await?
    }

    /// None once the node has ended.
    pub(super) async fn request<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Option<R> {
        let (reply, answer) = oneshot::channel();
        self.commands.upgrade()?.send(command(reply)).await.ok()?;
        answer.await.ok()
    }
}
