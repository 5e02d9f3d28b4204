//! The task that takes one name's forwarded signals from run to run.

#[cfg(test)]
mod released;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::messaging::Request;
use crate::node::backend::importing::ImportingBackend;
use crate::node::backend::inbox::import;
use crate::node::backend::inbox::listed::Listed;
use crate::node::backend::inbox::task::AUDIT_INTERVAL;
use crate::node::backend::inbox::task::InboxRequest;
use crate::node::backend::inbox::{list, post};
use crate::node::backend::nodes::aside::set_aside;
use crate::node::backend::queue::cancelled_run;
use crate::node::backend::store::StoreAccess;
use crate::node::backend::{Backend, Inner};
use crate::node::shared::error::{RunError, SignalError};
use crate::node::shared::{FORWARDER, fresh_uuid};
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId};
use crate::rules::import::ImportStage;
use crate::rules::inbox::{MAX_SIGNALS, StoredSignal, has_capacity};
use crate::store::{Enqueue, Status};
use crate::task::signals::Inboxes;
use crate::task::signals::report_unread;
use crate::task::yielding::yielding;
use crate::task::{Branch, Cx, Reconciled, Retry, Step, Task};

/// The maximum number of signals that share a checkpoint.
const BATCH: usize = 64;
/// The number of keys that fit into the args of the name's next forwarder.
const KEYS: usize = 256;
/// The requests that follow one checkpoint must finish within this time.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay while gossip is about to show a run, or an inbox is full.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The next run waits this long for a node that has the last state of a failed run.
const LAST_STATE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Forwarder;

#[derive(Serialize, Deserialize)]
pub(crate) struct Args {
    pub(super) task: Name,
    /// The output of the name's last forwarder.
    pub(super) keys: Vec<i64>,
}

/// A signal that no run has read yet. The reply to a letter says whether the forwarder had capacity for it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Letter {
    signal: StoredSignal,
    /// The run that the signal starts.
    next: Spec,
    /// A run that was cancelled before the signal was sent.
    not_for: Option<Uuid>,
    /// The run whose inbox has the signal.
    posted_to: Option<Uuid>,
    /// The last run was started for this signal.
    has_started: bool,
}

impl Letter {
    pub(super) const fn new(signal: StoredSignal, next: Spec, not_for: Option<Uuid>) -> Self {
        Self { signal, next, not_for, posted_to: None, has_started: false }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    /// In the order of arrival.
    letters: Vec<Letter>,
    /// The ids of the letters that were read, the oldest first. `None` before the first letter.
    keys: Option<Vec<i64>>,
    target: Option<Target>,
    /// The last run has read a letter, so it is worth starting again for the rest.
    has_read: bool,
    /// Answered once the state is durable.
    #[serde(skip)]
    unanswered: Vec<Request<Letter>>,
    /// Since when the next run waits for a failed run to be set aside.
    #[serde(skip)]
    delayed_since: Option<Instant>,
}

/// The run that gets the letters.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Target {
    run: Uuid,
    /// The forwarder has chosen this id, and has not seen the run yet.
    is_new: bool,
    /// The ended run that a new run replaces.
    replaces: Option<Uuid>,
}

/// The stage of a name's run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Live,
    Cancelling,
    Cancelled,
    /// Finished or failed.
    Ended,
    Expired,
}

enum Next {
    /// The state must be durable before anything else happens.
    Save,
    /// Nothing is to do for this time, unless the run changes or a letter comes.
    Wait(Duration),
    End,
}

impl Task for Forwarder {
    const KIND: &'static str = FORWARDER;
    type Args = Args;
    type State = State;
    /// The ids of the last signals that were read.
    type Output = Vec<i64>;

