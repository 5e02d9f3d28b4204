//! Presents a flow to the task loop. Each stretch between two yields is one step of that loop.

use std::any::type_name;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use super::engine::{Engine, Yield};
use super::hash_order::Reordered;
use super::journal::Journal;
use super::undo_search::UndoSearch;
use super::{Flow, FlowCx};
use crate::error::{Error, Result};
use crate::rules::record::Versions;
use crate::rules::undo::UndoStage;
use crate::task::codec::{self, Limits, Value};
use crate::task::dropped::{Loss, loss};
use crate::task::erased::{AnyKind, Instance, KindSettings, Unreadable, Writing, decode, encode};
use crate::task::probe::Probed;
use crate::task::protection::checked_limit;
use crate::task::survey::Survey;
use crate::task::undo::{UndoCause, UndoState};
use crate::task::{Cx, Step};

pub(super) struct FlowKind<F>(pub(super) Arc<F>);

impl<F: Flow> AnyKind for FlowKind<F> {
    fn versions(&self) -> Versions {
        Versions::UNDOING
    }

    /// There is no `timeout`: the engine limits each step itself, so that a timeout can reach the function.
    fn settings(&self) -> KindSettings {
        KindSettings {
            retry: self.0.retry(),
            run_timeout: self.0.run_timeout(),
            retention: self.0.retention(),
            max_running: self.0.max_running(),
            mode: self.0.mode(),
            lazy_encoding: Flow::lazy_encoding(&*self.0),
            ..KindSettings::default()
        }
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        checked_limit(Flow::uninterrupted_for(&*self.0))
    }

    fn is_flow(&self) -> bool {
        true
    }

    fn open(
        &self,
        args: &[u8],
        state: Option<(u32, &Bytes)>,
        Writing { limits, .. }: Writing,
    ) -> Result<Box<dyn Instance>, Unreadable> {
        let upgrade = |_, bytes: &[u8]| Ok(codec::decode(bytes, Value::State, &limits)?);
        let encoded_args = Bytes::copy_from_slice(args);
        let (args, mut journal): (F::Args, Journal) =
            decode(args, state, &limits, self.versions(), upgrade)?;
        // Args from JSON have their sender's order of fields, so two decodings are compared.
        if state.is_some()
            && let Ok(first) = encode(&args, Value::State, &limits)
            && let Some(second) = crate::codec::try_decode::<F::Args>(&first)
        {
            journal.reordered.add(Reordered::of(&second, &first, || "its args".to_owned()));
        }
        let (flow, args) = (Arc::clone(&self.0), Arc::new(args));
        Ok(Box::new(FlowInstance {
            flow,
            args,
            encoded_args,
            journal,
            called: None,
            has_stopped_children: false,
            limits,
        }))
    }

    fn loses(&self, args: &[u8], limits: &Limits) -> Option<Loss> {
        loss::<F::Args>(args, Value::Args, limits)
    }

    /// Values are checked when the function asks for them, because only then is their type known.
    fn survey(&self, _: &[u8], _: bool) -> Survey {
        Survey::default()
    }

    fn forgets(&self, _: &Bytes, _: &Limits) -> Vec<String> {
        Vec::new()
    }

    fn probe(
        &self,
        args: &[u8],
        state: (u32, &Bytes),
        limits: Limits,
        cx: &Cx,
    ) -> BoxFuture<'static, Probed> {
        let upgrade = |_, bytes: &[u8]| crate::task::decode(bytes);
        let Ok((args, journal)) = decode(args, Some(state), &limits, self.versions(), upgrade)
        else {
            return Box::pin(async { Probed::Misfit });
        };
        let mut called = Called::new((Arc::clone(&self.0), Arc::new(args)), journal, cx, limits);
        called.engine.begin_probe();
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = &mut called.function => Probed::Continues,
                Some((reason, _)) = called.yields.recv() => called.engine.end_probe(&reason),
            }
        })
    }

    fn state_type(&self) -> &'static str {
        type_name::<F>()
    }
}

struct FlowInstance<F: Flow> {
    flow: Arc<F>,
    args: Arc<F::Args>,
    encoded_args: Bytes,
    /// Empty while `called` has the journal.
    journal: Journal,
    called: Option<Called>,
    /// The run's descendants have ended, so that its undos may begin.
    has_stopped_children: bool,
    limits: Limits,
}

/// A function that has been called, and has not returned.
struct Called {
    engine: Arc<Engine>,
    function: BoxFuture<'static, Bytes>,
    yields: mpsc::UnboundedReceiver<(Yield, oneshot::Sender<()>)>,
    suspended: Vec<oneshot::Sender<()>>,
    must_restart: bool,
}

