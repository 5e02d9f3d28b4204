//! Delivers an actor's starts and messages, while the actor handles further messages.
//!
//! A parcel is sent once a saved state has it. It stays in the state until it is delivered, so the
//! next owner sends it again, and its key or its task's name makes that harmless.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::dead_letters::count_dead_letter;
use super::stored::{Action, OutboxEntry};
use crate::error::{Error, Result, one_line};
use crate::messaging::Undelivered;
use crate::mutex::Mutex;
use crate::node::{ASK_TIMEOUT, ActorCall, CallKey, LastingKey, MailError, NodeClosed, WeakNode};
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::task::{Cx, Shared};

/// The most deliveries of one actor that are under way at once.
const AT_ONCE: usize = 64;
const DELIVERY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The deliveries of one loop of an actor. They end with that loop.
pub(super) struct OutboxSender {
    node: WeakNode,
    task: Weak<Shared>,
    span: Span,
    queues: Mutex<Queues>,
    slots: Semaphore,
    pub(super) has_settled: Notify,
}

#[derive(Default)]
struct Queues {
    /// One for each receiver to which a delivery is under way.
    lanes: BTreeMap<Name, Lane>,
    /// The keys of the parcels that the saved state may still have to deliver, and what has become of them.
    settled: BTreeMap<String, DeliveryOutcome>,
}

#[derive(Default)]
struct Lane {
    waiting: VecDeque<OutboxEntry>,
    /// Set once an attempt of the present delivery has failed.
    failing: Option<Failing>,
}

#[derive(Clone)]
struct Failing {
    key: String,
    error: String,
    give_up: CancellationToken,
}

enum DeliveryOutcome {
    Delivered,
    /// With the error.
    Refused(String),
}

