//! The task that keeps one run's signals.

#[cfg(test)]
mod released;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use super::forwarder::forwarder_of;
use super::listed::Listed;
use crate::error::Result;
use crate::messaging::Request;
use crate::node::backend::Inner;
use crate::node::shared::INBOX;
use crate::registry::{Entry, TaskState};
use crate::rules::ids::Name;
use crate::rules::import::ImportStage;
use crate::rules::inbox::{Inbox, MAX_SIGNAL_BYTES, SignalFilter, StoredSignal};
use crate::rules::{aside, family};
use crate::store::Status;
use crate::store::{End, Stage};
use crate::task::signals::Inboxes;
use crate::task::signals::importing::IMPORT_POLL_INTERVAL;
use crate::task::signals::report_unread;
use crate::task::yielding::yielding;
use crate::task::{Branch, Cx, Reconciled, Retry, Step, Task};

/// The maximum number of messages that share a checkpoint.
const BATCH: usize = 256;
/// The maximum number of readers that wait. A run has one, and more only while it runs twice.
const WATCHERS: usize = 4;
/// The size of a reply's signals, which must fit into one message.
const PAGE: usize = MAX_SIGNAL_BYTES + 4096;
/// An inbox or a forwarder searches at this interval for a run that gossip does not show.
pub(super) const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// The inbox ends if no node has known its run for this long. The run may be on a stopped node's disk.
const ORPHAN_TTL: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
pub(super) enum InboxRequest {
    Send(StoredSignal),
    Consume(Vec<i64>),
    Fetch(SignalFilter),
    /// Answered, without signals, once a fetch would find some.
    Watch(SignalFilter),
    /// Sends a signal of which the name's forwarder keeps a copy.
    Forward(StoredSignal),
    /// The signals that count as read if the run ends now.
    LastReads(Vec<i64>),
    List {
        has_ended: bool,
    },
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct InboxReply {
    pub(super) is_full: bool,
    pub(super) signals: Vec<StoredSignal>,
    pub(super) has_more: bool,
    /// See [`Listed`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ids: Vec<i64>,
}

pub(crate) struct InboxTask;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InboxState {
    inbox: Inbox,
    /// See [`InboxRequest::LastReads`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    last_reads: Vec<i64>,
    /// The unread signals that this task has reported, or that the forwarder answers for.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    accounted: BTreeSet<i64>,
    /// The requests that are answered once the state is durable.
    #[serde(skip)]
    unanswered: VecDeque<Request<InboxRequest>>,
    #[serde(skip)]
    missing_since: Option<Instant>,
}

impl Task for InboxTask {
    const KIND: &'static str = INBOX;
    /// The name of the task. The inbox's run has the same id as that task's run.
    type Args = Name;
    type State = InboxState;
    /// The [ids](Listed) of the last signals, so that a repetition is recognised after the end.
    type Output = Vec<i64>;

