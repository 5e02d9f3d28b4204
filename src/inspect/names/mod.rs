//! Registered names, locks and groups, with their holders and waiters.

pub(crate) mod listing;
mod why;

use serde::{Deserialize, Serialize};

use super::Why;
use crate::rules::ids::{Name, NodeId};

/// Selects the names, locks and groups to list. An entry must match every filter that is set.
///
/// ```
/// use handover::inspect::{NameKind, NameQuery};
///
/// let mut query = NameQuery::default();
/// (query.prefix, query.kind) = ("report/".into(), Some(NameKind::Lock));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameQuery {
    /// Only entries whose names begin with this prefix.
    pub prefix: String,
    /// Only entries with exactly this name. With the kind [`NameKind::Member`], the members of the
    /// group with this name.
    pub name: Option<Name>,
    /// Only entries of this kind. By default, a group is one entry, and its members are left out.
    pub kind: Option<NameKind>,
    /// Only entries in this [scope](crate::names::Names::scope). By default, the listing covers the
    /// cluster-wide registry and every scope that the answering node has joined.
    pub scope: Option<Name>,
    /// The [`NamePage::next`] of the previous page, which may come from another node.
    pub after: Option<String>,
    /// The maximum number of entries to list. The default is 100, and the limit is
    /// `NameQuery::MAX_LIMIT`.
    pub limit: usize,
}

impl NameQuery {
    /// The maximum number of entries in one page.
    pub const MAX_LIMIT: usize = 1000;
}

impl Default for NameQuery {
    fn default() -> Self {
        Self { prefix: String::new(), name: None, kind: None, scope: None, after: None, limit: 100 }
    }
}

/// The kind of a [`NameInfo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NameKind {
    /// A registered name.
    Name,
    /// A name that is held as a [lock](crate::names::Names::lock), or that a caller waits for.
    Lock,
    /// A [group](crate::names::Names::join) with at least one member.
    Group,
    /// One member of a group.
    Member,
}

/// One page of names, locks and groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamePage {
    /// The node that answered. The listing is that node's view of the cluster.
    pub seen_by: NodeId,
    /// The number of entries that match the filters, on all pages.
    pub total: usize,
    /// The number of locks in `total`.
    pub locks: usize,
    /// The number of groups in `total`.
    pub groups: usize,
    /// The entries of this page, sorted by name.
    pub names: Vec<NameInfo>,
    /// The value of `NameQuery::after` for the next page, or `None` on the last page.
    pub next: Option<String>,
    /// The scopes that the answering node has joined. It knows no names of other scopes.
    pub scopes: Vec<Name>,
    /// The peers to which the answering node has no link. Their names may be missing or out of date.
    pub unreachable: Vec<NodeId>,
}

/// A name, a lock, a group or a member. Metadata is left out, because it may hold secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NameInfo {
    /// The name. A group can have the same name as an entry of another kind.
    pub name: String,
    /// The entry's kind.
    pub kind: NameKind,
    /// The scope, or `None` for the cluster-wide registry.
    pub scope: Option<Name>,
    /// The node that holds the name, or for a group each node that has members. Empty for a free lock.
    pub holders: Vec<NameUse>,
    /// The nodes that wait for the lock, the longest waiter first.
    pub waiters: Vec<NameUse>,
    /// The same facts as a sentence.
    pub why: Why,
}

/// One node's part in a name, as its holder or as a waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NameUse {
    /// The node.
    pub node: NodeId,
    /// The number of the node's waiting callers, or of its members of a group. Otherwise 1.
    pub count: usize,
    /// When the earliest of them registered or began to wait, roughly by that node's clock.
    pub since_unix_ms: u64,
    /// False if the answering node has no link to the node, so that this is the last known state.
    pub reachable: bool,
}
