//! Finds the mailbox that a message is for, and the call that an answer is for.

mod broadcast;
mod context;
mod delivery;
mod routes;
mod silence;
mod tasks;
mod transport;

use std::collections::BTreeMap;
use std::collections::hash_map::RandomState;
use std::fmt;
use std::hash::Hash;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use dashmap::{DashMap, Entry};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

pub(super) use self::context::Context;
use self::delivery::{Delivery, call_id_of};
use self::tasks::{Tasks, UNREAD_CAST};
use self::transport::Transport;
use super::flow_control::{Windows, is_told};
use super::losses::Loss;
use super::mailbox::{Answer, Body, Mailbox, MailboxReceiver, Place, Refusal, Reply};
use super::wire_message::{CallId, Purpose, Terms, Undelivered, WireMessage};
use crate::link::{Class, Mailer, Receive, SendError};
use crate::msgpack;
use crate::rules::ids::{Name, SessionId};
use crate::rules::names::{MEMBER_SEPARATOR, NameIndex, Scope};

/// Mailboxes are spread over so many locks.
const SHARDS: usize = 16;

/// One for each scope that this node has joined: they share what links bring.
#[derive(Default)]
pub(crate) struct Routers {
    all: DashMap<Scope, Arc<Router>, RandomState>,
    transport: Arc<Transport>,
}

impl Routers {
    /// Adds the one of a scope.
    pub(crate) fn open(&self, scope: &Scope, index: Arc<NameIndex>) -> Arc<Router> {
        let router = Arc::new(Router::new(scope.clone(), index, self.transport.clone()));
        self.all.insert(scope.clone(), router.clone());
        router
    }

    /// This node has left the scope: nobody is served there any more, and nobody reached.
    pub(crate) fn close(&self, scope: &Scope) {
        if let Some((_, router)) = self.all.remove(scope) {
            router.is_closed.store(true, Ordering::Relaxed);
            router.calls.clear();
            router.windows.close();
        }
    }

    /// The links are there.
    pub(crate) fn connect(&self, me: SessionId, mailer: Mailer) {
        // Once in a node's life.
        let _ = self.transport.way.set((me, mailer));
    }

    /// Decides whether the nodes for which senders wait are silent. Call it at least once a tick.
    pub(crate) fn review_silences(&self, is_unresponsive: impl FnMut(&SessionId) -> bool) {
        self.transport.silences.review(is_unresponsive);
    }

    /// Reports the recent casts to a node that has died, or whose link has broken.
    pub(crate) fn report_casts_in_doubt(&self, to: &SessionId) {
        let cause =
            "casts to this receiver may be lost, at most so many: the link to its node has broken";
        for router in &self.all {
            for (name, casts) in router.windows.take_unacknowledged(to) {
                self.transport.context.losses.report(
                    Loss::Link,
                    name.as_str(),
                    casts as usize,
                    cause,
                );
            }
        }
    }

    /// Those that are there and that no link leads to, each with who relays to it, if that is known.
    pub(crate) fn reroute(&self, unlinked: BTreeMap<SessionId, Option<SessionId>>) {
        let mut routes = self.transport.routes();
        if routes.is_empty() && unlinked.is_empty() {
            return;
        }
        routes.set_unlinked(unlinked);
        drop(routes);
        let Some((_, mailer)) = self.transport.way.get() else {
            return;
        };
        let is_reached =
            |to: &SessionId| self.transport.relay_to(to).is_some() || mailer.is_linked(to);
        for router in &self.all {
            // As when a link breaks, whoever waits for an answer is told.
            router.calls.retain(|_, call| call.by == call.to || is_reached(&call.to));
        }
    }

