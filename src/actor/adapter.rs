//! Presents an actor to the task loop. Each message and each alarm is one step of that loop.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::context::time_of;
use super::messages::{self, Call, Incoming};
use super::outbox::Courier;
use super::stored::{Agenda, CLOSED, Last, Stored};
use super::{Actor, ActorCx};
use crate::clock::ms;
use crate::codec::{self, DecodeError, EncodeError};
use crate::error::{Error, Result, one_line};
use crate::node::Transaction;
use crate::post::{MAX_BODY, Message, Receipts, Request, Undelivered, Until};
use crate::rules::limits;
use crate::rules::mode::Mode;
use crate::task::{Branch, Cx, Reconciled, Step, Task};

/// The alarm's entry in `Account::failing_work`.
const ALARM: &str = "its alarm";
/// The most bytes of a closed actor's state, and of its keys. Both fit into an output.
const MAX_LAST: (usize, usize) = (48 << 10, 15 << 10);

/// The longest state, in bytes, that each message reads back. The task loop samples longer ones.
const MAX_READ_BACK: usize = 16 << 10;

pub(crate) struct Adapter<A>(A);

/// The part of an actor that lasts as long as its loop, also through a failed step.
struct Memory {
    courier: Arc<Courier>,
    /// When an alarm that has failed rings again, in Unix milliseconds. Otherwise 0.
    retry_at: AtomicU64,
    /// The number of messages that have waited for the last ring, and so come before the next.
    overdue: AtomicUsize,
}

impl Memory {
    fn next_overdue<A: Actor>(&self, cx: &Cx) -> Option<Request<Incoming<A>>> {
        let rest = self.overdue.swap(0, Ordering::Relaxed).checked_sub(1)?;
        let request = cx.shared().inbox.receive_waiting(messages::open::<A>)?;
        self.overdue.store(rest, Ordering::Relaxed);
        Some(request)
    }

    fn forget_failed_alarm(&self, cx: &Cx) {
        self.retry_at.store(0, Ordering::Relaxed);
        cx.shared().account.lock().failing_work.remove(ALARM);
    }
}

/// The reason for a transaction.
enum Cause {
    Alarm,
    Message,
}

/// The same in each repetition of a transaction.
fn transaction_id(cx: &Cx, cause: Cause, number: u128) -> u128 {
    xxh3_128_with_seed(
        [cx.run().uuid.into_bytes(), number.to_be_bytes()].as_flattened(),
        cause as u64,
    )
}

impl<A: Actor> Adapter<A> {
    pub(crate) const fn new(actor: A) -> Self {
        const {
            assert!(
                messages::has_distinct_names::<A>(),
                "each `Handler` of an actor needs a `NAME` of its own"
            );
        }
        Self(actor)
    }

    async fn serve(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        stored: &mut Stored<A::State>,
        (call, request): (Box<dyn Call<A>>, Request<()>),
    ) -> Result<()> {
        // Beside a node of 0.2.0, a call has no key and is not repeated.
        let key = request.key().unwrap_or_else(|| uuid::Uuid::now_v7().as_u128());
        let (id, alarm) = (transaction_id(cx, Cause::Message, key), stored.actor.alarm_unix_ms);
        // A user's key can return after it was forgotten.
        let mut own = ActorCx::new(cx, id, stored.actor.posted, std::mem::take(&mut stored.actor))?;
        let transaction = Arc::clone(&own.transaction);
        let handler = async {
            let answer = call.handle(&self.0, &mut own, &mut stored.state).await?;
            match read_back(&stored.state, MAX_READ_BACK) {
                Ok(()) | Err(EncodeError::TooLarge { .. }) => Ok(answer),
                Err(error) => Err(unsaved(&error)),
            }
        };
        match self.guarded(&transaction, handler).await {
            Ok(answer) => request.answer_encoded(answer),
            Err(error) => {
                // Another actor may repeat a message that has failed.
                if !cx.shared().inbox.desk().is_lasting(key) {
                    own.node().release_keys(&transaction.keys());
                }
                request.refuse(&Undelivered::failed(&error));
                return Err(error.into_contained());
            }
        }
        commit(cx, memory, own, stored);
        if stored.actor.alarm_unix_ms != alarm && memory.retry_at.load(Ordering::Relaxed) > 0 {
            // The new alarm must not inherit the keys of the one that has failed.
            stored.actor.alarms += 1;
            memory.forget_failed_alarm(cx);
        }
        Ok(())
    }

