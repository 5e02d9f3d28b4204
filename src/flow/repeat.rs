//! A loop that forgets its rounds.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::engine::{State, encode};
use super::hash_order::changes_other_members;
use super::journal::{EntryKind, Misfit, Stage, join};
use super::{FlowCx, Storable};
use crate::error::Result;
use crate::task::survey::Survey;

/// How often a round is replayed to find out whether it depends on a hash order.
const ORDER_CHECKS: usize = 8;
/// A large value is replayed less often, so that all replays decode about this many bytes.
const ORDER_CHECK_BYTES: usize = 1 << 20;

/// A loop of a flow. See [`FlowCx::repeat`].
#[derive(Debug)]
#[must_use = "call `run` with the body of the loop"]
pub struct Repeat<'a, V> {
    prefix: &'a str,
    rounds: Rounds,
    value: V,
}

/// The position of a loop.
#[derive(Debug)]
struct Rounds {
    path: String,
    inner: FlowCx,
    present: Option<Round>,
    /// What this build does not know of the stored value.
    unknown: Survey,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    /// From 1.
    number: u64,
    /// The task loop's step in which the round began.
    began: u64,
    /// [`State::begun_calls`] at that time, if the round was read from the journal.
    resumed_at: Option<u64>,
}

impl FlowCx {
    /// Begins a loop with a value, such as a cursor, that passes from round to round. Give
    /// [`Repeat::run`] its body. To handle the members of a list, use [`FlowCx::all`] instead.
    ///
    /// The flow stores only that value and the steps of the present round. So its state does not
    /// grow, and it resumes in the present round.
    ///
    /// Loops can be nested. Each commit encodes all rounds that have an [undo](super::Call::undo),
    /// so give thousands of such items to `all`.
    ///
    /// ```
    /// use std::ops::ControlFlow::{Break, Continue};
    /// # use handover::prelude::*;
    /// # async fn copy_page(_after: u64) -> Result<Option<u64>> { Ok(None) }
    ///
    /// async fn copy_all(f: &mut FlowCx) -> Result<u64> {
    ///     let pages = f.repeat("pages", 0).run(async |mut f, cursor| {
    ///         match f.step("copy", |_| copy_page(cursor)).cheap().await? {
    ///             Some(last) => Ok(Continue(last)),
    ///             None => Ok(Break(cursor)),
    ///         }
    ///     });
    ///     pages.await
    /// }
    /// ```
    pub fn repeat<V: Storable>(&mut self, name: impl AsRef<str>, initial: V) -> Repeat<'_, V> {
        let (path, inner) =
            (join(&self.prefix, name.as_ref()), Self::new(Arc::clone(&self.engine)));
        Repeat {
            prefix: &self.prefix,
            rounds: Rounds { path, inner, present: None, unknown: Survey::default() },
            value: initial,
        }
    }
}

impl<V: Storable> Repeat<'_, V> {
    /// Renames the loop. See [`Call::was`](super::Call::was).
    pub fn was(mut self, first_name: impl AsRef<str>) -> Self {
        self.rounds.path = join(self.prefix, first_name.as_ref());
        self
    }

    /// Calls `body` for each round, with the round's context and the loop's value. It returns
    /// `Continue` with the next value, or `Break` with the loop's result. Not cancel-safe.
    ///
    /// Write the body as `async |mut f, value| { … }`, without `move`. It can read the function's
    /// variables. It cannot change them, because earlier rounds do not run again after a deploy: the
    /// compiler says that the closure "does not implement `Fn`". Keep each counter and sum in the
    /// value, which can be a tuple or a struct.
    ///
    /// ```compile_fail
    /// # use std::ops::ControlFlow::Break;
    /// # use handover::prelude::*;
    /// async fn sum(f: &mut FlowCx, mut total: u64) -> Result<()> {
    ///     let pages = f.repeat("pages", ()).run(async |mut f, ()| {
    ///         total += f.step("count", async |_| Ok(1u64)).await?;
    ///         Ok(Break(()))
    ///     });
    ///     pages.await
    /// }
    /// ```
    ///
    /// If the value has a `HashSet` or a `HashMap`, rounds 1, 2, 4, 8 and so on are replayed with
    /// their stored results. A flow that takes that collection's members by their order is parked.
    /// To count through a list, return it from a step as a `Vec`, so that its order is stored.
    ///
    /// # Errors
    /// The first error of `body`.
    pub async fn run<T, Fut>(self, body: impl Fn(FlowCx, V) -> Fut + Send + Sync) -> Result<T>
    where
        T: Send,
        Fut: Future<Output = Result<ControlFlow<T, V>>> + Send,
    {
        let Self { mut rounds, mut value, .. } = self;
        loop {
            let (number, before) = rounds.begin(&mut value).await;
            value = match body(rounds.context(), value).await? {
                ControlFlow::Break(result) => return Ok(result),
                ControlFlow::Continue(next) => next,
            };
            if number.is_power_of_two() {
                let after = rounds.inner.engine.or_raise(encode(&value)).await;
                Box::pin(rounds.check_order(&body, &before, &after)).await;
            }
        }
    }
}