    /// `by` has written the message, and the link to `via` has brought it.
    fn deliver(
        &self,
        (by, via): (&SessionId, &SessionId),
        scope: Scope,
        wire_message: WireMessage,
    ) {
        let Some(router) = self.all.get(&scope).map(|router| router.clone()) else {
            // Whoever is in a scope writes only to others that are; this node has just left it, or been restarted.
            let cause = "this node is not in the scope of its receiver";
            self.transport.context.losses.report(Loss::Unknown, by.node.as_str(), 1, cause);
            match wire_message {
                WireMessage::Ask { to, sent } => {
                    self.transport.answer(
                        &scope,
                        (by, Some(via)),
                        &WireMessage::Taken { by: to, upto: sent },
                    );
                }
                WireMessage::Post { call: Some(call), from, .. } => {
                    let reply = WireMessage::Reply { call, result: Err(Undelivered::Unknown) };
                    self.transport.answer(&scope, way_back((by, via), from.as_ref()), &reply);
                }
                _ => {}
            }
            return;
        };
        match wire_message {
            WireMessage::Post { to, body, call, number, from, purpose, left_ms } => {
                router.post((by, via), Delivery { to, body, call, number, purpose, left_ms }, from);
            }
            WireMessage::Broadcast { to, body } => router.take_broadcast(by, to, &body),
            WireMessage::Ask { to, sent } => router.asked(by, to, sent),
            WireMessage::Taken { by: name, upto } => {
                self.transport.silences.note_acknowledgement(by);
                router.windows.taken(by, &name, upto);
            }
            WireMessage::Reply { call, result } => router.answered(call, result),
            // One hop only.
            WireMessage::Relay { .. } => {}
        }
    }
}

impl Receive for Routers {
    fn receive(&self, by: &SessionId, message: Bytes) {
        let Some((scope, wire_message)) = self.read(by, &message) else {
            return;
        };
        let WireMessage::Relay { from, to, wire_message } = wire_message else {
            self.transport.routes().note_direct(by);
            return self.deliver((by, by), scope, wire_message);
        };
        let Some((scope, wire_message)) = self.read(by, &wire_message) else {
            return;
        };
        if self.transport.way.get().is_some_and(|(me, _)| *me == to) {
            // Nothing binds it to its writer but the word of who relays it: of strangers nothing is taken.
            if self.transport.accept_relayed(&from, by, &wire_message) {
                self.deliver((&from, by), scope, wire_message);
            }
        } else if from == *by {
            self.transport.relay(by, &to, (scope, wire_message), message);
        }
    }

    fn lost(&self, to: &SessionId, is_gone: bool) {
        if is_gone {
            self.transport.routes().remove(to);
        }
        for router in &self.all {
            // Whoever waits for an answer is told.
            router.calls.retain(|_, call| call.by != *to && (!is_gone || call.to != *to));
            router.windows.on_link_down(to, is_gone);
        }
    }
}

impl Routers {
    fn read(&self, by: &SessionId, message: &Bytes) -> Option<(Scope, WireMessage)> {
        let losses = &self.transport.context.losses;
        let report = |error: &_| losses.report(Loss::Undecodable, by.node.as_str(), 1, error);
        msgpack::decode(message)
            .inspect_err(|error: &rmp_serde::decode::Error| report(&error.to_string()))
            .ok()
    }
}

pub(crate) struct Router {
    scope: Scope,
    /// Who holds which name.
    index: Arc<NameIndex>,
    transport: Arc<Transport>,
    boxes: DashMap<Name, Mailbox, RandomState>,
    calls: DashMap<u64, Call, RandomState>,
    windows: Windows,
    is_closed: AtomicBool,
    /// Used only in the scope of tasks.
    tasks: Tasks,
}

/// Somebody here waits for an answer.
struct Call {
    /// Who was asked.
    to: SessionId,
    /// Whose link brings the answer.
    by: SessionId,
    reply: oneshot::Sender<Answer>,
}

/// A call, as long as somebody waits for its answer.
struct PendingCall<'a> {
    router: &'a Router,
    number: u64,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.router.calls.remove(&self.number);
    }
}

/// The caller, and the node whose link has brought its call. A call that was forwarded `from` its
/// caller has no way back.
fn way_back<'a>(
    (by, via): (&'a SessionId, &'a SessionId),
    from: Option<&'a SessionId>,
) -> (&'a SessionId, Option<&'a SessionId>) {
    from.map_or((by, Some(via)), |caller| (caller, None))
}

/// A numbered message that waits in a mailbox. Its writer is told when it is out of it.
pub(super) struct Numbered {
    router: Weak<Router>,
    of: Mailbox,
    writer: SessionId,
    number: u64,
    len: usize,
}

impl Drop for Numbered {
    fn drop(&mut self) {
        self.of.waiting().went(&self.writer, self.number);
        if is_told(self.number, self.len)
            && let Some(router) = self.router.upgrade()
        {
            let (by, upto) = (self.of.name().clone(), self.number);
            router.answer(&self.writer, &WireMessage::Taken { by, upto });
        }
    }
}

