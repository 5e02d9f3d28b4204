//! Lets an overloaded node limit the rate at which steps begin (Rule 37).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;

use crate::rules::overload::Admission;

/// Tasks pass it before each step, first come, first served.
#[derive(Debug, Default)]
pub(crate) struct StepGate {
    /// None while the gate is open.
    limit: RwLock<Option<Limit>>,
    passed: AtomicUsize,
}

#[derive(Debug)]
struct Limit {
    turns: Arc<Semaphore>,
    is_closed: bool,
}

impl StepGate {
    /// Returns a future if the task must wait. An urgent step waits only at a closed gate.
    pub(super) fn enter(
        self: &Arc<Self>,
        is_urgent: impl FnOnce() -> bool,
    ) -> Option<BoxFuture<'static, ()>> {
        let limit = self.limit.read().unwrap_or_else(PoisonError::into_inner);
        let Some(Limit { turns, is_closed }) = &*limit else {
            self.passed.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        let (gate, turns) = (Arc::clone(self), Arc::clone(turns));
        let turn = async move {
            // An error means that the gate has opened.
            turns.acquire().await.into_iter().for_each(|turn| turn.forget());
            gate.passed.fetch_add(1, Ordering::Relaxed);
        };
        (*is_closed || !is_urgent()).then(|| turn.boxed())
    }

    /// The number of steps that have passed since the last call.
    pub(crate) fn take_passed(&self) -> usize {
        self.passed.swap(0, Ordering::Relaxed)
    }

    /// Replaces the previous admission, including its unused turns.
    pub(crate) fn admit(&self, admission: Admission) {
        let mut limit = self.limit.write().unwrap_or_else(PoisonError::into_inner);
        let steps = match admission {
            Admission::All => return limit.take().into_iter().for_each(|it| it.turns.close()),
            Admission::Steps(steps) => steps,
            Admission::None => 0,
        };
        let turns = limit.take().map_or_else(|| Arc::new(Semaphore::new(0)), |it| it.turns);
        turns.forget_permits(usize::MAX);
        turns.add_permits(steps);
        *limit = Some(Limit { turns, is_closed: admission == Admission::None });
    }
}
