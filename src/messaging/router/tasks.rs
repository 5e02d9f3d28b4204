//! The extra duties of the router of tasks: it keeps their serving states, their open calls, and
//! the mailboxes that wait for a review (Rule 41).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use super::Router;
use crate::messaging::mailbox::{Body, Mailbox, Reply};
use crate::messaging::serving_state::ServingState;
use crate::messaging::wire_message::{CallId, Purpose, Undelivered};
use crate::mutex::Mutex;
use crate::rules::ids::{Name, SessionId};

/// The serving states of ended loops stay for their events: so many, with so many bytes.
const CLOSED_SERVING_STATES: (usize, usize) = (4096, 32 << 20);

/// Only a node of 0.5.0 sends casts to tasks. They need a task that reads its messages on this node.
pub(super) const UNREAD_CAST: &str = "a node of handover 0.5.0 has sent this task a cast, and the \
                                      task has not read it here: use `ask` or a signal instead";

#[derive(Default)]
pub(super) struct Tasks {
    serving_states: Mutex<ServingStates>,
    /// The mailboxes with deferred messages that nobody reviews yet.
    unreviewed: Mutex<Vec<Mailbox>>,
    review_due: Notify,
    /// The keyed calls of this node that may still be repeated.
    asking: Mutex<BTreeSet<(Name, u64)>>,
}

#[derive(Default)]
struct ServingStates {
    all: BTreeMap<Name, Arc<ServingState>>,
    /// The oldest first, each with its bytes.
    closed: VecDeque<(Arc<ServingState>, usize)>,
    closed_bytes: usize,
    /// The newest run whose events were evicted. The ids of runs begin with their time.
    dropped_until: Option<Uuid>,
}

/// A keyed call, for as long as it may be repeated.
pub(crate) struct Asking<'a> {
    router: &'a Router,
    name: &'a Name,
    pub(crate) call_id: CallId,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.router.tasks.asking.lock().remove(&(self.name.clone(), self.call_id.number));
    }
}

impl Router {
    /// Gives a task's loop its mailbox.
    pub(in crate::messaging) fn attend(&self, name: &Name) -> Mailbox {
        let mailbox = Mailbox::new(name.clone(), Arc::clone(&self.transport.context.losses));
        self.boxes.insert(name.clone(), mailbox.clone());
        mailbox
    }

    /// A task's loop takes no more messages.
    pub(in crate::messaging) fn leave(&self, mailbox: &Mailbox) {
        mailbox.close(UNREAD_CAST);
        self.remove(mailbox);
    }

    pub(in crate::messaging) fn begin_review(&self, mailbox: &Mailbox) {
        self.tasks.unreviewed.lock().push(mailbox.clone());
        self.tasks.review_due.notify_waiters();
    }

    /// Waits for a mailbox with deferred messages that nobody reviews yet. Cancel-safe.
    pub(crate) async fn next_review(&self) -> Mailbox {
        loop {
            let due = self.tasks.review_due.notified();
            if let Some(mailbox) = self.tasks.unreviewed.lock().pop() {
                return mailbox;
            }
            due.await;
        }
    }

    /// Logs the lost messages that no line has named yet. Call it when the node closes.
    pub(crate) fn flush_losses(&self) {
        self.transport.context.losses.flush();
    }

