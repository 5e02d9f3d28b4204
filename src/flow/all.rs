//! Many steps, of which a bounded number run at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use futures_util::FutureExt;

use super::call::Options;
use super::concurrent::{Item, OnFailure, Work};
use super::engine::{Engine, Found, encode};
use super::journal::{EntryKind, Misfit, Stage, UNDO, item_path, unescaped};
use super::undo::{BegunItem, Items};
use super::watch::{Role, Watch};
use super::{Call, FlowCx, StepCx, StepError, Storable, kind};
use crate::error::Result;

impl FlowCx {
    /// Runs one step for each item, at most `at_once` at a time, and returns the results in the
    /// order of the items. An `at_once` of 0 counts as 1.
    ///
    /// An item's text is part of its [key](StepCx::key), so use distinct ids as items. All items
    /// run on this node, in the flow's one slot; [`FlowCx::children`] spreads work over the cluster.
    ///
    /// Each result is stored. A move waits for the running items, and a crash repeats them and the
    /// items of the last second (`checkpoint_every`).
    ///
    /// Each item has its own attempts and timeout. An item that has failed keeps its place among
    /// the `at_once`, and its next attempt waits until the running items have ended. Once an item
    /// has failed for good, no further item begins, and the call fails. To continue instead, use
    /// [`FlowCx::all_results`].
    ///
    /// The counts of attempts and their delays survive a move. A retry of the run continues with
    /// the items that have not finished.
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
        let work = Arc::new(move |s, item| Watch::of(&s, Role::CONCURRENT).around(work(s, item)));
        let items = items.into_iter().map(|item| {
            let (id, work) = (item.to_string(), Arc::clone(&work));
            (id, Work::Once(Box::new(move |s| work(s, item).map(stored).boxed())))
        });
        self.items(name.as_ref(), at_once, items.collect(), None)
    }

    /// Like [`FlowCx::all`], but continues after an item has failed for good. Returns each item's
    /// result or error, in the order of the items.
    ///
    /// The errors are stored like results, so a retry of the run does not repeat their items. An
    /// item's next attempt does not wait for other items.
    pub fn all_results<'a, I, T, Fut>(
        &'a mut self,
        name: impl AsRef<str>,
        at_once: usize,
        items: impl IntoIterator<Item = I>,
        work: impl Fn(StepCx, I) -> Fut + Send + Sync + 'a,
    ) -> Call<'a, Vec<Result<T, StepError>>, kind::All>
    where
        I: Display + Clone + Send + 'a,
        T: Storable,
        Fut: Future<Output = Result<T>> + Send + 'a,
    {
        let work = Arc::new(move |s, item| Watch::of(&s, Role::CONCURRENT).around(work(s, item)));
        let items = items.into_iter().map(|item| {
            let (id, work) = (item.to_string(), Arc::clone(&work));
            let attempt = move |s| work(s, item.clone()).map(|it| stored(it.map(Ok))).boxed();
            (id, Work::Repeatable(Box::new(attempt)))
        });
        self.items(name.as_ref(), at_once, items.collect(), Some(Err))
    }

    /// With `of_error`, an item's error is its result.
    fn items<'a, T: Storable>(
        &'a self,
        name: &str,
        at_once: usize,
        items: Vec<(String, Work<'a, T>)>,
        of_error: Option<fn(StepError) -> T>,
    ) -> Call<'a, Vec<T>, kind::All> {
        let (ids, work): (Vec<_>, Vec<_>) = items.into_iter().unzip();
        let ids = Arc::<[String]>::from(ids);
        let begun = self.begun_items::<T>(Arc::clone(&ids));
        let mut call = Call::new(self, name, move |engine, it| engine.all(it, ids, work, of_error));
        (call.options.timeout, call.options.at_once) = (self.engine.timeout, at_once);
        call.options.uninterrupted_for = self.engine.uninterrupted_for;
        call.with_items(begun)
    }

    /// Lists the items that have begun, for [`Call::undo_each`].
    fn begun_items<T: Storable>(&self, ids: Arc<[String]>) -> Items<'_> {
        let engine = &self.engine;
        let list = move |path: String| async move {
            let (stage, mut items) = (engine.lock().journal.stage(&path), Vec::new());
            let mut values: BTreeMap<String, T> = match stage {
                Some(Stage::Done(values)) => engine.decode(&path, &values).await,
                _ => BTreeMap::new(),
            };
            // Items that have begun are undone even if the function no longer passes them.
            let mut others = BTreeSet::from_iter(values.keys().cloned());
            for (item, _) in engine.lock().journal.inside(&path) {
                others.extend((!item.ends_with(UNDO)).then(|| unescaped(&item[path.len() + 1..])));
            }
            ids.iter().for_each(|id| _ = others.remove(id));
            for id in ids.iter().chain(&others) {
                let stage = engine.lock().journal.stage(&item_path(&path, id));
                let result = match (values.remove(id).map(|value| encode(&value)), stage) {
                    (Some(value), _) => Some(engine.or_raise(value).await),
                    (None, Some(Stage::Done(value))) => Some(value),
                    (None, Some(_)) => None,
                    (None, None) => continue,
                };
                items.push(BegunItem { id: id.clone(), text: id.clone(), result });
            }
            items
        };
        Box::new(move |path| list(path).boxed())
    }
}

