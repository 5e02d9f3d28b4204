//! What the office of tasks does beyond that of names: it keeps their desks, and holds the casts that
//! have yet to follow their tasks (Rule 41).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dashmap::Entry;
use tokio::sync::Notify;
use tokio::time::Instant;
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
/// A sender remembers at least this long where its last cast to a task went.
const LAST_CAST_TTL: Duration = Duration::from_secs(60);
/// It follows its casts through at most so many nodes, and then forgets the oldest.
const MAX_CAST_HOLDERS: usize = 8;

const CLOSED: &str = "the node that held it has closed";

#[derive(Default)]
pub(super) struct Tasks {
    desks: Mutex<Desks>,
    strays: Mutex<Strays>,
    strays_changed: Notify,
    /// The keyed calls of this node that may still be repeated.
    asking: Mutex<BTreeSet<(Name, u64)>>,
    last_casts: Mutex<LastCasts>,
}

#[derive(Default)]
struct LastCasts {
    /// For each task, the nodes that may hold this node's unread casts, oldest first, and the time of the last cast.
    casts: BTreeMap<Name, (Vec<SessionId>, Instant)>,
    /// Their number after the last sweep.
    swept: usize,
}

fn add_holder(holders: &mut Vec<SessionId>, newest: &SessionId) {
    holders.retain(|holder| holder != newest);
    if holders.len() >= MAX_CAST_HOLDERS {
        holders.remove(0);
    }
    holders.push(newest.clone());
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

/// The mailboxes with messages that their tasks cannot read here.
#[derive(Default)]
struct Strays {
    /// The mailboxes with deferred messages that nobody reviews yet.
    deferring: Vec<Mailbox>,
    /// The unattended ones that nobody forwards yet.
    new: Vec<Mailbox>,
    /// The names of all unattended ones.
    names: BTreeSet<Name>,
    /// Nobody forwards casts any more.
    is_closed: bool,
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
    /// Gives a task's loop its mailbox, with the casts that have waited for the task here.
    pub(in crate::post) fn attend(&self, name: &Name) -> Mailbox {
        let new = || Mailbox::new(name.clone(), Arc::clone(&self.line.context.losses), true);
        match self.boxes.entry(name.clone()) {
            Entry::Occupied(held) if held.get().attend() => held.get().clone(),
            entry => entry.insert(new()).clone(),
        }
    }

    /// A task's loop takes no more messages.
    pub(in crate::post) fn leave(&self, mailbox: &Mailbox) {
        mailbox.leave();
        match mailbox.close_if_spent() {
            true => self.remove(mailbox),
            false => self.add_stray(mailbox.clone()),
        }
    }

    /// The mailbox for a cast to a task that may not be here.
    pub(super) fn mailbox_for_cast(&self, name: &Name) -> Mailbox {
        let new = match self.boxes.entry(name.clone()) {
            Entry::Occupied(held) if !held.get().is_closed() => return held.get().clone(),
            entry => {
                let losses = Arc::clone(&self.line.context.losses);
                entry.insert(Mailbox::new(name.clone(), losses, false)).clone()
            }
        };
        self.add_stray(new.clone());
        new
    }

    fn add_stray(&self, mailbox: Mailbox) {
        let mut strays = self.tasks.strays.lock();
        if strays.is_closed {
            drop(strays);
            mailbox.drop_casts(CLOSED);
        } else if strays.names.insert(mailbox.name().clone()) {
            strays.new.push(mailbox);
            self.tasks.strays_changed.notify_waiters();
        }
    }

    /// Waits for unattended mailboxes that nobody forwards yet. Cancel-safe.
    pub(crate) async fn new_strays(&self) -> Vec<Mailbox> {
        self.until(|strays| (!strays.new.is_empty()).then(|| std::mem::take(&mut strays.new))).await
    }

    pub(in crate::post) fn begin_review(&self, mailbox: &Mailbox) {
        self.tasks.strays.lock().deferring.push(mailbox.clone());
        self.tasks.strays_changed.notify_waiters();
    }

    /// Waits for a mailbox with deferred messages that nobody reviews yet. Cancel-safe.
    pub(crate) async fn next_review(&self) -> Mailbox {
        self.until(|strays| strays.deferring.pop()).await
    }

    /// Waits until every cast has followed its task, or was dropped. Cancel-safe.
    pub(crate) async fn without_strays(&self) {
        self.until(|strays| (strays.names.is_empty() || strays.is_closed).then_some(())).await;
    }

    async fn until<T>(&self, check: impl Fn(&mut Strays) -> Option<T>) -> T {
        loop {
            let changed = self.tasks.strays_changed.notified();
            if let Some(found) = check(&mut self.tasks.strays.lock()) {
                return found;
            }
            changed.await;
        }
    }

    /// Ends the forwarding for a name, or returns the mailbox that still has casts to forward.
    pub(crate) fn finish_stray(&self, name: &Name) -> Option<Mailbox> {
        let mut strays = self.tasks.strays.lock();
        if let Some(mailbox) = self.mailbox(name) {
            if mailbox.close_if_spent() {
                self.remove(&mailbox);
            } else if mailbox.is_unattended() {
                return Some(mailbox);
            }
        }
        strays.names.remove(name);
        self.tasks.strays_changed.notify_waiters();
        None
    }

    /// Drops and reports the casts that have yet to follow their tasks.
    pub(crate) fn drop_strays(&self, cause: &str) {
        let names = self.tasks.strays.lock().names.clone();
        names.iter().filter_map(|name| self.mailbox(name)).for_each(|it| it.drop_casts(cause));
    }

    /// The node has closed.
    pub(crate) fn stop_forwarding(&self) {
        self.tasks.strays.lock().is_closed = true;
        self.drop_strays(CLOSED);
        self.line.context.losses.flush();
        self.tasks.strays_changed.notify_waiters();
    }

    /// Notes where a cast to a task has gone.
    pub(crate) fn note_cast(&self, name: &Name, to: &SessionId) {
        let LastCasts { casts, swept } = &mut *self.tasks.last_casts.lock();
        let (holders, at) =
            casts.entry(name.clone()).or_insert_with(|| (Vec::new(), Instant::now()));
        *at = Instant::now();
        if !holders.contains(to) {
            add_holder(holders, to);
        }
        if casts.len() > 2 * (*swept).max(512) {
            casts.retain(|_, (_, at)| at.elapsed() < LAST_CAST_TTL);
            *swept = casts.len();
        }
    }

    /// Notes where a task runs now, because this node's unread casts follow it there.
    pub(crate) fn note_owner(&self, name: &Name, owner: &SessionId) {
        let LastCasts { casts, .. } = &mut *self.tasks.last_casts.lock();
        if let Some((holders, _)) = casts.get_mut(name).filter(|it| it.1.elapsed() < LAST_CAST_TTL)
        {
            add_holder(holders, owner);
        }
    }

    /// The nodes that may still hold casts of this node to a task, which now runs `on` another one. Oldest first.
    pub(crate) fn earlier_holders(&self, name: &Name, on: &SessionId) -> Vec<SessionId> {
        let LastCasts { casts, .. } = &*self.tasks.last_casts.lock();
        let holders = casts.get(name).into_iter().flat_map(|(holders, _)| holders);
        holders.filter(|holder| *holder != on).cloned().collect()
    }

    /// Forgets nodes that have passed the casts on.
    pub(crate) fn forget_holders(&self, name: &Name, earlier: &[SessionId]) {
        let LastCasts { casts, .. } = &mut *self.tasks.last_casts.lock();
        if let Some((holders, _)) = casts.get_mut(name) {
            holders.retain(|holder| !earlier.contains(holder));
        }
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
            (Purpose::Flush, _) => {
                let holds_casts = self.mailbox(name).is_some_and(|it| it.is_unattended());
                reply.send(Ok(Body::new(holds_casts)));
            }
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