    /// Gives a call its identity. `key` is the user's.
    pub(crate) fn ask<'a>(
        &'a self,
        (me, name): (&SessionId, &'a Name),
        key: Option<&str>,
        patience: Duration,
    ) -> Asking<'a> {
        let mut asking = self.tasks.asking.lock();
        let (caller, number) = (me.nonce.as_u64_pair().1, self.context().next_number());
        let oldest = asking.range((name.clone(), 0)..(name.clone(), number)).next();
        let own = u128::from(caller) << 64 | u128::from(number);
        let call_id = CallId {
            key: key.map_or(own, |key| xxh3_128(key.as_bytes())),
            is_named: key.is_some(),
            caller,
            number,
            floor: oldest.map_or(number, |(_, oldest)| *oldest),
            patience_ms: u32::try_from(patience.as_millis()).unwrap_or(u32::MAX),
            is_suspect: false,
            rereads: false,
        };
        asking.insert((name.clone(), number));
        Asking { router: self, name, call_id }
    }

    pub(in crate::messaging) fn open_serving_state(&self, serving_state: &Arc<ServingState>) {
        let replaced = self.tasks.serving_states.lock().open(serving_state);
        replaced.inspect(|serving_state| serving_state.ended(false));
    }

    /// Keeps the serving state of an ended loop for a while, if it has events or answers.
    pub(in crate::messaging) fn close_serving_state(&self, serving_state: &Arc<ServingState>) {
        let remains = serving_state.remains();
        let mut serving_states = self.tasks.serving_states.lock();
        let Some(bytes) = remains.filter(|_| serving_states.has(serving_state)) else {
            return serving_states.forget(serving_state);
        };
        serving_states.closed.push_back((Arc::clone(serving_state), bytes));
        serving_states.closed_bytes += bytes;
        while serving_states.closed.len() > 1
            && (serving_states.closed.len() > CLOSED_SERVING_STATES.0
                || serving_states.closed_bytes > CLOSED_SERVING_STATES.1)
            && let Some((oldest, bytes)) = serving_states.closed.pop_front()
        {
            serving_states.closed_bytes -= bytes;
            serving_states.dropped_until =
                serving_states.dropped_until.max(oldest.run_with_events());
            serving_states.forget(&oldest);
        }
    }

    /// Sends the answers of a run's last step if its end `is_recorded`. Otherwise the task has been lost here.
    pub(crate) fn run_ended(&self, name: &Name, is_recorded: bool) {
        self.serving_state(name).inspect(|serving_state| serving_state.ended(is_recorded));
    }

    fn serving_state(&self, name: &Name) -> Option<Arc<ServingState>> {
        self.tasks.serving_states.lock().all.get(name).cloned()
    }

    /// Handles a message that is not for the task's own code.
    pub(super) fn serve(&self, from: &SessionId, name: &Name, purpose: Purpose, reply: Reply) {
        match (purpose, self.serving_state(name)) {
            (Purpose::Flush, _) => reply.send(Ok(Body::new(false))),
            (Purpose::Fetch(fetch), Some(serving_state)) => serving_state.fetch(from, fetch, reply),
            (Purpose::Fetch(fetch), None)
                if Some(fetch.run) <= self.tasks.serving_states.lock().dropped_until =>
            {
                reply.send(Err(Undelivered::Forgotten));
            }
            (Purpose::Recall(run, key), Some(serving_state)) => {
                serving_state.recall(run, key, reply);
            }
            (Purpose::Recall(..), None) => reply.send(Err(Undelivered::Ended)),
            (Purpose::Confirm(caller, number), Some(serving_state)) => {
                serving_state.confirm(caller, number);
            }
            _ => reply.send(Err(Undelivered::Unknown)),
        }
    }
}

impl ServingStates {
    /// Returns the serving state of the task's earlier loop. Nobody can reach that any more, so it is not kept.
    fn open(&mut self, serving_state: &Arc<ServingState>) -> Option<Arc<ServingState>> {
        let replaced = self.all.insert(serving_state.name().clone(), Arc::clone(serving_state))?;
        let place = self.closed.iter().rposition(|(it, _)| Arc::ptr_eq(it, &replaced));
        self.closed_bytes -= place.and_then(|at| self.closed.remove(at)).map_or(0, |it| it.1);
        Some(replaced)
    }

    fn has(&self, serving_state: &Arc<ServingState>) -> bool {
        self.all.get(serving_state.name()).is_some_and(|known| Arc::ptr_eq(known, serving_state))
    }

    fn forget(&mut self, serving_state: &Arc<ServingState>) {
        if self.has(serving_state) {
            self.all.remove(serving_state.name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::messaging::{Inbox, Routers, ServingStateOwner};
    use crate::rules::claim::Spec;
    use crate::rules::names::Scope;
    use crate::task::tests::{lease, spec};

    #[test]
    fn a_task_that_wakes_again_and_again_keeps_only_its_last_serving_state() {
        let router = Routers::default().open(&Scope::Tasks, Arc::default());
        let wake = |name, epoch| {
            let Spec { name, run, .. } = spec("script", name);
            let (clock, stopping) = (Arc::new(SystemClock), Default::default());
            let owner =
                ServingStateOwner { name, run: run.uuid, lease: lease(epoch), clock, stopping };
            let inbox = Inbox::new(Arc::clone(&router), owner);
            inbox.open_serving_state();
            inbox.serving_state().emit("event".into(), None);
            inbox.serving_state().stepped(1, 1);
            inbox
        };
        wake("other", 1).close();
        let late = wake("sleeper", 1);
        (2..10).for_each(|epoch| wake("sleeper", epoch).close());
        late.close();
        let serving_states = router.tasks.serving_states.lock();
        let kept = Vec::from_iter(
            serving_states.closed.iter().map(|(serving_state, _)| serving_state.name().as_str()),
        );
        assert_eq!(kept, ["other", "sleeper"]);
        assert_eq!(
            serving_states.closed_bytes,
            serving_states.closed.iter().map(|it| it.1).sum::<usize>()
        );
    }
}
