//! Groups: names that many hold at once.
//!
//! A member is a name of its own under that of its group, so that everything that is true of names is true of
//! members: who joins is seen by all, who dies has left, and a follower sees both.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use serde::Serialize;

use super::processes::Process;
use super::{Names, RegisterNameError, Registration};
use crate::codec;
use crate::messaging::timings::PUBLISH_SILENCE_TIMEOUT;
use crate::messaging::{Body, Loss, MAX_BODY, Message};
use crate::node::shared::send::{MAIL_TIMEOUT, MailError, Way};
use crate::registry::Registered;
use crate::rules::ids::{Name, SessionId};
use crate::rules::names::{Consent, MEMBER_SEPARATOR};

impl Names {
    /// Joins a group until the returned guard is dropped, and attaches `meta` (at most 1 KiB when
    /// encoded) to the membership.
    ///
    /// No other node is consulted, and joining twice creates two members. Only members that joined
    /// with [`Names::join_process`] receive the group's messages. Each member is a name under
    /// `GROUP/~`, so it also appears in lookups, counts and streams of all names.
    ///
    /// # Errors
    /// See [`RegisterNameError`]. The length limit of a group's name is 40 bytes lower than that of
    /// other names.
    pub async fn join(
        &self,
        group: impl AsRef<str>,
        meta: &impl Serialize,
    ) -> Result<Registration, RegisterNameError> {
        self.hold(self.member(group.as_ref())?, meta, Consent::Local).await
    }

    /// Joins a group with a process that handles the group's messages, as [`Names::process`] does
    /// for a name.
    ///
    /// Each call creates a separate process. To handle the messages of several groups in a single
    /// order, let the handlers forward them to one channel.
    ///
    /// # Errors
    /// The same as for [`Names::join`].
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    pub async fn join_process<M, R, F, A>(
        &self,
        group: impl AsRef<str>,
        meta: &impl Serialize,
        handler: F,
    ) -> Result<Process, RegisterNameError>
    where
        M: Message,
        R: Message,
        F: FnMut(M) -> A + Send + 'static,
        A: Future<Output = R> + Send + 'static,
    {
        self.serve(self.member(group.as_ref())?, meta, Consent::Local, handler).await
    }

    /// Returns the group's members that this node knows, sorted by name. You can pass a member's
    /// name to [`Names::cast`] and [`Names::call`].
    pub fn members(&self, group: &str) -> Vec<Registered> {
        let mut members = self.directory().index.members(group);
        members.sort_unstable_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
        members.into_iter().map(Registered).collect()
    }

    /// Returns the group's members on this node.
    pub fn local_members(&self, group: &str) -> Vec<Registered> {
        let mut members = self.members(group);
        members.retain(|member| member.session() == self.me());
        members
    }

    /// Returns the sorted names of all groups that have a member.
    pub fn groups(&self) -> Vec<String> {
        let mut groups = self.directory().index.groups();
        groups.sort_unstable();
        groups
    }

    /// Sends a message to every member of a group, and returns the number of recipients.
    ///
    /// Each message is sent as by [`Names::cast`], so the call waits for slow members, unlike
    /// [`Names::try_publish`]. The count includes members on other nodes that handle no messages.
    ///
    /// A node that has stopped answering delays one call, by less than two gossip intervals (1 s).
    /// Until it answers again, its members are treated as by [`Names::try_publish`].
    ///
    /// A large message crosses the network once for each node, however many members are there.
    pub async fn publish<M: Message + Clone>(&self, group: &str, message: M) -> usize {
        let members = self.members(group);
        let is_remote = |member: &Registered| member.session() != self.me();
        let encode = || codec::encode(&message, MAX_BODY).ok();
        let encoded = members.iter().any(is_remote).then(encode).flatten();
        // Without an encoded message, each cast to another node reports why.
        let (far, near): (Vec<_>, Vec<_>) =
            members.iter().partition(|member| encoded.is_some() && is_remote(member));
        let casts = join_all(near.iter().map(|it| self.cast_to(it, Body::new(message.clone()))));
        let encoded = encoded.unwrap_or_default();
        let nodes = by_node(far).into_iter().map(|members| self.publish_on(members, &encoded));
        let (casts, counts) = join(casts, join_all(nodes)).await;
        casts.into_iter().flatten().count() + counts.into_iter().sum::<usize>()
    }

    /// Sends a message to members on one other node, and returns to how many.
    async fn publish_on(&self, members: (&SessionId, Vec<&Name>), body: &Bytes) -> usize {
        let (node, router) = (members.0, self.router());
        let (sent, others) = router.broadcast_large(members, body, MAIL_TIMEOUT).await;
        let cast = async |name| {
            let way = Way { router, to: node, name, now: &|| None };
            let cast = pin!(way.cast(Body::Encoded(body.clone())));
            match router.unless_silent(node, PUBLISH_SILENCE_TIMEOUT, cast).await {
                Some(result) => usize::from(result.is_ok()),
                // This uses the larger window, so that a node that only pauses misses nothing.
                None => router.try_broadcast(node, &[name], body),
            }
        };
        sent + join_all(others.into_iter().map(cast)).await.into_iter().sum::<usize>()
    }

    /// Like [`Names::publish`], but never waits. It skips each member for which 1,024 messages wait
    /// already, or 32 MiB on another node, and all members if the message takes more than 16 MiB.
    ///
    /// A skipped member is not counted in the result, and is not told. The node logs a warning, and
    /// raises `handover_mail_dropped_total`. For a receiver that must learn what it has missed,
    /// use [`Cx::emit`](crate::Cx::emit).
    pub fn try_publish<M: Serialize + ?Sized>(&self, group: &str, message: &M) -> usize {
        let (members, router) = (self.members(group), self.router());
        match codec::encode(message, MAX_BODY) {
            Ok(body) => {
                let send = |(node, names): (_, Vec<_>)| router.try_broadcast(node, &names, &body);
                by_node(&members).into_iter().map(send).sum()
            }
            Err(error) => {
                router.context().losses.report(Loss::Refused, group, members.len(), error);
                0
            }
        }
    }

    /// Sends a message to all processes of a group concurrently, and waits for their replies up to
    /// the given time limit. Returns each member with its reply or error.
    pub async fn multi_call<M: Message + Clone, R: Message>(
        &self,
        patience: Duration,
        group: &str,
        message: M,
    ) -> Vec<(Registered, Result<R, MailError>)> {
        let members = self.members(group);
        let calls =
            members.iter().map(|member| self.call_to(patience, member, Body::new(message.clone())));
        let answers = join_all(calls).await;
        members.into_iter().zip(answers).collect()
    }

    /// A name that nobody else has.
    fn member(&self, group: &str) -> Result<Name, RegisterNameError> {
        let mut name = format!("{group}{MEMBER_SEPARATOR}");
        let number = self.next_member();
        // The last half of a session's number is random.
        let (_, random) = self.me().nonce.as_u64_pair();
        let _ = write!(name, "{random:016x}.{number:x}");
        Ok(Name::new(name)?)
    }
}

fn by_node<'a>(
    members: impl IntoIterator<Item = &'a Registered>,
) -> BTreeMap<&'a SessionId, Vec<&'a Name>> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    members.into_iter().for_each(|it| nodes.entry(it.session()).or_default().push(it.name()));
    nodes
}
