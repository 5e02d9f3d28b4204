//! Where a task's loop waits for the store: before its first step, after a failure, and at its end (Rule 30).

use std::sync::Arc;

use tokio::time::sleep;

use super::suspicion::Suspicion;
use super::waits::Waits;
use super::{Past, TaskLoop};
use crate::checkpoint::envelope;
use crate::error::one_line;
use crate::rules::branch::{Header, RunStart};
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::Name;
use crate::rules::interface::{Event, Outcome, Stuck};
use crate::rules::rows::claimant::{ClaimContext, Claimant, Input, RowNews, Step};
use crate::store::client::session_text;
use crate::store::facts::Resume;
use crate::store::{Answer, Checkpoint, End, MAX_PAYLOAD, Suspect};
use crate::task::activity::Held;
use crate::task::commands::{Halt, LoopChannels, changed};
use crate::task::last::Ending;
use crate::task::row_lease::RowLease;
use crate::task::slots::Urgency;

/// Why a loop ends before its first step.
pub(super) enum Unclaimed {
    Stop,
    Ended(Outcome),
    Stuck(Stuck),
}

impl TaskLoop {
    /// Waits until the store gives this node the task. Meanwhile no code of the task runs here.
    pub(super) async fn claim(&mut self, row_lease: Arc<RowLease>) -> Result<(), Unclaimed> {
        self.show(Some(Held::Store));
        row_lease.client().heartbeats.task_starts.notify_one();
        let (suspect, has_stood_by) = self.await_grant(&row_lease).await?;
        if let Some(suspect) = suspect {
            let (shared, len) = (Arc::clone(self.cx.shared()), self.chain.kept_len());
            let turn = Box::pin(Suspicion::begin(
                shared,
                Arc::clone(&row_lease),
                self.chain.seq(),
                suspect,
            ));
            let suspicion = self.unless_stopped(len, turn).await?;
            let new = || Waits::new(Arc::clone(self.cx.shared()), self.channels.events.clone());
            self.waits.get_or_insert_with(new).report_to(suspicion);
        }
        let limits = &mut self.writing.limits;
        (limits.args, limits.output) = (MAX_PAYLOAD, MAX_PAYLOAD);
        if self.spec.args.is_empty() {
            self.read_args(&row_lease).await?;
        }
        self.read_pauses(&row_lease).await?;
        self.check_cancel(&row_lease).await?;
        let Past { closely, proof, .. } = self.past;
        if has_stood_by || !proof.is_zero() {
            self.channels.send(Event::RowGranted { name: self.spec.name.clone() }).await;
        }
        if !proof.is_zero() {
            let now = self.channels.now();
            self.chain.commit_closely(now + closely, now + proof);
        }
        self.began_anew = self.chain.kept().is_none().then(|| self.channels.now());
        self.failures.at = self.chain.seq();
        self.fall_back();
        self.show(None);
        Ok(())
    }

    /// Carries out the steps of a [`Claimant`]. Returns the crashes that the store counts against the run, and
    /// whether the loop was on standby.
    async fn await_grant(
        &mut self,
        row_lease: &RowLease,
    ) -> Result<(Option<Suspect>, bool), Unclaimed> {
        let (client, len) = (row_lease.client(), self.chain.kept_len());
        let mut claimant = Claimant::new(ClaimContext {
            run: self.spec.run.uuid,
            predecessor: row_lease.arrival.over.as_ref().map(session_text),
            only_port_refused: row_lease.arrival.follows_refusal,
            is_retry: self.past.retried.is_some(),
            conflict_timeout: row_lease.arrival.settles_in,
        });
        let (mut input, mut suspect, mut health_rx) = (Input::Ready, None, client.watch_health());
        let mut has_stood_by = false;
        loop {
            input = match claimant.step(self.channels.now(), input) {
                Step::WatchHeartbeat(session) => {
                    let watch = client.heartbeats.has_stopped(&session);
                    Input::Heartbeat { has_stopped: self.unless_stopped(len, watch).await? }
                }
                Step::Claim { take_from: over, reopens_failed_run: revives } => {
                    let has = self.chain.kept().map(|(header, _)| header);
                    let (answer, crashes) = tokio::select! {
                        biased;
                        () = must_go(&mut self.channels, &self.spec.name, len) => return Err(Unclaimed::Stop),
                        answer = row_lease.claim(has, over, revives) => answer,
                    };
                    suspect = crashes;
                    self.take_answer(answer, |it| {
                        health_rx.borrow_and_update().present.contains(it)
                    })?
                }
                Step::ReadPause => {
                    let row = client.describe(&self.spec.name).await;
                    Input::PauseRead(row.ok().flatten().and_then(|it| it.pause()))
                }
                Step::Standby(news) => {
                    has_stood_by = true;
                    if let Some(news) = news {
                        self.pass_on(news).await;
                    }
                    self.unless_stopped(len, changed(&mut health_rx)).await?;
                    Input::Ready
                }
                Step::Run => return Ok((suspect, has_stood_by)),
                Step::End(outcome) => return Err(Unclaimed::Ended(outcome)),
                Step::Park(why) => return Err(Unclaimed::Stuck(why)),
            };
        }
    }