fn stored<T: Storable>(result: Result<T>) -> Result<(bytes::Bytes, T)> {
    result.and_then(|value| Ok((encode(&value)?, value)))
}

/// Encodes the results by item. The `earlier` ones keep their stored bytes, which may have another build's fields.
fn encode_results<T: Storable>(
    values: &BTreeMap<String, T>,
    earlier: &BTreeMap<&str, bytes::Bytes>,
) -> Result<bytes::Bytes> {
    if earlier.is_empty() {
        return encode(values);
    }
    let mut map = Vec::new();
    // Writing to a vector cannot fail.
    let _ = rmp::encode::write_map_len(&mut map, values.len() as u32);
    for (id, value) in values {
        map.extend(encode(id)?);
        map.extend(earlier.get(id.as_str()).cloned().map_or_else(|| encode(value), Ok)?);
    }
    Ok(map.into())
}

impl Engine {
    async fn all<T: Storable>(
        self: &Arc<Self>,
        options: Options,
        ids: Arc<[String]>,
        work: Vec<Work<'_, T>>,
        of_error: Option<fn(StepError) -> T>,
    ) -> Result<Vec<T>> {
        let is_new = match self.find(&options, EntryKind::All).await? {
            Found::Done(values) => {
                let values = self.decode(&options.path, &values).await;
                return Ok(self.in_order(&options, &ids, values).await);
            }
            Found::Open(stage) => stage.is_none(),
        };
        let (mut values, mut open, mut paths) = (BTreeMap::new(), Vec::new(), BTreeSet::new());
        let mut earlier = BTreeMap::new();
        for (index, (id, work)) in ids.iter().zip(work).enumerate() {
            let path = item_path(&options.path, id);
            let stage = self.checked(|state| match paths.insert(path.clone()) {
                true => state.journal.ask(&path, EntryKind::Step),
                false => Err(Misfit::RepeatedItem(path.clone())),
            });
            if let Some(Stage::Done(stored)) = stage.await {
                let value = self.decode(&path, &stored).await;
                values.insert(id.clone(), value);
                earlier.insert(id.as_str(), stored);
            } else {
                let names = (path, item_path(&options.label, id));
                open.push(Item::new(index, names, (EntryKind::Step, work), &options));
            }
        }
        self.begin(&options, is_new.then_some((EntryKind::All, Stage::Begun(None)))).await;
        let on_failure = if of_error.is_some() { OnFailure::Continue } else { OnFailure::Stop };
        let ended = self.run_items(open, options.at_once, on_failure).await;
        for (index, result) in ended {
            let value = match (result, of_error) {
                (Ok(value), _) => value,
                (Err(error), Some(of_error)) => of_error(error),
                (Err(StepError { kind, message, .. }), None) => {
                    let message = format!("item \"{}\": {message}", ids[index]);
                    return Err(self.fail(&options, kind, message));
                }
            };
            values.insert(ids[index].clone(), value);
        }
        self.finish(&options, encode_results(&values, &earlier)).await;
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
