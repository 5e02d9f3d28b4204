//! One run that the test drives by hand.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

use super::harness::{Build, Harness, runtime};
use super::{Trial, required};
use crate::codec;
use crate::inspect::FlowStep;
use crate::messaging::attachment::own_state;
use crate::node::detached::Cluster;
use crate::node::{Handle, HandleError};
use crate::registry::TaskState;
use crate::task::signals::Signal;
use crate::task::{Job, Past};

/// A run with more points than this counts as endless.
const MAX_POINTS: usize = 1_000_000;

/// A task that runs only when you say so. Virtual time passes only inside these methods.
///
/// The methods that run the task panic with its story if it does not get as far within the
/// [time limit](Trial::time_limit), or if it has passed a million steps and awaits.
pub struct TestRun<J> {
    pub(super) harness: Harness,
    runtime: Runtime,
    task: PhantomData<fn() -> J>,
}

impl<J: Job> Trial<J> {
    /// Starts a run without faults. No step has begun when this method returns.
    ///
    /// # Panics
    /// The call is made inside a tokio runtime.
    pub fn start(&self) -> TestRun<J> {
        let runtime = runtime();
        let entered = runtime.enter();
        let harness = Harness::new(Arc::new(self.setup.clone()), Build::Old, &[], MAX_POINTS);
        drop(entered);
        TestRun { harness, runtime, task: PhantomData }
    }
}

impl<J: Job> TestRun<J> {
    /// Runs until the task's next checkpoint or its end. For a `Task`, that is one successful step,
    /// after any wait before it. For a flow, prefer [`TestRun::run_to`].
    #[track_caller]
    pub fn step(&mut self) {
        let seq = |harness: &Harness| {
            harness.root().commits.last().map_or(0, |it| it.checkpoint.0.position.seq)
        };
        let before = seq(&self.harness);
        self.run_until(|harness| seq(harness) > before);
    }

    /// Runs a flow until it is about to begin the step with this name, or has begun to wait there.
    /// To reach a later round of a loop, write `pages#3/copy`.
    ///
    /// # Panics
    /// The run ends first.
    #[track_caller]
    pub fn run_to(&mut self, step: &str) {
        let is_meant = |name: &str| name == step || name.rsplit('/').next() == Some(step);
        let is_there = |harness: &Harness| {
            let trail = harness.root().commits.last().and_then(|it| it.checkpoint.0.trail.as_ref());
            trail.is_some_and(|trail| trail.0.iter().any(|it| is_meant(&it.name)))
        };
        self.run_until(is_there);
        assert!(
            is_there(&self.harness),
            "the run has ended before the step {step:?}\n\n{}",
            self.story()
        );
    }

    /// Runs all tasks for this much virtual time. Work that is due just at the end may not have run.
    #[track_caller]
    pub fn advance(&mut self, time: Duration) {
        self.runtime.block_on(self.harness.run_until(time, |_| false));
        if let Some(problem) = &self.harness.problem {
            panic!("{problem}\n\n{}", self.story());
        }
    }

    /// Runs the task to its end, and returns its output.
    ///
    /// # Errors
    /// Returns the reason why the task has failed, was cancelled or is parked.
    #[track_caller]
    pub fn finish(&mut self) -> Result<J::Output, String> {
        self.run_until(|_| false);
        let (_, output) = required(self.harness.root().end.clone().ok_or("the task has not ended"));
        codec::decode(&output?).map_err(|error| error.to_string())
    }

    /// Puts a signal into the task's inbox.
    ///
    /// # Panics
    /// The signal is invalid or is refused.
    #[track_caller]
    pub fn signal<V: Serialize>(&mut self, signal: Signal<V>, value: V) {
        let _entered = self.runtime.enter();
        let name = self.harness.setup.root.name.clone();
        required(self.harness.signal(&name, required(signal.encode(&value, None))));
    }

    /// Lets the present step end, and moves the task to a new node.
    #[track_caller]
    pub fn hand_over(&mut self) {
        self.move_all(self.harness.build);
    }

    /// Like [`TestRun::hand_over`], to a node of the [new build](Trial::then_deploy).
    #[track_caller]
    pub fn deploy(&mut self) {
        self.move_all(Build::New);
    }

    /// Like [`TestRun::hand_over`], to a node of the first build.
    #[track_caller]
    pub fn roll_back(&mut self) {
        self.move_all(Build::Restored);
    }

    /// Drops the present step, and resumes the task from its last checkpoint on a new node.
    pub fn crash(&mut self) {
        let _entered = self.runtime.enter();
        self.harness.crash(&self.harness.setup.root.name.clone(), 0);
    }