    async fn ring(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        stored: &mut Stored<A::State>,
    ) -> Result<()> {
        let id = transaction_id(cx, Cause::Alarm, stored.actor.alarms.into());
        (stored.actor.alarm_unix_ms, stored.actor.alarms) = (None, stored.actor.alarms + 1);
        let mut own = ActorCx::new(cx, id, 0, std::mem::take(&mut stored.actor))?;
        let transaction = Arc::clone(&own.transaction);
        let alarm = async {
            self.0.alarm(&mut own, &mut stored.state).await?;
            read_back(&stored.state, limits::STATE).map_err(|it| unsaved(&it))
        };
        let result = self.guarded(&transaction, alarm).await;
        memory.overdue.store(cx.shared().inbox.waiting(), Ordering::Relaxed);
        result.map_err(|it| self.alarm_failed(cx, memory, it))?;
        memory.forget_failed_alarm(cx);
        commit(cx, memory, own, stored);
        cx.checkpoint_now();
        Ok(())
    }

    /// Plans the alarm's next attempt. Returns the error for the task loop.
    fn alarm_failed(&self, cx: &Cx, memory: &Memory, error: Error) -> Error {
        let delay = error.requested_delay().or_else(|| {
            let attempts = cx.shared().account.lock().work_failed(ALARM, &error);
            tracing::warn!(target: "handover::task", error = one_line(&error), attempts, "an alarm failed, and its changes were rolled back");
            let jitter = f64::from(cx.run().uuid.as_u128() as u8) / 256.0;
            self.0.retry().delay(attempts, jitter).filter(|_| !error.is_fatal())
        });
        let Some(delay) = delay else { return Error::fatal(format!("its alarm gave up: {error}")) };
        memory.retry_at.store(cx.wall_ms().saturating_add(ms(delay).max(1)), Ordering::Relaxed);
        error.into_contained()
    }

    /// Runs the user's code.
    async fn guarded<T>(
        &self,
        transaction: &Arc<Transaction>,
        code: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let limit = self.0.timeout();
        match timeout(limit, AssertUnwindSafe(transaction.run(code)).catch_unwind()).await {
            Ok(result) => {
                result.unwrap_or_else(|panic| Err(Error::panicked("the handler", &*panic)))
            }
            Err(_) => Err(Error::retry(format!(
                "the handler timed out after {limit:?} (`Actor::timeout`)"
            ))),
        }
    }

    fn snapshot(&self, cx: &Cx, version: u32, stored: &Stored<A::State>) -> Result<Bytes> {
        let (state, position) =
            (&stored.state, (!stored.actor.is_closed).then(|| cx.event_position()));
        let is_older = (A::OLDEST_STATE_VERSION..A::STATE_VERSION).contains(&version);
        let older = if is_older { self.0.downgrade(version, state)? } else { None };
        let state = older.map_or_else(|| codec::encode(state, MAX_BODY), |it| Ok(it.into()))?;
        Ok(codec::encode(&(position, state), MAX_BODY)?)
    }
}

/// Checks that the next owner could continue with this state.
fn read_back<S: Message>(state: &S, limit: usize) -> Result<(), EncodeError> {
    let read = codec::decode::<S>(&codec::encode(state, limit)?).map_err(DecodeError::into_cause);
    read.map(drop)
        .map_err(|why| EncodeError::Unencodable(format!("it cannot be read again ({why})")))
}

fn unsaved(error: &EncodeError) -> Error {
    Error::retry(format!("the actor's new state is refused: {error}"))
}

/// Ends a transaction that has succeeded.
fn commit<A: Actor>(cx: &mut Cx, memory: &Memory, own: ActorCx<A>, stored: &mut Stored<A::State>) {
    let ActorCx { mut agenda, earlier, transaction, .. } = own;
    memory.courier.send_after_save(cx, &agenda.outbox[earlier..]);
    memory.courier.release_after_save(cx, transaction.keys());
    if agenda.is_closed {
        agenda.alarm_unix_ms = None;
        let last = codec::encode(&stored.state, MAX_LAST.0).unwrap_or_default();
        cx.shared().inbox.desk().emit([CLOSED, &last].concat().into(), None);
        // No caller may get `Closed` before that is saved.
        cx.checkpoint_now();
    }
    stored.actor = agenda;
}

impl<A: Actor> Task for Adapter<A> {
    const KIND: &'static str = A::KIND;
    const STATE_VERSION: u32 = A::STATE_VERSION;
    const OLDEST_STATE_VERSION: u32 = A::OLDEST_STATE_VERSION;
    /// The keys of the closed actor that this one follows.
    type Args = Option<Bytes>;
    type State = Stored<A::State>;
    type Output = Last<A::State>;

