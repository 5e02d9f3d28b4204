//! The description of a test.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::harness::{Build, run_id};
use super::ids::Ids;
use super::{Effects, Fault, Outcome, required};
use crate::rules::claim::Spec;
use crate::rules::family::{self, Bond};
use crate::rules::ids::{Kind, Name};
use crate::rules::inbox::StoredSignal;
use crate::store::{MAX_PAYLOAD, Work};
use crate::task::codec::Limits;
use crate::task::signals::Signal;
use crate::task::{Job, Kinds};

/// Builds a kind's value, and registers it.
type Factory = Arc<dyn Fn(&mut Kinds, Effects) + Send + Sync>;
type Judge<O> = Box<dyn Fn(&Outcome<O>) -> bool>;

/// The part of a trial that does not depend on the task's type.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) root: Spec,
    old: BTreeMap<Kind, Factory>,
    new: BTreeMap<Kind, Factory>,
    /// Each with its delay, and the key of the child that receives it.
    pub(super) signals: Vec<(Duration, Option<String>, StoredSignal)>,
    /// The encoded messages of `Trial::ask_after`, each with its delay.
    pub(super) calls: Vec<(Duration, Bytes)>,
    pub(super) ends_when_answered: bool,
    /// How long a task that never ends runs on after its last answer.
    pub(super) last_steps: Duration,
    /// The kinds whose tasks need not end.
    pub(super) actors: Vec<&'static str>,
    pub(super) drain_budget: Duration,
    pub(super) time_limit: Duration,
    pub(super) has_store: bool,
    pub(super) may_park_in_rollback: bool,
    /// The undisturbed run has begun a step with an undo.
    pub(super) has_undos: bool,
    pub(super) ids: Ids,
}

impl Setup {
    pub(super) fn has_new_build(&self) -> bool {
        !self.new.is_empty()
    }

    pub(super) fn limits(&self) -> Limits {
        match self.has_store {
            true => Limits { args: MAX_PAYLOAD, output: MAX_PAYLOAD, ..Limits::default() },
            false => Limits::default(),
        }
    }

    pub(super) fn is_actor(&self, kind: &Kind) -> bool {
        self.actors.contains(&kind.as_str())
    }

    pub(super) fn has_kind(&self, kind: &Kind) -> bool {
        self.old.contains_key(kind)
    }

    /// Registers a kind as `build` has it. Returns the build from which the kind's code comes.
    pub(super) fn register(
        &self,
        kind: &Kind,
        build: Build,
        kinds: &mut Kinds,
        effects: Effects,
    ) -> Option<Build> {
        let old = self.old.get(kind)?;
        let Some(new) = self.new.get(kind).filter(|_| build == Build::New) else {
            old(kinds, effects);
            return Some(Build::Old);
        };
        new(kinds, effects.clone());
        // During a deploy, states are written in the version that all nodes read.
        let mut before = Kinds::default();
        old(&mut before, effects);
        before.get(kind).inspect(|old| kinds.write_version(kind, old.versions.newest));
        Some(Build::New)
    }

    /// The name of the trial's task, or of its child with this key.
    pub(super) fn name_of(&self, child: Option<&str>) -> Name {
        let root = &self.root.name;
        let Some(key) = child else { return root.clone() };
        let name = required(family::child_name(root, run_id(root, 1), Bond::Attached, key));
        required(name.ok_or("the key looks like the name of a child"))
    }
}

/// A test of one task, with its children and its signals. See the [module](super).
///
/// The methods panic if a name is invalid, or if a value cannot be encoded.
#[must_use = "a trial runs only with `assert_survives`, `check` or `start`"]
pub struct Trial<J: Job> {
    pub(super) setup: Setup,
    pub(super) only: Option<(usize, Fault)>,
    pub(super) skipped: Vec<fn(Fault) -> bool>,
    pub(super) max_runs: Option<usize>,
    pub(super) must_fail: bool,
    pub(super) judge: Option<Judge<J::Output>>,
}

fn factory<J: Job>(build: impl Fn(Effects) -> J + Send + Sync + 'static) -> (Kind, Factory) {
    let register = move |kinds: &mut Kinds, effects| required(kinds.register(build(effects)));
    (required(Kind::new(J::kind())), Arc::new(register))
}

impl<J: Job> Trial<J> {
    /// Describes a run with these arguments, whose name is that of its kind.
    ///
    /// `build` creates the value that you would pass to `NodeBuilder::task`. It is called for each
    /// node on which the task runs, so nothing that the value holds survives a move.
    #[track_caller]
    pub fn new(build: impl Fn(Effects) -> J + Send + Sync + 'static, args: J::Args) -> Self {
        let (kind, factory) = factory(build);
        let (name, args) =
            (required(Name::new(J::kind())), required(Work::encode_args::<J>(&args)));
        let setup = Setup {
            root: Spec {
                run: run_id(&name, 1),
                name,
                kind: kind.clone(),
                args,
                nodes: None,
                context: None,
            },
            old: BTreeMap::from([(kind, factory)]),
            new: BTreeMap::new(),
            signals: Vec::new(),
            calls: Vec::new(),
            ends_when_answered: false,
            last_steps: Duration::from_secs(1),
            actors: Vec::new(),
            drain_budget: Duration::from_secs(25),
            time_limit: Duration::from_secs(400 * 24 * 3600),
            has_store: false,
            may_park_in_rollback: false,
            has_undos: false,
            ids: Ids::default(),
        };
        Self {
            setup,
            only: None,
            skipped: Vec::new(),
            max_runs: None,
            must_fail: false,
            judge: None,
        }
    }

