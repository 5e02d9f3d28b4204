//! Questions to the control thread, and through it to other nodes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::command::Command;
use super::control_loop::{ControlLoop, Read};
use super::error::NodeClosed;
use super::local::LocalNode;
use crate::inspect::{Happened, Unanswered};
use crate::node::wire::Answer;
use crate::node::wire::question::{Question, Reply};
use crate::rules::ids::{Name, RunId, SessionId};

/// A node, or the store, gets this long to answer a question.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of one node, or why there is none.
pub(crate) type Asked = Result<Reply, Unanswered>;

impl LocalNode {
    /// Runs a closure on the control loop. Keep it short: everything else waits meanwhile.
    pub(crate) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&mut dyn ControlLoop) -> R + Send + 'static,
    ) -> Result<R, NodeClosed> {
        self.request(|reply| Command::Read(Read::new(read, reply))).await
    }

    /// The args of a run, from gossip or from its tombstone. Empty if neither has kept them.
    pub(crate) async fn args_of(
        &self,
        name: Name,
        run: RunId,
    ) -> Result<Option<Bytes>, NodeClosed> {
        self.read(move |it| match it.machine().spec_of(&name, run) {
            Some(spec) => Some(spec.args.clone()),
            None => it.body_of(&name, run).map(|body| body.args),
        })
        .await
    }

    /// Asks one session, which may be this node's own.
    pub(crate) async fn inquire(
        &self,
        to: SessionId,
        question: Question,
    ) -> Result<Asked, NodeClosed> {
        let (asker, answer) = oneshot::channel();
        let sent = self.read(move |control| control.inquire(&to, question, asker));
        if let Err(unanswered) = sent.await? {
            return Ok(Err(unanswered));
        }
        Ok(match timeout(ANSWER_TIMEOUT, answer).await {
            Ok(Ok(Some(Answer::Inspected(reply)))) => Ok(*reply),
            _ => Err(Unanswered::TimedOut),
        })
    }

    /// Asks several sessions at once. The answers come in the order of the questions.
    pub(crate) async fn inquire_all(
        &self,
        questions: impl IntoIterator<Item = (SessionId, Question)>,
    ) -> Result<Vec<Asked>, NodeClosed> {
        let asked = questions.into_iter().map(|(to, question)| self.inquire(to, question));
        join_all(asked).await.into_iter().collect()
    }

    /// Asks this node and all reachable peers. Omits those that do not answer.
    pub(crate) async fn inquire_reachable(
        &self,
        question: Question,
    ) -> Result<Vec<Reply>, NodeClosed> {
        let all = self.read(|control| control.reachable()).await?;
        let questions: Vec<_> = all.into_iter().map(|to| (to, question.clone())).collect();
        Ok(self.inquire_all(questions).await?.into_iter().flatten().collect())
    }

    /// This node's session and those of the nodes that are there, the oldest first.
    pub(crate) async fn present(&self) -> Result<Vec<SessionId>, NodeClosed> {
        self.read(|control| control.present()).await
    }

    /// Adds an entry to the history of the cluster.
    pub(crate) async fn record(
        &self,
        task: Option<Name>,
        what: Happened,
    ) -> Result<(), NodeClosed> {
        self.read(move |control| control.record(task, what)).await
    }
}