    async fn step(
        &self,
        cx: &mut Cx,
        keys: &Self::Args,
        stored: &mut Self::State,
    ) -> Result<Step<Self::Output>> {
        let memory = match cx.shared().actor.get().and_then(|it| Arc::clone(it).downcast().ok()) {
            Some(memory) => memory,
            None => {
                let memory = Arc::new(Memory {
                    courier: Courier::new(cx)?,
                    retry_at: 0.into(),
                    overdue: 0.into(),
                });
                cx.shared().actor.get_or_init(|| memory.clone());
                if let Some(keys) = keys.as_ref().filter(|_| cx.turn().seq == 0) {
                    cx.shared().inbox.desk().inherit(Receipts::decode(keys));
                }
                if !stored.actor.outbox.is_empty() {
                    // In a step of its own, which no message can roll back.
                    memory.courier.send_after_save(cx, &stored.actor.outbox);
                    return Ok(Step::More);
                }
                memory
            }
        };
        let delivered = memory.courier.has_delivered.notified();
        memory.courier.remove_delivered(cx, &mut stored.actor.outbox);
        if stored.actor.is_closed && stored.actor.outbox.is_empty() {
            // Nested as deeply as in the output.
            let fits = codec::encode(&((&stored.state,),), MAX_LAST.0 + 2).is_ok();
            let state = fits.then(|| (std::mem::take(&mut stored.state),));
            return Ok(Step::Done(Last {
                state,
                keys: cx.shared().inbox.desk().receipts().encode(MAX_LAST.1),
            }));
        }
        let retry_at = memory.retry_at.load(Ordering::Relaxed);
        let alarm = stored.actor.alarm_unix_ms.map(|at| at.max(retry_at));
        let overdue = memory.next_overdue::<A>(cx);
        if overdue.is_none() && alarm.is_some_and(|at| at <= cx.wall_ms()) {
            return Box::pin(self.ring(cx, &memory, stored)).await.map(|()| Step::More);
        }
        let is_busy = retry_at > 0 || !stored.actor.outbox.is_empty();
        let until = Until { is_busy, ..cx.until(alarm.and_then(time_of)) };
        let request = tokio::select! {
            biased;
            request @ Some(_) = std::future::ready(overdue) => request,
            request = cx.receive_with(messages::open::<A>, until) => request,
            () = delivered => None,
        };
        match request.map(Request::split) {
            None => {}
            Some((Incoming::Snapshot(version), request)) => {
                match self.snapshot(cx, version, stored) {
                    Ok(snapshot) => request.answer_encoded(snapshot),
                    Err(error) => request.refuse(&Undelivered::refused(error)),
                }
            }
            Some((Incoming::Call { reopens: false, .. }, request)) if stored.actor.is_closed => {
                request.refuse(&Undelivered::Closed);
            }
            Some((Incoming::Call { call, .. }, request)) => {
                // A new actor must not wait for the deliveries of the closed one.
                if std::mem::take(&mut stored.actor.is_closed) {
                    stored.state = A::State::default();
                }
                // Boxed, so that the future of an idle actor stays small.
                Box::pin(self.serve(cx, &memory, stored, (call, request))).await?;
            }
        }
        Ok(Step::More)
    }

    fn retention(&self) -> Option<Duration> {
        Some(self.0.retention())
    }

    fn idle_after(&self) -> Option<Duration> {
        self.0.idle_after()
    }

    fn mode(&self) -> Option<Mode> {
        self.0.mode()
    }

    fn upgrade(&self, from: u32, stored: &[u8]) -> Result<Self::State> {
        let (actor, state) = Agenda::split(stored)?;
        Ok(Stored { actor, state: self.0.upgrade(from, state)? })
    }

    fn downgrade(&self, to: u32, stored: &Self::State) -> Result<Option<Vec<u8>>> {
        self.0.downgrade(to, &stored.state)?.map(|state| stored.actor.join(&state)).transpose()
    }

    fn reconcile(
        &self,
        _: &Self::Args,
        mine: Branch<Self::State>,
        theirs: Branch<Self::State>,
    ) -> Result<Reconciled<Self::State>> {
        let split = |Branch { state: Stored { actor, state }, progress, steps, node, epoch }| {
            (actor, Branch { state, progress, steps, node, epoch })
        };
        let ((my_agenda, mine), (their_agenda, theirs)) = (split(mine), split(theirs));
        Ok(match self.0.reconcile(mine, theirs)? {
            Reconciled::MoreProgress => Reconciled::MoreProgress,
            Reconciled::Mine => Reconciled::Mine,
            Reconciled::Theirs => Reconciled::Theirs,
            Reconciled::Merged(state) => {
                Reconciled::Merged(Stored { actor: my_agenda.merge(their_agenda), state })
            }
        })
    }
}
