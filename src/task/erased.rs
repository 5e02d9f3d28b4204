//! A kind of task without its types: what the loop runs.

use std::any::type_name;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::carried::Carried;
use super::codec::{self, Limits, Value};
use super::dropped::{Loss, forgotten, loss};
use super::protection::checked_limit;
use super::reconcile::Branch;
use super::survey::Survey;
use super::undo::{UndoCause, UndoState};
use super::{Cx, Retry, Step, Task};
use crate::codec::json;
use crate::error::{Error, Result};
use crate::planted::{Bug, planted};
use crate::rules::branch::{Header, Wait};
use crate::rules::claim::Spec;
use crate::rules::mode::Mode;
use crate::rules::reconcile::{Choice, Side};
use crate::rules::record::Versions;

/// A type that a node can run: any [`Task`] or [`Flow`](crate::flow::Flow), or any [`Run`](super::Run) wrapped in
/// [`Running`](super::Running). This trait is sealed, so only the library implements it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a kind of task",
    note = "implement `Flow` or `Task`; if the type implements `Run`, write `Running<{Self}>` and `Running(value)`",
    note = "if the type implements `Actor`, use `NodeBuilder::actor` and `Node::actor`"
)]
pub trait Job: Sized + Send + Sync + 'static {
    /// The arguments with which a run starts.
    type Args: Serialize + DeserializeOwned + Send + Sync;
    /// The result of a finished run.
    type Output: Serialize + DeserializeOwned + Send;

    /// Returns the name of the kind.
    fn kind() -> &'static str;

    #[doc(hidden)]
    fn erase(self) -> Erased;
}

#[diagnostic::do_not_recommend]
impl<T: Task> Job for T {
    type Args = T::Args;
    type Output = T::Output;

    fn kind() -> &'static str {
        T::KIND
    }

    fn erase(self) -> Erased {
        T::erase_kind(self)
    }
}

pub(super) fn stepped(task: impl Task) -> Erased {
    Erased(Arc::new(Stepped(Arc::new(task), None)))
}

pub(crate) fn actor(task: impl Task, settings: ErasedActor) -> Erased {
    Erased(Arc::new(Stepped(Arc::new(task), Some(settings))))
}

/// The value with which a kind was registered, if that has the type `T`.
pub(crate) fn task_of<T: Task>(kind: &dyn AnyKind) -> Option<Arc<T>> {
    (kind as &dyn std::any::Any).downcast_ref().map(|Stepped(task, _)| Arc::clone(task))
}

/// A kind without its types. Cannot be named outside the crate, which seals [`Job`].
#[allow(missing_debug_implementations)]
pub struct Erased(pub(crate) Arc<dyn AnyKind>);

/// A registered kind.
pub(crate) trait AnyKind: std::any::Any + Send + Sync {
    fn versions(&self) -> Versions;
    fn settings(&self) -> KindSettings;

    fn is_flow(&self) -> bool {
        false
    }

    /// The protection of each step that has none of its own. A flow's engine applies it, and not the task loop.
    fn uninterrupted_for(&self) -> Option<Duration> {
        self.settings().uninterrupted_for
    }

    /// Makes a task ready to run from a state (of a version), or from the initial one.
    fn open(
        &self,
        args: &[u8],
        state: Option<(u32, &Bytes)>,
        writing: Writing,
    ) -> Result<Box<dyn Instance>, Unreadable>;

    /// What would be lost of args that another build wrote.
    fn loses(&self, args: &[u8], limits: &Limits) -> Option<Loss>;

    /// See [`Survey::of`]. The state has the newest version.
    fn survey(&self, state: &[u8], may_be_foreign: bool) -> Survey;

    /// Fields of a state of the newest version that this build writes, and does not find again when it reads it.
    fn forgets(&self, state: &Bytes, limits: &Limits) -> Vec<String>;

