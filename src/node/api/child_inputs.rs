//! Reads the inputs of a fan-out's children. A plain task's step has no state in which to keep them.

use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::node::Handle;
use crate::rules::family::Bond;
use crate::task::inputs::{Fingerprint, Matching, Unmatched};
use crate::task::{Cx, Job};

/// The most children that are read at a time.
const MAX_READS: usize = 64;
/// During these delays, gossip can bring a child that another node has started.
const GOSSIP_DELAYS_MS: [u64; 5] = [1, 5, 25, 125, 625];

impl Cx {
    /// Matches inputs with the children that exist, and returns the number of those too.
    pub(super) fn match_children<'a>(
        &'a self,
        key: &'a str,
        inputs: Vec<Fingerprint>,
    ) -> BoxFuture<'a, Result<(Matching, usize)>> {
        Box::pin(async move {
            let (mut earlier, mut asked) = (Vec::new(), 0);
            // Children start in order, so none follows the first that has not started.
            while earlier.len() == asked && !inputs.is_empty() {
                asked += asked.clamp(1, MAX_READS);
                let reads = (earlier.len()..asked).map(|at| self.input_of(format!("{key}/{at}")));
                let found = tokio::select! {
                    biased;
                    () = self.shared().yields() => return Err(Error::moved()),
                    found = try_join_all(reads) => found?,
                };
                earlier.extend(found.into_iter().map_while(|child| child));
            }
            let matching = Matching::new(&earlier, &inputs);
            let may_resume = matching.is_within(inputs.len());
            if matching.is_doubtful && !(may_resume && self.shared().accepts_loss) {
                return Err(Error::unreadable(Unmatched { key: key.to_owned(), may_resume }));
            }
            matching.warn_of_changes(key);
            Ok((matching, earlier.len()))
        })
    }

    /// Starts or joins a child of a fan-out. The first new one may exist after all, if the previous
    /// owner was just starting it. The step then repeats, and finds it.
    pub(super) async fn numbered_child<T: Job>(
        &self,
        key: String,
        args: T::Args,
        bound: Option<u32>,
        is_first_new: bool,
    ) -> Result<Handle<T>> {
        let input = is_first_new.then(|| Fingerprint::of(&args));
        let child = self.typed_child::<T>(Bond::Attached, &key, &args, bound).await?;
        if let Some(input) = input {
            self.check_input(key, input).await?;
        }
        Ok(child)
    }

    fn check_input(&self, key: String, input: Fingerprint) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for pause in GOSSIP_DELAYS_MS.map(Duration::from_millis) {
                match self.input_of(key.clone()).await? {
                    Some(Some(other)) if other.content != input.content => {
                        let cause =
                            format!("the child \"{key}\" has just begun with another input");
                        return Err(Error::retry_after_because(pause, cause));
                    }
                    None if !self.is_leaving() => sleep(pause).await,
                    _ => break,
                }
            }
            Ok(())
        })
    }

    /// `None` if no such child is known, and `Some(None)` if its input is no longer kept.
    async fn input_of(&self, key: String) -> Result<Option<Option<Fingerprint>>> {
        let bond = if self.shared().is_undoing() { Bond::Detached } else { Bond::Attached };
        // The child's start reports an invalid name.
        let Ok(name) = self.child_name(bond, &key) else { return Ok(None) };
        let (node, mut args) = (self.node()?, None);
        if let Some(entry) = node.local().registry().get(&name) {
            // The node of a trial does not answer.
            let known = node.local().args_of(name.clone(), entry.run).await;
            args = Some(known.ok().flatten().unwrap_or_default());
        }
        if args.as_ref().is_none_or(|it| it.is_empty()) {
            args = node.backend().record(&name, None).await?.map(|it| it.work.args).or(args);
        }
        Ok(args.map(|it| Fingerprint::of_encoded(&it)))
    }
}