impl Router {
    fn new(scope: Scope, index: Arc<NameIndex>, transport: Arc<Transport>) -> Self {
        let (boxes, calls, windows) = (map(), map(), Windows::new(transport.forgotten.clone()));
        let (is_closed, tasks) = Default::default();
        Self { scope, index, transport, boxes, calls, windows, is_closed, tasks }
    }

    pub(crate) fn context(&self) -> Arc<Context> {
        Arc::clone(&self.transport.context)
    }

    /// Creates a process's mailbox, which gets no messages until it is installed.
    pub(crate) fn new_mailbox(&self, name: &Name) -> (Mailbox, MailboxReceiver) {
        let mailbox = Mailbox::new(name.clone(), Arc::clone(&self.transport.context.losses));
        (mailbox.clone(), MailboxReceiver(mailbox))
    }

    /// Delivers a name's messages to `mailbox`, unless the name has a mailbox that `may_replace` rejects.
    pub(crate) fn install(
        &self,
        mailbox: &Mailbox,
        may_replace: impl FnOnce(&Mailbox) -> bool,
    ) -> bool {
        match self.boxes.entry(mailbox.name().clone()) {
            Entry::Occupied(present) if !may_replace(present.get()) => false,
            entry => {
                entry.insert(mailbox.clone());
                true
            }
        }
    }

    /// Puts a message into a mailbox of this node, without waiting for an answer.
    #[cfg(test)]
    pub(crate) fn put(&self, name: &Name, body: Body, is_call: bool) -> Option<()> {
        self.mailbox(name)?.try_put(body, is_call.then(|| Reply::new(drop)), None).ok()
    }

    /// A process takes none any more.
    pub(crate) fn remove(&self, mailbox: &Mailbox) {
        self.boxes.remove_if(mailbox.name(), |_, held| held.is_same(mailbox));
    }

    /// Sends a message, and waits while too many others wait for the same process. Cancel-safe.
    pub(crate) async fn cast(
        &self,
        to: &SessionId,
        name: &Name,
        body: Body,
    ) -> Result<(), Undeliverable> {
        let (me, mailer) = self.way()?;
        if to == me {
            return match self.mailbox(name) {
                Some(mailbox) => mailbox.put(body).await.map_err(Undeliverable::Untaken),
                None => Err(Undeliverable::Untaken(body)),
            };
        }
        let body = self.encode_body(name, &body)?;
        // Of who is gone nobody would ever forget it.
        if !mailer.knows(to) && self.transport.relay_to(to).is_none() {
            return Err(Undeliverable::NoWay);
        }
        let window = self.windows.to(to, name);
        let turn = window.turn().await;
        let mut has_asked = false;
        let number = loop {
            // Without a link, the question fails at once and spares the wait.
            match turn.place(body.len(), || has_asked || self.reaches(to)).await {
                Ok(number) => break number,
                Err(sent) => {
                    // The scope may have been left meanwhile.
                    self.way()?;
                    let wire_message = WireMessage::Ask { to: name.clone(), sent };
                    self.mail(mailer, (to, self.transport.relay_to(to)), name, &wire_message)
                        .await?;
                    has_asked = true;
                }
            }
        };
        let wire_message = Delivery::cast(name.clone(), number, &body).wire_message(None);
        let sent = self.mail(mailer, (to, self.transport.relay_to(to)), name, &wire_message).await;
        // Not before: what is asked next must not overtake it.
        drop(turn);
        sent
    }

    /// Awaits `send`, but drops it if it has to wait for a node that has been silent for `limit`.
    pub(crate) async fn unless_silent<F: Future>(
        &self,
        to: &SessionId,
        limit: Duration,
        send: Pin<&mut F>,
    ) -> Option<F::Output> {
        tokio::select! {
            biased;
            sent = send => Some(sent),
            () = self.transport.silences.wait(to, limit) => None,
        }
    }

    /// Sends a message and waits for the answer. Cancel-safe, but for what the process has done by then.
    pub(crate) async fn call(
        &self,
        to: &SessionId,
        name: &Name,
        body: Body,
        terms: Terms,
    ) -> Result<Body, Undeliverable> {
        self.exchange(to, name, body, terms.call_id.map(Purpose::Keyed), terms.deadline).await
    }