    /// Takes the task's state from the answer to a claim, and returns the rest of that answer.
    fn take_answer(
        &mut self,
        answer: Answer,
        is_reachable: impl FnOnce(&str) -> bool,
    ) -> Result<Input, Unclaimed> {
        if matches!(answer, Answer::HeldBy(_)) {
            self.forget_attempts();
        }
        let (input, resume) = answer.into_facts(is_reachable);
        match resume {
            Some(Resume::FromOffer) => self.chain.adopt(self.chain.checkpoint()),
            Some(Resume::FromRow(stored)) => self.adopt(stored)?,
            None => {}
        }
        Ok(input)
    }

    async fn pass_on(&mut self, news: RowNews) {
        let name = self.spec.name.clone();
        match news {
            RowNews::Holder(holder) => {
                tracing::info!(target: "handover::store", "on standby: {} holds the task", one_line(&holder));
                self.show(Some(Held::Owner(holder.into())));
            }
            RowNews::Paused => {
                // No caller has the number 0.
                let (run, command) = (Some(self.spec.run), RunCommand::Pause);
                self.channels.send(Event::Command { call: 0, name, run, command }).await;
            }
            RowNews::Command { run, command, version } => {
                self.channels.send(Event::RowCommand { name, run, command, version }).await;
            }
        }
    }

    /// Awaits `work`, unless the task must stop first. Its state has `len` bytes.
    async fn unless_stopped<T>(
        &mut self,
        len: usize,
        work: impl Future<Output = T>,
    ) -> Result<T, Unclaimed> {
        tokio::select! {
            biased;
            () = must_go(&mut self.channels, &self.spec.name, len) => Err(Unclaimed::Stop),
            result = work => Ok(result),
        }
    }

    /// Reads args that are too large for gossip.
    async fn read_args(&mut self, row_lease: &RowLease) -> Result<(), Unclaimed> {
        let (mut health_rx, len) = (row_lease.client().watch_health(), self.chain.kept_len());
        let Spec { name, run, args, .. } = &mut self.spec;
        let reading = async {
            loop {
                match row_lease.client().read(name).await {
                    Ok(record) => return record.filter(|record| record.run == run.uuid),
                    Err(_) => changed(&mut health_rx).await,
                }
            }
        };
        let record = tokio::select! {
            biased;
            () = must_go(&mut self.channels, name, len) => return Err(Unclaimed::Stop),
            record = reading => record,
        };
        *args = record.map(|record| record.work.args).unwrap_or_default();
        let lost = "the store has lost its args, which no node keeps: restore the record, or cancel the task";
        if args.is_empty() { Err(Unclaimed::Stuck(Stuck::Unsavable(lost.into()))) } else { Ok(()) }
    }

