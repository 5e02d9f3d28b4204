//! Gives each `ask` from an actor's handler a key that is the same when the handler is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mutex::Mutex;
use crate::node::Node;
use crate::post::Ticket;
use crate::rules::ids::Name;

tokio::task_local! {
    static HANDLER: Arc<Transaction>;
}

/// One run of a handler.
pub(crate) struct Transaction {
    actor: Name,
    /// Identifies the actor's run, and the message or the alarm.
    id: u128,
    /// The number of calls so far, by receiver and by type of message.
    asked: Mutex<BTreeMap<(Name, &'static str), u32>>,
}

impl Transaction {
    pub(crate) fn new(actor: Name, id: u128) -> Arc<Self> {
        Arc::new(Self { actor, id, asked: Mutex::default() })
    }

    pub(crate) const fn id(&self) -> u128 {
        self.id
    }

    pub(crate) fn run<F: Future>(self: &Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        HANDLER.scope(Arc::clone(self), handler)
    }

    /// The key for a call, if a handler makes it.
    pub(crate) fn next_key(to: &Name, message: &'static str) -> Option<String> {
        let next = |own: &Arc<Self>| {
            let mut asked = own.asked.lock();
            let count = asked.entry((to.clone(), message)).or_default();
            *count += 1;
            own.key(message, *count)
        };
        HANDLER.try_with(next).ok()
    }

    /// Whether the caller is a handler of this actor.
    pub(crate) fn is_of(actor: &Name) -> bool {
        HANDLER.try_with(|own| own.actor == *actor).unwrap_or(false)
    }

    /// The receivers and the keys of all calls so far.
    pub(crate) fn keys(&self) -> Vec<(Name, String)> {
        let mut keys = Vec::new();
        for ((to, message), count) in &*self.asked.lock() {
            keys.extend((1..=*count).map(|number| (to.clone(), self.key(message, number))));
        }
        keys
    }

    fn key(&self, message: &str, number: u32) -> String {
        format!("{:x}/{number}/{message}", self.id)
    }
}

impl Node {
    /// Lets tasks forget the keys of [lasting](Ticket::lasting) calls that nobody repeats any more.
    pub(crate) fn release_keys(&self, keys: &[(Name, String)]) {
        let office = &self.local().board.tasks;
        for (name, key) in keys {
            let owner = self.registry().get(name).map(|entry| entry.session);
            if let Some(owner) = owner.filter(|it| office.serves(it) == Some(true)) {
                office.confirm(&owner, name, &Ticket::lasting(key));
            }
        }
    }
}
