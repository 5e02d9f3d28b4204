//! Before a start, asks the peers that may have later news of the name than this node (Rule 8).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::error::{NodeClosed, RunError};
use super::local::LocalNode;
use crate::node::wire::Answer;
use crate::rules::backoff::Backoff;
use crate::rules::ids::{Name, SessionId};
use crate::rules::machine::{Intent, LastRun};
use crate::task::yielding::yielding;

/// The delay before the peers are chosen again, while an answer is missing.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));

type OpenQuestions = BTreeMap<SessionId, oneshot::Receiver<Option<Answer>>>;

impl LocalNode {
    /// The last run of a name that this node or a reachable peer knows. In a stable cluster of up
    /// to six nodes, only [`Intent::RunAgain`] for a live run sends a message.
    pub(crate) async fn last_run(
        &self,
        name: &Name,
        intent: Intent,
    ) -> Result<Option<LastRun>, RunError> {
        #[cfg(any(test, feature = "testing"))]
        if self.detached.is_some() {
            return Ok(None);
        }
        let mut consulting = Box::pin(timeout(self.call_timeout, self.consult(name, intent)));
        Ok(yielding(consulting.as_mut()).await.map_err(|_| RunError::TimedOut)??)
    }

    async fn consult(&self, name: &Name, intent: Intent) -> Result<Option<LastRun>, NodeClosed> {
        let (mut answered, mut open) = (BTreeSet::new(), OpenQuestions::new());
        let (mut latest, mut backoff) = (None, ROUND_BACKOFF);
        loop {
            let own;
            (own, open) = self.ask_peers(name.clone(), intent, answered.clone(), open).await?;
            latest = latest.max(own);
            if open.is_empty() {
                return Ok(latest);
            }
            let (until, mut has_gap) = (Instant::now() + backoff.next_delay(), false);
            while let Some((peer, answer)) = next_answer(&mut open, until).await {
                let Some(Answer::LastRun { last, tombstone }) = answer else {
                    has_gap = true;
                    continue;
                };
                answered.insert(peer);
                if let Some(last) = last.filter(|last| Some(last) > latest.as_ref()) {
                    match tombstone {
                        Some(it) => self.read(|control| control.keep_tombstone(*it)).await?,
                        None => self.await_gossip_of(name, &last).await,
                    }
                    latest = Some(last);
                }
            }
            if has_gap {
                sleep_until(until).await;
            }
        }
    }

    /// Sends the missing questions, and drops those that no longer matter. Also returns this
    /// node's own last run.
    async fn ask_peers(
        &self,
        name: Name,
        intent: Intent,
        answered: BTreeSet<SessionId>,
        mut open: OpenQuestions,
    ) -> Result<(Option<LastRun>, OpenQuestions), NodeClosed> {
        self.read(move |control| {
            let peers = control.machine().peers_to_consult(&name, intent).into_iter();
            let peers: Vec<_> = peers.filter(|peer| !answered.contains(*peer)).cloned().collect();
            open.retain(|peer, _| peers.contains(peer));
            for peer in peers {
                open.entry(peer).or_insert_with_key(|peer| {
                    let (reply, answer) = oneshot::channel();
                    control.ask_last_run(peer, name.clone(), reply);
                    answer
                });
            }
            (control.machine().last_run(&name), open)
        })
        .await
    }

    /// A claim is not taken from an answer, because gossip would never retract that copy.
    async fn await_gossip_of(&self, name: &Name, last: &LastRun) {
        let mut changes = self.registry().changes_of(name);
        let is_known =
            || self.registry().get(name).is_some_and(|it| it.run.number >= last.run.number);
        let known = async { while !is_known() && changes.next().await.is_ok() {} };
        let _ = timeout(self.convergence, known).await;
    }
}

/// Takes the next question that is answered or lost before `until`.
async fn next_answer(
    open: &mut OpenQuestions,
    until: Instant,
) -> Option<(SessionId, Option<Answer>)> {
    if open.is_empty() {
        return None;
    }
    let (answer, index, _) = timeout_at(until, select_all(open.values_mut())).await.ok()?;
    let peer = open.keys().nth(index)?.clone();
    open.remove(&peer);
    Some((peer, answer.ok().flatten()))
}
