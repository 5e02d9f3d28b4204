//! The advanced form: one long `run` that says itself where its checkpoints are.

use std::any::type_name;
use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use super::codec::{Limits, Value};
use super::cx::StepIdentity;
use super::dropped::{Loss, forgotten, loss};
use super::erased::{
    AnyKind, Erased, Instance, Job, KindSettings, Unreadable, Writing, decode, encode,
};
use super::protection::checked_limit;
use super::survey::Survey;
use super::{Cx, Retry, Step};
use crate::error::{Error, Result};
use crate::mutex::Mutex;
use crate::rules::mode::Mode;
use crate::rules::record::Versions;

/// A kind of task written as one long future that takes its own checkpoints. Wrap it in [`Running`]
/// to register and start it.
///
/// Use this trait for work that holds a resource across checkpoints, such as an open connection, a
/// warm cache or a stream. Otherwise prefer [`Task`](super::Task), with which you cannot forget a
/// checkpoint or take one too early.
///
/// The code between two checkpoints has the same guarantees as one step of a `Task`. The method
/// `run` is called again after every failure and every move, and must resume from [`RunCx::state`].
///
/// Only a checkpoint saves the state. So call [`RunCx::checkpoint`] after each change, also after
/// one that a [message](Cx::receive) has caused. Wait for outside input in [`Cx::idle`]. To test a run, pass `Running(MyRun)` to
/// `testing::Trial`.
///
/// ```
/// use handover::tasks::{Run, RunCx, Running};
/// use handover::{Node, Result};
///
/// struct Import;
///
/// impl Run for Import {
///     const KIND: &'static str = "import";
///     type Args = u64;
///     type State = u64;
///     type Output = u64;
///
///     async fn run(&self, cx: &mut RunCx<u64>, rows: &u64) -> Result<u64> {
///         let mut next = cx.state()?; // 0 at first
///         while next < *rows {
///             next += 1; // import row `next`, then say that it is done
///             cx.progress(next, *rows);
///             cx.checkpoint(&next).await?; // the task can move here
///         }
///         Ok(next)
///     }
/// }
///
/// async fn import() -> Result<u64> {
///     let node = Node::builder("shop").single_process().task(Running(Import)).start().await?;
///     Ok(node.run::<Running<Import>>("import/42", 1000).await?.output().await?)
/// }
/// ```
pub trait Run: Send + Sync + 'static {
    /// See [`Task::KIND`](super::Task::KIND).
    const KIND: &'static str;

    /// See [`Task::STATE_VERSION`](super::Task::STATE_VERSION).
    const STATE_VERSION: u32 = 1;

    /// See [`Task::OLDEST_STATE_VERSION`](super::Task::OLDEST_STATE_VERSION).
    const OLDEST_STATE_VERSION: u32 = Self::STATE_VERSION;

    /// See [`Task::Args`](super::Task::Args).
    type Args: Serialize + DeserializeOwned + Send + Sync;

    /// See [`Task::State`](super::Task::State).
    type State: Default + Serialize + DeserializeOwned + Send;

    /// See [`Task::Output`](super::Task::Output).
    type Output: Serialize + DeserializeOwned + Send;

    /// Does the work, from the state that [`RunCx::state`] returns to the end of the run.
    ///
    /// # Errors
    /// Errors are handled as in [`Task::step`](super::Task::step). Propagate any error of
    /// [`RunCx::checkpoint`] with `?`.
    fn run(
        &self,
        cx: &mut RunCx<Self::State>,
        args: &Self::Args,
    ) -> impl Future<Output = Result<Self::Output>> + Send;

    /// See [`Task::retry`](super::Task::retry). A checkpoint resets the count of attempts.
    fn retry(&self) -> Retry {
        Retry::default()
    }

    /// See [`Task::timeout`](super::Task::timeout). The limit applies to the time from one
    /// checkpoint to the next.
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::run_timeout`](super::Task::run_timeout).
    fn run_timeout(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::retention`](super::Task::retention).
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::idle_after`](super::Task::idle_after). The run's future is dropped in the
    /// `checkpoint` that follows the `None`.
    fn idle_after(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::upgrade`](super::Task::upgrade).
    ///
    /// # Errors
    /// An error parks the task until a node can read the state.
    fn upgrade(&self, from: u32, state: &[u8]) -> Result<Self::State> {
        let _ = from;
        super::decode(state)
    }

    /// See [`Task::downgrade`](super::Task::downgrade).
    ///
    /// # Errors
    /// [`RunCx::checkpoint`] returns the error to the run.
    fn downgrade(&self, to: u32, state: &Self::State) -> Result<Option<Vec<u8>>> {
        let _ = (to, state);
        Ok(None)
    }

    /// See [`Task::pin`](super::Task::pin).
    fn pin(&self) -> bool {
        false
    }

    /// See [`Task::uninterrupted_for`](super::Task::uninterrupted_for). The time counts from one
    /// checkpoint to the next.
    fn uninterrupted_for(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::max_running`](super::Task::max_running).
    fn max_running(&self) -> Option<usize> {
        None
    }

    /// See [`Task::mode`](super::Task::mode).
    fn mode(&self) -> Option<Mode> {
        None
    }
}

/// Wraps a [`Run`], so that a node can register and start it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Running<R>(pub R);

impl<R: Run> Job for Running<R> {
    type Args = R::Args;
    type Output = R::Output;

    fn kind() -> &'static str {
        R::KIND
    }

    fn erase(self) -> Erased {
        Erased(Arc::new(RunKind(Arc::new(self.0))))
    }
}

/// The context of a [`Run`]. It dereferences to [`Cx`], and adds methods for checkpoints.
pub struct RunCx<S> {
    cx: Cx,
    /// Reads the newest state as bytes.
    read: Box<Read<S>>,
    /// Writes a state, and says in which version.
    write: Box<Write<S>>,
    /// The state the run begins with, until it is first asked for.
    opened: Mutex<Option<S>>,
    newest: Option<(u32, Bytes)>,
    posts: mpsc::Sender<Post>,
    /// Number of the last one.
    posted: u64,
    turns: watch::Receiver<Answer>,
}

type Read<S> = dyn Fn(Option<(u32, &Bytes)>) -> Result<S> + Send + Sync;
type Write<S> = dyn Fn(&S) -> Result<(u32, Bytes)> + Send + Sync;

/// A checkpoint on its way to the loop.
struct Post {
    number: u64,
    state: (u32, Bytes),
    forced: bool,
}

/// The loop's answer to a checkpoint, which says how the run continues. The number keeps the answer to a checkpoint
/// whose future was dropped from being mistaken for the answer to the next.
struct Answer {
    number: u64,
    turn: StepIdentity,
}

impl<S: Serialize + Send> RunCx<S> {
    /// Returns the state of the last checkpoint, or the default state before the first checkpoint.
    ///
    /// # Errors
    /// The state's `Deserialize` implementation cannot read what its `Serialize` implementation
    /// wrote.
    pub fn state(&self) -> Result<S> {
        let mut opened = self.opened.lock();
        match opened.take() {
            Some(state) => Ok(state),
            None => {
                let newest = self.newest.as_ref();
                (self.read)(newest.map(|(version, state)| (*version, state)))
            }
        }
    }

    /// Marks the work up to this point as done. After a failure or a handover, the run resumes from
    /// `state`. The state is committed if a commit is due. This call encodes the state at once,
    /// before the returned future is polled.
    ///
    /// The next step begins when this call returns, so the [fencing token](Cx::fence) may be new.
    ///
    /// Cancel-safe. If the future is dropped, the checkpoint may or may not take effect.
    ///
    /// # Errors
    /// If the task is being handed over, returns an error for which [`Error::is_moved`] is true.
    /// Clean up if necessary, and propagate the error with `?`. The cleanup may take the rest of
    /// [`Timing::stop_grace`](crate::Timing::stop_grace), or all of `stop_grace` during a drain.
    /// After that time, the run's future is dropped.
    ///
    /// If the state is too large, returns a fatal error. Propagating that error parks the task with
    /// its last kept state.
    pub fn checkpoint<'a>(
        &'a mut self,
        state: &S,
    ) -> impl Future<Output = Result<()>> + Send + use<'a, S> {
        let state = (self.write)(state);
        async move { self.post(state?, false).await }
    }

    /// Like [`RunCx::checkpoint`], but commits regardless of the commit interval. Returns only
    /// after a replica has acknowledged the checkpoint, unless no peer could be a replica. In
    /// [`Mode::External`], the store must acknowledge it. Call it before an effect that cannot be
    /// undone.
    ///
    /// # Errors
    /// The same as for [`RunCx::checkpoint`].
    pub fn checkpoint_now<'a>(
        &'a mut self,
        state: &S,
    ) -> impl Future<Output = Result<()>> + Send + use<'a, S> {
        let state = (self.write)(state);
        async move { self.post(state?, true).await }
    }

    async fn post(&mut self, state: (u32, Bytes), forced: bool) -> Result<()> {
        let is_interrupted = self.cx.local.interrupted_at().is_some();
        self.posted += 1;
        let number = self.posted;
        self.opened = Mutex::new(None);
        self.newest = Some(state.clone());
        let post = Post { number, state, forced };
        if self.posts.send(post).await.is_err() {
            return Err(Error::moved());
        }
        let answered = |answer: &Answer| answer.number == number;
        let turn = match self.turns.wait_for(answered).await {
            Ok(answer) => answer.turn.clone(),
            Err(_) => return Err(Error::moved()),
        };
        self.cx.begin(turn);
        if is_interrupted {
            // The run has said goodbye to its source, so it starts again even if it stays here.
            self.cx.local.interrupt();
            return Err(Error::moved());
        }
        Ok(())
    }
}

impl<S> Deref for RunCx<S> {
    type Target = Cx;

    fn deref(&self) -> &Cx {
        &self.cx
    }
}

impl<S> fmt::Debug for RunCx<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RunCx").field(&self.cx).finish()
    }
}

struct RunKind<R>(Arc<R>);

impl<R: Run> AnyKind for RunKind<R> {
    fn versions(&self) -> Versions {
        Versions { oldest: R::OLDEST_STATE_VERSION, newest: R::STATE_VERSION }
    }

    fn settings(&self) -> KindSettings {
        KindSettings {
            is_declared: false,
            actor: None,
            retry: self.0.retry(),
            timeout: self.0.timeout(),
            run_timeout: self.0.run_timeout(),
            retention: self.0.retention(),
            idle_after: self.0.idle_after(),
            max_running: self.0.max_running(),
            mode: self.0.mode(),
            lazy_encoding: false,
            pin: self.0.pin(),
            uninterrupted_for: checked_limit(self.0.uninterrupted_for()),
        }
    }

    fn open(
        &self,
        args: &[u8],
        state: Option<(u32, &Bytes)>,
        writing: Writing,
    ) -> Result<Box<dyn Instance>, Unreadable> {
        let (run, reads) = (Arc::clone(&self.0), self.versions());
        let upgrade = |from, bytes: &[u8]| run.upgrade(from, bytes);
        let (args, opened) = decode::<R::Args, _>(args, state, &writing.limits, reads, upgrade)?;
        Ok(Box::new(Suspended {
            stage: Stage::New {
                run,
                args,
                opened,
                state: state.map(|(version, bytes)| (version, bytes.clone())),
            },
            newest: (R::STATE_VERSION, Bytes::new()),
            writing,
        }))
    }

    fn loses(&self, args: &[u8], limits: &Limits) -> Option<Loss> {
        loss::<R::Args>(args, Value::Args, limits)
    }

    fn survey(&self, state: &[u8], may_be_foreign: bool) -> Survey {
        Survey::of::<R::State>(state, may_be_foreign)
    }

    fn forgets(&self, state: &Bytes, limits: &Limits) -> Vec<String> {
        forgotten::<R::State>(state, Value::State, limits)
    }

    fn state_type(&self) -> &'static str {
        type_name::<R::State>()
    }
}

/// A run between or within two of its checkpoints: each stretch is one step to the loop.
struct Suspended<R: Run> {
    stage: Stage<R>,
    newest: (u32, Bytes),
    writing: Writing,
}

enum Stage<R: Run> {
    New {
        run: Arc<R>,
        args: R::Args,
        opened: R::State,
        state: Option<(u32, Bytes)>,
    },
    Begun {
        future: BoxFuture<'static, Result<R::Output>>,
        posts: mpsc::Receiver<Post>,
        /// Number of the last one received.
        received: u64,
        turns: watch::Sender<Answer>,
    },
    Over,
}

impl<R: Run> Stage<R> {
    /// Calls `run`, or lets its pending checkpoint return.
    fn advance(self, cx: &Cx, writing: &Writing) -> Self {
        match self {
            Self::New { run, args, opened, state } => {
                let (posted, posts) = mpsc::channel(1);
                let (turns, answers) =
                    watch::channel(Answer { number: 0, turn: cx.turn().clone() });
                let (reader, writer) = (Arc::clone(&run), Arc::clone(&run));
                let writing = writing.clone();
                let mut cx = RunCx {
                    cx: cx.share(),
                    read: Box::new(move |state| match state {
                        None => Ok(R::State::default()),
                        Some((version, bytes)) if version == R::STATE_VERSION => {
                            super::decode(bytes)
                        }
                        Some((version, bytes)) => reader.upgrade(version, bytes),
                    }),
                    write: Box::new(move |state| write(&*writer, state, &writing)),
                    opened: Mutex::new(Some(opened)),
                    newest: state,
                    posts: posted,
                    posted: 0,
                    turns: answers,
                };
                Self::Begun {
                    future: Box::pin(async move { run.run(&mut cx, &args).await }),
                    posts,
                    received: 0,
                    turns,
                }
            }
            Self::Begun { received, ref turns, .. } => {
                turns.send_replace(Answer { number: received, turn: cx.turn().clone() });
                self
            }
            Self::Over => self,
        }
    }
}

/// Encodes a state, and says in which version.
fn write<R: Run>(run: &R, state: &R::State, writing: &Writing) -> Result<(u32, Bytes)> {
    let reads = Versions { oldest: R::OLDEST_STATE_VERSION, newest: R::STATE_VERSION };
    writing.write(state, reads, |to| run.downgrade(to, state))
}

impl<R: Run> Instance for Suspended<R> {
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>> {
        Box::pin(async move {
            self.stage = std::mem::replace(&mut self.stage, Stage::Over).advance(cx, &self.writing);
            let Stage::Begun { future, posts, received, .. } = &mut self.stage else {
                return Err(Error::fatal("the run has already returned"));
            };
            tokio::select! {
                biased;
                output = future => {
                    self.stage = Stage::Over;
                    let output = output?;
                    cx.join().await;
                    Ok(Step::Done(encode(&output, Value::Output, &self.writing.limits)?))
                }
                Some(post) = posts.recv() => {
                    *received = post.number;
                    self.newest = post.state;
                    if post.forced {
                        cx.checkpoint_now();
                    }
                    Ok(Step::More)
                }
            }
        })
    }

    fn encode(&mut self) -> Result<(u32, Bytes)> {
        match &self.stage {
            Stage::New { run, opened, .. } => write(&**run, opened, &self.writing),
            _ => Ok(self.newest.clone()),
        }
    }

    fn hand_over(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Stage::Begun { future, turns, .. } =
                std::mem::replace(&mut self.stage, Stage::Over)
            {
                drop(turns);
                // The result is ignored, because the run resumes elsewhere from its last checkpoint.
                let _ = future.await;
            }
        })
    }
}
