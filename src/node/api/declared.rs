//! Starts and adopts the tasks that this build declares, and hands a task that is no longer declared to a caller of
//! `run` (Rule 49).

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use crate::error::one_line;
use crate::node::backend::starts::{EncodedArgs, NewRun};
use crate::node::backend::task::TaskRef;
use crate::node::shared::shared_state::View;
use crate::node::{HandleError, Node, WeakNode};
use crate::registry::{Entry, TaskState};
use crate::rules::backoff::Backoff;
use crate::rules::declared::DeclaredNames;
use crate::rules::ids::{Kind, Name};
use crate::rules::nodes::Nodes;

/// How often the registry is searched for declared tasks that no node has.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between the calls for one such task. It may have ended, or be paused in the store.
const CALL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
const CALLS_AT_ONCE: usize = 16;
/// After a full restart, only its checkpoint shows that a task was declared. Its node has read that by this time.
const RESUME_TIME: Duration = Duration::from_secs(120);

/// A task that this build declares.
struct Declared {
    name: Name,
    kind: Kind,
    backoff: Backoff,
    next_call: Instant,
}

/// Keeps this build's declared tasks running, until the node drains or closes.
pub(in crate::node) fn keep_running(node: &Node) {
    let (weak, now) = (node.downgrade(), Instant::now());
    let new = |(name, kind): (&Name, &Kind)| Declared {
        name: name.clone(),
        kind: kind.clone(),
        backoff: CALL_BACKOFF,
        next_call: now,
    };
    let mut tasks: Vec<Declared> = node.local().kinds.declared.iter().map(new).collect();
    if tasks.is_empty() {
        return;
    }
    let mut views = node.local().shared_state.views();
    spawn_until_over(node, async move {
        views.wait_for(|view| view.ready).await.ok()?;
        loop {
            let checks = stream::iter(&mut tasks);
            checks.for_each_concurrent(CALLS_AT_ONCE, |task| task.check(&weak)).await;
            sleep(CHECK_INTERVAL).await;
        }
    });
}

fn spawn_until_over(node: &Node, work: impl Future<Output = Option<()>> + Send + 'static) {
    let mut views = node.local().shared_state.views();
    node.local().runtime.spawn(async move {
        tokio::select! {
            biased;
            _ = views.wait_for(View::is_over) => {}
            _ = work => {}
        }
    });
}

impl Declared {
    async fn check(&mut self, node: &WeakNode) {
        let Some(node) = node.upgrade() else { return };
        let entry = node.registry().get(&self.name);
        // A task that a build without the declaration runs is adopted when it moves or fails.
        if entry.as_ref().is_some_and(|it| it.is_active() && it.is_declared) {
            self.backoff = CALL_BACKOFF;
            return;
        }
        if Instant::now() < self.next_call {
            return;
        }
        let result = self.start_or_adopt(&node).await;
        let delay = self.backoff.next_delay();
        self.next_call = Instant::now() + delay;
        // The first calls often meet a cluster that is still starting.
        if let Some(error) = result.err().filter(|_| delay > CALL_BACKOFF.first() * 2) {
            tracing::warn!(
                target: "handover::task", name = ?self.name, error = one_line(error), ?delay,
                "a declared task could not be started; the node tries again"
            );
        }
    }

    async fn start_or_adopt(&self, node: &Node) -> Result<(), String> {
        let args = node.local().kinds.declared.args(&self.name, &self.kind);
        let args = EncodedArgs(args.cloned().unwrap_or_default());
        let new = NewRun::new(self.name.as_str(), self.kind.as_str(), &args);
        let start = async |again| {
            node.backend().run(new, again, Nodes::all()).await.map_err(|error| error.to_string())
        };
        let task = start(false).await?;
        if task.state() != Some(TaskState::Failed) {
            return Ok(());
        }
        tracing::info!(target: "handover::task", name = ?self.name, "a declared task has failed, and is retried from its last state");
        match node.backend().retry(&task, None).await {
            // No state is left to continue from. A state that is only out of reach is asked for again.
            Err(HandleError::Gone) if task.entry().is_some_and(|it| it.expired) => {
                start(true).await.map(drop)
            }
            result => result.map_err(|error| error.to_string()),
        }
    }
}

impl Node {
    /// Called when `run` has started or joined a task. If another build has declared that task, resumes it once it is
    /// parked for lack of a declaration. In a rolling deploy, that happens long after the call.
    pub(super) fn continue_when_undeclared(&self, task: &TaskRef) {
        let local = self.local();
        let age = local.started.elapsed();
        let is_older_than_node = || {
            let started = task.run.and_then(|run| run.started_unix_ms());
            started.is_some_and(|ms| ms + crate::clock::ms(age) < local.clock.wall_ms())
        };
        let is_known_declared = |entry: &Entry| entry.is_declared;
        let may_be_declared = (age < RESUME_TIME && is_older_than_node())
            || task.entry().as_ref().is_some_and(is_known_declared);
        if !may_be_declared || local.kinds.declared.has_name(&task.name) {
            return;
        }
        let mut awaited = local.shared_state.awaited_undeclared.lock();
        if awaited.len() >= DeclaredNames::MAX * 2 || !awaited.insert(task.name.clone()) {
            return;
        }
        let (weak, name, shared_state) =
            (self.downgrade(), task.name.clone(), local.shared_state.clone());
        let sure_at = local.started + RESUME_TIME;
        spawn_until_over(self, async move {
            let (mut changes, mut backoff) =
                (shared_state.registry.changes_of(&name), CALL_BACKOFF);
            loop {
                let entry = shared_state.registry.get(&name);
                if entry.as_ref().is_some_and(Entry::is_undeclared) {
                    let resumed = weak.upgrade()?.task(name.as_str()).resume().await;
                    tracing::info!(target: "handover::task", ?name, ?resumed, "the task is no longer declared, and continues because of `run`");
                    sleep(backoff.next_delay()).await;
                    continue;
                }
                let is_settled = |it: &Entry| !it.is_declared || it.state.is_ended();
                if Instant::now() >= sure_at && entry.as_ref().is_none_or(is_settled) {
                    shared_state.awaited_undeclared.lock().remove(&name);
                    return Some(());
                }
                if let Ok(change) = timeout(RESUME_TIME, changes.next()).await {
                    change.ok()?;
                }
            }
        });
    }
}