    /// Continues from the store's checkpoint.
    fn adopt(&mut self, stored: Option<Checkpoint>) -> Result<(), Unclaimed> {
        let damaged = |error| {
            let why = format!(
                "its checkpoint in the store is damaged ({error}): restore the record, or cancel the task"
            );
            Unclaimed::Stuck(Stuck::Unsavable(why))
        };
        let stored = stored.map(|stored| envelope::decode(&stored.bytes)).transpose();
        self.chain.adopt(stored.map_err(damaged)?);
        Ok(())
    }

    /// Whether an attempt has failed under a token that the store no longer accepts. Such an attempt does not count.
    pub(super) async fn was_outdated(&mut self) -> bool {
        let Some(row_lease) = self.channels.row_lease.clone() else { return false };
        let mut health_rx = row_lease.client().watch_health();
        tokio::select! {
            biased;
            _ = health_rx.wait_for(|health| health.trouble().is_some()) => {}
            () = overdue(&mut self.channels) => {}
            () = row_lease.check() => {}
        }
        self.channels.commands.borrow().token != self.cx.turn().token
    }

    /// Has the store accept the end of the run. False if it has refused, if the time to stop is over first, or if a
    /// cancel overtakes a failure.
    pub(super) async fn store_end(&mut self, outcome: &Outcome) -> bool {
        let Some(row_lease) = self.channels.row_lease.clone() else { return true };
        self.began_anew.inspect(|began| row_lease.client().note_end(&self.spec.kind, *began));
        // The next task need not wait for the store. A crash repeats the tasks whose ends are not
        // stored yet, so there are at most about as many of those as slots.
        let slot_handle = &self.cx.shared().slot_handle;
        if matches!(outcome, Outcome::Done(_))
            && row_lease.client().has_fewer_writes_than(slot_handle.limit())
        {
            slot_handle.release();
        }
        let (end, last) = match outcome {
            Outcome::Done(output) => (End::Finished(output.clone()), None),
            Outcome::Failed(error) => (End::Failed(one_line(error)), self.chain.checkpoint()),
            Outcome::Cancelled => (End::Cancelled, self.chain.checkpoint()),
        };
        // Only a retry continues from this state, and a retry restarts the run's time limit.
        let last = last.map(|(header, state)| {
            let start = header.start.map(RunStart::for_retry);
            (Header { start, ..header }, state)
        });
        let last = last.as_ref().map(|(header, state)| (header, state));
        let record = self.cx.shared().account.lock().record.clone();
        let ending = Ending { progress: self.cx.reported(), record };
        let retention = self.retention_of(outcome);
        self.show(Some(Held::Store));
        let is_failure = matches!(outcome, Outcome::Failed(_));
        let mut commands_rx = self.channels.commands.clone();
        tokio::select! {
            biased;
            // After an outage the row may lack the cancel. It would keep the failure, and a retry would continue the run.
            Ok(_) = commands_rx.wait_for(|it| it.is_cancelled), if is_failure => false,
            is_stored = row_lease.end(end, last, ending, retention) => is_stored,
            () = overdue(&mut self.channels) => false,
        }
    }

    fn show(&self, held: Option<Held>) {
        let mut account = self.cx.shared().account.lock();
        (account.held, account.busy_since) = (held, self.channels.now());
    }
}

/// Completes when a task that is between two steps is to stop. Cancel-safe.
pub(super) async fn must_go(channels: &mut LoopChannels, name: &Name, len: usize) {
    loop {
        let halt = channels.commands.borrow_and_update().halt;
        tokio::select! {
            biased;
            () = async {}, if matches!(halt, Some(Halt::By(_))) => return,
            () = channels.slots.reserve(name, len, Urgency::Stalled), if halt.is_some() => {
                if channels.slots.try_take(name, len) {
                    return;
                }
            }
            () = changed(&mut channels.commands) => {}
        }
    }
}

/// Completes when the time that a task had to stop is over. Cancel-safe.
pub(super) async fn overdue(channels: &mut LoopChannels) {
    loop {
        let halt = channels.commands.borrow_and_update().halt;
        let wait = if let Some(Halt::By(time)) = halt { Some(channels.until(time)) } else { None };
        tokio::select! {
            biased;
            () = changed(&mut channels.commands) => {}
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => return,
        }
    }
}