impl OutboxSender {
    pub(super) fn new(cx: &Cx) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            node: cx.node()?.downgrade(),
            task: Arc::downgrade(cx.shared()),
            span: Span::current(),
            queues: Mutex::default(),
            slots: Semaphore::new(AT_ONCE),
            has_settled: Notify::new(),
        }))
    }

    /// Sends the parcels if the present step is saved. `are_suspect` says that a node was lost while the
    /// first one for each receiver may have been under way.
    pub(super) fn send_after_save(
        self: &Arc<Self>,
        cx: &Cx,
        parcels: Vec<OutboxEntry>,
        are_suspect: bool,
    ) {
        if !parcels.is_empty() {
            let sender = Arc::clone(self);
            let send =
                move || parcels.into_iter().for_each(|parcel| sender.enqueue(parcel, are_suspect));
            cx.shared().inbox.serving_state().after_save(send);
        }
    }

    /// Removes the delivered parcels from the state, and makes dead letters of the refused ones.
    pub(super) fn settle(self: &Arc<Self>, cx: &Cx, outbox: &mut Vec<OutboxEntry>) {
        let (mut delivered, mut refused) = (Vec::new(), Vec::new());
        let queues = self.queues.lock();
        outbox.retain_mut(|parcel| match queues.settled.get(&parcel.key) {
            Some(DeliveryOutcome::Delivered) => {
                delivered.push((parcel.to.clone(), parcel.key.clone()));
                false
            }
            Some(DeliveryOutcome::Refused(error)) if !parcel.is_dead() => {
                parcel.bury(error);
                refused.push(parcel.key.clone());
                true
            }
            _ => true,
        });
        drop(queues);
        self.release_after_save(cx, delivered);
        if !refused.is_empty() {
            let sender = Arc::clone(self);
            let forget = move || {
                refused.iter().for_each(|key| drop(sender.queues.lock().settled.remove(key)));
            };
            cx.shared().inbox.serving_state().after_save(forget);
        }
    }

    /// Makes a dead letter of each parcel whose last attempt has failed. Returns their number.
    pub(super) fn set_aside(&self, cx: &Cx, outbox: &mut [OutboxEntry]) -> usize {
        let queues = self.queues.lock();
        let failing = queues.lanes.values().filter_map(|lane| lane.failing.clone());
        let mut failing: BTreeMap<_, _> = failing.map(|it| (it.key.clone(), it)).collect();
        drop(queues);
        let mut lanes = Vec::new();
        for parcel in outbox.iter_mut().filter(|it| !it.is_dead()) {
            if let Some(Failing { error, give_up, .. }) = failing.remove(&parcel.key) {
                parcel.bury(&error);
                count_dead_letter(cx.shared().spec.kind.as_str());
                lanes.push(give_up);
            }
        }
        let count = lanes.len();
        cx.shared()
            .inbox
            .serving_state()
            .after_save(move || lanes.iter().for_each(CancellationToken::cancel));
        count
    }

    /// Once the present step is saved, nobody repeats the calls with these keys.
    pub(super) fn release_after_save(self: &Arc<Self>, cx: &Cx, keys: Vec<(Name, String)>) {
        if !keys.is_empty() {
            let sender = Arc::clone(self);
            cx.shared().inbox.serving_state().after_save(move || {
                keys.iter().for_each(|(_, key)| _ = sender.queues.lock().settled.remove(key));
                sender.node.upgrade().inspect(|node| node.release_keys(&keys));
            });
        }
    }

    fn enqueue(self: &Arc<Self>, parcel: OutboxEntry, is_suspect: bool) {
        let Some(task) = self.task.upgrade() else { return };
        let mut queues = self.queues.lock();
        if let Some(lane) = queues.lanes.get_mut(&parcel.to) {
            return lane.waiting.push_back(parcel);
        }
        queues.lanes.insert(parcel.to.clone(), Lane::default());
        drop(queues);
        let lane = Arc::clone(self).run_lane(parcel, is_suspect).instrument(self.span.clone());
        task.handle.spawn(task.life.clone().run_until_cancelled_owned(lane));
    }

    async fn run_lane(self: Arc<Self>, mut parcel: OutboxEntry, mut is_suspect: bool) {
        loop {
            let (work, give_up) = (work_of(&parcel), CancellationToken::new());
            let delivery = self.deliver(&parcel, std::mem::take(&mut is_suspect), &give_up);
            let fate = give_up.run_until_cancelled(delivery).await;
            self.task
                .upgrade()
                .inspect(|task| drop(task.account.lock().failing_work.remove(&work)));
            let mut queues = self.queues.lock();
            queues.settled.extend(fate.map(|fate| (parcel.key, fate)));
            self.has_settled.notify_waiters();
            let next = queues.lanes.get_mut(&parcel.to).and_then(|lane| {
                lane.failing = None;
                lane.waiting.pop_front()
            });
            match next {
                Some(next) => parcel = next,
                None => return drop(queues.lanes.remove(&parcel.to)),
            }
        }
    }

    async fn deliver(
        &self,
        parcel: &OutboxEntry,
        mut is_suspect: bool,
        give_up: &CancellationToken,
    ) -> DeliveryOutcome {
        let (work, mut backoff) = (work_of(parcel), DELIVERY_BACKOFF);
        while let Err(error) = Box::pin(self.attempt(parcel, is_suspect)).await {
            let (text, task) = (one_line(&error), self.task.upgrade());
            if error.is_fatal() {
                tracing::warn!(target: "handover::task", error = text, "{work} was refused, and is kept as a dead letter");
                task.inspect(|task| count_dead_letter(task.spec.kind.as_str()));
                return DeliveryOutcome::Refused(text);
            }
            tracing::warn!(target: "handover::task", error = text, delay = ?backoff.peek(), "{work} failed, and is repeated");
            task.inspect(|task| _ = task.account.lock().work_failed(&work, &error));
            is_suspect |= matches!(error.downcast_ref(), Some(MailError::Unreachable { .. }));
            if let Some(lane) = self.queues.lock().lanes.get_mut(&parcel.to) {
                lane.failing = Some(Failing {
                    key: parcel.key.clone(),
                    error: text,
                    give_up: give_up.clone(),
                });
            }
            sleep(backoff.next_delay()).await;
        }
        DeliveryOutcome::Delivered
    }

    /// A fatal error says that the receiver has not handled the message, and never will.
    async fn attempt(
        &self,
        OutboxEntry { key, action, to, kind, body }: &OutboxEntry,
        is_suspect: bool,
    ) -> Result<()> {
        let _slot = self.slots.acquire().await?;
        let (node, message) = (self.node.upgrade().ok_or(NodeClosed)?, body.clone());
        if *action == Action::Start {
            return Ok(node.start_encoded(to, kind, message).await?);
        }
        let key = CallKey::Lasting(LastingKey::new(key).suspect_if(is_suspect));
        let reopens = *action == Action::SendOrReopen;
        let call = ActorCall { to, kind, message, key, reopens, timeout: ASK_TIMEOUT };
        match node.deliver_to_actor(call).await {
            Ok(_) | Err(MailError::AnswerForgotten { .. }) => Ok(()),
            Err(MailError::Closed { .. }) if !reopens => {
                Err(Error::fatal("the receiver has closed"))
            }
            Err(MailError::Failed { why, .. }) if Undelivered::is_fatal(&why) => {
                Err(Error::fatal(why))
            }
            // During a deploy, the receiver may yet get a build that reads the message.
            Err(MailError::Refused { why, .. }) if !node.has_builds_of(kind).await? => {
                Err(Error::fatal(why))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The parcel's entry in `Account::failing_work`.
fn work_of(parcel: &OutboxEntry) -> String {
    match parcel.action {
        Action::Start => format!("its start of {}", parcel.to),
        Action::Send | Action::SendOrReopen => format!("its message to {}", parcel.to),
    }
}
