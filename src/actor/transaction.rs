//! Runs a handler or the alarm, and keeps all of its changes or none.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::adapter::Memory;
use super::dead_letters::count_dead_letter;
use super::lifetime::{FOR_EVER, is_default, repeatable_until};
use super::messages::Call;
use super::stored::{ActorMeta, Stored, closing_event};
use super::{Actor, ActorCx, Adapter};
use crate::clock::ms;
use crate::codec::{self, DecodeError, EncodeError};
use crate::error::{Error, Result, one_line};
use crate::inspect::serving::ALARM;
use crate::messaging::{Message, Request, Undelivered};
use crate::node::Transaction;
use crate::rules::limits;
use crate::task::majority_wait::TimeLimit;
use crate::task::{Cx, MAX_ACTOR_STATE};

/// The most bytes of a closed actor's state, and of its keys. Both fit into an output.
pub(super) const MAX_LAST: (usize, usize) = (48 << 10, 15 << 10);

/// The longest state, in bytes, that each message reads back. The task loop samples longer ones.
const MAX_READ_BACK: usize = 16 << 10;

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

/// Identifies the transaction of the next alarm.
pub(super) fn alarm_id(cx: &Cx, meta: &ActorMeta) -> u128 {
    transaction_id(cx, Cause::Alarm, meta.alarms.into())
}

impl Memory {
    fn forget_alarm_attempts(&self, cx: &Cx) {
        self.retry_at.store(0, Relaxed);
        cx.shared().account.lock().failing_work.remove(ALARM);
    }
}

impl<A: Actor> Adapter<A> {
    pub(super) async fn serve(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        stored: &mut Stored<A::State>,
        (call, request): (Box<dyn Call<A>>, Request<()>),
    ) -> Result<()> {
        let key = request.key().unwrap_or_else(|| uuid::Uuid::now_v7().as_u128());
        let (id, alarm) = (transaction_id(cx, Cause::Message, key), stored.actor.alarm_unix_ms);
        let serving_state = Arc::clone(cx.shared().inbox.serving_state());
        memory.used_at.store(cx.wall_ms(), Relaxed);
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
        let answer = match self.guarded(&transaction, handler).await {
            Ok(answer) => answer,
            Err(error) => {
                // Another actor may repeat a message that has failed.
                let is_lasting = serving_state.is_lasting(key);
                if !is_lasting {
                    own.node().release_keys(&transaction.keys());
                }
                if has_used_keys(&own) && (is_lasting || serving_state.is_remembered(key)) {
                    let until = if is_lasting { FOR_EVER } else { repeatable_until(cx.wall_ms()) };
                    memory.keeps_run_until.fetch_max(until, Relaxed);
                }
                request.refuse(&match is_lasting && error.is_fatal() {
                    true => Undelivered::failed_fatally(&error),
                    false => Undelivered::failed(&error),
                });
                return Err(error.into_contained());
            }
        };
        let stays_blank = own.meta.blank_until_ms.is_some()
            && !has_left_trace(cx, &own)
            && is_default(&stored.state);
        match stays_blank {
            true => own.meta.stay_blank(cx.wall_ms(), serving_state.is_remembered(key)),
            false => own.meta.blank_until_ms = None,
        }
        request.answer_encoded(answer);
        let replaces_alarm = own.has_touched_alarm || own.meta.is_closed;
        self.commit(cx, memory, own, stored);
        let was_failing = stored.actor.alarm_unix_ms != alarm && memory.retry_at.load(Relaxed) > 0;
        if (replaces_alarm && stored.actor.forget_failed_alarm()) || was_failing {
            // The new alarm must not inherit the keys of the one that has failed.
            stored.actor.alarms += 1;
            memory.forget_alarm_attempts(cx);
        }
        Ok(())
    }

