//! The concurrent map from each name to its winning record. Only the registrar writes it, and callers read it directly.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::{DashMap, Entry};
use foldhash::quality::RandomState;

use super::record::{Holder, Record};
use crate::ids::{Name, SessionId};

/// The number of shards is fixed, so that a replayed run behaves the same, and high, so that readers rarely contend.
const SHARDS: usize = 64;

/// Separates the group's name from the member's id, in the name under which a group member is registered.
pub const MEMBER_SEPARATOR: &str = "/~";

/// A record that is hashed and compared by its name. It is only one pointer wide, which keeps cache misses low.
#[derive(Debug)]
struct ByName(Arc<Record>);

impl PartialEq for ByName {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for ByName {}

impl Hash for ByName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.as_str().hash(state);
    }
}

impl Borrow<str> for ByName {
    fn borrow(&self) -> &str {
        self.0.name.as_str()
    }
}

type RecordSet = DashMap<ByName, (), RandomState>;

/// Inserts a record, and returns the record of the same name that it replaces.
fn insert(list: &RecordSet, record: Arc<Record>) -> Option<Arc<Record>> {
    match list.entry(ByName(record)) {
        Entry::Occupied(held) => Some(held.replace_entry(()).0.0),
        Entry::Vacant(free) => {
            drop(free.insert(()));
            None
        }
    }
}

fn find(list: &RecordSet, name: &str) -> Option<Arc<Record>> {
    list.get(name).map(|found| Arc::clone(&found.key().0))
}

/// The winning record of each name in one scope, also indexed by group.
#[derive(Debug)]
pub struct NameIndex {
    names: RecordSet,
    /// The number of entries in `names` whose holders are not gone.
    held_count: AtomicUsize,
    /// The entries of `names` that are group members, by group.
    groups: DashMap<Box<str>, BTreeMap<Name, Arc<Record>>, RandomState>,
    /// This node's own records of the names that are in a conflict. `names` may have another session's record for them.
    contested: RecordSet,
}

impl Default for NameIndex {
    fn default() -> Self {
        Self {
            names: new_map(),
            held_count: AtomicUsize::new(0),
            groups: new_map(),
            contested: new_map(),
        }
    }
}

fn new_map<K: Eq + Hash, V>() -> DashMap<K, V, RandomState> {
    DashMap::with_capacity_and_hasher_and_shard_amount(0, RandomState::default(), SHARDS)
}

fn group_of(name: &Name) -> Option<&str> {
    let text = name.as_str();
    // Searching for one character is much faster than for the whole separator, and most names lack it.
    let may_be_member = text.contains('~');
    may_be_member.then(|| text.rsplit_once(MEMBER_SEPARATOR).map(|(group, _)| group)).flatten()
}

impl NameIndex {
    /// Returns the winning record of a name, unless its holder is gone. Allocates nothing.
    pub fn get(&self, name: &str) -> Option<Arc<Record>> {
        let found = self.names.get(name)?;
        let record = &found.key().0;
        (!record.holder.is_gone()).then(|| Arc::clone(record))
    }

    /// Returns this node's own record of a name, even if another session's record wins.
    pub fn get_own(&self, name: &str, me: &SessionId) -> Option<Arc<Record>> {
        let winning = || self.get(name).filter(|record| record.holder.session == *me);
        let contested = || find(&self.contested, name);
        // Read `names` a second time, because the record may have moved there from `contested` meanwhile.
        let found = winning().or_else(contested).or_else(winning);
        found.filter(|record| !record.holder.is_gone())
    }

    pub fn held_count(&self) -> usize {
        self.held_count.load(Ordering::Relaxed)
    }

    /// The number of entries, including those of holders that are gone.
    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.names.len()
    }

    /// The number of groups plus the number of contested names.
    #[cfg(test)]
    pub(super) fn secondary_size(&self) -> usize {
        self.groups.len() + self.contested.len()
    }

    /// Returns the held records that pass `choose`, in no order. `choose` must neither block nor use this map.
    pub fn collect(&self, mut choose: impl FnMut(&Arc<Record>) -> bool) -> Vec<Arc<Record>> {
        let mut chosen = |record: &Arc<Record>| !record.holder.is_gone() && choose(record);
        let found = self.names.iter().filter(|found| chosen(&found.key().0));
        found.map(|found| Arc::clone(&found.key().0)).collect()
    }

    /// Returns the members of a group, in no order.
    pub fn members(&self, group: &str) -> Vec<Arc<Record>> {
        let members = self.groups.get(group);
        let all = members.iter().flat_map(|members| members.values());
        all.filter(|member| !member.holder.is_gone()).map(Arc::clone).collect()
    }

    /// Returns the groups that have a member, in no order.
    pub fn groups(&self) -> Vec<String> {
        let has_member = |members: &BTreeMap<Name, Arc<Record>>| {
            members.values().any(|member| !member.holder.is_gone())
        };
        let groups = self.groups.iter().filter(|group| has_member(group.value()));
        groups.map(|group| group.key().to_string()).collect()
    }

    pub fn clear(&self) {
        self.names.retain(|listed, _| {
            self.uncount(&listed.0);
            false
        });
        self.groups.clear();
        self.contested.clear();
    }

    pub(super) fn get_even_if_gone(&self, name: &Name) -> Option<Arc<Record>> {
        find(&self.names, name.as_str())
    }

    pub(super) fn put(&self, record: Arc<Record>) {
        if let Some(group) = group_of(&record.name) {
            let mut members = self.groups.entry(group.into()).or_default();
            members.insert(record.name.clone(), Arc::clone(&record));
        }
        record.holder.indexed_count.fetch_add(1, Ordering::Relaxed);
        if !record.holder.is_gone() {
            self.held_count.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(before) = insert(&self.names, record) {
            self.uncount(&before);
        }
    }

    pub(super) fn remove(&self, name: &Name) {
        if let Some((before, ())) = self.names.remove(name.as_str()) {
            self.uncount(&before.0);
        }
        if let Some(group) = group_of(name) {
            self.groups.remove_if_mut(group, |_, members| {
                members.remove(name);
                members.is_empty()
            });
        }
    }

    pub(super) fn set_contested(&self, name: &Name, own: Option<Arc<Record>>) {
        match own {
            Some(own) => drop(insert(&self.contested, own)),
            None => drop(self.contested.remove(name.as_str())),
        }
    }

    /// Stops counting the records of a holder that is gone. They stay in the map until the registrar sweeps them.
    pub(super) fn on_holder_gone(&self, holder: &Holder) {
        self.held_count.fetch_sub(holder.indexed_count.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    fn uncount(&self, record: &Record) {
        record.holder.indexed_count.fetch_sub(1, Ordering::Relaxed);
        if !record.holder.is_gone() {
            self.held_count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
