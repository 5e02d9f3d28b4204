//! A loop that forgets its rounds.

use std::sync::Arc;

use super::engine::encode;
use super::journal::{EntryKind, Stage, join};
use super::{FlowCx, Storable};

/// A loop of a flow. See [`FlowCx::repeat`].
#[derive(Debug)]
#[must_use = "call `round` at the top of each round of your loop"]
pub struct Repeat<'a, V> {
    prefix: &'a str,
    path: String,
    inner: FlowCx,
    value: V,
    /// The number of the present round, from 1, and the task loop's step in which it began.
    round: Option<(u64, u64)>,
}

impl FlowCx {
    /// Begins a loop with a value, such as a cursor, that passes from round to round.
    ///
    /// The flow stores only that value and the steps of the present round. So its state does not
    /// grow, and it resumes in the present round. Variables that an earlier round has changed are
    /// not restored: keep them, including any counter, in the loop's value.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn copy_page(_after: u64) -> Result<Option<u64>> { Ok(None) }
    /// async fn copy_all(f: &mut FlowCx) -> Result<u64> {
    ///     let mut pages = f.repeat("pages", 0);
    ///     loop {
    ///         let (f, cursor) = pages.round().await;
    ///         match f.step("copy", |_| copy_page(*cursor)).cheap().await? {
    ///             Some(last) => *cursor = last,
    ///             None => return Ok(*cursor),
    ///         }
    ///     }
    /// }
    /// ```
    pub fn repeat<V: Storable>(&mut self, name: impl AsRef<str>, initial: V) -> Repeat<'_, V> {
        Repeat {
            prefix: &self.prefix,
            path: join(&self.prefix, name.as_ref()),
            inner: Self::new(Arc::clone(&self.engine)),
            value: initial,
            round: None,
        }
    }
}

impl<V: Storable> Repeat<'_, V> {
    /// Renames the loop. See [`Call::was`](super::Call::was).
    pub fn was(self, first_name: impl AsRef<str>) -> Self {
        Self { path: join(self.prefix, first_name.as_ref()), ..self }
    }

    /// Begins the next round, and returns its context and the loop's value. The first call after a
    /// resumption returns the round in which the flow was. Not cancel-safe.
    pub async fn round(&mut self) -> (&mut FlowCx, &mut V) {
        let (engine, path, last) = (&self.inner.engine, &self.path, self.round);
        let stored = engine.checked(|state| {
            state.next_call()?;
            if last.is_some() {
                return Ok(None);
            }
            let target = state.undo_target.as_deref();
            let past = target.map_or(Ok(None), |target| state.journal.past_round(path, target))?;
            Ok(past.or(state.journal.ask(path, EntryKind::Repeat)?))
        });
        let number = if let Some(Stage::Round(number, value)) = stored.await {
            self.value = engine.decode(path, &value).await;
            number
        } else {
            let number = last.map_or(1, |(number, _)| number.saturating_add(1));
            crate::codec::spot_check(&self.value);
            let stage = Stage::Round(number, engine.or_raise(encode(&self.value)).await);
            let begin = engine.checked(|state| {
                let instead = || format!("begins round {number} of \"{path}\"");
                state.check_replayed(instead)?;
                if last.is_some() {
                    state.check_all_asked(&self.inner.prefix, instead)?;
                }
                match last {
                    Some(_) => state.advance(path, stage, false),
                    None => state.journal.create(path, EntryKind::Repeat, stage, false),
                }
                Ok(())
            });
            begin.await;
            number
        };
        // A round that never yields would block its thread, and keep the flow from moving.
        if last.is_some_and(|(_, began)| began == engine.cx().turn().seq) {
            engine.save().await;
        }
        self.round = Some((number, engine.cx().turn().seq));
        self.inner.prefix = format!("{path}#{number}/");
        (&mut self.inner, &mut self.value)
    }

    /// Returns the loop's value, after you have left the loop.
    pub fn into_value(self) -> V {
        self.value
    }
}
