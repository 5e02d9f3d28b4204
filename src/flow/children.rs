//! The calls with which a flow runs children.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;

use super::call::Options;
use super::engine::{Engine, MAX_MESSAGE, Unfinished, encode};
use super::journal::{EntryKind, Stage, item_path};
use super::undo::{BegunItem, Items};
use super::{Call, FlowCx, StepCx, StepError, StepErrorKind, Storable, kind};
use crate::error::{Error, Result};
use crate::node::{ChildError, OutputError};
use crate::rules::limits;
use crate::task::Job;
use crate::task::inputs::{FanOut, Fingerprint};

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
            let input = Fingerprint::of(&args);
            engine.checked(|state| state.check_child(&options, T::kind(), input)).await;
            match engine.unstored_output::<T>(&options).await {
                Some(output) => output,
                None => engine.step(options, EntryKind::Child, |s| run_child::<T>(s, args)).await,
            }
        })
    }

    /// Runs one child for each input, at most `at_once` at a time, and returns their outputs in the
    /// order of the inputs. The call fails once a child has failed. See
    /// [`Cx::fan_out`](crate::Cx::fan_out).
    ///
    /// When the function is called again, equal inputs find their own children and outputs in any
    /// order, whatever their size. Changed inputs join by position. If inputs have both moved and
    /// changed, the flow is parked.
    pub fn children<T: Job>(
        &mut self,
        name: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Call<'_, Vec<T::Output>, kind::Wait> {
        let work = move |s: StepCx, inputs| async move {
            let fan = FanOut { key: &s.path, at_once, inputs, first_new: None };
            s.outputs_of::<T>(fan).await.map_err(fatal_if_ended)
        };
        self.fan_out::<T, _, _>(name.as_ref(), Vec::from_iter(inputs), work, |_, it| it.ok())
    }

    /// Like [`FlowCx::children`], but continues after a child has failed or was cancelled. Returns
    /// each child's output or error, in the order of the inputs.
    ///
    /// The errors are stored like results, so a retry of the run does not repeat their children.
    /// [Retry from this step](crate::Handle::retry_from) to run them again.
    pub fn children_results<T: Job>(
        &mut self,
        name: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Call<'_, Vec<Result<T::Output, StepError>>, kind::Wait> {
        let work = move |s: StepCx, inputs| async move {
            let fan = FanOut { key: &s.path, at_once, inputs, first_new: None };
            let results = s.results_of::<T>(fan).await?;
            let key = |index: usize| item_path(&s.path, &index.to_string());
            Ok(results.into_iter().enumerate().map(|(at, it)| storable(key(at), it)).collect())
        };
        let part = |key, it| Some(storable(key, it));
        self.fan_out::<T, _, _>(name.as_ref(), Vec::from_iter(inputs), work, part)
    }

    /// `work` and the journal have the order of the children, and the function that of its inputs.
    fn fan_out<'a, T: Job, R: Storable, Fut: Future<Output = Result<Vec<R>>> + Send + 'a>(
        &'a self,
        name: &str,
        inputs: Vec<T::Args>,
        work: impl FnOnce(StepCx, Vec<T::Args>) -> Fut + Send + 'a,
        part: fn(String, Result<T::Output, ChildError>) -> Option<R>,
    ) -> Call<'a, Vec<R>, kind::Wait> {
        let fingerprints = Arc::from_iter(inputs.iter().map(Fingerprint::of));
        let items = self.started_children::<T, R>(Arc::clone(&fingerprints), part);
        let call = Call::new(self, name, |engine, options| async move {
            let matching = engine.checked(|state| state.match_call(&options, &fingerprints)).await;
            let inputs = matching.by_child(inputs);
            let results = engine.step(options, EntryKind::Children, |s| work(s, inputs)).await?;
            Ok(matching.by_input(results))
        });
        call.with_items(items)
    }

    /// Lists the children of a call for [`Call::undo_each`], each with its part of the result.
    fn started_children<T: Job, R: Storable>(
        &self,
        inputs: Arc<[Fingerprint]>,
        part: fn(String, Result<T::Output, ChildError>) -> Option<R>,
    ) -> Items<'_> {
        let engine = &self.engine;
        let list = move |path: String| async move {
            let (stage, mut items) = (engine.lock().journal.stage(&path), Vec::new());
            let matching = engine.checked(|state| state.match_children(&path, &inputs)).await;
            let positions = BTreeMap::from_iter(matching.children.into_iter().zip(0..));
            let mut parts: Vec<Option<R>> = Vec::new();
            if let Some(Stage::Done(all)) = stage {
                parts.extend(engine.decode::<Vec<R>>(&path, &all).await.into_iter().map(Some));
            } else {
                // Children start in order, so none follows the first that has not started.
                for key in (0..usize::MAX).map(|index| item_path(&path, &index.to_string())) {
                    let result = engine.cx().child_result::<T>(&key).await;
                    let Some(result) = engine.or_raise(result).await else { break };
                    parts.push(part(key, result));
                }
            }
            for (index, part) in parts.into_iter().enumerate() {
                let part: Result<Option<Bytes>> = part.map(|it| encode(&it)).transpose();
                let text = positions.get(&index).unwrap_or(&index).to_string();
                items.push(BegunItem {
                    id: index.to_string(),
                    text,
                    result: engine.or_raise(part).await,
                });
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