    pub(super) async fn ring(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        stored: &mut Stored<A::State>,
    ) -> Result<()> {
        let id = alarm_id(cx, &stored.actor);
        (stored.actor.alarm_unix_ms, stored.actor.alarms) = (None, stored.actor.alarms + 1);
        memory.used_at.store(cx.wall_ms(), Relaxed);
        let mut own = ActorCx::new(cx, id, 0, std::mem::take(&mut stored.actor))?;
        let transaction = Arc::clone(&own.transaction);
        let alarm = async {
            // A state that was too large to read before may stay so.
            let limit = match cx.shared().inbox.serving_state().saved_len() > MAX_ACTOR_STATE {
                true => limits::STATE,
                false => MAX_ACTOR_STATE,
            };
            self.0.alarm(&mut own, &mut stored.state).await?;
            read_back(&stored.state, limit).map_err(|it| unsaved(&it))
        };
        let result = self.guarded(&transaction, alarm).await;
        memory.overdue.store(cx.shared().inbox.waiting(), Relaxed);
        result.map_err(|it| self.alarm_failed(cx, memory, it))?;
        memory.forget_alarm_attempts(cx);
        self.commit(cx, memory, own, stored);
        cx.checkpoint_now();
        Ok(())
    }

    /// Plans the alarm's next attempt, or its end. Returns the error for the task loop.
    fn alarm_failed(&self, cx: &Cx, memory: &Memory, error: Error) -> Error {
        let delay = error.requested_delay().or_else(|| {
            let attempts = cx.shared().account.lock().work_failed(ALARM, &error);
            tracing::warn!(target: "handover::task", error = one_line(&error), attempts, "an alarm failed, and its changes were rolled back");
            let jitter = f64::from(cx.run().uuid.as_u128() as u8) / 256.0;
            self.0.retry().delay(attempts, jitter).filter(|_| !error.is_fatal())
        });
        match delay {
            Some(delay) => {
                memory.retry_at.store(cx.wall_ms().saturating_add(ms(delay).max(1)), Relaxed);
            }
            None => *memory.alarm_error.lock() = Some(one_line(&error)),
        }
        error.into_contained()
    }

    pub(super) fn give_up_alarm(
        &self,
        cx: &mut Cx,
        memory: &Memory,
        meta: &mut ActorMeta,
        error: &str,
    ) {
        tracing::error!(target: "handover::task", error, "the alarm has failed for good; the actor serves on: fix the cause, then retry the actor");
        count_dead_letter(A::KIND);
        meta.fail_alarm(error);
        memory.forget_alarm_attempts(cx);
        cx.checkpoint_now();
    }

    /// Runs the user's code.
    async fn guarded<T>(
        &self,
        transaction: &Arc<Transaction>,
        code: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let limit = self.0.timeout();
        let running = pin!(AssertUnwindSafe(transaction.run(code)).catch_unwind());
        match TimeLimit::new(limit).run(running).await {
            Some(result) => {
                result.unwrap_or_else(|panic| Err(Error::panicked("the handler", &*panic)))
            }
            None => Err(Error::retry(format!(
                "the handler timed out after {limit:?} (`Actor::timeout`)"
            ))),
        }
    }

    /// Ends a transaction that has succeeded.
    fn commit(&self, cx: &mut Cx, memory: &Memory, own: ActorCx<A>, stored: &mut Stored<A::State>) {
        let ActorCx { mut meta, earlier, transaction, .. } = own;
        memory.sender.send_after_save(cx, meta.outbox[earlier..].to_vec(), false);
        memory.sender.release_after_save(cx, transaction.keys());
        meta.note_use(cx.wall_ms(), self.0.delete_after());
        if meta.is_closed {
            meta.alarm_unix_ms = None;
            let last = codec::encode(&stored.state, MAX_LAST.0).unwrap_or_default();
            cx.shared().inbox.serving_state().emit(closing_event(&last, A::STATE_VERSION), None);
            // No caller may get `Closed` before that is saved.
            cx.checkpoint_now();
        }
        stored.actor = meta;
    }
}

/// Whether a blank actor's handler has done anything beside changing the state.
fn has_left_trace<A: Actor>(cx: &Cx, own: &ActorCx<A>) -> bool {
    let ActorMeta { alarm_unix_ms, posted, is_closed, .. } = own.meta;
    alarm_unix_ms.is_some()
        || posted > 0
        || is_closed
        || cx.event_position().number() > 0
        || has_used_keys(own)
}

/// Whether the handler has used a key that another run would not repeat.
fn has_used_keys<A: Actor>(own: &ActorCx<A>) -> bool {
    own.transaction.has_asked() || own.has_effect_key.load(Relaxed)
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
