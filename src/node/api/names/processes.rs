//! Named processes: each serves one message after the other, and can be reached from every node.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;

use super::{Held, Names, RegisterNameError, Registration, free};
use crate::messaging::{Body, Mailbox, MailboxReceiver, Message, Router};
use crate::node::shared::send::{MAIL_TIMEOUT, MailError, Way};
use crate::registry::Registered;
use crate::rules::ids::{Name, SessionId};
use crate::rules::names::Consent;

/// A guard for a process, which handles the messages sent to a name.
///
/// The process ends when this guard is dropped, its handler panics, or the name is lost to another
/// node ([`Held::lost`]). A message that is being handled is then abandoned, and the name becomes
/// free shortly afterwards.
#[derive(Debug)]
#[must_use = "the process ends when this is dropped"]
pub struct Process {
    held: Held,
    task: AbortOnDropHandle<()>,
}

impl Process {
    /// Returns whether the process has ended because its handler panicked or its name was lost.
    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Ends the process, and waits until its name is free on this node.
    pub async fn stop(self) {
        let held = self.held.clone();
        drop(self);
        held.lost().await;
    }

    /// Detaches the process, so that it runs until the runtime shuts down or the name is lost to
    /// another node.
    ///
    /// A detached process keeps the node alive, as a [`Node`](crate::Node) does. To detect the loss
    /// of the name, clone the process's [`Held`] first and await [`Held::lost`].
    pub fn forget(self) {
        drop(self.task.detach());
    }
}

impl Deref for Process {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

/// Takes the mailbox away when the process ends, however that is.
struct Installed {
    router: Arc<Router>,
    mailbox: Mailbox,
}

impl Drop for Installed {
    fn drop(&mut self) {
        self.router.remove(&self.mailbox);
    }
}

impl Names {
    /// Registers a name as [`Names::register`] does, and handles its messages on the current
    /// runtime.
    ///
    /// `handler` receives the messages from all nodes, one at a time. Its return value is the reply
    /// to a [`Names::call`]. The mailbox holds at most 1,024 messages, plus 256 from each other
    /// node that sends with [`Names::cast`].
    ///
    /// # Errors
    /// The same as for [`Names::register`].
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    pub async fn process<M, R, F, A>(
        &self,
        name: impl AsRef<str>,
        meta: &impl Serialize,
        handler: F,
    ) -> Result<Process, RegisterNameError>
    where
        M: Message,
        R: Message,
        F: FnMut(M) -> A + Send + 'static,
        A: Future<Output = R> + Send + 'static,
    {
        self.process_as(name, meta, Consent::Arbitrated, handler).await
    }

    /// Like [`Names::process`], but with [`Consent::Local`] no other node is consulted, as in
    /// [`Names::register_as`]. If two nodes serve the same name, one of the two processes ends once
    /// the nodes can reach each other.
    ///
    /// # Errors
    /// The same as for [`Names::register`].
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    pub async fn process_as<M, R, F, A>(
        &self,
        name: impl AsRef<str>,
        meta: &impl Serialize,
        consent: Consent,
        handler: F,
    ) -> Result<Process, RegisterNameError>
    where
        M: Message,
        R: Message,
        F: FnMut(M) -> A + Send + 'static,
        A: Future<Output = R> + Send + 'static,
    {
        self.serve(free(name.as_ref())?, meta, consent, handler).await
    }

    pub(crate) async fn serve<M, R, F, A>(
        &self,
        name: Name,
        meta: &impl Serialize,
        consent: Consent,
        handler: F,
    ) -> Result<Process, RegisterNameError>
    where
        M: Message,
        R: Message,
        F: FnMut(M) -> A + Send + 'static,
        A: Future<Output = R> + Send + 'static,
    {
        // Before anybody can know of the name.
        let (mailbox, inbox) = self.router().new_mailbox(&name);
        // The mailbox of a process that has ended is about to be removed.
        if !self.router().install(&mailbox, Mailbox::is_closed) && !self.replaces {
            let by = self.me().node.clone();
            return Err(RegisterNameError::Taken { name, by });
        }
        let installed = Installed { router: Arc::clone(self.router()), mailbox };
        let registration = self.hold(name, meta, consent).await?;
        let held = Held::clone(&registration);
        // A replaced process of this node may have the name's mailbox, and this one may already be replaced too.
        self.router().install(&installed.mailbox, |_| held.get().is_some());
        let task = tokio::spawn(run(inbox, handler, (registration, installed)));
        let process = Process { held, task: AbortOnDropHandle::new(task) };
        self.await_replacement(consent).await?;
        Ok(process)
    }