impl Rounds {
    /// Begins the next round, or resumes the stored one. Returns its number and its encoded value.
    async fn begin<V: Storable>(&mut self, value: &mut V) -> (u64, Bytes) {
        let (engine, path, last) = (&self.inner.engine, &self.path, self.present);
        let stored = engine.checked(|state| {
            state.next_call()?;
            if last.is_some() {
                return Ok(None);
            }
            let target = state.undo_target.as_deref();
            let misordered = state.journal.misordered.as_deref();
            if target.zip(misordered).is_some_and(|(target, round)| target.starts_with(round))
                && !state.cx.shared().accepts_loss
            {
                return Err(Misfit::HashOrder(path.clone()));
            }
            let past = target.map_or(Ok(None), |target| state.journal.past_round(path, target))?;
            Ok(past.or(state.journal.ask(path, EntryKind::Repeat)?))
        });
        let (number, encoded, resumed_at) = if let Some(Stage::Round(number, it)) = stored.await {
            *value = engine.decode(path, &it).await;
            self.unknown = Survey::of::<V>(&it, false);
            (number, it, Some(engine.lock().begun_calls))
        } else {
            let number = last.map_or(1, |it| it.number.saturating_add(1));
            crate::codec::spot_check(value);
            // Only now, because a loop that has ended is replayed without a loss.
            engine.check_replacing(path, self.unknown.loss.take()).await;
            let encoded = engine.or_raise(encode(value)).await;
            let encoded = self.unknown.carried.add_to(encoded);
            engine.checked(|state| self.store(state, number, encoded.clone())).await;
            (number, encoded, None)
        };
        // A round that never yields would block its thread, and keep the flow from moving.
        if last.is_some_and(|it| it.began == engine.cx().turn().seq) {
            engine.save().await;
        }
        self.present = Some(Round { number, began: engine.cx().turn().seq, resumed_at });
        self.inner.prefix = format!("{path}#{number}/");
        (number, encoded)
    }

    fn store(&self, state: &mut State, number: u64, value: Bytes) -> Result<(), Misfit> {
        let (path, round, stage) = (&self.path, &self.inner.prefix, Stage::Round(number, value));
        let instead = || format!("begins round {number} of \"{path}\"");
        if self.present.is_some_and(|it| it.resumed_at == Some(state.begun_calls))
            && state.journal.has_left(path, round)
            && !state.cx.shared().accepts_loss
        {
            return Err(Misfit::LoopHasEnded(path.clone()));
        }
        state.check_replayed(instead)?;
        if self.present.is_none() {
            state.journal.create(path, EntryKind::Repeat, stage, false);
            return Ok(());
        }
        state.check_all_asked(round, instead)?;
        state.advance(path, stage, false);
        Ok(())
    }

    fn context(&self) -> FlowCx {
        let mut f = FlowCx::new(Arc::clone(&self.inner.engine));
        f.prefix.clone_from(&self.inner.prefix);
        f
    }

    /// Parks the flow if the round that has just ended changes other members when its sets have
    /// another order. A resumption or an undo would pair such a round's steps with other members.
    async fn check_order<V: Storable, T: Send, Fut>(
        &self,
        body: &(impl Fn(FlowCx, V) -> Fut + Sync),
        before: &Bytes,
        after: &Bytes,
    ) where
        Fut: Future<Output = Result<ControlFlow<T, V>>> + Send,
    {
        let engine = &self.inner.engine;
        if engine.lock().journal.is_undoing() || engine.cx().shared().accepts_loss {
            return;
        }
        engine.checked(State::next_call).await;
        for _ in 0..(ORDER_CHECK_BYTES / before.len().max(1)).clamp(1, ORDER_CHECKS) {
            let Some(value) = crate::codec::try_decode::<V>(before) else { return };
            let is_reordered = |it: &Bytes| it != before && it.len() == before.len();
            let Some(reordered) = encode(&value).ok().filter(is_reordered) else { continue };
            engine.lock().journal.ask_again(&self.inner.prefix);
            let outer = engine.lock().replayed_loop.replace(self.path.clone());
            let again = body(self.context(), value).await.ok();
            let again = again.and_then(|it| encode(&it.continue_value()?).ok());
            let verdict = engine.checked(|state| {
                state.replayed_loop = outer;
                if again.is_none_or(|it| changes_other_members([before, &reordered], [after, &it]))
                {
                    (state.journal.misordered, state.needs_ack) =
                        (Some(self.inner.prefix.clone()), true);
                    return Err(Misfit::HashOrder(self.path.clone()));
                }
                Ok(())
            });
            verdict.await;
        }
    }
}
