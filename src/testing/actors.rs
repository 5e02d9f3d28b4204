//! Trials and runs of an actor, with its types.

use std::fmt;
use std::time::Duration;

use super::{Effects, Failure, Fault, Outcome, Report, TestRun, Trial, required};
use crate::actor::{Actor, ActorRef, Adapter, CLOSED, Contains, Handler, Stored, encode_message};
use crate::codec;
use crate::messaging::Message;
use crate::node::{MailError, detached};
use crate::task::Job;

/// A [`Trial`] of one actor, with the actors that it sends to and the tasks that it starts.
///
/// Each run must give the same answers, events and effects. The state is not compared, so let the
/// last message read it. A message whose handler fails is sent once more, as a client would.
#[must_use = "a trial runs only with `assert_survives`, `check` or `start`"]
#[non_exhaustive]
pub struct ActorTrial<A: Actor>(Trial<Adapter<A>>);

/// An actor that runs only when you say so, as a [`TestRun`] does.
#[non_exhaustive]
pub struct TestActor<A: Actor>(TestRun<Adapter<A>>);

impl<J: Job> Trial<J> {
    /// Like [`Trial::with`], for a kind of actor. The trial does not wait for its actors to close.
    pub fn with_actor<A: Actor>(
        mut self,
        build: impl Fn(Effects) -> A + Send + Sync + 'static,
    ) -> Self {
        self.setup.actors.push(A::KIND);
        self.with(move |world| Adapter::new(build(world)))
    }
}

impl<A: Actor> ActorTrial<A> {
    /// Describes a trial of the actor with this id. `build` is as for [`Trial::new`].
    #[track_caller]
    pub fn new(
        build: impl Fn(Effects) -> A + Send + Sync + 'static,
        id: impl fmt::Display,
    ) -> Self {
        let mut trial = Trial::new(move |world| Adapter::new(build(world)), None);
        trial.setup.actors.push(A::KIND);
        Self(trial.named(format!("{}/{id}", A::KIND)))
    }

    /// Sends a message this long after the start. See [`Trial::ask_after`].
    #[track_caller]
    pub fn ask_after<M: Message, const I: usize>(mut self, delay: Duration, message: M) -> Self
    where
        A: Handler<M, Messages: Contains<M, I>>,
    {
        self.0.setup.calls.push((delay, required(encode_message(A::NAME, &message, false))));
        self
    }

    /// Continues each run for this long after the last answer, so that alarms ring. Default: 1 s.
    /// The run then ends when the tasks that the actor has started have ended.
    pub const fn then_wait(mut self, time: Duration) -> Self {
        self.0.setup.last_steps = time;
        self
    }

    /// See [`Trial::with`].
    pub fn with<J: Job>(self, build: impl Fn(Effects) -> J + Send + Sync + 'static) -> Self {
        Self(self.0.with(build))
    }

    /// See [`Trial::with_actor`].
    pub fn with_actor<B: Actor>(
        self,
        build: impl Fn(Effects) -> B + Send + Sync + 'static,
    ) -> Self {
        Self(self.0.with_actor(build))
    }

    /// See [`Trial::then_deploy`].
    #[track_caller]
    pub fn then_deploy<B: Actor>(
        self,
        build: impl Fn(Effects) -> B + Send + Sync + 'static,
    ) -> Self {
        Self(self.0.then_deploy(move |world| Adapter::new(build(world))))
    }

    /// See [`Trial::with_store`].
    pub fn with_store(self) -> Self {
        Self(self.0.with_store())
    }

    /// See [`Trial::judge`].
    pub fn judge(self, is_correct: impl Fn(&Outcome<()>) -> bool + 'static) -> Self {
        Self(self.0.judge(move |outcome| is_correct(&without_output(outcome))))
    }

    /// See [`Trial::skip`].
    pub fn skip(self, is_skipped: fn(Fault) -> bool) -> Self {
        Self(self.0.skip(is_skipped))
    }

    /// See [`Trial::only`].
    pub fn only(self, point: usize, fault: Fault) -> Self {
        Self(self.0.only(point, fault))
    }

    /// See [`Trial::max_runs`].
    pub fn max_runs(self, runs: usize) -> Self {
        Self(self.0.max_runs(runs))
    }