    /// Asks a node about a task. Cancel-safe.
    pub(crate) async fn request(
        &self,
        to: &SessionId,
        name: &Name,
        purpose: Purpose,
    ) -> Result<Body, Undeliverable> {
        self.exchange(to, name, Body::Encoded(Bytes::new()), Some(purpose), None).await
    }

    /// Tells a task's node that the answer to a keyed call has arrived.
    pub(crate) fn confirm(&self, to: &SessionId, name: &Name, call_id: &CallId) {
        let purpose = Purpose::Confirm(call_id.caller, call_id.number);
        if self.way().is_ok_and(|(me, _)| me == to) {
            return self.serve(to, name, purpose, Reply::new(drop));
        }
        let post = Delivery::new(name, Bytes::new(), Some(purpose));
        self.answer(to, &post.wire_message(None));
    }

    async fn exchange(
        &self,
        to: &SessionId,
        name: &Name,
        body: Body,
        purpose: Option<Purpose>,
        deadline: Option<Instant>,
    ) -> Result<Body, Undeliverable> {
        let (me, mailer) = self.way()?;
        let (reply, answer) = oneshot::channel();
        let mut sent = None;
        let _calling;
        if to == me {
            let mut reply = Reply::here(reply);
            match (purpose, self.mailbox(name)) {
                (None | Some(Purpose::Keyed(_)), None) => return Err(Undeliverable::Untaken(body)),
                (None | Some(Purpose::Keyed(_)), Some(mailbox)) => {
                    (reply.call_id, reply.deadline) = (call_id_of(purpose), deadline);
                    // A refusal is the answer.
                    let _ = mailbox.try_put(body, Some(reply), None);
                }
                (Some(purpose), _) => {
                    sent = Some(body);
                    self.serve(me, name, purpose, reply);
                }
            }
        } else {
            let encoded = self.encode_body(name, &body)?;
            sent = Some(body);
            let number = self.transport.calls.fetch_add(1, Ordering::Relaxed);
            let relay = self.transport.relay_to(to);
            let by = relay.clone().unwrap_or_else(|| to.clone());
            self.calls.insert(number, Call { to: to.clone(), by, reply });
            _calling = PendingCall { router: self, number };
            let post = Delivery::new(name, encoded, purpose).into_call(number, deadline);
            self.mail(mailer, (to, relay), name, &post.wire_message(None)).await?;
        }
        // Not answered: the link has broken.
        match (answer.await.map_err(|_| Undeliverable::NoWay)?, sent) {
            (Answer::Given(Err(Undelivered::Unknown)), Some(message))
            | (Answer::Untaken(message), _) => Err(Undeliverable::Untaken(message)),
            (Answer::Given(answer), _) => answer.map_err(Undeliverable::Refused),
        }
    }

    /// Whether a node is this one, or a peer whose record has arrived.
    pub(crate) fn has_record(&self, node: &SessionId) -> bool {
        self.way().is_ok_and(|(me, _)| me == node) || self.transport.context.has_record(node)
    }

    /// Reports a message to or from `name` that is dropped or refused.
    pub(crate) fn report(&self, loss: Loss, name: &Name, cause: impl fmt::Display) {
        self.transport.context.losses.report(loss, name.as_str(), 1, cause);
    }

    /// Encodes a message or an answer for another node, or reports why that fails.
    pub(crate) fn encode_body(&self, name: &Name, body: &Body) -> Result<Bytes, Undeliverable> {
        let report =
            |refusal: &Undelivered| self.transport.refused(Loss::Refused, name.as_str(), refusal);
        body.encoded().inspect_err(report).map_err(Undeliverable::Refused)
    }

    /// Whether a link leads to a node, or to one that passes on what is for it.
    pub(crate) fn reaches(&self, to: &SessionId) -> bool {
        self.way().is_ok_and(|(me, mailer)| {
            to == me || mailer.is_linked(to) || self.transport.relay_to(to).is_some()
        })
    }

    /// To how many nodes it has sent messages that it keeps count of.
    #[cfg(test)]
    pub(crate) fn counted(&self) -> usize {
        self.windows.nodes()
    }