    /// Calls a flow's function with its stored results, and stops before anything new begins.
    fn probe(
        &self,
        _args: &[u8],
        _state: (u32, &Bytes),
        _: Limits,
        _: &Cx,
    ) -> BoxFuture<'static, super::probe::Probed> {
        Box::pin(async { super::probe::Probed::Continues })
    }

    /// What the code calls its state.
    fn state_type(&self) -> &'static str;

    /// Chooses the state with which a task continues after a conflict. More progress wins, unless the task's code
    /// decides.
    fn reconcile(
        &self,
        args: &[u8],
        mine: &Side,
        theirs: &Side,
        writing: Writing,
    ) -> Result<Choice> {
        let _ = (args, mine, theirs, writing);
        Ok(Choice::MoreProgress)
    }
}

/// The settings of a kind. Each field holds the result of the [`Task`] method of the same name.
#[derive(Clone, Default)]
pub(crate) struct KindSettings {
    pub(crate) retry: Retry,
    pub(crate) timeout: Option<Duration>,
    pub(crate) run_timeout: Option<Duration>,
    pub(crate) retention: Option<Duration>,
    pub(crate) idle_after: Option<Duration>,
    pub(crate) max_running: Option<usize>,
    pub(crate) mode: Option<Mode>,
    pub(crate) lazy_encoding: bool,
    pub(crate) pin: bool,
    pub(crate) uninterrupted_for: Option<Duration>,
    /// No method has this name. It is set in the settings of one declared task.
    pub(crate) is_declared: bool,
    /// Nor this one. None unless the kind is an actor.
    pub(crate) actor: Option<ErasedActor>,
}

impl KindSettings {
    /// The part of an encoded state whose type the user has written.
    pub(crate) fn users_part<'a>(&self, state: &'a [u8]) -> &'a [u8] {
        self.actor.map_or(state, |actor| actor.users_part(state))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct ErasedActor {
    /// The length of the user's part of an encoded state.
    pub(crate) state_len: fn(&[u8]) -> usize,
    /// Describes the dead letters in an encoded state.
    pub(crate) dead_letters_note: fn(&[u8]) -> Option<String>,
    /// Whether the actor has closed in an encoded state.
    pub(crate) is_closed: fn(&[u8]) -> bool,
    /// The user's state in an encoded output.
    pub(crate) last_state: fn(&[u8]) -> Option<&[u8]>,
    /// [`Survey::of`] the user's state.
    pub(crate) survey: fn(&[u8], bool) -> Survey,
    /// Unused actors are deleted.
    pub(crate) expires: bool,
}

impl ErasedActor {
    fn users_part(self, state: &[u8]) -> &[u8] {
        &state[state.len() - (self.state_len)(state)..]
    }

    /// Whether the actor may have fallen asleep under a build that deleted none. It then needs a step.
    pub(crate) fn outdates_wait(self, header: &Header) -> bool {
        self.expires && header.wait.is_some_and(|it| Duration::from_millis(it.ms) >= Wait::ENDLESS)
    }
}

/// How states are written.
#[derive(Clone, Debug)]
pub(crate) struct Writing {
    pub(crate) limits: Limits,
    /// The version that all nodes read; the newest where the task cannot write that one.
    pub(crate) version: Arc<AtomicU32>,
}

impl Writing {
    /// Encodes a state in `version` if `downgrade` can write that, and otherwise in the newest.
    pub(crate) fn write<S: Serialize>(
        &self,
        state: &S,
        reads: Versions,
        downgrade: impl FnOnce(u32) -> Result<Option<Vec<u8>>>,
    ) -> Result<(u32, Bytes)> {
        let version = self.version.load(Ordering::Relaxed);
        if version < reads.newest
            && reads.reads(version)
            && let Some(older) = downgrade(version)?
        {
            codec::check_len(older.len(), Value::State, &self.limits).map_err(Error::stuck)?;
            return Ok((version, older.into()));
        }
        Ok((reads.newest, encode(state, Value::State, &self.limits)?))
    }
}

/// One task, between or within two of its steps. Dropping it drops everything of it but closures.
pub(crate) trait Instance: Send {
    /// One attempt at the next step. After an error, or when it is dropped, the instance is not to
    /// be used again.
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>>;

    /// The state after the last step that went well, with its version.
    fn encode(&mut self) -> Result<(u32, Bytes)>;

