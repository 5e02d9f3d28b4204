//! The control loop's signals to a task's loop: commands and the permit.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::Either;
use tokio::sync::{mpsc, watch};

use super::row_lease::RowLease;
use super::slots::Slots;
use super::step_gate::StepGate;
use crate::clock::SharedClock;
use crate::rules::branch::Position;
use crate::rules::interface::{Event, FenceDeadlines};
use crate::rules::lease::{Epoch, Lease};
use crate::rules::mode::Mode;
use crate::rules::time::Time;

/// What a task's loop is to do. Only the newest counts, so nothing can queue up.
#[derive(Clone, Debug)]
pub(crate) struct LoopCommands {
    /// The lease under which the task continues.
    pub(crate) lease: Lease,
    /// How to stop.
    pub(crate) halt: Option<Halt>,
    /// The stop does not wait for a protected step.
    pub(crate) is_urgent: bool,
    /// The stop is a cancel, and the run has not begun its undos.
    pub(crate) is_cancelled: bool,
    /// How often a commit at the next boundary has been ordered.
    pub(crate) commits: u64,
    /// The newest commit that as many replicas hold as can be asked for.
    pub(crate) acknowledged: Option<Position>,
    /// The saved answers and events of that commit must not leave yet (Rule 51).
    pub(crate) is_unconfirmed: bool,
    /// The answer to `Event::EndRequested`.
    pub(crate) may_end: Option<bool>,
    /// The epoch that an store has given, for as long as it accepts this copy.
    pub(crate) token: Option<Epoch>,
    /// Counts the permissions to leave a wait.
    pub(crate) wakes: u32,
    /// The task has a crash against it, and reports its waits (Rule 28).
    pub(crate) is_blamed: bool,
}

impl LoopCommands {
    /// The commands with which a loop begins.
    pub(crate) const fn new(lease: Lease, is_blamed: bool) -> Self {
        Self {
            lease,
            halt: None,
            is_urgent: false,
            is_cancelled: false,
            commits: 0,
            acknowledged: None,
            is_unconfirmed: false,
            may_end: None,
            token: None,
            wakes: 0,
            is_blamed,
        }
    }

    /// Adds a command to stop. `Halt::By` overrides `Halt::WithSlot`, and an earlier deadline overrides a later one.
    pub(crate) fn stop(&mut self, halt: Halt) {
        self.halt = Some(match (self.halt, halt) {
            (Some(Halt::By(old)), Halt::By(new)) => Halt::By(old.min(new)),
            (Some(Halt::By(old)), Halt::WithSlot(_)) => Halt::By(old),
            (_, new) => new,
        });
    }
}

/// How to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    /// At a step boundary at which a slot is free. Until then, steps that should end by this time still begin.
    WithSlot(Time),
    /// At the next boundary; the step is dropped at this time.
    By(Time),
}

/// How long a node's tasks may run without a renewal from the control loop (Rule 17).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permit {
    /// No step or commit begins after this.
    pub(crate) until: Time,
    /// And no code of tasks whose mode fences runs after this.
    pub(crate) fences: FenceDeadlines,
}

/// Suspends the code of a task in a self-fencing mode while its node may be unreachable. The code runs again if the
/// task is told to stop and has time left for that. So a step that began before the host was suspended does not
/// continue before the clock is checked (F5), nor once another node may have the task.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    mode: Mode,
    /// How long after its fence others leave a task the time to stop.
    grace: Duration,
    permit: watch::Receiver<Permit>,
    commands: watch::Receiver<LoopCommands>,
    clock: SharedClock,
}

impl Gate {
    pub(crate) const fn new(
        mode: Mode,
        grace: Duration,
        permit: watch::Receiver<Permit>,
        commands: watch::Receiver<LoopCommands>,
        clock: SharedClock,
    ) -> Self {
        Self { mode, grace, permit, commands, clock }
    }

    fn is_open(&self) -> bool {
        let (now, fence) = (self.clock.boot(), self.permit.borrow().fences.for_mode(self.mode));
        // A drain may give a step more time than others do.
        let stops = matches!(self.commands.borrow().halt, Some(Halt::By(at)) if now < at);
        now < fence || (stops && now < fence + self.grace)
    }
}

/// Polls a task's code only while the gate is open; always, if there is none.
pub(crate) fn gated<F: Future>(gate: Option<Gate>, code: F) -> impl Future<Output = F::Output> {
    match gate {
        None => Either::Left(code),
        // Boxed, so that the loop of a task without a gate stays small.
        Some(gate) => Either::Right(Box::pin(while_open(gate, code))),
    }
}

async fn while_open<F: Future>(gate: Gate, code: F) -> F::Output {
    let mut code = pin!(code);
    let (mut permit, mut commands) = (gate.permit.clone(), gate.commands.clone());
    loop {
        let polled = poll_fn(|cx| match gate.is_open() {
            true => code.as_mut().poll(cx),
            false => Poll::Pending,
        });
        tokio::select! {
            biased;
            output = polled => return output,
            () = changed(&mut permit) => {}
            () = changed(&mut commands) => {}
        }
    }
}

/// A task loop's connections to the control loop.
#[derive(Debug)]
pub(crate) struct LoopChannels {
    pub(crate) commands: watch::Receiver<LoopCommands>,
    pub(crate) permit: watch::Receiver<Permit>,
    pub(crate) step_gate: Arc<StepGate>,
    /// None where the task's mode does not fence.
    pub(crate) gate: Option<Gate>,
    /// None unless the task's mode is `external`.
    pub(crate) row_lease: Option<Arc<RowLease>>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) slots: Slots,
    pub(crate) clock: SharedClock,
}

impl LoopChannels {
    pub(crate) fn now(&self) -> Time {
        self.clock.boot()
    }

    /// How long until `time`; zero when it has come.
    pub(crate) fn until(&self, time: Time) -> Duration {
        time.since(self.now())
    }

    /// Whether steps and commits are permitted now (Rule 17).
    pub(crate) fn is_permitted(&self) -> bool {
        let (now, permit) = (self.now(), *self.permit.borrow());
        let is_open = |gate: &Gate| now < permit.fences.for_mode(gate.mode);
        now < permit.until && self.gate.as_ref().is_none_or(is_open)
    }

    /// Sends an event, waiting while the channel is full. Never returns once the receiver is gone: the loop is about to
    /// be cancelled then, and must do nothing more.
    pub(crate) async fn send(&self, event: Event) {
        if self.events.send(event).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits for a new value. Never returns once the sender is gone, for the same reason.
pub(crate) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