    fn way(&self) -> Result<&(SessionId, Mailer), Undeliverable> {
        let way = self.transport.way.get().filter(|_| !self.is_closed.load(Ordering::Relaxed));
        way.ok_or(Undeliverable::NoWay)
    }

    /// One on this node.
    fn mailbox(&self, name: &Name) -> Option<Mailbox> {
        self.boxes.get(name).map(|mailbox| mailbox.clone())
    }

    /// To whom a message about `name` goes first, and what that node is sent.
    fn address(
        &self,
        to: (&SessionId, Option<SessionId>),
        name: &Name,
        wire_message: &WireMessage,
    ) -> Result<(SessionId, Bytes), Undelivered> {
        let wire_message =
            self.encode(wire_message).and_then(|it| self.transport.address(&self.scope, to, it));
        wire_message
            .inspect_err(|refusal| self.transport.refused(Loss::Refused, name.as_str(), refusal))
    }

    /// Sends a message to a node, or to who passes it on.
    async fn mail(
        &self,
        mailer: &Mailer,
        to: (&SessionId, Option<SessionId>),
        name: &Name,
        wire_message: &WireMessage,
    ) -> Result<(), Undeliverable> {
        let awaited = matches!(wire_message, WireMessage::Post { call: Some(_), .. });
        let (by, wire_message) =
            self.address(to, name, wire_message).map_err(Undeliverable::Refused)?;
        let sent = match awaited {
            true => mailer.ask(&by, wire_message).await,
            false => mailer.send(&by, wire_message).await,
        };
        sent.map_err(|error| match error {
            SendError::TooLarge { .. } => Undeliverable::Refused(Undelivered::refused(error)),
            _ => Undeliverable::NoWay,
        })
    }

    fn post(
        self: &Arc<Self>,
        (by, via): (&SessionId, &SessionId),
        post: Delivery,
        from: Option<SessionId>,
    ) {
        let reply = |name: &Name, call| {
            let (router, name) = (Arc::clone(self), name.clone());
            let (writer, via) = way_back((by, via), from.as_ref());
            let (writer, via) = (writer.clone(), via.cloned());
            Reply::new(move |result| router.reply((&writer, via.as_ref()), &name, call, result))
        };
        if let Some(purpose) = post.purpose
            && !matches!(purpose, Purpose::Keyed(_) | Purpose::Forwarded)
        {
            let reply = post.call.map_or_else(|| Reply::new(drop), |call| reply(&post.to, call));
            return self.serve(by, &post.to, purpose, reply);
        }
        // There is a mailbox before its name is held, and until it is lost.
        let is_held_here = || from.is_some() || self.elsewhere(by, post.to.as_str()).is_none();
        let Some(mailbox) = self.mailbox(&post.to).filter(|_| is_held_here()) else {
            return self.forward((by, via), post, from);
        };
        let (deadline, sender) = (post.deadline(), from.as_ref().unwrap_or(by));
        let Delivery { to, body, call, number, purpose, .. } = post;
        let mut reply = call.map(|call| reply(&to, call));
        reply.iter_mut().for_each(|it| (it.call_id, it.deadline) = (call_id_of(purpose), deadline));
        let Some(memory) = self.transport.reserve(&body) else {
            return mailbox.refuse_as_full(reply);
        };
        let put = match number.filter(|_| call.is_none()) {
            Some(number) => self.put_numbered(&mailbox, (by, number), &body, Arc::new(memory)),
            None => mailbox.try_put(Body::Encoded(body), reply, Some((memory, sender))),
        };
        if matches!(put, Err(Refusal::Untaken)) {
            self.report(Loss::Unknown, &to, "its receiver has ended");
        }
    }

    /// Adds a cast that has a place in its writer's window.
    fn put_numbered(
        self: &Arc<Self>,
        mailbox: &Mailbox,
        (writer, number): (&SessionId, u64),
        body: &Bytes,
        memory: Arc<OwnedSemaphorePermit>,
    ) -> Result<(), Refusal> {
        if !mailbox.waiting().came(writer, number) {
            mailbox.refuse_as_full(None);
            return Err(Refusal::Full);
        }
        let (router, of) = (Arc::downgrade(self), mailbox.clone());
        let numbered =
            Box::new(Numbered { router, of, writer: writer.clone(), number, len: body.len() });
        let place = Place::Numbered(numbered, memory);
        mailbox
            .deliver(Body::Encoded(body.clone()), None, place, Some(writer))
            .map_err(|_| Refusal::Untaken)
    }