    /// Continues a run that has failed, with its failed children, as
    /// [`Handle::retry`](crate::Handle::retry) does. A run whose retry a node would refuse fails again.
    pub fn retry(&mut self) {
        let (entered, name) = (self.runtime.enter(), self.harness.setup.root.name.clone());
        let is_refused = self.harness.retry(&name, None).is_err();
        drop(entered);
        if is_refused {
            self.restart_if(TaskState::Failed, Past::after_retry());
        }
    }

    /// Continues a failed flow from a step, as [`Handle::retry_from`](crate::Handle::retry_from) does.
    ///
    /// # Errors
    /// The same as for `Handle::retry_from`.
    pub fn retry_from(&mut self, step: &str) -> Result<(), HandleError> {
        let (_entered, name) = (self.runtime.enter(), self.harness.setup.root.name.clone());
        self.harness.retry(&name, Some(step))
    }

    /// Cancels the task and its children, as [`Handle::cancel`](crate::Handle::cancel) does. A flow's
    /// undos run with the next call, such as [`TestRun::finish`].
    ///
    /// # Panics
    /// The run has finished, or has failed and has nothing to undo.
    #[track_caller]
    pub fn cancel(&mut self) {
        let _entered = self.runtime.enter();
        required(self.harness.cancel(&self.harness.setup.root.name.clone()));
    }

    /// Continues a task that is parked, as [`Handle::resume`](crate::Handle::resume) does.
    pub fn resume(&mut self) {
        self.restart_if(TaskState::Parked, Past { as_is: true, ..Past::default() });
    }

    /// Decodes the state of a `Task` or a `Run` from its last checkpoint.
    ///
    /// # Panics
    /// The state is not an `S`.
    #[track_caller]
    pub fn state<S: Default + DeserializeOwned>(&self) -> S {
        required(self.checkpoint().map_or(Ok(S::default()), codec::decode))
    }

    /// Returns the encoded state of the last checkpoint, for example to check its size.
    pub fn checkpoint(&self) -> Option<&[u8]> {
        let (_, whole) = &self.harness.root().commits.last()?.checkpoint;
        whole.get(..own_state(whole).len())
    }

    /// Returns a flow's last steps, as of its last checkpoint.
    pub fn steps(&self) -> Vec<FlowStep> {
        let last = self.harness.root().commits.last();
        FlowStep::list(last.and_then(|it| it.checkpoint.0.trail.as_deref()))
    }

    /// Returns the effects of `append` and `keyed` that have happened, in order.
    pub fn effects(&self) -> Vec<String> {
        self.harness.probe.lock().world.effects.clone()
    }

    /// Returns the value that `put` has written last.
    pub fn value(&self, key: &str) -> Option<String> {
        self.harness.probe.lock().world.values.get(key).cloned()
    }

    /// Returns the virtual time since the start. The wall clock starts on 1 January 2030.
    pub fn elapsed(&self) -> Duration {
        let _entered = self.runtime.enter();
        self.harness.probe.lock().began.elapsed()
    }

    pub(super) fn handle(&self) -> Handle<J> {
        self.harness.node.node.get(self.harness.setup.root.name.as_str())
    }

    /// Runs all tasks until a call has returned.
    #[track_caller]
    pub(super) fn wait_for<T>(&mut self, call: impl IntoFuture<Output = T>) -> T {
        let result = self.runtime.block_on(async {
            tokio::select! {
                biased;
                result = call.into_future() => Some(result),
                _ = self.harness.run_until(Duration::MAX, |_| false) => None,
            }
        });
        required(result.ok_or_else(|| self.harness.problem.clone().unwrap_or_default()))
    }

    #[track_caller]
    fn move_all(&mut self, build: Build) {
        let before = self.harness.root().epoch;
        let entered = self.runtime.enter();
        self.harness.deploy(build);
        drop(entered);
        self.restart_if(TaskState::Parked, Past::default());
        self.run_until(|harness| harness.root().epoch > before);
    }

    fn restart_if(&mut self, state: TaskState, past: Past) {
        if self.harness.root().end.as_ref().is_some_and(|end| end.0 == state) {
            let _entered = self.runtime.enter();
            self.harness.start_copy(&self.harness.setup.root.name.clone(), past);
        }
    }

    /// Runs until a condition holds, or the task has ended.
    #[track_caller]
    fn run_until(&mut self, holds: impl Fn(&Harness) -> bool) {
        let limit = self.harness.setup.time_limit;
        if !self
            .runtime
            .block_on(self.harness.run_until(limit, |it| it.root().end.is_some() || holds(it)))
        {
            let _entered = self.runtime.enter();
            let problem =
                self.harness.problem.clone().unwrap_or_else(|| self.harness.why_unfinished());
            panic!("{problem}\n\n{}", self.story());
        }
    }

    fn story(&self) -> String {
        self.harness.probe.lock().story()
    }
}

impl<J> fmt::Debug for TestRun<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestRun")
            .field("name", &self.harness.setup.root.name)
            .finish_non_exhaustive()
    }
}