    async fn step(
        &self,
        cx: &mut Cx,
        task: &Name,
        state: &mut InboxState,
    ) -> Result<Step<Vec<i64>>> {
        // The node ends with its last handle, so none is held while the step waits.
        let shared_state = Arc::clone(&Inner::of(cx)?.local.shared_state);
        let mut changes = shared_state.registry.changes_of(task);
        let second_name = aside::new_name(task, family::tag(cx.run()));
        let mut second_changes = shared_state.registry.changes_of(&second_name);
        let mut audit = Instant::now() + AUDIT_INTERVAL;
        loop {
            state.answer();
            let next_stage = Inner::of(cx)?.next_import_stage();
            let import = yielding(std::pin::pin!(state.import(cx, task))).await?;
            if import == Import::Complete {
                return Ok(Step::Done(Listed::of(&state.inbox, &state.last_reads).encode()));
            }
            let entry = shared_state.registry.get(task).filter(|it| it.run.uuid == cx.run().uuid);
            let mut is_over = entry.as_ref().is_some_and(|it| it.is_final());
            // A retry must not read the signals that were forwarded to the next run.
            is_over |= entry.as_ref().is_none_or(|it| it.state.is_ended())
                && shared_state.registry.get(&second_name).is_some();
            if Instant::now() >= audit {
                is_over |= state.is_orphaned(cx, task).await?;
                audit = Instant::now() + AUDIT_INTERVAL;
            }
            let has_failed = entry.is_some_and(|it| it.state == TaskState::Failed);
            let has_reported = (is_over || has_failed) && state.report(cx, task).await?;
            if is_over {
                return Ok(Step::Done(Listed::of(&state.inbox, &state.last_reads).encode()));
            } else if has_reported {
                return Ok(Step::More);
            }
            let first = tokio::select! {
                biased;
                Ok(()) = changes.next() => continue,
                Ok(()) = second_changes.next() => continue,
                () = sleep_until(audit) => continue,
                () = next_stage => continue,
                () = tokio::time::sleep(IMPORT_POLL_INTERVAL), if import == Import::AfterForwarder => continue,
                request = cx.receive() => request,
            };
            let Some(first) = first else { return Ok(Step::More) };
            let more = std::iter::from_fn(|| cx.try_receive()).take(BATCH);
            let mut has_changed = false;
            for request in [first].into_iter().chain(more) {
                has_changed |= state.apply(request);
            }
            if has_changed {
                cx.checkpoint_now();
                return Ok(Step::More);
            }
        }
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(u32::MAX)
    }

    fn reconcile(
        &self,
        _: &Name,
        mut mine: Branch<InboxState>,
        theirs: Branch<InboxState>,
    ) -> Result<Reconciled<InboxState>> {
        mine.state.inbox.merge(theirs.state.inbox);
        mine.state.accounted.extend(theirs.state.accounted);
        if mine.state.last_reads.is_empty() {
            mine.state.last_reads = theirs.state.last_reads;
        }
        Ok(Reconciled::Merged(mine.state))
    }
}

/// How far an inbox is with moving its signals into a store.
#[derive(PartialEq)]
enum Import {
    NotDue,
    AfterForwarder,
    Complete,
}

impl InboxState {
    /// Moves the signals to the run's row, if it has one (Rule 43).
    async fn import(&mut self, cx: &Cx, task: &Name) -> Result<Import> {
        let (node, run) = (Inner::of(cx)?, cx.run().uuid);
        let Some(client) = node.importing().map(|it| &it.store.0.client) else {
            return Ok(Import::NotDue);
        };
        let is_due = match client.import.stage() {
            ImportStage::Finishing => true,
            // A node without the store has started this inbox, and its first signal must get in.
            ImportStage::Done => {
                self.inbox.ids().next().is_some()
                    && node.local.registry().get(task).is_none_or(|it| it.in_store)
            }
            _ => false,
        };
        if !is_due {
            return Ok(Import::NotDue);
        }
        let Some(row) = client.describe(task).await?.filter(|row| row.run == run) else {
            client.import.leave_on_nodes(&cx.shared().spec.name);
            return Ok(Import::NotDue);
        };
        // Only the forwarder knows which run each of its signals would start.
        if node.local.shared_state.has_signals_of(task, None) {
            return Ok(Import::AfterForwarder);
        }
        let listed =
            Listed::of(&self.inbox, if row.status.is_ended() { &self.last_reads } else { &[] });
        client.import_signal_keys(task, run, &listed.read).await;
        let is_final = matches!(row.status, Status::Finished | Status::Cancelled);
        for signal in self.inbox.unread() {
            if listed.unread.contains(&signal.id)
                && !(is_final && self.accounted.contains(&signal.id))
            {
                super::import::signal(client, (task, run), signal).await;
            }
        }
        Ok(Import::Complete)
    }

    /// Returns whether the answer needs a checkpoint.
    fn apply(&mut self, request: Request<InboxRequest>) -> bool {
        let is_write = match &request.message {
            InboxRequest::Send(signal) | InboxRequest::Forward(signal) => {
                if !self.inbox.push(signal.clone()) {
                    request.answer_unsaved(InboxReply { is_full: true, ..InboxReply::default() });
                    return false;
                }
                if matches!(request.message, InboxRequest::Forward(_)) {
                    self.accounted.insert(signal.id);
                }
                true
            }
            InboxRequest::Consume(ids) => {
                self.inbox.consume(ids);
                self.accounted.retain(|id| !ids.contains(id));
                true
            }
            InboxRequest::LastReads(ids) => {
                std::mem::replace(&mut self.last_reads, ids.clone()) != *ids
            }
            InboxRequest::Fetch(_) | InboxRequest::Watch(_) | InboxRequest::List { .. } => false,
        };
        self.unanswered.push_back(request);
        is_write
    }

