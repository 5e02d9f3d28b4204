//! An [`Entry`] as the registry keeps it. Every node has one for every task.

use std::collections::HashSet;
use std::sync::Arc;

use super::{Entry, TaskState};
use crate::rules::ids::{Name, NodeId, RunId, SessionId};
use crate::rules::lease::Epoch;

/// The most holders that are remembered for sharing.
const MAX_HOLDERS: usize = 4096;

#[derive(Debug)]
pub(super) struct Compact {
    holder: Arc<Holder>,
    epoch: Epoch,
    run: RunId,
    state: TaskState,
    note: Box<str>,
    expired: bool,
    waits: bool,
    in_store: bool,
    is_declared: bool,
}

/// The fields that many tasks have in common.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Holder {
    session: SessionId,
    revision: Option<String>,
    replicas: Vec<NodeId>,
    ran_on: Option<SessionId>,
}

/// The holders of recent entries.
#[derive(Debug, Default)]
pub(super) struct Holders(HashSet<Arc<Holder>>);

impl Holders {
    /// Packs the entry of a run that is in gossip.
    pub(super) fn pack(&mut self, entry: Entry) -> Box<Compact> {
        debug_assert!(entry.retired.is_none() && entry.node == entry.session.node);
        let Entry { session, revision, replicas, ran_on, note, .. } = entry;
        let Entry { epoch, run, state, expired, waits, in_store, is_declared, .. } = entry;
        let holder = self.share(Holder { session, revision, replicas, ran_on });
        Box::new(Compact {
            holder,
            epoch,
            run,
            state,
            note: note.into(),
            expired,
            waits,
            in_store,
            is_declared,
        })
    }

    fn share(&mut self, holder: Holder) -> Arc<Holder> {
        if let Some(known) = self.0.get(&holder) {
            return Arc::clone(known);
        }
        if self.0.len() >= MAX_HOLDERS {
            self.0.clear();
        }
        let holder = Arc::new(holder);
        self.0.insert(Arc::clone(&holder));
        holder
    }
}

impl Compact {
    pub(super) fn unpack(&self, name: &Name) -> Entry {
        let &Self {
            ref holder,
            epoch,
            run,
            state,
            ref note,
            expired,
            waits,
            in_store,
            is_declared,
        } = self;
        Entry {
            name: name.clone(),
            node: holder.session.node.clone(),
            session: holder.session.clone(),
            epoch,
            run,
            state,
            revision: holder.revision.clone(),
            note: note.as_ref().into(),
            replicas: holder.replicas.clone(),
            expired,
            ran_on: holder.ran_on.clone(),
            retired: None,
            waits,
            in_store,
            is_declared,
        }
    }
}
