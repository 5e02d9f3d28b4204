//! Presents a flow to the task loop. Each stretch between two yields is one step of that loop.

use std::any::type_name;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use super::engine::{Engine, Yield};
use super::journal::Journal;
use super::{Flow, FlowCx};
use crate::error::{Error, Result};
use crate::rules::mode::Mode;
use crate::rules::record::Versions;
use crate::task::codec::{Limits, Value};
use crate::task::erased::{AnyKind, Instance, Times, Unreadable, Writing, decode, encode, loss_of};
use crate::task::{Cx, Retry, Step};

/// The version of the journal's format.
const VERSION: u32 = 1;

pub(super) struct FlowKind<F>(pub(super) Arc<F>);

impl<F: Flow> AnyKind for FlowKind<F> {
    fn versions(&self) -> Versions {
        Versions { oldest: VERSION, newest: VERSION }
    }

    fn retry(&self) -> Retry {
        self.0.retry()
    }

    /// The engine limits each step itself, so that a timeout can reach the function.
    fn times(&self) -> Times {
        Times { step: None, run: self.0.run_timeout(), retention: self.0.retention() }
    }

    fn max_running(&self) -> Option<usize> {
        self.0.max_running()
    }

    fn mode(&self) -> Option<Mode> {
        self.0.mode()
    }

    fn lazy_encoding(&self) -> bool {
        Flow::lazy_encoding(&*self.0)
    }

    fn pin(&self) -> bool {
        false
    }

    fn open(
        &self,
        args: &[u8],
        state: Option<(u32, &Bytes)>,
        Writing { limits, .. }: Writing,
    ) -> Result<Box<dyn Instance>, Unreadable> {
        let upgrade = |_, bytes: &[u8]| crate::task::decode(bytes);
        let (args, journal) = decode(args, state, &limits, self.versions(), upgrade)?;
        let new = Some((Arc::clone(&self.0), args));
        Ok(Box::new(FlowInstance { new, journal, called: None, limits }))
    }

    /// Results are checked when the function asks for them, because only then is their type known.
    fn loses(&self, args: &[u8], _: Option<&Bytes>, limits: &Limits) -> Option<String> {
        loss_of::<F::Args, ()>(args, None, limits)
    }

    fn forgets(&self, _: &Bytes, _: &Limits) -> Vec<String> {
        Vec::new()
    }

    fn state_type(&self) -> &'static str {
        type_name::<F>()
    }
}

struct FlowInstance<F: Flow> {
    /// The flow, its args and its journal, until the first step moves them into `called`.
    new: Option<(Arc<F>, F::Args)>,
    journal: Journal,
    called: Option<Called>,
    limits: Limits,
}

/// A function that has been called, and has not returned.
struct Called {
    engine: Arc<Engine>,
    function: BoxFuture<'static, Bytes>,
    yields: mpsc::UnboundedReceiver<(Yield, oneshot::Sender<()>)>,
    suspended: Vec<oneshot::Sender<()>>,
}

impl Called {
    fn new<F: Flow>(
        (flow, args): (Arc<F>, F::Args),
        journal: Journal,
        cx: &Cx,
        limits: Limits,
    ) -> Self {
        let (sender, yields) = mpsc::unbounded_channel();
        let defaults = (flow.retry(), flow.timeout());
        let engine = Arc::new(Engine::new(journal.rewound(), cx.share(), sender, defaults));
        let mut f = FlowCx::new(Arc::clone(&engine));
        let function = Box::pin(async move {
            let result = AssertUnwindSafe(flow.run(&mut f, &args)).catch_unwind().await;
            let result = result.unwrap_or_else(|panic| Err(Error::panicked("the flow", &*panic)));
            if result.as_ref().err().is_none_or(Error::is_fatal) {
                f.engine.checked(|state| state.check_no_open_call()).await;
                f.engine.checked(|state| state.check_replayed(|| "ends".to_owned())).await;
            }
            f.engine.or_raise(result.and_then(|it| encode(&it, Value::Output, &limits))).await
        });
        Self { engine, function, yields, suspended: Vec::new() }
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

impl<F: Flow> Instance for FlowInstance<F> {
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>> {
        Box::pin(async move {
            if let Some(new) = self.new.take() {
                self.called =
                    Some(Called::new(new, std::mem::take(&mut self.journal), cx, self.limits));
            }
            self.called
                .as_mut()
                .ok_or_else(|| Error::fatal("the flow was not called"))?
                .step(cx)
                .await
        })
    }

    fn encode(&mut self) -> Result<(u32, Bytes)> {
        let state = self.called.as_ref().map(|called| called.engine.lock());
        let journal = state.as_ref().map_or(&self.journal, |state| &state.journal);
        Ok((VERSION, encode(journal, Value::State, &self.limits)?))
    }

    fn has_work_in_flight(&self) -> bool {
        self.called.as_ref().is_some_and(|called| called.engine.lock().in_flight > 0)
    }

    /// Withdraws an unstarted step, which the next node would take for an interrupted one.
    fn prepare_to_stop(&mut self) -> bool {
        let Some(called) = &self.called else { return false };
        let mut state = called.engine.lock();
        let Some(path) = state.unstarted.take() else { return false };
        state.journal.remove(&path);
        state.edit_trail(|steps| _ = steps.pop());
        true
    }
}
