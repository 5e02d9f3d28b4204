//! The questions that people have one node ask of another.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::inspect::{
    NodeReport, Overview, StopCheck, TaskInfo, TaskQuery, ThrottleInfo, Trouble, Unanswered,
    Verdict,
};
use crate::node::api::inspect::NodeOrder;
use crate::node::api::inspect::kinds::OwnCount;
use crate::node::control::Control;
use crate::node::control::queries::Asker;
use crate::node::shared::command::Command;
use crate::node::wire::{Answer, Query};
use crate::node::{Node, NodeClosed};
use crate::rules::compat::Feature;
use crate::rules::controls::Settings;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::later::{self, grows};
use crate::rules::limits;
use crate::rules::rates::{Permits, Rate};
use crate::store::Sample;

/// How long a node is given to answer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);
/// Bound on the names in [`Reply::Troubled`]: the default of `max_names`.
pub(crate) const MAX_TROUBLED: usize = 100_000;
/// Bound on the counts in a [`Brief`], and on the samples in a reply.
pub(crate) const MAX_COUNTS: usize = 20_000;

/// Sent only to nodes whose record says that they inspect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) enum Question {
    /// How are these tasks of yours?
    Tasks(#[serde(deserialize_with = "limits::list::<_, _, { TaskQuery::MAX_LIMIT }>")] Vec<Name>),
    /// Which of your tasks fail, or need a person?
    Troubled,
    /// How are you?
    Brief,
    /// Could you be stopped?
    Stop,
    /// Tell no other session yes for a minute, unless you have promised that for another one.
    Promise { to: SessionId, ticket: u64 },
    /// That promise has come to nothing.
    Withdraw { ticket: u64 },
    /// Do this.
    Order(NodeOrder),
    // The following questions go only to nodes with `Feature::Controls`.
    /// Merge these settings.
    Settings(Settings),
    /// Reserve turns under a rate.
    Reserve { key: Name, rate: Rate, wanted: u32 },
    // The following questions go only to nodes with `Feature::Reports`.
    /// Which of your tasks are not awake?
    Resting,
    /// When did the runs end whose ends you publish in gossip?
    Ends,
    /// Send your numbers for the charts.
    Samples { first: u32, minutes: u32 },
    /// A question of a later build. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Question, "Later");

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) enum Reply {
    /// The tasks that the node knows, of those asked for.
    Tasks(
        #[serde(deserialize_with = "limits::list::<_, _, { TaskQuery::MAX_LIMIT }>")] Vec<TaskInfo>,
    ),
    Troubled(#[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")] Vec<Name>),
    Brief(Box<Brief>),
    Stop(Box<StopCheck>),
    /// The promise is given. A voter that has just started gives no votes yet.
    Promised {
        votes: bool,
    },
    /// Another node has the promise, for so much longer.
    Taken {
        by: NodeId,
        left_ms: u64,
    },
    Done,
    Reserved(Permits),
    /// In Unix milliseconds.
    Ends(#[serde(deserialize_with = "limits::rows::<_, _, MAX_TROUBLED>")] Vec<(Name, u64)>),
    Resting {
        #[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")]
        sleeping: Vec<Name>,
        #[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")]
        held: Vec<Name>,
    },
    Samples(#[serde(deserialize_with = "limits::list::<_, _, MAX_COUNTS>")] Vec<Sample>),
    /// An answer of a later build. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Reply, "Later");

/// One node's part of the first screen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Brief {
    pub(crate) report: NodeReport,
    /// How many tasks it holds.
    pub(crate) tasks: usize,
    #[serde(deserialize_with = "later::known")]
    pub(crate) stop: Verdict,
    pub(crate) stop_text: String,
    /// How many troubles it has, listed or not.
    pub(crate) needs_you: usize,
    /// Each with the key under which it is grouped with others.
    #[serde(deserialize_with = "limits::rows::<_, _, { Overview::MAX_TROUBLES }>")]
    pub(crate) troubles: Vec<(String, Trouble)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, MAX_COUNTS>")]
    pub(crate) counts: Vec<OwnCount>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, { Overview::MAX_THROTTLES }>")]
    pub(crate) throttles: Vec<ThrottleInfo>,
}

/// The answer of one node, or why there is none.
pub(super) type Asked = Result<Reply, Unanswered>;

/// Code that runs on the control loop, between two events.
pub(crate) struct Read(Box<dyn FnOnce(&mut Control) + Send>);

impl Read {
    pub(in crate::node) fn new<R: Send + 'static>(
        read: impl FnOnce(&mut Control) -> R + Send + 'static,
        reply: oneshot::Sender<R>,
    ) -> Self {
        Self(Box::new(move |control| {
            // The caller may have stopped waiting.
            if !reply.is_closed() {
                let _ = reply.send(read(control));
            }
        }))
    }

    pub(in crate::node) fn run(self, control: &mut Control) {
        self.0(control);
    }
}

impl fmt::Debug for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Read")
    }
}

