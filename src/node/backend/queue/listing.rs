//! Listings and counts of the tasks in the queue: those that wait, and those that were cancelled
//! while they waited.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::QueueBackend;
use super::messages::{Action, Found, QueueCall};
use crate::inspect::scope::{Scope, time_of};
use crate::node::backend::Inspection;
use crate::node::shared::error::RunError;
use crate::node::shared::local::LocalNode;
use crate::registry::TaskState;
use crate::rules::forward_compat::grows;
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::queue::{Queue, QueuedTask};
use crate::store::{Count, Filter, Listing, Order, State, Work};

/// The time after which a listing or a count fails.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of the rows in one reply. A message has at most 62 KiB.
const PAGE_BYTES: usize = 56 << 10;
/// An upper bound on the size of an encoded row, without its texts.
const ROW_BYTES: usize = 130;

/// A question about all tasks.
#[derive(Clone, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(super) enum Query {
    List(Selection),
    Count,
    /// A question of a later release, which gets an empty page.
    Unknown,
}

grows!(Query, "Unknown");

/// A [`Filter`] in a message.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Selection {
    scope: Scope,
    sleeping: Option<bool>,
    kinds: Vec<Kind>,
    waiting: bool,
    cancelled: bool,
    order: SortKey,
    descending: bool,
    offset: usize,
    limit: usize,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(remote = "Self")]
enum SortKey {
    Name,
    Kind,
    State,
    Created,
}

grows!(SortKey, "Name");

/// The reply to a [`Query`].
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Page {
    /// The first of the selected runs, as many as fit.
    runs: Vec<(Name, Found)>,
    total: usize,
    /// A kind, whether the runs were cancelled, and their numbers.
    counts: Vec<(Kind, bool, Tally)>,
}

/// The numbers of a [`Count`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Tally {
    runs: usize,
    sleeping: usize,
    blocked: usize,
    due_since_ms: Option<u64>,
}

#[async_trait]
impl Inspection for QueueBackend {
    fn node(&self) -> &Arc<LocalNode> {
        &self.queue.node
    }

    /// Lists the queue's tasks, as `Store::list` does a store's.
    async fn list(&self, filter: &Filter) -> Result<Listing, RunError> {
        let wants = |state| filter.states.is_empty() || filter.states.contains(&state);
        let mut selection = Selection {
            scope: Scope::of(filter),
            sleeping: filter.sleeping,
            kinds: filter.kinds.clone(),
            waiting: wants(State::Waiting) && !filter.without_queued,
            cancelled: wants(State::Cancelled),
            order: match filter.order {
                Order::Name => SortKey::Name,
                Order::Kind => SortKey::Kind,
                Order::State => SortKey::State,
                Order::Created | Order::Time => SortKey::Created,
            },
            descending: filter.descending,
            offset: filter.offset,
            limit: filter.limit,
        };
        let (mut listing, until) = (Listing::default(), Instant::now() + QUERY_TIMEOUT);
        if filter.with_note || !(selection.waiting || selection.cancelled) {
            return Ok(listing);
        }
        loop {
            let Page { runs, total, .. } =
                self.query_queue(Query::List(selection.clone()), until).await?;
            let listed = runs.len();
            listing.runs.extend(runs.into_iter().map(|(name, found)| found.into_summary(name)));
            listing.total = total;
            selection.offset = selection.offset.saturating_add(listed);
            selection.limit = selection.limit.saturating_sub(listed);
            if listed == 0 || selection.limit == 0 || selection.offset >= total {
                return Ok(listing);
            }
        }
    }

    /// Counts the queue's tasks, as `Store::counts` does a store's.
    async fn count(&self) -> Result<Vec<Count>, RunError> {
        let page = self.query_queue(Query::Count, Instant::now() + QUERY_TIMEOUT).await?;
        let state = |is_cancelled| if is_cancelled { State::Cancelled } else { State::Waiting };
        Ok(page
            .counts
            .into_iter()
            .map(|(kind, of, Tally { runs, sleeping, blocked, due_since_ms })| Count {
                kind,
                state: state(of),
                runs,
                sleeping,
                blocked,
                due_since_ms,
                dismissed: 0,
            })
            .collect())
    }
}

impl QueueBackend {
    /// Returns an empty page if the queue task does not run, or runs on a node that lacks listings.
    async fn query_queue(&self, query: Query, until: Instant) -> Result<Page, RunError> {
        let is_on_disk = self.queue.state() == Some(TaskState::Stored);
        if self.is_stopped() || (is_on_disk && self.queue.node.restart_wait().await.is_some()) {
            return Ok(Page::default());
        }
        let ask = QueueCall::new(&self.queue.name, None, Action::Query(query));
        let page = self.call(until.saturating_duration_since(Instant::now()), ask).await;
        page.map_err(|_| RunError::TimedOut)
    }
}

/// Describes a waiting task.
pub(super) fn found(queue: &Queue, waiter: &QueuedTask, now_ms: u64) -> Found {
    Found {
        not_before_ms: Some(waiter.not_before_ms).filter(|at| *at > now_ms),
        limit: waiter.limit.clone().filter(|_| queue.is_limited(waiter)),
        key: waiter.key().cloned(),
        nodes: Work::of(&waiter.spec).nodes,
        ..Found::ready(waiter.spec.run.uuid, waiter.spec.kind.clone())
    }
}

/// A task in the queue.
struct Row<'a> {
    name: &'a Name,
    run: Uuid,
    kind: &'a Kind,
    /// `None` if the task was cancelled.
    waiter: Option<&'a QueuedTask>,
}

