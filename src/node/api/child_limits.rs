//! Limit keys that a parent gives its children.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::rules::family;
use crate::rules::ids::Name;
use crate::task::{ChildLimit, Cx};

/// A step's context that gives a limit to each child that it starts. See [`Cx::limited`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "only the children that this value starts have the limit"]
pub struct Limited<'a>(Cx, PhantomData<&'a Cx>);

impl Deref for Limited<'_> {
    type Target = Cx;

    fn deref(&self) -> &Cx {
        &self.0
    }
}

/// # Limits for children
impl Cx {
    /// Returns a context whose [`child`](Cx::child), [`detached_child`](Cx::detached_child),
    /// [`fan_out`](Cx::fan_out) and [`fan_out_results`](Cx::fan_out_results) give each child a limit
    /// key. A flow uses [`Call::limit`](crate::flow::Call::limit).
    ///
    /// Such a child waits in the queue until fewer than `max` children with this key, of any parent
    /// in the cluster, have started and not ended. So does its retry. A `max` of 0 counts as 1, and
    /// `u32::MAX` sets a key without a limit. A [pause](crate::Node::pause_all) of `key` holds the
    /// children like any other task with that key.
    ///
    /// Parents may have the same key. Each generation is counted apart, so a parent never holds a
    /// place that its child needs. With a limit of 2 everywhere, two
    /// [enqueued](crate::Enqueue::limit) tasks, two children and two grandchildren can run at once.
    /// Children pass the key on only if they call this method too.
    ///
    /// Operators see a child's key as `KEY~children-1`, and a grandchild's as `KEY~children-2`. Use
    /// that form to list such tasks, or to set the [rate](crate::Node::set_rate) of their starts.
    ///
    /// A child that exists already keeps the limit with which it was created. A retried child of a
    /// fan-out waits for this limit instead of `at_once`. `handover::testing` applies no limits.
    ///
    /// # Errors
    /// The start of a child fails with a fatal error if `key` is not valid as a task name or has more
    /// than 242 bytes. So it does with [`RunError::NoQueue`](crate::errors::RunError::NoQueue)
    /// if the child [cannot be queued](Cx::child).
    ///
    /// ```
    /// # use handover::{Cx, Result, Task};
    /// async fn transcode<T: Task<Args = u32>>(cx: &Cx, customer: &str) -> Result<Vec<T::Output>> {
    ///     cx.limited(customer, 2).fan_out::<T>("size", 3, [480, 720, 1080]).await
    /// }
    /// ```
    pub fn limited(&self, key: impl AsRef<str>, max: u32) -> Limited<'_> {
        let mut cx = self.share();
        cx.child_limit = Some(Arc::new(ChildLimit { key: key.as_ref().to_owned(), max }));
        Limited(cx, PhantomData)
    }

    /// The key under which a child of this context counts, and its limit.
    pub(super) fn limit_of(&self, child: &Name) -> Result<Option<(Name, u32)>> {
        let Some(ChildLimit { key, max }) = self.child_limit.as_deref() else { return Ok(None) };
        match family::limit_key(key, child) {
            Ok(counted) => Ok(Some((counted, (*max).clamp(1, i32::MAX as u32)))),
            Err(error) => Err(Error::fatal(format!(
                "{key:?} does not form a valid limit key for a child: {error}"
            ))),
        }
    }
}
