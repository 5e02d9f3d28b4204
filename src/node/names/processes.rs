//! Named processes: each serves one message after the other, and can be reached from every node.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;

use super::mail::{MailError, PATIENCE, Way};
use crate::node::names::{Held, Names, RegisterNameError, Registration, free};
use crate::post::{Body, Envelope, Letters, Mailbox, Message, Office, mailbox, misunderstood};
use crate::registry::Registered;
use crate::rules::ids::{Name, SessionId};
use crate::rules::names::Consent;

/// A process that serves a name until this is dropped, its handler panics, or the name is lost to another node
/// ([`Held::lost`]). Either abandons the message that is being served; the name is free a moment later.
#[derive(Debug)]
#[must_use = "the process ends when this is dropped"]
pub struct Process {
    held: Held,
    task: AbortOnDropHandle<()>,
}

impl Process {
    /// Whether it has ended: its handler has panicked, or its name is lost.
    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Ends it, and returns when its name is free on this node.
    pub async fn stop(self) {
        let held = self.held.clone();
        drop(self);
        held.lost().await;
    }

    /// Lets it serve for as long as the runtime goes on, which keeps the node alive as a [`Node`](crate::Node) does, or until
    /// the name is lost to another node. Whoever has to know of that keeps the process, or clones what it holds, and awaits
    /// [`Held::lost`].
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
    office: Arc<Office>,
    name: Name,
    mailbox: Mailbox,
}

impl Installed {
    fn new(office: &Arc<Office>, name: &Name, mailbox: Mailbox) -> Option<Self> {
        let installed = office.install(name, mailbox.clone());
        installed.then(|| Self { office: office.clone(), name: name.clone(), mailbox })
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        self.office.remove(&self.name, &self.mailbox);
    }
}

impl Names {
    /// Registers a name as [`Names::register`] does and serves it on the present runtime: `handler` gets the messages
    /// that are sent to the name from any node, one after the other, and what it returns answers a [`Names::call`].
    /// 1,024 messages wait at most, and 256 of each other node that sent them with [`Names::cast`].
    ///
    /// # Errors
    /// As for [`Names::register`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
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

    /// As [`Names::process`]; with [`Consent::Local`] nobody is asked, as in [`Names::register_as`]. If another node serves
    /// the name as well, one of the two processes ends once they hear each other.
    ///
    /// # Errors
    /// As for [`Names::register`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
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
        let (mailbox, inbox) = mailbox();
        // Before anybody can know of the name.
        let Some(installed) = Installed::new(self.office(), &name, mailbox) else {
            let by = self.me().node.clone();
            return Err(RegisterNameError::Taken { name, by });
        };
        let registration = self.hold(name, meta, consent).await?;
        let held = Held::clone(&registration);
        let task = tokio::spawn(run(inbox, handler, (registration, installed)));
        Ok(Process { held, task: AbortOnDropHandle::new(task) })
    }

    /// Sends a message to whatever serves a name. It arrives once or not at all, and after those that the same sender sent
    /// before, as long as the name does not move and a link leads to its node: who needs to know that it has
    /// arrived uses [`Names::call`]. Waits, for 5 s at most, while as many messages wait for that process as it has room for: a
    /// slow one loses none, unless those from other nodes that wait for all processes of its node take more than 256 MiB, or
    /// they go by way of a third node that has more for it than the network takes. Encoded it may take 62 KiB, which is looked
    /// at only where the process is on another node. Cancel-safe.
    ///
    /// # Errors
    /// See [`MailError`]; it was not sent.
    pub async fn cast<M: Message>(&self, name: &str, message: M) -> Result<(), MailError> {
        self.cast_to(&self.find(name)?, Body::new(message)).await
    }

    /// Sends a message and waits for the answer, for 5 s at most. Where both are on this node nothing is encoded;
    /// elsewhere a message, or an answer, of more than 62 KiB is refused.
    ///
    /// # Errors
    /// See [`MailError`]: what each says of whether the message was served.
    pub async fn call<M: Message, R: Message>(
        &self,
        name: &str,
        message: M,
    ) -> Result<R, MailError> {
        self.call_within(PATIENCE, name, message).await
    }

    /// As [`Names::call`], with a limit of one's own.
    ///
    /// # Errors
    /// As for [`Names::call`].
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
        Way { office: self.office(), to: to.session(), name: to.name(), now }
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
    mut inbox: Letters,
    mut handler: impl FnMut(M) -> A,
    (registration, _installed): (Registration, Installed),
) {
    let mut lost = pin!(registration.lost());
    loop {
        let next = tokio::select! {
            biased;
            // Another one serves the name: two would answer differently.
            _ = &mut lost => return,
            next = inbox.recv() => next,
        };
        let Some((body, reply)) = next.map(Envelope::take_out) else {
            return;
        };
        let result = match body.open() {
            Ok(message) => tokio::select! {
                biased;
                _ = &mut lost => return,
                answer = handler(message) => Ok(Body::new(answer)),
            },
            Err(refused) => Err(refused),
        };
        match (reply, result) {
            (Some(reply), result) => reply.send(result),
            (None, Err(refused)) => {
                misunderstood(&refused);
            }
            (None, Ok(_)) => {}
        }
    }
}

impl fmt::Debug for Installed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Installed").field(&self.name).finish()
    }
}
