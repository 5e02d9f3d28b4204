//! Keeps a retried child within the bound of a fan-out that has continued without it (Rule 29).
//!
//! The parent counts the child again, and the child waits until enough siblings have ended. With a
//! store it waits in the store instead, where the bound is a concurrency limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::inspect::TaskQuery;
use crate::node::Node;
use crate::node::wire::question::{Question, Reply};
use crate::registry::{Entry, TaskState};
use crate::rules::backoff::Backoff;
use crate::rules::family::split_position;
use crate::rules::ids::Name;
use crate::store::{Filter, State};
use crate::task::Cx;

/// The delay between two counts of the siblings. The first delay is that of a child that is next in
/// line.
const COUNT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// The children whose failures a fan-out has collected, by their positions.
pub(super) struct Failures<H> {
    children: BTreeMap<usize, H>,
    retries: FuturesUnordered<BoxFuture<'static, usize>>,
}

impl<H> Failures<H> {
    pub(super) fn new() -> Self {
        Self { children: BTreeMap::new(), retries: FuturesUnordered::new() }
    }

    pub(super) fn add(&mut self, node: &Node, name: Name, index: usize, child: H) {
        let registry = node.local().shared_state.registry.clone();
        self.children.insert(index, child);
        self.retries.push(Box::pin(async move {
            // Only a change counts, because gossip may not show the failure yet.
            let mut changes = registry.changes_of(&name);
            while changes.next().await.is_ok() {
                if registry.get(&name).is_some_and(|it| it.state != TaskState::Failed) {
                    return index;
                }
            }
            std::future::pending().await
        }));
    }

    /// Removes the next child that may have been retried. Cancel-safe.
    pub(super) async fn next_retried(&mut self) -> Option<(usize, H)> {
        self.children.remove_entry(&self.retries.next().await?)
    }

    pub(super) fn take_all(&mut self) -> BTreeMap<usize, H> {
        std::mem::replace(self, Self::new()).children
    }
}

impl Cx {
    /// Completes when fewer than `bound` siblings are ahead of this retried child.
    pub(crate) fn turn_in_fan_out(self, bound: u32) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // By then the parent and the other retried children count this one.
            let first = self.node().map_or(COUNT_BACKOFF.first(), |node| node.local().convergence);
            let mut backoff = Backoff::new(first, COUNT_BACKOFF.max());
            let (bound, mut behind) = (bound.max(1) as usize, BTreeSet::new());
            while !backoff.peek().is_zero() {
                sleep(backoff.next_delay()).await;
                if let Some(ahead) = self.siblings_ahead(bound, &mut behind).await {
                    let delay = COUNT_BACKOFF.first() * (ahead / bound) as u32;
                    backoff = Backoff::new(delay.min(backoff.max()), backoff.max());
                }
            }
        })
    }

    /// Counts the siblings that have not ended, except the later ones that have been seen to wait for
    /// their own turn. Those count this child, and are added to `behind`. `None` without an answer.
    async fn siblings_ahead(&self, bound: usize, behind: &mut BTreeSet<Name>) -> Option<usize> {
        let Some((fan_out, own)) = split_position(self.name()) else { return Some(0) };
        let (node, prefix) = (self.node().ok()?, format!("{fan_out}/"));
        let position = |name: &Name| name.as_str().strip_prefix(&prefix)?.parse::<usize>().ok();
        let siblings = |behind: &BTreeSet<Name>| {
            let mut found = Vec::new();
            node.registry().scan(|it| {
                let is_sibling = position(&it.name).is_some_and(|it| it != own);
                if is_sibling && it.is_active() && !behind.contains(&it.name) {
                    found.push(it.clone());
                }
            });
            found
        };
        let (earlier, later): (Vec<_>, Vec<_>) =
            siblings(behind).into_iter().partition(|it| position(&it.name) < Some(own));
        if earlier.len() >= bound {
            return Some(earlier.len());
        }
        behind.extend(waiting_for_turn(&node, later).await?);
        let states = vec![State::Waiting];
        let queued = Filter { prefix: prefix.clone(), states, folded: true, ..Filter::default() };
        // In this order, so that a sibling is found that leaves the queue meanwhile.
        Some(node.backend().list(&queued).await.ok()?.total + siblings(behind).len())
    }
}

/// Asks the tasks' nodes which of them wait for their turn.
async fn waiting_for_turn(node: &Node, mut tasks: Vec<Entry>) -> Option<Vec<Name>> {
    tasks.sort_by(|a, b| (&a.session, &a.name).cmp(&(&b.session, &b.name)));
    let mut questions = Vec::new();
    for page in
        tasks.chunk_by(|a, b| a.session == b.session).flat_map(|it| it.chunks(TaskQuery::MAX_LIMIT))
    {
        let names = page.iter().map(|it| it.name.clone()).collect();
        questions.push((page.first()?.session.clone(), Question::Tasks(names)));
    }
    let replies = node.local().inquire_all(questions).await.ok()?.into_iter();
    let tasks =
        replies.flat_map(|it| if let Ok(Reply::Tasks(tasks)) = it { tasks } else { vec![] });
    Some(tasks.filter(|it| it.why.reason == "waits_for_limit").map(|it| it.name).collect())
}
