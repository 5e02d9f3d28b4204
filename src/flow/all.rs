//! Many steps, of which a bounded number run at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::call::Options;
use super::engine::{Engine, Found, Yield, encode};
use super::journal::{EntryKind, Misfit, Stage, join};
use super::{Call, FlowCx, StepCx, Storable, kind};
use crate::error::{Error, Result};

impl FlowCx {
    /// Runs one step for each item, at most `at_once` at a time, and returns the results in the
    /// order of the items. An `at_once` of 0 counts as 1.
    ///
    /// An item's text is part of its [key](StepCx::key), so use distinct ids as items. All items
    /// run on this node, in the flow's one slot; [`FlowCx::children`] spreads work over the cluster.
    ///
    /// Each result is stored. A move waits for the running items, and a crash repeats them and the
    /// items of the last second (`checkpoint_every`). After an error, no further item begins. The
    /// unfinished items are then retried together, as one [step](FlowCx::step) is.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn invite(_: u64, _: String) -> Result<bool> { Ok(true) }
    /// async fn invite_team(f: &mut FlowCx, users: Vec<u64>) -> Result<Vec<bool>> {
    ///     f.all("invite", 8, users, |s, user| invite(user, s.key())).await
    /// }
    /// ```
    pub fn all<'a, I, T, Fut>(
        &'a mut self,
        name: impl AsRef<str>,
        at_once: usize,
        items: impl IntoIterator<Item = I>,
        work: impl Fn(StepCx, I) -> Fut + Send + Sync + 'a,
    ) -> Call<'a, Vec<T>, kind::All>
    where
        I: Display + Send + 'a,
        T: Storable,
        Fut: Future<Output = Result<T>> + Send + 'a,
    {
        let items = Vec::from_iter(items);
        let mut call = Call::new(self, name.as_ref(), move |engine, options| {
            engine.all(options, at_once.max(1), items, work)
        });
        call.options.timeout = self.engine.timeout;
        call
    }
}

impl Engine {
    async fn all<I: Display, T: Storable, Fut: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        options: Options,
        at_once: usize,
        items: Vec<I>,
        work: impl Fn(StepCx, I) -> Fut,
    ) -> Result<Vec<T>> {
        let ids: Vec<String> = items.iter().map(I::to_string).collect();
        let is_new = match self.find(&options, EntryKind::All).await? {
            Found::Done(values) => {
                let values = self.decode(&options.path, &values).await;
                return Ok(self.in_order(&options, &ids, values).await);
            }
            Found::Open(stage) => stage.is_none(),
        };
        let (mut results, mut open, mut paths) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (item, id) in items.into_iter().zip(&ids) {
            let path = join(&format!("{}/", options.path), id);
            let stage = self.checked(|state| match paths.insert(path.clone()) {
                true => state.journal.ask(&path, EntryKind::Step),
                false => Err(Misfit::RepeatedItem(path.clone())),
            });
            match stage.await {
                Some(Stage::Done(value)) => results.push(Some(self.decode(&path, &value).await)),
                stage => {
                    open.push((results.len(), item, path, stage));
                    results.push(None);
                }
            }
        }
        self.begin(&options, is_new.then_some((EntryKind::All, Stage::Begun(None)))).await;
        self.save().await;

        let (mut open, mut running, mut error) = (open.into_iter(), FuturesUnordered::new(), None);
        let (work, limit, mut has_result) = (&work, options.timeout, false);
        loop {
            let may_begin = error.is_none() && !self.cx().is_leaving();
            let is_paused = self.cx().shared().paused_by().is_some();
            let free = if may_begin && !is_paused { at_once - running.len() } else { 0 };
            for (index, item, path, stage) in open.by_ref().take(free) {
                if stage.is_none() {
                    self.lock().journal.create(
                        &path,
                        EntryKind::Step,
                        Stage::Begun(None),
                        options.is_added,
                    );
                }
                running.push(async move {
                    let result =
                        self.attempt((path.clone(), stage), limit, |s| work(s, item)).await;
                    (index, path, result)
                });
            }
            self.lock().in_flight = running.len();
            if std::mem::take(&mut has_result) && !running.is_empty() {
                self.yield_with(Yield::Checkpoint).await;
            }
            match running.next().await {
                Some((index, path, Ok(value))) => {
                    let encoded = self.or_raise(encode(&value)).await;
                    self.lock().advance(&path, Stage::Done(encoded), true);
                    (results[index], has_result) = (Some(value), true);
                }
                Some((index, _, Err(new))) if new.is_fatal() => {
                    error = Some(Error::fatal(format!("item \"{}\": {new}", ids[index])));
                }
                Some((.., Err(new))) if error.is_none() => error = Some(new),
                Some(_) => {}
                // The task loop waits here until the pause ends.
                None if may_begin && open.len() > 0 => self.yield_with(Yield::Checkpoint).await,
                None => break,
            }
        }
        let values: Option<BTreeMap<String, T>> =
            ids.iter().zip(results).map(|(id, value)| Some((id.clone(), value?))).collect();
        let values = values.ok_or_else(|| error.unwrap_or_else(Error::moved));
        let values = self.conclude(&options, values).await?;
        Ok(self.in_order(&options, &ids, values).await)
    }

    /// Results are stored by item, because the items may come in another order after a move.
    async fn in_order<T>(
        &self,
        options: &Options,
        ids: &[String],
        mut values: BTreeMap<String, T>,
    ) -> Vec<T> {
        let missing =
            |id: &String| Misfit::NewItem { path: options.path.clone(), item: id.clone() };
        self.checked(|_| {
            ids.iter().map(|id| values.remove(id).ok_or_else(|| missing(id))).collect()
        })
        .await
    }
}