    /// No step will follow: lets suspended code return.
    fn hand_over(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Whether a stop or a pause between these two steps would interrupt work that has begun.
    fn has_work_in_flight(&self) -> bool {
        false
    }

    /// No step will follow here. Returns whether that has changed the state.
    fn prepare_to_stop(&mut self) -> bool {
        false
    }

    /// Describes the state that [`Instance::encode`] would return.
    fn undo_state(&self) -> UndoState {
        UndoState::Nothing
    }

    /// Changes the state, so that the following steps undo the run's work. The first cause stays.
    fn begin_undo(&mut self, _cause: UndoCause) {}

    /// The results of a flow's steps, for `FlowRecord::results`.
    fn results(&self) -> Option<Bytes> {
        None
    }
}

/// Puts something around each instance that a loop runs.
pub(crate) type Wrap = Arc<dyn Fn(Box<dyn Instance>) -> Box<dyn Instance> + Send + Sync>;

/// Why a task cannot be run by this build, for people.
#[derive(Debug)]
pub(crate) struct Unreadable(pub(crate) String);

/// Opens a task. Code that panics while it decodes cannot read the task either: another build may.
pub(crate) fn open(
    kind: &dyn AnyKind,
    args: &[u8],
    state: Option<(u32, &Bytes)>,
    writing: Writing,
) -> Result<Box<dyn Instance>, Unreadable> {
    catch_unwind(AssertUnwindSafe(|| kind.open(args, state, writing))).unwrap_or_else(|panic| {
        // A formatted message, such as that of `unwrap`, may quote the value.
        let text = panic.downcast_ref().unwrap_or(&"see the standard error of the node's process");
        Err(Unreadable(format!("decoding panicked: {text}")))
    })
}

/// The fields that this build must carry for a task, and why it should not resume the task although it can decode it.
/// A panic of the task's code is reported later, when the task is opened.
pub(crate) fn survey(
    kind: &dyn AnyKind,
    spec: &Spec,
    state: Option<(u32, &Bytes)>,
    may_be_foreign: bool,
    limits: &Limits,
) -> (Carried, Option<String>) {
    if planted(Bug::FieldsDropped) {
        return Default::default();
    }
    let told = |loss: Loss, what: Value| format!("reading {}: {}", what.noun(), loss.told(what));
    // No build has written JSON, so its extra and missing keys are no sign of a rename.
    let of_args = || (!json::is_marked(&spec.args)).then(|| kind.loses(&spec.args, limits))?;
    let of_args = catch_unwind(AssertUnwindSafe(of_args)).unwrap_or_default();
    // `upgrade` decides what stays of an older version. The library's own states gain only fields that are safe to ignore.
    let state = state.filter(|it| it.0 == kind.versions().newest && !spec.kind.is_internal());
    let of_state = || state.map(|(_, state)| kind.survey(state, may_be_foreign));
    let Survey { carried, loss } =
        catch_unwind(AssertUnwindSafe(of_state)).ok().flatten().unwrap_or_default();
    let of_args = of_args.map(|loss| told(loss, Value::Args));
    (carried, of_args.or_else(|| Some(told(loss?, Value::State))))
}

/// Decodes what a task is opened with.
pub(crate) fn decode<A: DeserializeOwned, S: Default + DeserializeOwned>(
    args: &[u8],
    state: Option<(u32, &Bytes)>,
    limits: &Limits,
    reads: Versions,
    upgrade: impl FnOnce(u32, &[u8]) -> Result<S>,
) -> Result<(A, S), Unreadable> {
    let why = |error: Error| Unreadable(error.to_string());
    let args =
        codec::decode_args(args, state.is_some(), limits).map_err(|error| why(error.into()))?;
    let Some((version, bytes)) = state else {
        return Ok((args, S::default()));
    };
    if !reads.reads(version) {
        return Err(Unreadable(format!(
            "the task's state has version {version}, but this build reads {} to {}: start a node whose build reads that version",
            reads.oldest, reads.newest
        )));
    }
    let state = if version == reads.newest {
        codec::decode(bytes, Value::State, limits).map_err(Error::from)
    } else {
        upgrade(version, bytes)
    };
    Ok((args, state.map_err(why)?))
}

struct Stepped<T>(Arc<T>, Option<ErasedActor>);

impl<T: Task> AnyKind for Stepped<T> {
    fn versions(&self) -> Versions {
        Versions { oldest: T::OLDEST_STATE_VERSION, newest: T::STATE_VERSION }
    }

