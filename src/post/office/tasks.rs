//! What the office of tasks does beyond that of names: it keeps their desks, their open calls, and
//! the mailboxes that wait for a review (Rule 41).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use super::Office;
use crate::mutex::Mutex;
use crate::post::desk::Desk;
use crate::post::letter::{Purpose, Ticket, Undelivered};
use crate::post::mailbox::{Body, Mailbox, Reply};
use crate::rules::ids::{Name, SessionId};

/// The desks of ended loops stay for their events: so many, with so many bytes.
const CLOSED_DESKS: (usize, usize) = (4096, 32 << 20);

/// Only a node of 0.5.0 sends casts to tasks. They need a task that reads its messages on this node.
pub(super) const UNREAD_CAST: &str = "a node of handover 0.5.0 has sent this task a cast, and the \
                                      task has not read it here: use `ask` or a signal instead";

#[derive(Default)]
pub(super) struct Tasks {
    desks: Mutex<Desks>,
    /// The mailboxes with deferred messages that nobody reviews yet.
    unreviewed: Mutex<Vec<Mailbox>>,
    review_due: Notify,
    /// The keyed calls of this node that may still be repeated.
    asking: Mutex<BTreeSet<(Name, u64)>>,
}

#[derive(Default)]
struct Desks {
    all: BTreeMap<Name, Arc<Desk>>,
    /// The oldest first, each with its bytes.
    closed: VecDeque<(Arc<Desk>, usize)>,
    closed_bytes: usize,
    /// The newest run whose events were evicted. The ids of runs begin with their time.
    dropped_until: Option<Uuid>,
}

/// A keyed call, for as long as it may be repeated.
pub(crate) struct Asking<'a> {
    office: &'a Office,
    name: &'a Name,
    pub(crate) ticket: Ticket,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.office.tasks.asking.lock().remove(&(self.name.clone(), self.ticket.number));
    }
}

impl Office {
    /// Gives a task's loop its mailbox.
    pub(in crate::post) fn attend(&self, name: &Name) -> Mailbox {
        let mailbox = Mailbox::new(name.clone(), Arc::clone(&self.line.context.losses));
        self.boxes.insert(name.clone(), mailbox.clone());
        mailbox
    }

    /// A task's loop takes no more messages.
    pub(in crate::post) fn leave(&self, mailbox: &Mailbox) {
        mailbox.close(UNREAD_CAST);
        self.remove(mailbox);
    }

    pub(in crate::post) fn begin_review(&self, mailbox: &Mailbox) {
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
        self.line.context.losses.flush();
    }

    pub(crate) const fn note_owner(&self, _: &Name, _: &SessionId) {}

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
        let ticket = Ticket {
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
        Asking { office: self, name, ticket }
    }

    pub(in crate::post) fn open_desk(&self, desk: &Arc<Desk>) {
        let replaced = self.tasks.desks.lock().open(desk);
        replaced.inspect(|desk| desk.ended(false));
    }

    /// Keeps the desk of an ended loop for a while, if it has events or answers.
    pub(in crate::post) fn close_desk(&self, desk: &Arc<Desk>) {
        let remains = desk.remains();
        let mut desks = self.tasks.desks.lock();
        let Some(bytes) = remains.filter(|_| desks.has(desk)) else { return desks.forget(desk) };
        desks.closed.push_back((Arc::clone(desk), bytes));
        desks.closed_bytes += bytes;
        while desks.closed.len() > 1
            && (desks.closed.len() > CLOSED_DESKS.0 || desks.closed_bytes > CLOSED_DESKS.1)
            && let Some((oldest, bytes)) = desks.closed.pop_front()
        {
            desks.closed_bytes -= bytes;
            desks.dropped_until = desks.dropped_until.max(oldest.run_with_events());
            desks.forget(&oldest);
        }
    }

    /// Sends the answers of a run's last step if its end `is_recorded`. Otherwise the task has been lost here.
    pub(crate) fn run_ended(&self, name: &Name, is_recorded: bool) {
        self.desk(name).inspect(|desk| desk.ended(is_recorded));
    }

    fn desk(&self, name: &Name) -> Option<Arc<Desk>> {
        self.tasks.desks.lock().all.get(name).cloned()
    }

    /// Handles a letter that is not for the task's own code.
    pub(super) fn serve(&self, from: &SessionId, name: &Name, purpose: Purpose, reply: Reply) {
        match (purpose, self.desk(name)) {
            (Purpose::Flush, _) => reply.send(Ok(Body::new(false))),
            (Purpose::Fetch(fetch), Some(desk)) => desk.fetch(from, fetch, reply),
            (Purpose::Fetch(fetch), None)
                if Some(fetch.run) <= self.tasks.desks.lock().dropped_until =>
            {
                reply.send(Err(Undelivered::Forgotten));
            }
            (Purpose::Recall(run, key), Some(desk)) => desk.recall(run, key, reply),
            (Purpose::Recall(..), None) => reply.send(Err(Undelivered::Ended)),
            (Purpose::Confirm(caller, number), Some(desk)) => desk.confirm(caller, number),
            _ => reply.send(Err(Undelivered::Unknown)),
        }
    }
}

impl Desks {
    /// Returns the desk of the task's earlier loop. Nobody can reach that any more, so it is not kept.
    fn open(&mut self, desk: &Arc<Desk>) -> Option<Arc<Desk>> {
        let replaced = self.all.insert(desk.name().clone(), Arc::clone(desk))?;
        let place = self.closed.iter().rposition(|(it, _)| Arc::ptr_eq(it, &replaced));
        self.closed_bytes -= place.and_then(|at| self.closed.remove(at)).map_or(0, |it| it.1);
        Some(replaced)
    }

    fn has(&self, desk: &Arc<Desk>) -> bool {
        self.all.get(desk.name()).is_some_and(|known| Arc::ptr_eq(known, desk))
    }

    fn forget(&mut self, desk: &Arc<Desk>) {
        if self.has(desk) {
            self.all.remove(desk.name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::post::{DeskOwner, Inbox, Offices};
    use crate::rules::claim::Spec;
    use crate::rules::names::Scope;
    use crate::task::tests::{lease, spec};

    #[test]
    fn a_task_that_wakes_again_and_again_keeps_only_its_last_desk() {
        let office = Offices::default().open(&Scope::Tasks, Arc::default());
        let wake = |name, epoch| {
            let Spec { name, run, .. } = spec("script", name);
            let (clock, stopping) = (Arc::new(SystemClock), Default::default());
            let owner = DeskOwner { name, run: run.uuid, lease: lease(epoch), clock, stopping };
            let inbox = Inbox::new(Arc::clone(&office), owner);
            inbox.open_desk();
            inbox.desk().emit("event".into(), None);
            inbox.desk().stepped(1, 1);
            inbox
        };
        wake("other", 1).close();
        let late = wake("sleeper", 1);
        (2..10).for_each(|epoch| wake("sleeper", epoch).close());
        late.close();
        let desks = office.tasks.desks.lock();
        let kept = Vec::from_iter(desks.closed.iter().map(|(desk, _)| desk.name().as_str()));
        assert_eq!(kept, ["other", "sleeper"]);
        assert_eq!(desks.closed_bytes, desks.closed.iter().map(|it| it.1).sum::<usize>());
    }
}
