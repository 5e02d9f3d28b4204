//! Groups: names that many hold at once.
//!
//! A member is a name of its own under that of its group, so that everything that is true of names is true of
//! members: who joins is seen by all, who dies has left, and a watcher misses nothing.

use std::fmt::Write;
use std::future::Future;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;

use super::mail::MailError;
use super::processes::Process;
use crate::node::names::{Names, RegisterNameError, Registration};
use crate::post::{Body, Message};
use crate::registry::{NameWatch, Registered};
use crate::rules::ids::Name;
use crate::rules::names::{Consent, MEMBER};

impl Names {
    /// Joins a group until the guard is dropped, and says `meta` of it (1 KiB at most when encoded). Nobody is asked;
    /// who joins twice is there twice. What is sent to the group reaches those that join with [`Names::join_process`]. Each member is a name under `GROUP/~`: lookups, counts and watches of all names
    /// show it too.
    ///
    /// # Errors
    /// See [`RegisterNameError`]: a group's name may be 40 bytes shorter than others.
    pub async fn join(
        &self,
        group: impl AsRef<str>,
        meta: &impl Serialize,
    ) -> Result<Registration, RegisterNameError> {
        self.hold(self.member(group.as_ref())?, meta, Consent::Local).await
    }

    /// Joins a group with a process that serves what is sent to the group, as [`Names::process`] does for a name.
    /// Each call makes a process of its own: one that is to serve several groups in one order has its handlers send what they get
    /// to one channel.
    ///
    /// # Errors
    /// As for [`Names::join`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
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

    /// Who is in a group, as far as this node knows; in the order of their names, which [`Names::cast`] and
    /// [`Names::call`] take.
    pub fn members(&self, group: &str) -> Vec<Registered> {
        let mut members = self.directory().book.members(group);
        members.sort_unstable_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
        members.into_iter().map(Registered).collect()
    }

    /// Those of them that are on this node.
    pub fn local_members(&self, group: &str) -> Vec<Registered> {
        let mut members = self.members(group);
        members.retain(|member| member.session() == self.me());
        members
    }

    /// Who joins and leaves from now on, and why, as [`Names::watch`] tells it.
    pub fn watch_group(&self, group: &str) -> NameWatch {
        self.watch(format!("{group}{MEMBER}"))
    }

    /// The groups that somebody is in, in order.
    pub fn groups(&self) -> Vec<String> {
        let mut groups = self.directory().book.groups();
        groups.sort_unstable();
        groups
    }

    /// Sends a message to all members of a group, each as [`Names::cast`] does. Returns to how many: a member elsewhere
    /// that serves nothing counts as well. Waits for members that are slow, as [`Names::cast`] does.
    pub async fn publish<M: Message + Clone>(&self, group: &str, message: M) -> usize {
        let members = self.members(group);
        let casts = members.iter().map(|member| self.cast_to(member, Body::new(message.clone())));
        join_all(casts).await.into_iter().filter(Result::is_ok).count()
    }

    /// Asks all processes of a group at once, and waits for so long at most: each with its answer, or why there is
    /// none.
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
        let mut name = format!("{group}{MEMBER}");
        let number = self.next_member();
        // The last half of a session's number is random.
        let (_, random) = self.me().nonce.as_u64_pair();
        let _ = write!(name, "{random:016x}.{number:x}");
        Ok(Name::new(name)?)
    }
}