    async fn step(&self, cx: &mut Cx, args: &Args, state: &mut State) -> Result<Step<Vec<i64>>> {
        // The node ends with its last handle, so none is held while the step waits.
        let shared_state = Arc::clone(&Inner::of(cx)?.local.shared_state);
        let mut changes = shared_state.registry.changes_of(&args.task);
        let mut first = state.unanswered.is_empty().then(|| cx.try_receive()).flatten();
        loop {
            let node = Inner::of(cx)?;
            let next_stage = node.next_import_stage();
            if let Some(importing) = node.importing().filter(|_| first.is_none())
                && yielding(std::pin::pin!(state.import(importing, cx, args))).await?
            {
                return Ok(Step::Done(state.last_keys()));
            }
            let more = std::iter::from_fn(|| cx.try_receive()).take(BATCH);
            let requests =
                first.take().map(|first| Vec::from_iter([first].into_iter().chain(more)));
            // No node may be left for the next run, and the attempt to start it would delay the drain.
            let postpones_start = cx.draining()
                && state.unanswered.is_empty()
                && state.target.is_some_and(|it| it.is_new);
            let working = async {
                match requests {
                    Some(requests) => {
                        state.accept(node.backend().without_waits(), args, requests).await
                    }
                    None if postpones_start => Ok(Next::Wait(RETRY_DELAY)),
                    None => state.advance(node.backend().without_waits(), &args.task).await,
                }
            };
            let next = timeout(STEP_TIMEOUT, working).await.unwrap_or_else(|_| {
                Err(Error::retry(format!("the inbox or the run of {} has not answered", args.task)))
            });
            drop(node);
            if !matches!(next, Ok(Next::Save)) {
                // Also after an error: the letters are safe, and the next attempt takes them on.
                state.unanswered.drain(..).for_each(|request| request.answer_unsaved(true));
            }
            let pause = match next? {
                Next::Save => {
                    cx.checkpoint_now();
                    return Ok(Step::More);
                }
                Next::Wait(pause) => pause,
                // The sender that has started this task is about to call.
                Next::End if state.keys.is_none() => AUDIT_INTERVAL,
                Next::End => return Ok(Step::Done(state.last_keys())),
            };
            tokio::select! {
                biased;
                Ok(()) = changes.next() => {}
                () = next_stage => {}
                request = cx.receive() => match request {
                    None => return Ok(Step::More),
                    request => first = request,
                },
                () = sleep(pause) => {
                    state.keys.get_or_insert_with(|| args.keys.clone());
                }
            }
        }
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(u32::MAX).delays(RETRY_DELAY, 10 * RETRY_DELAY)
    }

    fn reconcile(
        &self,
        _: &Args,
        mut mine: Branch<State>,
        theirs: Branch<State>,
    ) -> Result<Reconciled<State>> {
        for letter in theirs.state.letters {
            if !mine.state.knows(letter.signal.id) {
                mine.state.letters.push(Letter { posted_to: None, has_started: false, ..letter });
            }
        }
        Ok(Reconciled::Merged(mine.state))
    }
}