    /// Answers all requests, except those of watchers for which there is no news.
    fn answer(&mut self) {
        for request in std::mem::take(&mut self.unanswered) {
            match &request.message {
                InboxRequest::Watch(filter)
                    if self.inbox.missing_signals(filter).next().is_none() =>
                {
                    self.unanswered.push_back(request);
                }
                InboxRequest::Fetch(filter) => {
                    let page = self.page(filter);
                    request.answer_unsaved(page);
                }
                InboxRequest::List { has_ended } => {
                    let last_reads = if *has_ended { &self.last_reads[..] } else { &[] };
                    let ids = Listed::of(&self.inbox, last_reads).encode();
                    request.answer_unsaved(InboxReply { ids, ..InboxReply::default() });
                }
                _ => request.answer_unsaved(InboxReply::default()),
            }
        }
        self.unanswered.drain(..self.unanswered.len().saturating_sub(WATCHERS));
    }

    fn page(&self, filter: &SignalFilter) -> InboxReply {
        /// The id and the field names of an encoded signal.
        const OVERHEAD: usize = 32;
        let (mut page, mut bytes) = (InboxReply::default(), 0);
        for signal in self.inbox.missing_signals(filter) {
            bytes += OVERHEAD + signal.name.as_str().len() + signal.value.len();
            if bytes > PAGE && !page.signals.is_empty() {
                page.has_more = true;
                break;
            }
            page.signals.push(signal.clone());
        }
        page
    }

    /// Reports the signals that the ended run has not read. Returns whether there were new ones.
    async fn report(&mut self, cx: &Cx, task: &Name) -> Result<bool> {
        let mut unread = Listed::of(&self.inbox, &self.last_reads).unread;
        unread.retain(|id| self.accounted.insert(*id));
        let node = Inner::of(cx)?;
        if !unread.is_empty() {
            let kind = match node.local.registry().get(task) {
                Some(Entry { retired: None, name, run, .. }) => {
                    node.local.read(move |it| it.machine().kind_of(&name, run).cloned()).await?
                }
                Some(entry) => entry.retired,
                None => node
                    .backend()
                    .without_waits()
                    .describe(task, None)
                    .await
                    .ok()
                    .flatten()
                    .map(|it| it.kind),
            };
            report_unread(task, kind.as_ref(), unread.len());
        }
        Ok(!unread.is_empty())
    }

    /// Whether the run has ended in the queue, was replaced, or is lost.
    async fn is_orphaned(&mut self, cx: &Cx, task: &Name) -> Result<bool> {
        let (node, run) = (Inner::of(cx)?, cx.run().uuid);
        let since = self.missing_since.take().unwrap_or_else(Instant::now);
        let entry = node.local.registry().get(task);
        if entry.as_ref().is_some_and(|it| it.run.uuid == run && it.state != TaskState::Superseded)
        {
            return Ok(false);
        }
        // A forwarder fills the inbox of the next run before it starts that run.
        let forwarder = node.local.registry().get(&forwarder_of(task)?);
        let may_start = forwarder.is_some_and(|it| !it.state.is_ended())
            && entry.as_ref().is_none_or(|it| it.state.is_ended() && it.run.uuid < run);
        Ok(match node.backend().without_waits().record(task, Some(run)).await {
            Ok(Some(record)) if record.run == run => {
                matches!(record.stage, Stage::Ended(End::Finished(_) | End::Cancelled))
            }
            Ok(_) if may_start => false,
            Ok(_) => {
                self.missing_since = Some(since);
                since.elapsed() >= if entry.is_some() { AUDIT_INTERVAL } else { ORPHAN_TTL }
            }
            Err(_) => false,
        })
    }
}
