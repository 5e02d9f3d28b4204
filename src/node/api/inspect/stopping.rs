//! Asking whether a node may be stopped, and sending it commands.

use crate::inspect::words::{list, ms};
use crate::inspect::{DrainProgress, Happened, Obstacle, StopCheck, Unanswered, Verdict};
use crate::node::shared::error::NodeError;
use crate::node::wire::question::{NodeOrder, PROMISE_TTL, Question, Reply};
use crate::node::{Node, NodeClosed};
use crate::rules::ids::{NodeId, SessionId};

/// # Operators: stopping nodes
impl Node {
    /// Checks whether the given node may be stopped now, using a dry run of its drain. The verdict
    /// `Yes` reserves the next stop for that node for one minute, or until the node drains or is
    /// gone. During the reservation, every other node must wait, regardless of which node handles
    /// the call. You may repeat the call for the node that has the reservation.
    ///
    /// The verdict is `Wait` if another node sends heartbeats but does not answer within one
    /// second. If two live processes share the id, the check applies to the older
    /// process. The dry run calls a custom [`Strategy::own`](crate::placement::Strategy::own) for each task.
    /// The method is cancel-safe; at worst, other nodes wait for one minute.
    ///
    /// # Errors
    /// Fails if no live node has this id, or if this node was closed.
    #[doc(hidden)]
    pub async fn can_stop(&self, node: impl AsRef<str>) -> Result<StopCheck, NodeError> {
        let (session, all) = self.session_of(node.as_ref()).await?;
        let first = self.check_stop(&session).await?;
        if first.verdict != Verdict::Yes {
            return Ok(first);
        }
        let ticket = self.local().fresh_uuid().as_u128() as u64;
        let (obstacle, not_voting) = self.gather_promises(&session, ticket, &all).await?;
        // Another node may have begun to drain since the first dry run, and so given up its own promise.
        let mut check = self.check_stop(&session).await?;
        if let Some(obstacle) =
            obstacle.filter(|new| check.obstacles.iter().all(|o| o.reason != new.reason))
        {
            check.object(obstacle);
        }
        if check
            .votes
            .is_some_and(|votes| votes.staying.saturating_sub(not_voting.len()) < votes.needed)
        {
            let text = format!("{} has just started, and cannot vote yet", list(&not_voting));
            check.object(Obstacle::new(
                "young_voter",
                Verdict::Wait,
                text,
                "wait for one failure timeout (`silence_floor`)",
            ));
        }
        if check.verdict == Verdict::Yes {
            check.reserved_ms = Some(ms(PROMISE_TTL));
        } else {
            self.local()
                .inquire_all(all.into_iter().map(|to| (to, Question::Withdraw { ticket })))
                .await?;
        }
        Ok(check)
    }

    /// Runs the same dry run as [`Node::can_stop`], but does not reserve the stop.
    ///
    /// # Errors
    /// The same as for [`Node::can_stop`].
    #[doc(hidden)]
    pub async fn rehearse_stop(&self, node: impl AsRef<str>) -> Result<StopCheck, NodeError> {
        let (session, _) = self.session_of(node.as_ref()).await?;
        Ok(self.check_stop(&session).await?)
    }

    /// Sends a command to any node of the cluster, and records the command in the history. Returns
    /// when that node has received the command. If two live processes share the id, the older
    /// process receives the command.
    ///
    /// # Errors
    /// See [`NodeError`].
    #[doc(hidden)]
    pub async fn order(&self, node: impl AsRef<str>, order: NodeOrder) -> Result<(), NodeError> {
        let is_only_missing_node = order == NodeOrder::StopWaiting
            && matches!(
                &self.local().read(|it| it.machine().awaited_nodes()).await?[..],
                [only] if only.as_str() == node.as_ref()
            );
        let session = match is_only_missing_node {
            true => self.session().clone(),
            false => match self.session_of(node.as_ref()).await {
                Err(unknown @ NodeError::Unknown { .. }) if order == NodeOrder::StopWaiting => {
                    return self.dismiss_lost(node.as_ref()).await?.then_some(()).ok_or(unknown);
                }
                found => found?.0,
            },
        };
        let node = session.node.clone();
        let word = match order {
            NodeOrder::StopWaiting => "stop-waiting".to_owned(),
            _ => format!("{order:?}").to_lowercase(),
        };
        if let Err(why) = self.local().inquire(session, Question::Order(order)).await? {
            return Err(NodeError::Unanswered { node, why });
        }
        // A node that has drained itself may be closed by now.
        let _ =
            self.local().record(None, Happened::Ordered { order: word, node: Some(node) }).await;
        Ok(())
    }