impl Node {
    /// Runs a closure on the control loop. Keep it short: everything else waits meanwhile.
    pub(in crate::node) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Control) -> R + Send + 'static,
    ) -> Result<R, NodeClosed> {
        self.request(|reply| Command::Read(Read::new(read, reply))).await
    }

    /// Asks one session, which may be this node's own.
    pub(in crate::node) async fn inquire(
        &self,
        to: SessionId,
        question: Question,
    ) -> Result<Asked, NodeClosed> {
        let (asker, answer) = oneshot::channel();
        let sent = self.read(move |control| {
            if to == control.me {
                let reply = control.inspect(question);
                let _ = asker.send(reply.map(|reply| Answer::Inspected(Box::new(reply))));
            } else {
                control.reaches(&to)?;
                control.ask_of(&to, Query::Inspect(Box::new(question)), Asker::Handle(asker));
            }
            Ok(())
        });
        if let Err(unanswered) = sent.await? {
            return Ok(Err(unanswered));
        }
        Ok(match timeout(PATIENCE, answer).await {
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

    /// Asks this node and the peers that have a feature. Omits those that do not answer.
    pub(in crate::node) async fn inquire_with(
        &self,
        feature: Feature,
        question: Question,
    ) -> Result<Vec<Reply>, NodeClosed> {
        let all = self
            .read(move |it| Vec::from_iter(it.peers_with(feature).chain([&it.me]).cloned()))
            .await?;
        let questions: Vec<_> = all.into_iter().map(|to| (to, question.clone())).collect();
        Ok(self.inquire_all(questions).await?.into_iter().flatten().collect())
    }

    /// This node's session and those of the nodes that are there, the oldest first.
    pub(crate) async fn present(&self) -> Result<Vec<SessionId>, NodeClosed> {
        self.read(|control| {
            let present = control.machine.members().iter().filter(|(_, peer)| peer.is_present());
            let mut all: Vec<SessionId> = present.map(|(session, _)| session.clone()).collect();
            all.push(control.me.clone());
            all.sort_unstable();
            all
        })
        .await
    }
}

impl Control {
    /// The reachable peers whose release has a feature, the oldest first.
    pub(in crate::node) fn peers_with(&self, feature: Feature) -> impl Iterator<Item = &SessionId> {
        self.peers.sessions().filter(move |session| self.reaches_with(session, feature))
    }

    pub(in crate::node) fn reaches_with(&self, peer: &SessionId, feature: Feature) -> bool {
        self.reaches(peer).is_ok()
            && self.machine.record_of(peer).is_some_and(|it| it.supports(feature))
    }

    /// Whether another session can be asked.
    pub(crate) fn reaches(&self, session: &SessionId) -> Result<(), Unanswered> {
        let peer = self.machine.members().get(session).filter(|peer| peer.gone.is_none());
        match &peer.ok_or(Unanswered::Gone)?.record {
            Some(record) if !record.supports(Feature::Inspection) => Err(Unanswered::OldRelease),
            Some(_) if self.peers.is_linked(session) => Ok(()),
            _ => Err(Unanswered::NoLink),
        }
    }
}
