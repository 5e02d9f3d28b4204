//! Who holds which name, for readers that never wait: written by the registrar alone.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::{DashMap, Entry};
use foldhash::quality::RandomState;

use super::record::{Holder, Record};
use crate::ids::{Name, SessionId};

/// Fixed, so that a replayed run is the same; many, so that readers on many cores seldom meet.
const SHARDS: usize = 64;

/// What stands between the name of a group and what tells its members apart.
pub const MEMBER: &str = "/~";

/// A record that is found by the text of its name. Eight bytes: the fewer there are, the fewer of them a search waits for.
#[derive(Debug)]
struct Listed(Arc<Record>);

impl PartialEq for Listed {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Listed {}

impl Hash for Listed {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.as_str().hash(state);
    }
}

impl Borrow<str> for Listed {
    fn borrow(&self) -> &str {
        self.0.name.as_str()
    }
}

type List = DashMap<Listed, (), RandomState>;

/// In place of what is listed under the same name, which is returned.
fn list(list: &List, record: Arc<Record>) -> Option<Arc<Record>> {
    match list.entry(Listed(record)) {
        Entry::Occupied(held) => Some(held.replace_entry(()).0.0),
        Entry::Vacant(free) => {
            drop(free.insert(()));
            None
        }
    }
}

fn find(list: &List, name: &str) -> Option<Arc<Record>> {
    list.get(name).map(|found| Arc::clone(&found.key().0))
}

/// See the module.
#[derive(Debug)]
pub struct Book {
    names: List,
    /// How many of them are of holders that are there.
    held: AtomicUsize,
    /// Those of them that are members, by their group.
    groups: DashMap<Box<str>, BTreeMap<Name, Arc<Record>>, RandomState>,
    /// What this node holds although another one stands for it, until that is settled.
    contested: List,
}

impl Default for Book {
    fn default() -> Self {
        Self { names: map(), held: AtomicUsize::new(0), groups: map(), contested: map() }
    }
}

fn map<K: Eq + Hash, V>() -> DashMap<K, V, RandomState> {
    DashMap::with_capacity_and_hasher_and_shard_amount(0, RandomState::default(), SHARDS)
}

fn group(name: &Name) -> Option<&str> {
    let text = name.as_str();
    // To look for one character takes a fraction of the time, and most names have none.
    let may_be = text.contains('~');
    may_be.then(|| text.rsplit_once(MEMBER).map(|(group, _)| group)).flatten()
}

impl Book {
    /// Who holds a name; nobody whose holder is gone. Allocates nothing.
    pub fn get(&self, name: &str) -> Option<Arc<Record>> {
        let found = self.names.get(name)?;
        let record = &found.key().0;
        (!record.holder.is_gone()).then(|| Arc::clone(record))
    }

    /// What this node holds of a name, whoever stands for it.
    pub fn own(&self, name: &str, me: &SessionId) -> Option<Arc<Record>> {
        let stands = || self.get(name).filter(|record| record.holder.session == *me);
        let contested = || find(&self.contested, name);
        // It may have moved from there to here meanwhile.
        let found = stands().or_else(contested).or_else(stands);
        found.filter(|record| !record.holder.is_gone())
    }

    /// How many names are held.
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// How many are listed, also of holders that are gone.
    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.names.len()
    }

    /// How many groups there are, and names that others stand for here.
    #[cfg(test)]
    pub(super) fn beside(&self) -> usize {
        self.groups.len() + self.contested.len()
    }

    /// What `choose` wants of all that is held, in no order. It must not wait, nor look anything up here.
    pub fn collect(&self, mut choose: impl FnMut(&Arc<Record>) -> bool) -> Vec<Arc<Record>> {
        let mut chosen = |record: &Arc<Record>| !record.holder.is_gone() && choose(record);
        let found = self.names.iter().filter(|found| chosen(&found.key().0));
        found.map(|found| Arc::clone(&found.key().0)).collect()
    }

    /// Who is in a group, in no order.
    pub fn members(&self, group: &str) -> Vec<Arc<Record>> {
        let members = self.groups.get(group);
        let there = members.iter().flat_map(|members| members.values());
        there.filter(|member| !member.holder.is_gone()).map(Arc::clone).collect()
    }

    /// The groups that somebody is in, in no order.
    pub fn groups(&self) -> Vec<String> {
        let there = |members: &BTreeMap<Name, Arc<Record>>| {
            members.values().any(|member| !member.holder.is_gone())
        };
        let groups = self.groups.iter().filter(|group| there(group.value()));
        groups.map(|group| group.key().to_string()).collect()
    }

    /// Forgets everything.
    pub fn clear(&self) {
        self.names.retain(|listed, _| {
            self.unlisted(&listed.0);
            false
        });
        self.groups.clear();
        self.contested.clear();
    }

    /// What is listed, its holder gone or not.
    pub(super) fn listed(&self, name: &Name) -> Option<Arc<Record>> {
        find(&self.names, name.as_str())
    }

    pub(super) fn put(&self, record: Arc<Record>) {
        if let Some(group) = group(&record.name) {
            let mut members = self.groups.entry(group.into()).or_default();
            members.insert(record.name.clone(), Arc::clone(&record));
        }
        record.holder.listed.fetch_add(1, Ordering::Relaxed);
        if !record.holder.is_gone() {
            self.held.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(before) = list(&self.names, record) {
            self.unlisted(&before);
        }
    }

    pub(super) fn remove(&self, name: &Name) {
        if let Some((before, ())) = self.names.remove(name.as_str()) {
            self.unlisted(&before.0);
        }
        if let Some(group) = group(name) {
            self.groups.remove_if_mut(group, |_, members| {
                members.remove(name);
                members.is_empty()
            });
        }
    }

    pub(super) fn contest(&self, name: &Name, own: Option<Arc<Record>>) {
        match own {
            Some(own) => drop(list(&self.contested, own)),
            None => drop(self.contested.remove(name.as_str())),
        }
    }

    /// A holder has gone: nothing of what is still listed of it counts from now on.
    pub(super) fn left(&self, holder: &Holder) {
        self.held.fetch_sub(holder.listed.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    fn unlisted(&self, record: &Record) {
        record.holder.listed.fetch_sub(1, Ordering::Relaxed);
        if !record.holder.is_gone() {
            self.held.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