    /// See [`Trial::assert_survives`]. [`Outcome::output`] is `Ok` if the actor has closed.
    #[track_caller]
    pub fn assert_survives(&self) -> Report<()> {
        report(&self.0.assert_survives())
    }

    /// Like [`ActorTrial::assert_survives`], but returns the failure.
    ///
    /// # Errors
    /// The same as for [`Trial::check`].
    pub fn check(&self) -> Result<Report<()>, Failure> {
        self.0.check().map(|it| report(&it))
    }

    /// See [`Trial::start`].
    pub fn start(&self) -> TestActor<A> {
        TestActor(self.0.start())
    }
}

fn report<O>(of: &Report<O>) -> Report<()> {
    Report {
        undisturbed: without_output(&of.undisturbed),
        points: of.points,
        cases: of.cases,
        runs: of.runs,
    }
}

fn without_output<O>(outcome: &Outcome<O>) -> Outcome<()> {
    Outcome {
        output: outcome.output.as_ref().map(drop).map_err(String::clone),
        effects: outcome.effects.clone(),
        values: outcome.values.clone(),
        answers: outcome.answers.clone(),
        events: outcome.events.clone(),
    }
}

impl<A: Actor> TestActor<A> {
    /// Runs the actor until it has answered a message.
    ///
    /// # Errors
    /// The same as for [`ActorRef::ask`].
    #[track_caller]
    pub fn ask<M: Message, const I: usize>(
        &mut self,
        message: M,
    ) -> Result<<A as Handler<M>>::Answer, MailError>
    where
        A: Handler<M, Messages: Contains<M, I>>,
    {
        let harness = &self.0.harness;
        let actor =
            ActorRef::<A>::new(harness.node.node.clone(), harness.setup.root.name.to_string());
        self.wait_for(actor.ask(message))
    }

    /// Returns a reference to any actor of the trial, for [`TestActor::wait_for`].
    pub fn actor<B: Actor>(&self, id: impl fmt::Display) -> ActorRef<B> {
        self.0.harness.node.node.actor(id)
    }

    /// Runs all actors and tasks until a call has returned, such as `actor.ask(message).key(id)`.
    #[track_caller]
    pub fn wait_for<T>(&mut self, call: impl IntoFuture<Output = T>) -> T {
        self.0.wait_for(call)
    }

    /// Runs all actors and tasks for this much virtual time, and 1 ms more, so that an alarm at the
    /// end of that time has rung.
    #[track_caller]
    pub fn advance(&mut self, time: Duration) {
        self.0.advance(time + Duration::from_millis(1));
    }

    /// Returns the saved state, also after the actor has closed. A deleted actor has the default state.
    #[track_caller]
    pub fn state(&self) -> A::State {
        if self.0.harness.is_deleted(&self.0.harness.setup.root.name) {
            return A::State::default();
        }
        self.0.state::<Stored<A::State>>().state
    }

    /// Runs for 20 ms, and returns the events in the actor's backlog, which has the last 1,024.
    #[track_caller]
    pub fn events(&mut self) -> Vec<A::Event> {
        self.0.advance(Duration::from_millis(20));
        let (node, name) =
            (self.0.harness.node.node.clone(), self.0.harness.setup.root.name.clone());
        let (events, _) = self.wait_for(detached::events(&node, &name));
        events
            .iter()
            .filter(|it| !it.starts_with(CLOSED))
            .map(|it| required(codec::decode(it)))
            .collect()
    }

    /// See [`TestRun::effects`].
    pub fn effects(&self) -> Vec<String> {
        self.0.effects()
    }

    /// See [`TestRun::crash`].
    pub fn crash(&mut self) {
        self.0.crash();
    }

    /// Moves the actor to a new node, which has the [new build](ActorTrial::then_deploy) if there is one.
    #[track_caller]
    pub fn deploy(&mut self) {
        self.0.deploy();
    }

    /// See [`TestRun::roll_back`].
    #[track_caller]
    pub fn roll_back(&mut self) {
        self.0.roll_back();
    }
}

impl<A: Actor> fmt::Debug for ActorTrial<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<A: Actor> fmt::Debug for TestActor<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
