//! Gives each `ask` from an actor's handler, or from a flow's step, a key that is the same in a repetition.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use crate::messaging::CallId;
use crate::mutex::Mutex;
use crate::node::Node;
use crate::node::messaging::calls::LastingKey;
use crate::rules::ids::Name;

tokio::task_local! {
    static CURRENT: Arc<Transaction>;
}

/// One run of a handler, or one attempt of a flow's step.
pub(crate) struct Transaction {
    /// None for a step.
    actor: Option<Name>,
    state: Mutex<State>,
}

struct State {
    /// Identifies the run, and the message, the alarm or the step.
    id: u128,
    /// The number of calls so far, by receiver, by type of message, and for a step by the message's hash.
    asked: BTreeMap<(Name, &'static str, Option<u128>), u32>,
}

impl Transaction {
    pub(crate) fn of_handler(actor: Name, id: u128) -> Arc<Self> {
        Arc::new(Self {
            actor: Some(actor),
            state: Mutex::new(State { id, asked: BTreeMap::new() }),
        })
    }

    pub(crate) fn of_step(id: u128) -> Arc<Self> {
        Arc::new(Self { actor: None, state: Mutex::new(State { id, asked: BTreeMap::new() }) })
    }

    pub(crate) fn id(&self) -> u128 {
        self.state.lock().id
    }

    pub(crate) fn run<F: Future>(
        self: &Arc<Self>,
        code: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Arc::clone(self), code)
    }

    /// The key for a call, if a handler makes it. Only a message to an `actor` gets one in a step too.
    pub(crate) fn next_key(to: &Name, actor: Option<(&'static str, &[u8])>) -> Option<LastingKey> {
        let next = |own: &Arc<Self>| {
            let is_step = own.actor.is_none();
            // A repeated step may read other data. A different message must not get an earlier answer.
            let hash = if is_step { Some(xxh3_128(actor?.1)) } else { None };
            let (handler, mut state) = (actor.map_or("", |it| it.0), own.state.lock());
            let count = state.asked.entry((to.clone(), handler, hash)).or_default();
            *count += 1;
            let number = *count;
            let text = state.key(handler, hash, number);
            Some(if is_step { LastingKey::of_step(&text) } else { LastingKey::new(&text) })
        };
        CURRENT.try_with(next).ok().flatten()
    }

    /// Whether the caller is a handler of this actor.
    pub(crate) fn is_of(actor: &Name) -> bool {
        CURRENT.try_with(|own| own.actor.as_ref() == Some(actor)).unwrap_or(false)
    }

    pub(crate) fn has_asked(&self) -> bool {
        !self.state.lock().asked.is_empty()
    }

    /// The receivers and the keys of all calls so far.
    pub(crate) fn keys(&self) -> Vec<(Name, String)> {
        let (state, mut keys) = (self.state.lock(), Vec::new());
        for ((to, handler, hash), count) in &state.asked {
            keys.extend((1..=*count).map(|number| (to.clone(), state.key(handler, *hash, number))));
        }
        keys
    }

    /// Gives the following calls the keys of another transaction.
    pub(crate) fn restart(&self, id: u128) {
        *self.state.lock() = State { id, asked: BTreeMap::new() };
    }
}

impl State {
    fn key(&self, handler: &str, hash: Option<u128>, number: u32) -> String {
        match hash {
            None => format!("{:x}/{number}/{handler}", self.id),
            Some(hash) => format!("{:x}/{number}/{hash:x}", self.id),
        }
    }
}

impl Node {
    /// Lets tasks forget the keys of [lasting](CallId::lasting) calls that nobody repeats any more.
    pub(crate) fn release_keys(&self, keys: &[(Name, String)]) {
        let router = &self.local().shared_state.tasks;
        for (name, key) in keys {
            let owner = self.registry().get(name).map(|entry| entry.session);
            if let Some(owner) = owner.filter(|it| router.has_record(it)) {
                router.confirm(&owner, name, &CallId::lasting(key));
            }
        }
    }
}