    /// Who else holds a name, but for whoever has written to it.
    fn elsewhere(&self, by: &SessionId, name: &str) -> Option<SessionId> {
        let (me, _) = self.way().ok()?;
        let holder = self.index.get(name)?.holder.session.clone();
        (holder != *me && holder != *by).then_some(holder)
    }

    /// It has moved, or the sender did not know better. Once only: two nodes could send each other a message for ever.
    fn forward(
        &self,
        (by, via): (&SessionId, &SessionId),
        post: Delivery,
        from: Option<SessionId>,
    ) {
        let (to, call, number) = (post.to.clone(), post.call, post.number);
        // It is in no mailbox here: nobody waits for a place in one.
        if let Some(upto) = number.filter(|number| is_told(*number, post.body.len())) {
            self.answer(by, &WireMessage::Taken { by: to.clone(), upto });
        }
        let holder = self.elsewhere(by, to.as_str());
        if let (None, Some(holder), Ok((_, mailer))) = (&from, holder, self.way()) {
            // The number belongs to this node's flow control, and reserves no capacity on the other node.
            let wire_message = Delivery { number: None, ..post }.wire_message(Some(by.clone()));
            let wire_message = self.address((&holder, None), &to, &wire_message);
            if wire_message.is_ok_and(|(_, wire_message)| {
                mailer.answer(&holder, Class::Mail, wire_message).is_ok()
            }) {
                return;
            }
        }
        match call {
            None if self.scope == Scope::Tasks => self.report(Loss::Unknown, &to, UNREAD_CAST),
            None if !to.as_str().contains(MEMBER_SEPARATOR) => {
                self.report(Loss::Unknown, &to, "no process has this name here");
            }
            // A caller is told, and a member of a group need not take messages.
            _ => Loss::Unknown.count(1),
        }
        if let Some(call) = call {
            self.reply(way_back((by, via), from.as_ref()), &to, call, Err(Undelivered::Unknown));
        }
    }

    /// How many of somebody's messages are out of a mailbox: all, if there is none.
    fn asked(&self, by: &SessionId, name: Name, sent: u64) {
        let taken = self.boxes.get(&name).map(|mailbox| mailbox.waiting().taken(by, sent));
        self.answer(by, &WireMessage::Taken { by: name, upto: taken.unwrap_or(sent) });
    }

    fn reply(
        &self,
        to: (&SessionId, Option<&SessionId>),
        name: &Name,
        call: u64,
        result: Result<Body, Undelivered>,
    ) {
        let report =
            |refusal: &Undelivered| self.transport.refused(Loss::Refused, name.as_str(), refusal);
        let result = result.and_then(|body| body.encoded().inspect_err(report));
        self.transport.answer(&self.scope, to, &WireMessage::Reply { call, result });
    }

    fn answer(&self, to: &SessionId, wire_message: &WireMessage) {
        self.transport.answer(&self.scope, (to, None), wire_message);
    }

    /// Whoever it was forwarded to answers as well as whom it was sent to: this node need not know of that one yet.
    fn answered(&self, call: u64, result: Result<Bytes, Undelivered>) {
        if let Some((_, Call { reply, .. })) = self.calls.remove(&call) {
            // Whoever called may have stopped waiting.
            let _ = reply.send(Answer::Given(result.map(Body::Encoded)));
        }
    }

    fn encode(&self, wire_message: &WireMessage) -> Result<Bytes, Undelivered> {
        self.transport.encode(&self.scope, wire_message)
    }
}

fn map<K: Eq + Hash, V>() -> DashMap<K, V, RandomState> {
    DashMap::with_capacity_and_hasher_and_shard_amount(0, RandomState::new(), SHARDS)
}

/// Why a message was not sent.
pub(crate) enum Undeliverable {
    /// There is no link.
    NoWay,
    /// Nobody of that name takes messages there: this one can be sent again.
    Untaken(Body),
    /// This node knows already what the answer would be.
    Refused(Undelivered),
}

impl fmt::Debug for Routers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.all.iter().map(|router| router.clone())).finish()
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Router({} mailboxes)", self.boxes.len())
    }
}