    fn settings(&self) -> KindSettings {
        KindSettings {
            retry: self.0.retry(),
            timeout: self.0.timeout(),
            run_timeout: self.0.run_timeout(),
            retention: self.0.retention(),
            idle_after: self.0.idle_after(),
            max_running: self.0.max_running(),
            mode: self.0.mode(),
            lazy_encoding: self.0.lazy_encoding(),
            pin: self.0.pin(),
            uninterrupted_for: checked_limit(self.0.uninterrupted_for()),
            is_declared: false,
            actor: self.1,
        }
    }

    fn open(
        &self,
        args: &[u8],
        state: Option<(u32, &Bytes)>,
        writing: Writing,
    ) -> Result<Box<dyn Instance>, Unreadable> {
        let upgrade = |from, bytes: &[u8]| self.0.upgrade(from, bytes);
        let (args, state) = decode(args, state, &writing.limits, self.versions(), upgrade)?;
        Ok(Box::new(Stepping { task: Arc::clone(&self.0), args, state, writing }))
    }

    fn loses(&self, args: &[u8], limits: &Limits) -> Option<Loss> {
        loss::<T::Args>(args, Value::Args, limits)
    }

    fn survey(&self, state: &[u8], may_be_foreign: bool) -> Survey {
        match self.1 {
            Some(actor) => (actor.survey)(actor.users_part(state), may_be_foreign),
            None => Survey::of::<T::State>(state, may_be_foreign),
        }
    }

    fn forgets(&self, state: &Bytes, limits: &Limits) -> Vec<String> {
        forgotten::<T::State>(state, Value::State, limits)
    }

    fn state_type(&self) -> &'static str {
        type_name::<T::State>()
    }

    fn reconcile(
        &self,
        args: &[u8],
        mine: &Side,
        theirs: &Side,
        writing: Writing,
    ) -> Result<Choice> {
        let branch = |side: &Side| {
            let state = Some((side.state_version, &side.state));
            let upgrade = |from, bytes: &[u8]| self.0.upgrade(from, bytes);
            let (args, state) = decode(args, state, &writing.limits, self.versions(), upgrade)
                .map_err(|Unreadable(why)| Error::fatal(why))?;
            Ok::<_, Error>((args, Branch::new(side, state)))
        };
        let ((args, mine), (_, theirs)) = (branch(mine)?, branch(theirs)?);
        let chosen = self.0.reconcile(&args, mine, theirs)?;
        chosen.encode(|state| write(&*self.0, &state, &writing))
    }
}

struct Stepping<T: Task> {
    task: Arc<T>,
    args: T::Args,
    state: T::State,
    writing: Writing,
}

impl<T: Task> Instance for Stepping<T> {
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>> {
        Box::pin(async move {
            let step = self.task.step(cx, &self.args, &mut self.state).await?;
            cx.join().await;
            Ok(match step {
                Step::More => Step::More,
                Step::Wait(duration) => Step::Wait(duration),
                Step::Done(output) => {
                    Step::Done(encode(&output, Value::Output, &self.writing.limits)?)
                }
            })
        })
    }

    fn encode(&mut self) -> Result<(u32, Bytes)> {
        write(&*self.task, &self.state, &self.writing)
    }
}

/// A state in the version that is written now.
fn write<T: Task>(task: &T, state: &T::State, writing: &Writing) -> Result<(u32, Bytes)> {
    let reads = Versions { oldest: T::OLDEST_STATE_VERSION, newest: T::STATE_VERSION };
    writing.write(state, reads, |to| task.downgrade(to, state))
}

/// Encodes what the user's code made. No later attempt would make it smaller; another build may.
pub(crate) fn encode<V: Serialize>(value: &V, what: Value, limits: &Limits) -> Result<Bytes> {
    codec::encode(value, what, limits).map_err(Error::stuck)
}
