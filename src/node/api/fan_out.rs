//! Many children, of which a bounded number are under way at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Fuse, FusedFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::children::ChildError;
use super::retried_children::Failures;
use crate::Handle;
use crate::error::{Error, Result};
use crate::node::AnyTask;
use crate::node::shared::error::OutputError;
use crate::registry::TaskState;
use crate::rules::ids::Name;
use crate::task::inputs::{FanOut, Fingerprint};
use crate::task::{ChildWait, Cx, Job, Wait};

/// A failed child is checked at this interval until its result arrives.
const FAILED_CHILD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// # Many children
impl Cx {
    /// Runs one [child](Cx::child) for each input, at most `at_once` at a time, and returns their
    /// outputs in the order of the inputs.
    ///
    /// The children have the keys `KEY/0`, `KEY/1` and so on, and start in that order. The next
    /// child starts as soon as any child ends. A child counts against the bound from its start to
    /// its end, also while it is queued, sleeps or is paused. An `at_once` of 0 counts as 1.
    ///
    /// When the step repeats, as after a move or a crash, the call joins the existing children and
    /// continues within the bound. Equal inputs find their own children, in any order. Changed inputs
    /// join by position, with a warning in the log. If inputs have both moved and changed, the task is
    /// parked. Without a store, an input over 512 bytes counts as changed once its child has left
    /// gossip. A `Trial` matches only by position.
    ///
    /// This task waits as in [`Cx::wait`]. Cancel-safe: children that have started keep running.
    ///
    /// This task keeps all inputs and outputs in memory, and a repeated step reads each of them
    /// again. For more than some ten thousand inputs, give each child a batch. Or fan out one page
    /// of inputs in each step, with the page's number in the key.
    ///
    /// # Errors
    /// Returns a retryable [`ChildError`] as soon as a child fails or is cancelled, and starts no
    /// further children. Children that have started keep running. If you retry the failed child,
    /// this task's next attempt continues. To run all children regardless, use
    /// [`Cx::fan_out_results`]. The other errors are those of [`Cx::child`] and [`Cx::wait`].
    ///
    /// ```
    /// # use handover::{Cx, Result, Step, Task};
    /// # struct Render;
    /// # impl Task for Render {
    /// #     const KIND: &'static str = "render";
    /// #     type Args = u32; type State = (); type Output = u64;
    /// #     async fn step(&self, _: &mut Cx, _: &u32, _: &mut ()) -> Result<Step<u64>> { Ok(Step::Done(1)) }
    /// # }
    /// struct Film;
    ///
    /// impl Task for Film {
    ///     const KIND: &'static str = "film";
    ///     type Args = u32;
    ///     type State = ();
    ///     type Output = u64;
    ///
    ///     async fn step(&self, cx: &mut Cx, scenes: &u32, _: &mut ()) -> Result<Step<u64>> {
    ///         let frames = cx.fan_out::<Render>("scene", 20, 0..*scenes).await?;
    ///         Ok(Step::Done(frames.iter().sum()))
    ///     }
    /// }
    /// ```
    pub async fn fan_out<T: Job>(
        &self,
        key: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Result<Vec<T::Output>> {
        let (key, inputs) = (key.as_ref(), Vec::from_iter(inputs));
        let fingerprints = inputs.iter().map(Fingerprint::of).collect();
        let (matching, found) = self.match_children(key, fingerprints).await?;
        let fan =
            FanOut { key, at_once, inputs: matching.by_child(inputs), first_new: Some(found) };
        Ok(matching.by_input(self.outputs_of::<T>(fan).await?))
    }

    /// Like [`Cx::fan_out`], but continues after a child has failed or was cancelled. Returns each
    /// child's output or error, in the order of the inputs. Once the call has returned, a
    /// [retry](crate::Handle::retry) of this task leaves the failed children alone, unless the task
    /// has failed with the [`ChildError`] of one.
    ///
    /// A retried child waits for a place within the bound. If the call has not returned yet, it waits
    /// for that child, and returns the new result.
    ///
    /// With Postgres, the bound shows as a concurrency limit with the key `PARENT~RUN/KEY`.
    ///
    /// # Errors
    /// The same as for [`Cx::child`] and [`Cx::wait`], except for a child that failed or was
    /// cancelled. An output that cannot be read is an error of the whole call.
    pub async fn fan_out_results<T: Job>(
        &self,
        key: impl AsRef<str>,
        at_once: usize,
        inputs: impl IntoIterator<Item = T::Args>,
    ) -> Result<Vec<Result<T::Output, ChildError>>> {
        let (key, inputs) = (key.as_ref(), Vec::from_iter(inputs));
        let fingerprints = inputs.iter().map(Fingerprint::of).collect();
        let (matching, found) = self.match_children(key, fingerprints).await?;
        let fan =
            FanOut { key, at_once, inputs: matching.by_child(inputs), first_new: Some(found) };
        Ok(matching.by_input(self.results_of::<T>(fan).await?))
    }

    /// [`Cx::fan_out`] in the order of the children.
    pub(crate) async fn outputs_of<T: Job>(
        &self,
        fan: FanOut<'_, T::Args>,
    ) -> Result<Vec<T::Output>> {
        self.in_window::<T, _>(fan, None, |result| result).await
    }

    /// [`Cx::fan_out_results`] in the order of the children.
    pub(crate) async fn results_of<T: Job>(
        &self,
        fan: FanOut<'_, T::Args>,
    ) -> Result<Vec<Result<T::Output, ChildError>>> {
        let keep = |result: Result<T::Output, ChildError>| match result {
            // After any other error the child may still be running.
            Ok(_)
            | Err(ChildError { why: OutputError::Failed(_) | OutputError::Cancelled, .. }) => {
                Ok(result)
            }
            Err(error) => Err(error),
        };
        let key = fan.key;
        // Other children take the place of a failed one, so its retry has to know the bound.
        let bound = u32::try_from(fan.at_once).ok().filter(|_| fan.inputs.len() > fan.at_once);
        let results = self.in_window::<T, _>(fan, bound, keep).await?;
        if results.iter().any(Result::is_err) {
            self.note_failed_fan_out(key);
        }
        Ok(results)
    }

    /// Stops at the first result that `keep` refuses.
    ///
    /// Children start one after another, so the existing ones are always the first inputs. A
    /// repeated step therefore counts all of them before it starts a new one, and needs no state.
    async fn in_window<T: Job, R>(
        &self,
        FanOut { key, at_once, inputs, first_new }: FanOut<'_, T::Args>,
        bound: Option<u32>,
        keep: impl Fn(Result<T::Output, ChildError>) -> Result<R, ChildError>,
    ) -> Result<Vec<R>> {
        let (mut inputs, mut results) = (inputs.into_iter(), Vec::new());
        let (mut under_way, mut outputs) = (BTreeMap::new(), FuturesUnordered::new());
        let mut starting = pin!(Fuse::terminated());
        // A joined child that has failed. Its result may stop the fan-out, so it is read first.
        let mut failed = None;
        let mut retried = pin!(Fuse::terminated());
        let (mut failures, mut has_progressed) = (Failures::<Handle<T>>::new(), false);
        let output_of = |index: usize, name: Name, child: Handle<T>| async move {
            let output = self.unless_cancelled(child.wait_for_output()).await;
            (index, child, output.map_err(|why| ChildError { name, why }))
        };
        loop {
            if starting.is_terminated()
                && failed.is_none()
                && under_way.len() < at_once.max(1)
                && let Some(args) = inputs.next()
            {
                let key = format!("{key}/{}", results.len());
                let start =
                    self.numbered_child::<T>(key, args, bound, first_new == Some(results.len()));
                starting.set(Box::pin(start).fuse());
            }
            // Gossip does not show a retry that waits in a store, so the failures are read again.
            if starting.is_terminated()
                && under_way.is_empty()
                && std::mem::take(&mut has_progressed)
            {
                for (index, child) in failures.take_all() {
                    under_way.insert(index, child.name()?);
                    outputs.push(output_of(index, child.name()?, child));
                }
            }
            // The task keeps its slot while it starts a child, or a new parent would take the slot.
            let _waiting = match (starting.is_terminated(), under_way.values().next().cloned()) {
                (true, Some(name)) => {
                    Some(self.waiting(Wait::Child(ChildWait { name, awaits_capacity: false })))
                }
                (true, None) => {
                    self.until_resumed().await?;
                    return Ok(results.into_iter().flatten().collect());
                }
                (false, _) => None,
            };
            tokio::select! {
                biased;
                () = self.shared().yields(), if starting.is_terminated() => return Err(Error::moved()),
                Some((index, child)) = failures.next_retried() => {
                    under_way.insert(index, child.name()?);
                    outputs.push(output_of(index, child.name()?, child));
                }
                Some((index, child, result)) = outputs.next() => {
                    match &result {
                        Err(ChildError { name, why: OutputError::Failed(_) }) => {
                            failures.add(&self.node()?, name.clone(), index, child);
                        }
                        _ => has_progressed = true,
                    }
                    under_way.remove(&index);
                    if failed.take_if(|failed| *failed == index).is_some() {
                        retried.set(Fuse::terminated());
                    }
                    let result = keep(result);
                    if result.is_err() {
                        self.until_resumed().await?;
                    }
                    results[index] = Some(result?);
                }
                // Its result now comes only when it ends again.
                () = &mut retried, if failed.is_some() => failed = None,
                child = &mut starting => {
                    let (child, index) = (child?, results.len());
                    let name = child.name()?;
                    failed = child.state().is_some_and(has_failed).then_some(index);
                    if failed.is_some() {
                        retried.set(Box::pin(until_retried(self.node()?.task(name.as_str()))).fuse());
                    }
                    under_way.insert(index, name.clone());
                    results.push(None);
                    outputs.push(output_of(index, name, child));
                    has_progressed = true;
                }
            }
        }
    }
}

const fn has_failed(state: TaskState) -> bool {
    matches!(state, TaskState::Failed | TaskState::Cancelled)
}

/// Asks the child's owner or the store, because this node's own record of the child may be stale.
async fn until_retried(child: AnyTask) {
    loop {
        sleep(FAILED_CHILD_POLL_INTERVAL).await;
        if child.describe().await.is_ok_and(|info| !has_failed(info.state)) {
            return;
        }
    }
}