impl Called {
    fn new<F: Flow>(
        (flow, args): (Arc<F>, Arc<F::Args>),
        journal: Journal,
        cx: &Cx,
        limits: Limits,
    ) -> Self {
        let (sender, yields) = mpsc::unbounded_channel();
        let defaults = (flow.retry(), flow.timeout(), checked_limit(flow.uninterrupted_for()));
        let engine = Arc::new(Engine::new(journal.rewound(), cx.share(), sender, defaults));
        let mut f = FlowCx::new(Arc::clone(&engine));
        let function = Box::pin(async move {
            if let Some(output) = f.engine.end_if_undone().await {
                return output;
            }
            let result = AssertUnwindSafe(flow.run(&mut f, &args)).catch_unwind().await;
            let result = result.unwrap_or_else(|panic| Err(Error::panicked("the flow", &*panic)));
            if result.as_ref().err().is_none_or(Error::is_fatal) {
                f.engine.checked(|state| state.check_no_open_call()).await;
                f.engine.checked(|state| state.check_replayed(|| "ends".to_owned())).await;
            }
            let is_finishing = f.engine.lock().is_finishing;
            let is_final = |error: &Error| is_finishing || flow.is_final(error);
            match result.and_then(|it| encode(&it, Value::Output, &limits)) {
                Ok(output) if is_finishing => f.engine.undo_before(output).await,
                Ok(output) => {
                    f.engine.checked(|state| state.check_all_asked("", || "ends".to_owned())).await;
                    f.engine.let_cancel_pass().await;
                    f.engine.lock().warn_of_numbered_work();
                    output
                }
                Err(error) if fails_run(&f.engine, &error) && is_final(&error) => {
                    f.engine.undo_after(error).await
                }
                Err(error) => f.engine.raise(error).await,
            }
        });
        Self { engine, function, yields, suspended: Vec::new(), must_restart: false }
    }

    async fn step(&mut self, cx: &mut Cx) -> Result<Step<Bytes>> {
        self.engine.lock().cx = cx.share();
        self.suspended.drain(..).for_each(|resume| _ = resume.send(()));
        let first = tokio::select! {
            biased;
            output = &mut self.function => return Ok(Step::Done(output)),
            Some(first) = self.yields.recv() => first,
        };
        let (mut step, mut state) = (Step::More, self.engine.lock());
        let others = std::iter::from_fn(|| self.yields.try_recv().ok());
        for (reason, resume) in [first].into_iter().chain(others) {
            self.suspended.push(resume);
            match reason {
                Yield::Checkpoint => continue,
                Yield::Commit => {}
                Yield::Restart => self.must_restart = true,
                Yield::Wait(length) => step = Step::Wait(length),
                Yield::Error(error) => return Err(error),
            }
            if std::mem::take(&mut state.needs_ack) {
                cx.checkpoint_now();
            }
        }
        state.has_changed = false;
        Ok(step)
    }
}

/// Whether the task loop would fail the run with this error of the function.
fn fails_run(engine: &Engine, error: &Error) -> bool {
    let is_last = error.is_fatal() || engine.cx().attempt() >= engine.retry.budget();
    let is_failure = !error.is_stuck() && !error.is_moved() && error.requested_delay().is_none();
    is_last && is_failure && !engine.lock().journal.is_undoing()
}

impl<F: Flow> FlowInstance<F> {
    fn read_journal<T>(&self, read: impl FnOnce(&Journal) -> T) -> T {
        let state = self.called.as_ref().map(|called| called.engine.lock());
        read(state.as_ref().map_or(&self.journal, |state| &state.journal))
    }

    /// Drops the function, and keeps its journal for the next call.
    fn drop_function(&mut self) {
        if let Some(called) = self.called.take() {
            let mut state = called.engine.lock();
            state.withdraw_unstarted();
            self.journal = std::mem::take(&mut state.journal);
        }
    }
}

impl<F: Flow> Instance for FlowInstance<F> {
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>> {
        Box::pin(async move {
            if cx.shared().is_undoing() && !self.has_stopped_children {
                cx.stop_children().await?;
                Box::pin(cx.await_undo_slot()).await?;
                self.has_stopped_children = true;
            }
            let mut search = UndoSearch::default();
            loop {
                let called = self.called.get_or_insert_with(|| {
                    let flow = (Arc::clone(&self.flow), Arc::clone(&self.args));
                    Called::new(flow, std::mem::take(&mut self.journal), cx, self.limits)
                });
                let step = called.step(cx).await;
                let is_searching = step.as_ref().is_err_and(|error| search.continues_after(error));
                if called.must_restart || is_searching {
                    self.drop_function();
                }
                if !is_searching {
                    return step;
                }
                // A set in the args gets another order too.
                self.args = Arc::new(codec::decode_args(&self.encoded_args, true, &self.limits)?);
                tokio::task::yield_now().await;
                if cx.is_leaving() {
                    return Err(Error::moved());
                }
            }
        })
    }

    fn encode(&mut self) -> Result<(u32, Bytes)> {
        self.read_journal(|journal| {
            let version = match journal.undo_state() {
                UndoState::Nothing => Versions::UNDOING.oldest,
                UndoState::Pending => UndoStage::Pending.version(),
                UndoState::Begun(_) => UndoStage::Begun.version(),
                UndoState::Done(_) => UndoStage::Done.version(),
            };
            Ok((version, journal.encode(&self.limits)?))
        })
    }

    fn results(&self) -> Option<Bytes> {
        self.read_journal(super::results::bounded)
    }

    fn has_work_in_flight(&self) -> bool {
        let state = self.called.as_ref().map(|called| called.engine.lock());
        state.is_some_and(|state| state.in_flight > 0 || state.is_urgent)
    }

    /// Withdraws the unstarted steps, which the next node would take for interrupted ones.
    fn prepare_to_stop(&mut self) -> bool {
        self.called.as_ref().is_some_and(|called| called.engine.lock().withdraw_unstarted())
    }

    fn undo_state(&self) -> UndoState {
        self.read_journal(Journal::undo_state)
    }

    fn begin_undo(&mut self, cause: UndoCause) {
        self.drop_function();
        self.journal.begin_undo(cause);
    }
}
