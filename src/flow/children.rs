//! The calls with which a flow runs children.

use bytes::Bytes;
use futures_util::FutureExt;

use super::call::Options;
use super::engine::{Engine, MAX_MESSAGE, Unfinished, encode};
use super::journal::{EntryKind, Stage, item_path};
use super::undo::Items;
use super::{Call, FlowCx, StepCx, StepError, StepErrorKind, Storable, kind};
use crate::error::{Error, Result};
use crate::node::{ChildError, OutputError};
use crate::rules::limits;
use crate::task::Job;

impl FlowCx {
    /// Starts a [child](crate::Cx::child) with the step's name as its key, and waits for its
    /// output. The call fails if the child fails or is cancelled. Meanwhile the flow holds no slot,
    /// but stays in memory.
    pub fn child<T: Job>(
        &mut self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Call<'_, T::Output, kind::Wait> {
        Call::new(self, name.as_ref(), |engine, options| async move {
            match engine.unstored_output::<T>(&options).await {
                Some(output) => output,
                None => engine.step(options, EntryKind::Child, |s| run_child::<T>(s, args)).await,
            }
        })
    }

    /// Runs one child for each input, at most `at_once` at a time, and returns their outputs in the
    /// order of the inputs. The call fails once a child has failed. See
    /// [`Cx::fan_out`](crate::Cx::fan_out).
    pub fn children<T: Job>(
        &mut self,
        name: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Call<'_, Vec<T::Output>, kind::Wait> {
        let inputs = Vec::from_iter(inputs);
        let items = self.started_children::<T, _>(inputs.len(), |_, result| result.ok());
        let work = move |s: StepCx| async move {
            s.fan_out::<T>(&s.path, at_once, inputs).await.map_err(fatal_if_ended)
        };
        Call::new(self, name.as_ref(), |engine, it| engine.step(it, EntryKind::Children, work))
            .with_items(items)
    }

    /// Like [`FlowCx::children`], but continues after a child has failed or was cancelled. Returns
    /// each child's output or error, in the order of the inputs.
    pub fn children_results<T: Job>(
        &mut self,
        name: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Call<'_, Vec<Result<T::Output, StepError>>, kind::Wait> {
        let inputs = Vec::from_iter(inputs);
        let items = self.started_children::<T, _>(inputs.len(), |key, it| Some(storable(key, it)));
        let work = move |s: StepCx| async move {
            let results = s.fan_out_results::<T>(&s.path, at_once, inputs).await?;
            let key = |index: usize| item_path(&s.path, &index.to_string());
            Ok(results.into_iter().enumerate().map(|(at, it)| storable(key(at), it)).collect())
        };
        Call::new(self, name.as_ref(), |engine, it| engine.step(it, EntryKind::Children, work))
            .with_items(items)
    }

    /// Lists the children of a call for [`Call::undo_each`], each with its part of the result.
    fn started_children<T: Job, R: Storable>(
        &self,
        count: usize,
        part: fn(String, Result<T::Output, ChildError>) -> Option<R>,
    ) -> Items<'_> {
        let engine = &self.engine;
        let list = move |path: String| async move {
            let (stage, mut items) = (engine.lock().journal.stage(&path), Vec::new());
            let mut parts: Vec<Option<R>> = Vec::new();
            if let Some(Stage::Done(all)) = stage {
                parts.extend(engine.decode::<Vec<R>>(&path, &all).await.into_iter().map(Some));
            } else {
                // Children start in order, so none follows the first that has not started.
                for key in (0..count).map(|index| item_path(&path, &index.to_string())) {
                    let result = engine.cx().child_result::<T>(&key).await;
                    let Some(result) = engine.or_raise(result).await else { break };
                    parts.push(part(key, result));
                }
            }
            for (index, part) in parts.into_iter().enumerate() {
                let part: Result<Option<Bytes>> = part.map(|it| encode(&it)).transpose();
                items.push((index.to_string(), engine.or_raise(part).await));
            }
            items
        };
        Box::new(move |path| list(path).boxed())
    }
}

impl Engine {
    /// For an undo: the output of a child that may have finished before its parent could store that.
    pub(super) async fn unstored_output<T: Job>(
        &self,
        options: &Options,
    ) -> Option<Result<T::Output>> {
        if !options.is_peek || !matches!(self.lock().journal.stage(&options.path)?, Stage::Begun(_))
        {
            return None;
        }
        let result = self.cx().child_result::<T>(&options.path).await;
        Some(self.or_raise(result).await.and_then(Result::ok).ok_or_else(|| Unfinished.into()))
    }
}

pub(super) async fn run_child<T: Job>(s: StepCx, args: T::Args) -> Result<T::Output> {
    let child = s.child::<T>(&s.path, args).await?;
    s.wait(&child).await.map_err(fatal_if_ended)
}

/// A child has had attempts of its own, so its parent does not retry.
fn fatal_if_ended(error: Error) -> Error {
    match error.downcast_ref() {
        Some(ChildError { why: OutputError::Failed(_) | OutputError::Cancelled, .. }) => {
            error.into_fatal()
        }
        _ => error,
    }
}

fn storable<T>(step: String, result: Result<T, ChildError>) -> Result<T, StepError> {
    result.map_err(|error| {
        let message = limits::clipped(error.to_string(), MAX_MESSAGE);
        StepError { step, kind: StepErrorKind::Failed, message }
    })
}
