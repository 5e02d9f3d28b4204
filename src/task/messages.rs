//! The methods with which a step receives messages.

use std::time::SystemTime;

use tokio::time::Instant;

use super::{Cx, Wait};
use crate::messaging::{EventPosition, Message, Open, Request, Until, open};
use crate::rules::branch;

/// # Messages
///
/// If a task mainly serves calls, write an [actor](crate::actor) instead.
impl Cx {
    /// Returns the next message sent to this task with [`Handle::ask`](crate::Handle::ask) or
    /// [`call`](crate::Handle::call), or `None` if none is waiting.
    ///
    /// The node accepts calls for the task from the first call of this method until the task leaves
    /// the node. Outside that period, a call waits on the caller's node. A call whose timeout has
    /// passed is skipped. A message that does not have the type `M` is refused, unless its sender
    /// has a newer build: the task then moves to a newer build first.
    ///
    /// Such a message waits for up to 60 s. It is refused if the task is pinned, or if no newer
    /// node can take the task. So deploy workers before the nodes that only call them.
    pub fn try_receive<M: Message>(&self) -> Option<Request<M>> {
        self.shared().reveal();
        self.shared().inbox.try_receive(open)
    }

    /// Like [`Cx::try_receive`], but waits for a message. Returns `None` once the task must move or
    /// stop (see [`Cx::leaving`]). The step should then return [`Step::More`](crate::Step::More).
    /// Cancel-safe.
    ///
    /// The method also returns `None`, once, if the step should end for another reason: it has
    /// [answers that wait for its state](Request::answer), and no message waits or it has
    /// received 64 since; it has answered a [key](crate::tasks::Asking::key) from before its last
    /// checkpoint; or the task [is idle](crate::Task::idle_after).
    ///
    /// While it waits, the task holds no slot of `max_running`, unless work from [`Cx::spawn`] or
    /// [`Cx::blocking`] is running. The step takes a slot again before any of its code continues.
    /// While the task's kind or key is paused, the messages stay in the mailbox.
    ///
    /// If the step fails while its last message is an unanswered call, only that call fails. The
    /// next step begins at once, and no attempt is used up. A fatal error still ends the run, and
    /// [`Error::retry_after`](crate::Error::retry_after) still delays the next step.
    ///
    /// After `None`, a [`Run`](crate::tasks::Run) calls `checkpoint` instead of returning. Work that a
    /// step only `select!`s with this call needs a slot only while it is being polled.
    ///
    /// ```
    /// use handover::prelude::*;
    ///
    /// struct Total;
    ///
    /// impl Task for Total {
    ///     const KIND: &'static str = "total";
    ///     type Args = ();
    ///     type State = u64;
    ///     type Output = ();
    ///
    ///     async fn step(&self, cx: &mut Cx, _: &(), total: &mut u64) -> Result<Step<()>> {
    ///         if let Some(request) = cx.receive::<u64>().await {
    ///             *total += request.message;
    ///             request.answer(*total);
    ///         }
    ///         Ok(Step::More)
    ///     }
    /// }
    ///
    /// #[tokio::main]
    /// async fn main() -> Result<()> {
    ///     let node = Node::builder("shop").single_process().task(Total).start().await?;
    ///     let total: u64 = node.run::<Total>("visits", ()).await?.ask(2_u64).await?;
    ///     assert_eq!(total, 2);
    ///     Ok(())
    /// }
    /// ```
    pub async fn receive<M: Message>(&self) -> Option<Request<M>> {
        self.receive_with(open, Until::default()).await
    }

    /// Like [`Cx::receive`], and also returns `None` from `deadline` on, even if messages wait. A task
    /// that [sleeps in the store](crate::Task::idle_after) meanwhile wakes at the deadline. Cancel-safe.
    ///
    /// Keep the deadline in the state, and compare it with [`Cx::now`] at the start of each step,
    /// because `None` has other reasons too.
    pub async fn receive_until<M: Message>(&self, deadline: SystemTime) -> Option<Request<M>> {
        self.receive_with(open, self.until(Some(deadline))).await
    }

    /// A wait that ends at a time of the wall clock.
    pub(crate) fn until(&self, deadline: Option<SystemTime>) -> Until {
        let left = deadline.map(|at| at.duration_since(self.now()).unwrap_or_default());
        let deadline = left.filter(|it| *it < branch::Wait::ENDLESS).map(|it| Instant::now() + it);
        Until { deadline, is_busy: false }
    }

    pub(crate) async fn receive_with<M>(&self, open: Open<M>, until: Until) -> Option<Request<M>> {
        self.shared().reveal();
        let _waiting = self.waiting(Wait::Message);
        loop {
            // A pause must not keep the answers that the step holds from being saved.
            if self.shared().paused_by().is_some()
                && self.shared().inbox.serving_state().ends_step(true)
            {
                return None;
            }
            self.until_resumed().await.ok()?;
            let next = std::pin::pin!(self.shared().inbox.receive(open, until));
            tokio::select! {
                biased;
                () = self.leaving() => return self.shared().inbox.receive_while_leaving(open),
                received = self.unless_paused(next) => if let Some(request) = received {
                    return request;
                },
            }
        }
    }

    /// Returns the position of the run's last event. Send it with a copy of the state, so that the
    /// receiver can subscribe [after](crate::events::Subscribing::after) it.
    pub fn event_position(&self) -> EventPosition {
        self.shared().inbox.serving_state().position()
    }
}
