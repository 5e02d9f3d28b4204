//! Finds one page of names in a single pass over the indexes, and keeps only the entries of that page.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::quality::RandomState;

use super::why::explain;
use super::{NameInfo, NameKind, NamePage, NameQuery, NameUse};
use crate::inspect::Why;
use crate::rules::ids::{Name, NodeId};
use crate::rules::names::{Kind, MEMBER_SEPARATOR, NameIndex, Reachability, Record};

/// The input of a listing. The control thread copies no names into it, because the indexes are shared.
pub(crate) struct NameSources {
    pub(crate) me: NodeId,
    pub(crate) now_ms: u64,
    pub(crate) scopes: Vec<ScopeSource>,
    pub(crate) unreachable: Vec<NodeId>,
}

pub(crate) struct ScopeSource {
    pub(crate) scope: Option<Name>,
    pub(crate) index: Arc<NameIndex>,
    /// One item for each lock and each node that waits for it.
    pub(crate) waiters: Vec<(Name, NameUse)>,
}

impl NameQuery {
    pub(crate) fn matches(&self, name: &str) -> bool {
        name.starts_with(&self.prefix) && self.name.as_ref().is_none_or(|it| it.as_str() == name)
    }
}

impl NameSources {
    /// The most records that `page` visits.
    pub(crate) fn size(&self) -> usize {
        self.scopes.iter().map(|it| it.index.held_count() + it.waiters.len()).sum()
    }

    pub(crate) fn page(self, query: &NameQuery) -> NamePage {
        let Self { me, now_ms, scopes, unreachable } = self;
        let mut listing = Listing::new(query);
        let asked = scopes.iter().filter(|it| query.scope.is_none() || query.scope == it.scope);
        asked.for_each(|source| listing.add_scope(source));
        let Listing { limit, mut entries, total, locks, mut groups, .. } = listing;
        groups.sort_unstable();
        groups.dedup();
        let has_more = entries.len() > limit && entries.pop_last().is_some();
        let next = entries.keys().next_back().filter(|_| has_more).cloned();
        let explained = |info| NameInfo { why: explain(&info, &me, now_ms), ..info };
        NamePage {
            total: total + groups.len(),
            locks,
            groups: groups.len(),
            names: entries.into_values().map(explained).collect(),
            next,
            scopes: scopes.into_iter().filter_map(|it| it.scope).collect(),
            unreachable,
            seen_by: me,
        }
    }
}

struct Listing<'a> {
    query: &'a NameQuery,
    limit: usize,
    /// The first entries after the cursor, by their keys: one more than `limit`, to see whether a page follows.
    entries: BTreeMap<String, NameInfo>,
    /// A buffer for the key of the present entry.
    key: String,
    /// The number of matching entries, without groups.
    total: usize,
    locks: usize,
    /// For each member of a matching group, the hash of the group's key.
    groups: Vec<u64>,
    hasher: RandomState,
}

impl<'a> Listing<'a> {
    fn new(query: &'a NameQuery) -> Self {
        let (entries, key, groups, hasher) = Default::default();
        let limit = query.limit.min(NameQuery::MAX_LIMIT);
        Self { query, limit, entries, key, total: 0, locks: 0, groups, hasher }
    }

    fn add_scope(&mut self, ScopeSource { scope, index, waiters }: &ScopeSource) {
        let mut awaited = HashMap::<&str, Vec<NameUse>, RandomState>::default();
        for (lock, waiter) in waiters {
            awaited.entry(lock.as_str()).or_default().push(waiter.clone());
        }
        let query = self.query;
        let mut add = |record: &Arc<Record>| {
            if !awaited.contains_key(record.name.as_str()) {
                self.add_record(record, scope.as_ref());
            }
        };
        match query.name.as_ref().map(Name::as_str) {
            Some(name) => index.get(name).iter().chain(&index.members(name)).for_each(add),
            // The scan locks one shard of the index at a time, so the control thread waits for one shard at most.
            None => drop(index.collect(|record| {
                add(record);
                false
            })),
        }
        for (lock, mut waiters) in awaited {
            if let Some(entry) = self.entry(lock, NameKind::Lock, scope.as_ref()) {
                waiters.sort_by(|a, b| (a.since_unix_ms, &a.node).cmp(&(b.since_unix_ms, &b.node)));
                entry.waiters = waiters;
                index.get(lock).iter().for_each(|record| add_holder(entry, record));
            }
        }
    }

    fn add_record(&mut self, record: &Record, scope: Option<&Name>) {
        let (name, query) = (record.name.as_str(), self.query);
        let is_unfolded = query.kind == Some(NameKind::Member)
            || query.name.as_ref().is_some_and(|asked| *asked == record.name);
        // A search for one character is much faster, and most names lack it.
        let member = name.contains('~').then(|| name.rsplit_once(MEMBER_SEPARATOR)).flatten();
        let (name, kind) = match member {
            Some(_) if is_unfolded => (name, NameKind::Member),
            Some((group, _)) => (group, NameKind::Group),
            None if matches!(record.kind, Kind::Lock) => (name, NameKind::Lock),
            None => (name, NameKind::Name),
        };
        if let Some(entry) = self.entry(name, kind, scope) {
            add_holder(entry, record);
        }
    }

    /// Counts an entry if it matches, and returns it if it may be on the page. The page's last key only falls, so a
    /// group that ends up on the page has been there since its first member.
    fn entry(&mut self, name: &str, kind: NameKind, scope: Option<&Name>) -> Option<&mut NameInfo> {
        let Self { query, key, entries, .. } = self;
        if !name.starts_with(&query.prefix) || query.kind.is_some_and(|asked| asked != kind) {
            return None;
        }
        // No name contains a tab, which sorts before all characters of names.
        key.clear();
        key.push_str(name);
        key.extend((kind == NameKind::Group).then_some("\tgroup"));
        key.extend(scope.into_iter().flat_map(|scope| ["\tin ", scope.as_str()]));
        match kind {
            NameKind::Group => self.groups.push(self.hasher.hash_one(key.as_str())),
            _ => self.total += 1,
        }
        self.locks += usize::from(kind == NameKind::Lock);
        let is_full = entries.len() > self.limit;
        if query.after.as_ref().is_some_and(|after| *key <= *after)
            || (is_full && entries.last_key_value().is_some_and(|(last, _)| *last < *key))
        {
            return None;
        }
        if !entries.contains_key(key) {
            if is_full {
                entries.pop_last();
            }
            let (name, scope, why) = (name.to_owned(), scope.cloned(), Why::calm("", ""));
            let info = NameInfo { name, kind, scope, holders: vec![], waiters: vec![], why };
            entries.insert(key.clone(), info);
        }
        entries.get_mut(key)
    }
}

fn add_holder(NameInfo { holders, .. }: &mut NameInfo, record: &Record) {
    let (node, since_unix_ms) = (&record.holder.session.node, record.registered_at / 1000);
    let reachable = record.holder.reachability() == Reachability::Linked;
    match holders.binary_search_by(|holder| holder.node.cmp(node)) {
        Ok(at) => {
            let holder = &mut holders[at];
            holder.count += 1;
            holder.since_unix_ms = holder.since_unix_ms.min(since_unix_ms);
            holder.reachable &= reachable;
        }
        Err(at) => {
            holders.insert(at, NameUse { node: node.clone(), count: 1, since_unix_ms, reachable });
        }
    }
}
