//! Delivers an actor's starts and messages, while the actor handles further messages.
//!
//! A parcel is sent once a saved state has it. It stays in the state until it is delivered, so the
//! next owner sends it again, and its key or its task's name makes that harmless.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;
use tracing::{Instrument, Span};

use super::stored::{Action, Parcel};
use crate::error::{Result, one_line};
use crate::mutex::Mutex;
use crate::node::{ASK_TIMEOUT, ActorCall, CallKey, MailError, NodeClosed, WeakNode};
use crate::post::Loss;
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::task::{Cx, Shared};

/// The most deliveries of one actor that are under way at once.
const AT_ONCE: usize = 64;
const DELIVERY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The deliveries of one loop of an actor. They end with that loop.
pub(super) struct Courier {
    node: WeakNode,
    task: Weak<Shared>,
    span: Span,
    queues: Mutex<Queues>,
    slots: Semaphore,
    pub(super) has_delivered: Notify,
}

#[derive(Default)]
struct Queues {
    /// The waiting parcels of each receiver to which a delivery is under way.
    lanes: BTreeMap<Name, VecDeque<Parcel>>,
    /// The keys of the delivered parcels that the saved state may still have.
    delivered: BTreeSet<String>,
}

impl Courier {
    pub(super) fn new(cx: &Cx) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            node: cx.node()?.downgrade(),
            task: Arc::downgrade(cx.shared()),
            span: Span::current(),
            queues: Mutex::default(),
            slots: Semaphore::new(AT_ONCE),
            has_delivered: Notify::new(),
        }))
    }

    /// Sends the parcels if the present step is saved.
    pub(super) fn send_after_save(self: &Arc<Self>, cx: &Cx, parcels: &[Parcel]) {
        if !parcels.is_empty() {
            let (courier, parcels) = (Arc::clone(self), parcels.to_vec());
            let send = move || parcels.into_iter().for_each(|parcel| courier.enqueue(parcel));
            cx.shared().inbox.desk().after_save(send);
        }
    }

    /// Removes the delivered parcels from the state.
    pub(super) fn remove_delivered(self: &Arc<Self>, cx: &Cx, outbox: &mut Vec<Parcel>) {
        let queues = self.queues.lock();
        let removed = outbox.extract_if(.., |parcel| queues.delivered.contains(&parcel.key));
        let keys = removed.map(|parcel| (parcel.to, parcel.key)).collect();
        drop(queues);
        self.release_after_save(cx, keys);
    }

    /// Once the present step is saved, nobody repeats the calls with these keys.
    pub(super) fn release_after_save(self: &Arc<Self>, cx: &Cx, keys: Vec<(Name, String)>) {
        if !keys.is_empty() {
            let courier = Arc::clone(self);
            cx.shared().inbox.desk().after_save(move || {
                keys.iter().for_each(|(_, key)| _ = courier.queues.lock().delivered.remove(key));
                courier.node.upgrade().inspect(|node| node.release_keys(&keys));
            });
        }
    }

    fn enqueue(self: &Arc<Self>, parcel: Parcel) {
        let Some(task) = self.task.upgrade() else { return };
        let mut queues = self.queues.lock();
        if let Some(lane) = queues.lanes.get_mut(&parcel.to) {
            return lane.push_back(parcel);
        }
        queues.lanes.insert(parcel.to.clone(), VecDeque::new());
        drop(queues);
        let lane = Arc::clone(self).run_lane(parcel).instrument(self.span.clone());
        task.handle.spawn(task.life.clone().run_until_cancelled_owned(lane));
    }

    async fn run_lane(self: Arc<Self>, mut parcel: Parcel) {
        loop {
            self.deliver(&parcel).await;
            let mut queues = self.queues.lock();
            queues.delivered.insert(parcel.key);
            self.has_delivered.notify_waiters();
            match queues.lanes.get_mut(&parcel.to).and_then(VecDeque::pop_front) {
                Some(next) => parcel = next,
                None => return drop(queues.lanes.remove(&parcel.to)),
            }
        }
    }

    async fn deliver(&self, parcel: &Parcel) {
        let work = match parcel.action {
            Action::Start => format!("its start of {}", parcel.to),
            Action::Send | Action::SendOrReopen => format!("its message to {}", parcel.to),
        };
        let mut backoff = DELIVERY_BACKOFF;
        while let Err(error) = Box::pin(self.attempt(parcel)).await {
            tracing::warn!(target: "handover::task", error = one_line(&error), delay = ?backoff.peek(), "{work} failed, and is repeated");
            self.task.upgrade().inspect(|task| _ = task.account.lock().work_failed(&work, &error));
            sleep(backoff.next_delay()).await;
        }
        self.task.upgrade().inspect(|task| drop(task.account.lock().failing_work.remove(&work)));
    }

    async fn attempt(&self, Parcel { key, action, to, kind, body }: &Parcel) -> Result<()> {
        let _slot = self.slots.acquire().await?;
        let (node, message) = (self.node.upgrade().ok_or(NodeClosed)?, body.clone());
        if *action == Action::Start {
            return Ok(node.start_encoded(to, kind, message).await?);
        }
        let (key, reopens) = (CallKey::Lasting(key), *action == Action::SendOrReopen);
        let call = ActorCall { to, kind, message, key, reopens, timeout: ASK_TIMEOUT };
        match node.deliver_to_actor(call).await {
            Ok(_) | Err(MailError::AnswerForgotten { .. }) => Ok(()),
            Err(MailError::Closed { .. }) if !reopens => {
                Loss::Unknown.count(1);
                tracing::warn!(target: "handover::task", %to, "a message is dropped, because its receiver has closed");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}
