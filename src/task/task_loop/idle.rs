//! A step that only waits in the library gives up its slot, and takes one again before it continues.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::sleep;

use crate::task::capacity::Rank;
use crate::task::cx::Shared;

/// A step keeps its slot this long for the answer to a call, unless other tasks are queued. Most
/// answers come sooner, and such a step is at work.
const SLOT_RELEASE_DELAY: Duration = Duration::from_millis(20);

/// The waker of a step. It tells the step's own wake-ups from those of the loop around the step.
#[derive(Default)]
pub(crate) struct Woken {
    is_woken: AtomicBool,
    outer: AtomicWaker,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.outer.wake();
    }
}

impl Woken {
    pub(crate) fn poll<F: Future>(self: &Arc<Self>, step: Pin<&mut F>) -> Poll<F::Output> {
        self.is_woken.store(false, Ordering::SeqCst);
        step.poll(&mut Context::from_waker(&Waker::from(Arc::clone(self))))
    }

    /// Completes once the step wants to be polled again. Always yields first, so that a step that
    /// wakes itself does not keep its worker from other tasks.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> {
        let mut has_yielded = false;
        poll_fn(move |cx| {
            self.outer.register(cx.waker());
            match (self.is_woken.load(Ordering::SeqCst), std::mem::replace(&mut has_yielded, true))
            {
                (true, true) => return Poll::Ready(()),
                (true, false) => cx.waker().wake_by_ref(),
                (false, _) => {}
            }
            Poll::Pending
        })
    }
}

/// Runs a step, which holds a slot at first, and polls the step only while it holds one.
pub(super) async fn in_slot<F: Future>(shared: &Shared, mut step: Pin<&mut F>) -> F::Output {
    let (woken, slot_handle) = (Arc::<Woken>::default(), &shared.slot_handle);
    loop {
        if let Poll::Ready(output) = woken.poll(step.as_mut()) {
            return output;
        }
        let (is_idle, awaits_answer) = {
            let account = shared.account.lock();
            (account.is_idle(), account.awaits_answer())
        };
        if !is_idle && !awaits_answer {
            woken.wait().await;
            continue;
        }
        let keeps_slot = !is_idle && !slot_handle.is_contended();
        if keeps_slot || shared.has_background_work() {
            // Boxed, here and below, so that the future of every step stays small.
            let only_waits = Box::pin(async {
                if keeps_slot {
                    sleep(SLOT_RELEASE_DELAY).await;
                }
                shared.tracker.wait().await;
                shared.processes.gone(|_| true).await;
            });
            tokio::select! {
                biased;
                () = woken.wait() => continue,
                () = only_waits => {}
            }
        }
        slot_handle.release();
        woken.wait().await;
        if !slot_handle.take(Rank::Begun) {
            Box::pin(queued(shared)).await;
        }
    }
}

/// Waits for a slot, unless the task must stop or move first.
async fn queued(shared: &Shared) {
    shared.account.lock().queue(shared.clock.boot());
    tokio::select! {
        biased;
        () = shared.slot_handle.granted() => {}
        () = shared.leaving() => shared.slot_handle.overdraw(),
    }
    shared.account.lock().dequeue(shared.clock.boot());
}