/// One row for each name whose newest run only the queue knows.
fn rows<'a>(queue: &'a Queue, node: &'a LocalNode) -> impl Iterator<Item = Row<'a>> {
    let is_live = |name| node.registry().get(name).is_some_and(|it| !it.state.is_ended());
    let waiting = queue.queued_tasks().filter_map(move |waiter| {
        let (name, run, kind) = (&waiter.spec.name, waiter.spec.run.uuid, &waiter.spec.kind);
        let is_hidden = queue.is_follow_up(name) && is_live(name);
        (!is_hidden).then_some(Row { name, run, kind, waiter: Some(waiter) })
    });
    let mut names = BTreeSet::new();
    let cancelled = queue.cancelled_runs().rev().filter_map(move |(name, run, kind)| {
        let is_newest = names.insert(name)
            && queue.get(name).is_none()
            && node.registry().get(name).is_none_or(|it| it.state.is_ended() && it.run.uuid < run);
        is_newest.then_some(Row { name, run, kind, waiter: None })
    });
    waiting.chain(cancelled)
}

pub(super) fn answer(queue: &Queue, node: &LocalNode, query: &Query) -> Page {
    match query {
        Query::List(selection) => list(queue, node, selection),
        Query::Unknown => Page::default(),
        Query::Count => count(queue, node),
    }
}

fn count(queue: &Queue, node: &LocalNode) -> Page {
    let (controls, now_ms) = (node.shared_state.controls.get(), node.clock.wall_ms());
    let is_gated = |key| controls.pause_of_key(key).is_some() || controls.rates.contains_key(key);
    let mut counts = BTreeMap::<_, Tally>::new();
    for row in rows(queue, node) {
        let tally = counts.entry((row.kind, row.waiter.is_none())).or_default();
        tally.runs += 1;
        match row.waiter {
            Some(waiter) if waiter.not_before_ms > now_ms => tally.sleeping += 1,
            Some(waiter) => {
                tally.blocked +=
                    usize::from(queue.is_limited(waiter) || waiter.key().is_some_and(is_gated));
                tally.due_since_ms =
                    Some(waiter.due_ms().min(tally.due_since_ms.unwrap_or(u64::MAX)));
            }
            None => {}
        }
    }
    let counts = counts.into_iter().map(|((kind, of), tally)| (kind.clone(), of, tally));
    Page { counts: fitting(counts, |(kind, ..)| kind.as_str().len()), ..Page::default() }
}

fn list(queue: &Queue, node: &LocalNode, selection: &Selection) -> Page {
    let now_ms = node.clock.wall_ms();
    let Selection { scope, sleeping, kinds, waiting, cancelled, offset, limit, .. } = selection;
    let matches = |row: &Row<'_>| {
        (if row.waiter.is_some() { *waiting } else { *cancelled })
            && scope.has_name(row.name)
            && scope.has_key(row.waiter.and_then(QueuedTask::key))
            && scope.has_time(time_of(RunId { number: 0, uuid: row.run }, None))
            && sleeping
                .is_none_or(|it| it == row.waiter.is_some_and(|it| it.not_before_ms > now_ms))
            && (kinds.is_empty() || kinds.contains(row.kind))
    };
    let mut rows: Vec<_> = rows(queue, node).filter(matches).collect();
    let (total, compare) = (rows.len(), |a: &Row<'_>, b: &Row<'_>| selection.compare(a, b));
    // Only the page is sorted.
    let end = offset.saturating_add((*limit).min(PAGE_BYTES / ROW_BYTES));
    if end < total {
        rows.select_nth_unstable_by(end, compare);
        rows.truncate(end);
    }
    if *offset < rows.len() {
        rows.select_nth_unstable_by(*offset, compare);
    }
    let page = rows.get_mut(*offset..).unwrap_or_default();
    page.sort_unstable_by(compare);
    let runs = page.iter().map(|row| {
        let cancelled = || Found { cancelled: true, ..Found::ready(row.run, row.kind.clone()) };
        (row.name.clone(), row.waiter.map_or_else(cancelled, |it| found(queue, it, now_ms)))
    });
    let texts = |(name, found): &(Name, Found)| {
        let key = found.key.as_ref().map_or("", Name::as_str);
        name.as_str().len() + found.kind.as_str().len() + 2 * key.len() + found.nodes.len()
    };
    Page { runs: fitting(runs, texts), total, counts: Vec::new() }
}

/// The first rows that fit into a reply. `texts` returns the bytes of a row's texts.
fn fitting<T>(rows: impl Iterator<Item = T>, texts: impl Fn(&T) -> usize) -> Vec<T> {
    let mut bytes = 0;
    let fits = |row: &T| {
        bytes += ROW_BYTES + texts(row);
        bytes <= PAGE_BYTES
    };
    rows.take_while(fits).collect()
}

impl Selection {
    fn compare(&self, a: &Row<'_>, b: &Row<'_>) -> Ordering {
        let created = |row: &Row<'_>| RunId { number: 0, uuid: row.run }.started_unix_ms();
        let order = match self.order {
            SortKey::Name => Ordering::Equal,
            SortKey::Kind => a.kind.as_str().cmp(b.kind.as_str()),
            SortKey::State => a.waiter.is_some().cmp(&b.waiter.is_some()),
            SortKey::Created => created(a).cmp(&created(b)),
        };
        let order = order.then_with(|| a.name.as_str().cmp(b.name.as_str()));
        if self.descending { order.reverse() } else { order }
    }
}