    /// Ends the reports of a lost node, on all nodes. Returns whether any of them had lost it.
    async fn dismiss_lost(&self, node: &str) -> Result<bool, NodeClosed> {
        let Ok(node) = NodeId::new(node) else { return Ok(false) };
        let question = Question::DismissLost(node.clone());
        let was_lost = !self.local().inquire_reachable(question).await?.is_empty();
        if was_lost {
            let what = Happened::Ordered { order: "stop-waiting".to_owned(), node: Some(node) };
            self.local().record(None, what).await?;
        }
        Ok(was_lost)
    }

    /// Returns the progress of this node's drain, or `None` if no drain has begun. The value is
    /// read from memory, and is at most 50 ms old.
    pub fn drain_progress(&self) -> Option<DrainProgress> {
        self.local().shared_state.drain_progress()
    }

    /// The oldest live session of a node, and all live sessions.
    pub(crate) async fn session_of(
        &self,
        node: &str,
    ) -> Result<(SessionId, Vec<SessionId>), NodeError> {
        let all = self.local().present().await?;
        match all.iter().find(|session| session.node.as_str() == node) {
            Some(session) => Ok((session.clone(), all)),
            None => {
                let mut unlinked = self.backend().unlinked().await.into_iter();
                if let Some(it) = unlinked.find(|it| it.is_live() && it.node.as_str() == node) {
                    return Err(NodeError::Unanswered { node: it.node, why: Unanswered::NoLink });
                }
                let mut known: Vec<NodeId> = all.into_iter().map(|session| session.node).collect();
                known.sort_unstable();
                Err(NodeError::Unknown { asked: node.to_owned(), known })
            }
        }
    }

    async fn check_stop(&self, session: &SessionId) -> Result<StopCheck, NodeClosed> {
        Ok(match self.local().inquire(session.clone(), Question::Stop).await? {
            Ok(Reply::Stop(check)) => *check,
            other => unknown(session.node.clone(), other.err().unwrap_or(Unanswered::TimedOut)),
        })
    }

    /// Asks for the promise of all nodes. Returns the first obstacle, and the other nodes that give no votes yet.
    async fn gather_promises(
        &self,
        to: &SessionId,
        ticket: u64,
        mut all: &[SessionId],
    ) -> Result<(Option<Obstacle>, Vec<NodeId>), NodeClosed> {
        let (mut not_voting, mut has_first) = (Vec::new(), false);
        while !all.is_empty() {
            // The oldest node that answers comes first and alone: askers that began at once would refuse each other.
            let (now, later) = all.split_at(if has_first { all.len() } else { 1 });
            let ask = |of: &SessionId| (of.clone(), Question::Promise { to: to.clone(), ticket });
            let questions: Vec<_> = now.iter().map(ask).collect();
            for (of, answer) in now.iter().zip(self.local().inquire_all(questions).await?) {
                match answer {
                    Ok(Reply::Promised { votes }) => {
                        has_first = true;
                        not_voting.extend((!votes && of != to).then(|| of.node.clone()));
                    }
                    Ok(Reply::Taken { by, left_ms }) => {
                        return Ok((Some(Obstacle::promised(&by, left_ms)), Vec::new()));
                    }
                    Err(Unanswered::Gone) => {}
                    other => {
                        let why = other.err().unwrap_or(Unanswered::TimedOut).text();
                        let text = format!(
                            "{} {why}, and may have reserved the next stop for another node",
                            of.node
                        );
                        let obstacle =
                            Obstacle::new("unconfirmed", Verdict::Wait, text, "ask again");
                        return Ok((Some(obstacle), Vec::new()));
                    }
                }
            }
            all = later;
        }
        Ok((None, not_voting))
    }
}

/// The verdict on a node that has not answered.
pub(super) fn unknown(node: NodeId, why: Unanswered) -> StopCheck {
    let mut check = StopCheck::blank(node);
    check.object(Obstacle::new(
        "unanswered",
        Verdict::Unknown,
        format!("the node {}", why.text()),
        "ask again, or ask that node directly",
    ));
    check
}