impl State {
    fn knows(&self, id: i64) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.contains(&id))
            || self.letters.iter().any(|letter| letter.signal.id == id)
    }

    /// Moves the letters into a store, if the name has its runs there (Rule 43). Returns whether it has.
    async fn import(
        &mut self,
        to: &ImportingBackend,
        cx: &Cx,
        Args { task, keys }: &Args,
    ) -> Result<bool> {
        let StoreAccess { node, client } = &to.store.0;
        let is_stored = self.letters.first().map(|letter| to.store.0.takes(&letter.next.kind));
        match (client.import.stage(), is_stored) {
            (stage, _) if stage < ImportStage::Copying => return Ok(false),
            (ImportStage::Done, None) | (_, Some(false)) => {
                client.import.leave_on_nodes(&cx.shared().spec.name);
                return Ok(false);
            }
            _ => client.import.until(|stage| !stage.is_before_switch()).await,
        }
        to.until_row(task).await;
        let row = client.describe(task).await?;
        self.keys.get_or_insert_with(|| keys.clone());
        let mut unread = Vec::new();
        if let (Some(target), Some(Letter { next, .. })) =
            (self.target, self.letters.first().cloned())
        {
            match row.as_ref().filter(|row| row.run == target.run).map(|row| &row.status) {
                Some(status) if !status.is_ended() => {
                    let listed = list(&to.nodes, target.run, false).await.map_err(Error::retry)?;
                    listed.iter().for_each(|listed| self.forget_read(target.run, listed));
                    let of = Spec { run: RunId { number: 0, uuid: target.run }, ..next };
                    unread = node
                        .shared_state
                        .fetch(&of, Default::default())
                        .await
                        .map_err(Error::retry)?;
                }
                status => {
                    self.leave(&to.nodes, task, target, status == Some(&Status::Cancelled)).await?;
                }
            }
        }
        if let Some(row) = row {
            client
                .import_signal_keys(task, row.run, self.keys.as_deref().unwrap_or_default())
                .await;
            // In the order of the inbox, which also has the signals for this run alone.
            for signal in unread {
                match self.letters.iter().find(|letter| letter.signal.id == signal.id) {
                    Some(letter) => import::forward(client, &letter.next, &signal).await,
                    None => import::signal(client, (task, row.run), &signal).await,
                }
            }
        }
        for Letter { next, signal, .. } in &self.letters {
            import::forward(client, next, signal).await;
        }
        self.unanswered.drain(..).for_each(|request| request.answer_unsaved(true));
        Ok(true)
    }

    fn last_keys(&self) -> Vec<i64> {
        let keys = self.keys.as_deref().unwrap_or_default();
        keys[keys.len().saturating_sub(KEYS)..].to_vec()
    }

    async fn accept(
        &mut self,
        backend: &dyn Backend,
        args: &Args,
        requests: Vec<Request<Letter>>,
    ) -> Result<Next> {
        if self.keys.is_none() {
            // The inbox of the name's last run knows more keys.
            let last = look(backend, &args.task).await?;
            self.target = last.map(|(run, _)| Target { run, is_new: false, replaces: None });
            self.keys = Some(args.keys.clone());
        }
        if let Some(Target { run, .. }) = self.target.filter(|_| !self.letters.is_empty())
            && let Ok(Some(listed)) = list(backend, run, false).await
        {
            self.forget_read(run, &listed);
        }
        for request in requests {
            let Letter { signal, next, not_for, .. } = request.message.clone();
            if !self.knows(signal.id) {
                if !has_capacity(self.letters.iter().map(|letter| &letter.signal), &signal) {
                    request.answer_unsaved(false);
                    continue;
                }
                self.letters.push(Letter::new(signal, next, not_for));
            }
            self.unanswered.push(request);
        }
        Ok(Next::Save)
    }

    async fn advance(&mut self, backend: &dyn Backend, task: &Name) -> Result<Next> {
        let found = look(backend, task).await?;
        let Some(target) = self.target else {
            // The last run may have read letters after they were taken back from its inbox.
            if let Some((run, Stage::Ended)) = found.filter(|_| self.may_start())
                && let Some(listed) = list(backend, run, true).await.map_err(Error::retry)?
            {
                self.forget_read(run, &listed);
            }
            return Ok(self.choose_target(backend, found));
        };
        let stage = found.filter(|(run, _)| *run == target.run).map(|(_, stage)| stage);
        if target.is_new && stage.is_some() {
            self.target = Some(Target { is_new: false, ..target });
            return Ok(Next::Save);
        }
        let is_vacant = found.is_none_or(|(run, stage)| {
            Some(run) == target.replaces && !matches!(stage, Stage::Live | Stage::Cancelling)
        });
        match stage {
            Some(Stage::Live) => {
                let is_done = self.post_all(backend, task, target.run).await?;
                Ok(Next::Wait(if is_done { AUDIT_INTERVAL } else { RETRY_DELAY }))
            }
            Some(Stage::Cancelling) => Ok(Next::Wait(AUDIT_INTERVAL)),
            // A failed run undoes its work before the new run replaces it. Meanwhile it hides a new
            // run that waits in the queue.
            None if found == target.replaces.zip(Some(Stage::Cancelling)) && found.is_some() => {
                Ok(Next::Wait(AUDIT_INTERVAL))
            }
            None if target.is_new && is_vacant => {
                let waited = self.delayed_since.get_or_insert_with(Instant::now).elapsed();
                if !set_aside(backend, task, waited >= LAST_STATE_TIMEOUT).await? {
                    return Ok(Next::Wait(RETRY_DELAY));
                }
                self.delayed_since = None;
                // First, because the run may look for its signals only once.
                self.post_all(backend, task, target.run).await?;
                self.start(backend, target.run).await?;
                Ok(Next::Wait(RETRY_DELAY))
            }
            _ => {
                self.leave(backend, task, target, stage == Some(Stage::Cancelled)).await?;
                Ok(Next::Save)
            }
        }
    }

    fn may_start(&self) -> bool {
        self.letters.iter().any(|letter| self.has_read || !letter.has_started)
    }

    fn choose_target(&mut self, backend: &dyn Backend, found: Option<(Uuid, Stage)>) -> Next {
        let (last, stage) = found.unzip();
        let run = match (last, stage) {
            _ if self.letters.is_empty() => return Next::End,
            (Some(run), Some(Stage::Live)) => run,
            (_, Some(Stage::Cancelling)) => return Next::Wait(AUDIT_INTERVAL),
            _ if self.may_start() => {
                // The args of a letter that has had its run would start the same run again.
                let first = self.letters.iter().position(|it| self.has_read || !it.has_started);
                self.letters[0].next = self.letters[first.unwrap_or(0)].next.clone();
                self.letters.iter_mut().for_each(|letter| letter.has_started = true);
                // Stores know the later run by its id, whatever the clocks say.
                let began = last.and_then(|uuid| RunId { number: 0, uuid }.started_unix_ms());
                fresh_uuid(backend.node().clock.wall_ms().max(began.map_or(0, |ms| ms + 1)))
            }
            (_, None | Some(Stage::Expired)) => return Next::End,
            // A run that somebody else starts may read the letters.
            _ => return Next::Wait(AUDIT_INTERVAL),
        };
        self.target = Some(Target { run, is_new: Some(run) != last, replaces: last });
        self.has_read = false;
        Next::Save
    }

    /// Puts the letters into a run's inbox, in order. Returns false if some have to wait.
    async fn post_all(&mut self, backend: &dyn Backend, task: &Name, run: Uuid) -> Result<bool> {
        for letter in self.letters.iter_mut().filter(|letter| letter.posted_to != Some(run)) {
            if letter.not_for == Some(run) {
                return Ok(false);
            }
            match post(backend, (task, run), false, &letter.signal, InboxRequest::Forward).await {
                Ok(()) => letter.posted_to = Some(run),
                Err(SignalError::Full | SignalError::Ended) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// Starts the run of the oldest letter. Repeating this is harmless.
    async fn start(&mut self, backend: &dyn Backend, uuid: Uuid) -> Result<()> {
        let Some(Letter { next, .. }) = self.letters.first() else { return Ok(()) };
        let spec = Spec { run: RunId { number: 0, uuid }, ..next.clone() };
        let started = match backend.submit(spec.clone(), Enqueue::default().again()).await {
            Err(RunError::NoQueue(_)) => {
                backend.call(Some(&next.name), |it| it.start(spec, true)).await.map(drop)
            }
            enqueued => enqueued.map(drop),
        };
        started.map_err(|why| {
            Error::retry(format!("the next run of {} cannot start: {why}", next.name))
        })
    }

    /// Takes back the letters that an ended or replaced run has not read.
    async fn leave(
        &mut self,
        backend: &dyn Backend,
        task: &Name,
        Target { run, is_new, .. }: Target,
        is_cancelled: bool,
    ) -> Result<()> {
        let is_posted = |letter: &Letter| letter.posted_to == Some(run);
        let mut listed = list(backend, run, true).await.map_err(Error::retry)?;
        if listed.is_none() && self.letters.iter().any(is_posted) {
            // Gossip may not have brought the inbox to this node yet.
            sleep(backend.node().convergence.min(STEP_TIMEOUT / 2)).await;
            listed = list(backend, run, true).await.map_err(Error::retry)?;
        }
        listed.iter().for_each(|listed| self.forget_read(run, listed));
        let (before, kind) =
            (self.letters.len(), self.letters.first().map(|it| it.next.kind.clone()));
        self.letters.retain(|letter| !(is_cancelled && is_posted(letter)));
        for letter in &mut self.letters {
            (letter.posted_to, letter.has_started) = (None, letter.has_started && !is_new);
        }
        let passed_on = if self.may_start() { self.letters.len() } else { 0 };
        report_unread(task, kind.as_ref(), before - passed_on);
        (self.target, self.delayed_since) = (None, None);
        Ok(())
    }

    fn forget_read(&mut self, run: Uuid, listed: &Listed) {
        // An inbox forgets the oldest of the ids that it has consumed.
        let is_read = |letter: &mut Letter| match letter.posted_to == Some(run) {
            true => !listed.unread.contains(&letter.signal.id),
            false => listed.read.contains(&letter.signal.id),
        };
        let keys = self.keys.get_or_insert_default();
        for letter in self.letters.extract_if(.., is_read) {
            keys.push(letter.signal.id);
            self.has_read = true;
        }
        keys.drain(..keys.len().saturating_sub(MAX_SIGNALS));
    }
}

/// The name's run, if it has one.
async fn look(backend: &dyn Backend, task: &Name) -> Result<Option<(Uuid, Stage)>> {
    if let Some(summary) = backend.inactive(task).await? {
        let stage = match summary.status {
            Status::Cancelled => Stage::Cancelled,
            Status::Finished | Status::Failed => Stage::Ended,
            _ => Stage::Live,
        };
        return Ok(Some((summary.run, stage)));
    }
    let Some(entry) = backend.node().registry().get(task) else { return Ok(None) };
    let stage = match entry.state {
        _ if entry.expired => Stage::Expired,
        TaskState::Cancelled => Stage::Cancelled,
        state if state.is_ended() => Stage::Ended,
        _ if cancelled_run(backend.node(), task).await?.is_some() => Stage::Cancelling,
        _ => Stage::Live,
    };
    Ok(Some((entry.run.uuid, stage)))
}