    /// Sends a message to the process with this name, without waiting for a reply. Cancel-safe.
    ///
    /// The message is delivered at most once; use [`Names::call`] if you need confirmation.
    /// Messages from one sender arrive in order, as long as the name does not move and its node
    /// stays connected. A message to another node may take at most 16 MiB when encoded. The size of
    /// a local message is not checked.
    ///
    /// If the process's mailbox is full, the call waits for up to 5 s. A slow process therefore
    /// loses messages in only two cases:
    ///
    /// - The messages from other nodes that wait for all processes on its node exceed 256 MiB.
    /// - The messages are relayed by a third node that cannot forward them fast enough.
    ///
    /// Casts to a node that has stopped answering wait for those 5 s only once. After that, a cast
    /// that would have to wait fails at once with [`MailError::Unreachable`].
    ///
    /// # Errors
    /// See [`MailError`]. After an error, the message was not sent.
    pub async fn cast<M: Message>(&self, name: &str, message: M) -> Result<(), MailError> {
        self.cast_to(&self.find(name)?, Body::new(message)).await
    }

    /// Sends a message to the process with this name, and waits up to 5 s for the reply.
    ///
    /// If the process is on this node, nothing is encoded. Between nodes, a message or reply larger
    /// than 16 MiB is refused.
    ///
    /// # Errors
    /// Each variant of [`MailError`] says whether the message was handled.
    pub async fn call<M: Message, R: Message>(
        &self,
        name: &str,
        message: M,
    ) -> Result<R, MailError> {
        self.call_within(MAIL_TIMEOUT, name, message).await
    }

    /// Like [`Names::call`], but with a time limit that you choose.
    ///
    /// # Errors
    /// The same as for [`Names::call`].
    pub async fn call_within<M: Message, R: Message>(
        &self,
        patience: Duration,
        name: &str,
        message: M,
    ) -> Result<R, MailError> {
        self.call_to(patience, &self.find(name)?, Body::new(message)).await
    }

    pub(crate) async fn cast_to(&self, to: &Registered, body: Body) -> Result<(), MailError> {
        self.way(to, &self.holder(to)).cast(body).await
    }

    pub(crate) async fn call_to<R: Message>(
        &self,
        patience: Duration,
        to: &Registered,
        body: Body,
    ) -> Result<R, MailError> {
        self.way(to, &self.holder(to)).call(patience, body).await
    }

    fn way<'a>(
        &'a self,
        to: &'a Registered,
        now: &'a (dyn Fn() -> Option<SessionId> + Sync),
    ) -> Way<'a> {
        Way { router: self.router(), to: to.session(), name: to.name(), now }
    }

    /// Who has a name by now.
    fn holder(&self, of: &Registered) -> impl Fn() -> Option<SessionId> + Sync {
        move || self.lookup(of.name().as_str()).map(|now| now.session().clone())
    }

    fn find(&self, name: &str) -> Result<Registered, MailError> {
        self.lookup(name).ok_or_else(|| MailError::NotFound { name: name.to_owned() })
    }
}

async fn run<M: Message, R: Message, A: Future<Output = R>>(
    mut inbox: MailboxReceiver,
    mut handler: impl FnMut(M) -> A,
    (registration, _installed): (Registration, Installed),
) {
    let mut lost = pin!(registration.lost());
    loop {
        let (message, reply) = tokio::select! {
            biased;
            // Another one serves the name: two would answer differently.
            _ = &mut lost => return,
            next = inbox.receive() => next,
        };
        let answer = tokio::select! {
            biased;
            _ = &mut lost => return,
            answer = handler(message) => answer,
        };
        if let Some(reply) = reply {
            reply.send(Ok(Body::new(answer)));
        }
    }
}

impl fmt::Debug for Installed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Installed").field(self.mailbox.name()).finish()
    }
}