    /// Sets the task's name.
    #[track_caller]
    pub fn named(mut self, name: impl AsRef<str>) -> Self {
        self.setup.root.name = required(Name::new(name));
        self
    }

    /// Registers another kind, such as that of a child. Its tasks are interrupted too.
    pub fn with<C: Job>(mut self, build: impl Fn(Effects) -> C + Send + Sync + 'static) -> Self {
        self.setup.old.extend([factory(build)]);
        self
    }

    /// Sends a signal to the task, this long after its start.
    #[track_caller]
    pub fn signal_after<V: Serialize>(
        mut self,
        delay: Duration,
        signal: Signal<V>,
        value: V,
    ) -> Self {
        self.setup.signals.push((delay, None, required(signal.encode(&value, None))));
        self
    }

    /// Like [`Trial::signal_after`], for the task's child with this key or step name.
    #[track_caller]
    pub fn signal_child_after<V: Serialize>(
        mut self,
        delay: Duration,
        child: &str,
        signal: Signal<V>,
        value: V,
    ) -> Self {
        self.setup.signals.push((
            delay,
            Some(child.to_owned()),
            required(signal.encode(&value, None)),
        ));
        self
    }

    /// Adds the next build of the kind with the same `KIND`. The trial then also deploys that build
    /// at every point, and rolls it back. Each effect must then happen as often as in an undisturbed
    /// run of either build, and the output must be that of either build.
    ///
    /// # Panics
    /// The trial has no kind with this `KIND`. Add a kind that is new with [`Trial::with`].
    #[track_caller]
    pub fn then_deploy<N: Job>(
        mut self,
        build: impl Fn(Effects) -> N + Send + Sync + 'static,
    ) -> Self {
        let (kind, factory) = factory(build);
        assert!(
            self.setup.has_kind(&kind),
            "the new build must replace a kind, and the trial has no kind {kind}"
        );
        self.setup.new.insert(kind, factory);
        self
    }

    /// Accepts that a rollback parks the task. The trial then deploys the new build again.
    ///
    /// A flow needs this after you append or retire a step.
    pub const fn may_park_in_rollback(mut self) -> Self {
        self.setup.may_park_in_rollback = true;
        self
    }

    /// Behaves as a cluster with a store: an old copy cannot get past a forced checkpoint, so it
    /// begins no further step of a flow. Arguments and outputs may have up to 1 MiB.
    pub const fn with_store(mut self) -> Self {
        self.setup.has_store = true;
        self
    }

    /// Sets the time in which a step must end during a handover. Default: 25 s, as for a node.
    pub const fn drain_budget(mut self, budget: Duration) -> Self {
        self.setup.drain_budget = budget;
        self
    }

    /// Sets the virtual time in which an undisturbed run must end. Default: 400 days.
    pub const fn time_limit(mut self, limit: Duration) -> Self {
        self.setup.time_limit = limit;
        self
    }

    /// Expects the run to fail, as after a compensation. Its effects are still compared.
    pub const fn expect_failure(mut self) -> Self {
        self.must_fail = true;
        self
    }

    /// Replaces the comparison with the undisturbed run by your own check of each run. Use it if
    /// the output has a timestamp, or if an effect may happen twice or not at all.
    ///
    /// It is not asked about a run that a [fault](Fault::Cancel) has undone. It is the only check of
    /// a run that finishes after a [failed step](Fault::FailedStep).
    pub fn judge(mut self, is_correct: impl Fn(&Outcome<J::Output>) -> bool + 'static) -> Self {
        self.judge = Some(Box::new(is_correct));
        self
    }

    /// Leaves out the faults for which `is_skipped` is true.
    pub fn skip(mut self, is_skipped: fn(Fault) -> bool) -> Self {
        self.skipped.push(is_skipped);
        self
    }

    /// Tries only one fault at one point, to repeat a [`Failure`](super::Failure). After a cancel or
    /// a failed step, that includes the second faults in the undos.
    pub const fn only(mut self, point: usize, fault: Fault) -> Self {
        self.only = Some((point, fault));
        self
    }

    /// Sets the maximum number of disturbed runs. A task with more cases gets an even sample, which
    /// is the same each time. Default: 500,000 divided by the number of points, and at least 20.
    /// Second faults in undos get as many runs again.
    pub const fn max_runs(mut self, runs: usize) -> Self {
        self.max_runs = Some(runs);
        self
    }
}

impl<J: Job> fmt::Debug for Trial<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trial").field("kind", &J::kind()).finish_non_exhaustive()
    }
}
