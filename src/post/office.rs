//! Finds the mailbox that a letter is for, and the call that an answer is for.

mod broadcast;
mod context;
mod line;
mod post;
mod routes;
mod silence;
mod tasks;

use std::collections::BTreeSet;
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
use self::line::Line;
use self::post::{Post, ticket_of};
use self::tasks::{Tasks, UNREAD_CAST};
use super::flow::{Windows, is_told};
use super::letter::{Letter, Purpose, Terms, Ticket, Undelivered};
use super::losses::Loss;
use super::mailbox::{Answer, Body, Letters, Mailbox, Place, Refusal, Reply};
use crate::link::{Class, Mailer, Receive, SendError};
use crate::msgpack;
use crate::rules::ids::{Name, SessionId};
use crate::rules::names::{MEMBER_SEPARATOR, NameIndex, Scope};

/// Mailboxes are spread over so many locks.
const SHARDS: usize = 16;

/// One for each scope that this node has joined: they share what links bring.
#[derive(Default)]
pub(crate) struct Offices {
    all: DashMap<Scope, Arc<Office>, RandomState>,
    line: Arc<Line>,
}

impl Offices {
    /// Adds the one of a scope.
    pub(crate) fn open(&self, scope: &Scope, index: Arc<NameIndex>) -> Arc<Office> {
        let office = Arc::new(Office::new(scope.clone(), index, self.line.clone()));
        self.all.insert(scope.clone(), office.clone());
        office
    }

    /// This node has left the scope: nobody is served there any more, and nobody reached.
    pub(crate) fn close(&self, scope: &Scope) {
        if let Some((_, office)) = self.all.remove(scope) {
            office.is_closed.store(true, Ordering::Relaxed);
            office.calls.clear();
            office.windows.close();
        }
    }

    /// The links are there.
    pub(crate) fn connect(&self, me: SessionId, mailer: Mailer) {
        // Once in a node's life.
        let _ = self.line.way.set((me, mailer));
    }

    pub(crate) fn set_peers_with_record(&self, peers: BTreeSet<SessionId>) {
        self.line.context.set_peers_with_record(peers);
    }

    /// Decides whether the nodes for which senders wait are silent. Call it at least once a tick.
    pub(crate) fn review_silences(&self, is_unresponsive: impl FnMut(&SessionId) -> bool) {
        self.line.silences.review(is_unresponsive);
    }

    /// Reports the recent casts to a node that has died, or whose link has broken.
    pub(crate) fn report_casts_in_doubt(&self, to: &SessionId) {
        let cause =
            "casts to this receiver may be lost, at most so many: the link to its node has broken";
        for office in &self.all {
            for (name, casts) in office.windows.take_unacknowledged(to) {
                self.line.context.losses.report(Loss::Link, name.as_str(), casts as usize, cause);
            }
        }
    }

    /// Those that are there and that no link leads to, each with who relays to it, if that is known.
    pub(crate) fn reroute(&self, unlinked: BTreeSet<SessionId, Option<SessionId>>) {
        let mut routes = self.line.routes();
        if routes.is_empty() && unlinked.is_empty() {
            return;
        }
        routes.set_unlinked(unlinked);
        drop(routes);
        let Some((_, mailer)) = self.line.way.get() else {
            return;
        };
        let is_reached = |to: &SessionId| self.line.relay_to(to).is_some() || mailer.is_linked(to);
        for office in &self.all {
            // As when a link breaks, whoever waits for an answer is told.
            office.calls.retain(|_, call| call.by == call.to || is_reached(&call.to));
        }
    }

    /// `by` has written the letter, and the link to `via` has brought it.
    fn deliver(&self, (by, via): (&SessionId, &SessionId), scope: Scope, letter: Letter) {
        let Some(office) = self.all.get(&scope).map(|office| office.clone()) else {
            // Whoever is in a scope writes only to others that are; this node has just left it, or been restarted.
            let cause = "this node is not in the scope of its receiver";
            self.line.context.losses.report(Loss::Unknown, by.node.as_str(), 1, cause);
            match letter {
                Letter::Ask { to, sent } => {
                    self.line.answer(
                        &scope,
                        (by, Some(via)),
                        &Letter::Taken { by: to, upto: sent },
                    );
                }
                Letter::Post { call: Some(call), from, .. } => {
                    let reply = Letter::Reply { call, result: Err(Undelivered::Unknown) };
                    self.line.answer(&scope, way_back((by, via), from.as_ref()), &reply);
                }
                _ => {}
            }
            return;
        };
        match letter {
            Letter::Post { to, body, call, number, from, purpose, left_ms } => {
                office.post((by, via), Post { to, body, call, number, purpose, left_ms }, from);
            }
            Letter::Broadcast { to, body } => office.take_broadcast(by, to, &body),
            Letter::Ask { to, sent } => office.asked(by, to, sent),
            Letter::Taken { by: name, upto } => {
                self.line.silences.note_acknowledgement(by);
                office.windows.taken(by, &name, upto);
            }
            Letter::Reply { call, result } => office.answered(call, result),
            // One hop only.
            Letter::Relay { .. } => {}
        }
    }
}

impl Receive for Offices {
    fn receive(&self, by: &SessionId, message: Bytes) {
        let Some((scope, letter)) = self.read(by, &message) else {
            return;
        };
        let Letter::Relay { from, to, letter } = letter else {
            self.line.routes().note_direct(by);
            return self.deliver((by, by), scope, letter);
        };
        let Some((scope, letter)) = self.read(by, &letter) else {
            return;
        };
        if self.line.way.get().is_some_and(|(me, _)| *me == to) {
            // Nothing binds it to its writer but the word of who relays it: of strangers nothing is taken.
            if self.line.accept_relayed(&from, by, &letter) {
                self.deliver((&from, by), scope, letter);
            }
        } else if from == *by {
            self.line.relay(by, &to, (scope, letter), message);
        }
    }

    fn lost(&self, to: &SessionId, is_gone: bool) {
        if is_gone {
            self.line.routes().remove(to);
        }
        for office in &self.all {
            // Whoever waits for an answer is told.
            office.calls.retain(|_, call| call.by != *to && (!is_gone || call.to != *to));
            office.windows.on_link_down(to, is_gone);
        }
    }
}

impl Offices {
    fn read(&self, by: &SessionId, message: &Bytes) -> Option<(Scope, Letter)> {
        let losses = &self.line.context.losses;
        let report = |error: &_| losses.report(Loss::Undecodable, by.node.as_str(), 1, error);
        msgpack::decode(message)
            .inspect_err(|error: &rmp_serde::decode::Error| report(&error.to_string()))
            .ok()
    }
}

pub(crate) struct Office {
    scope: Scope,
    /// Who holds which name.
    index: Arc<NameIndex>,
    line: Arc<Line>,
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
struct Calling<'a> {
    office: &'a Office,
    number: u64,
}

impl Drop for Calling<'_> {
    fn drop(&mut self) {
        self.office.calls.remove(&self.number);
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
    office: Weak<Office>,
    of: Mailbox,
    writer: SessionId,
    number: u64,
    len: usize,
}

impl Drop for Numbered {
    fn drop(&mut self) {
        self.of.waiting().went(&self.writer, self.number);
        if is_told(self.number, self.len)
            && let Some(office) = self.office.upgrade()
        {
            let (by, upto) = (self.of.name().clone(), self.number);
            office.answer(&self.writer, &Letter::Taken { by, upto });
        }
    }
}

impl Office {
    fn new(scope: Scope, index: Arc<NameIndex>, line: Arc<Line>) -> Self {
        let (boxes, calls, windows) = (map(), map(), Windows::new(line.forgotten.clone()));
        let (is_closed, tasks) = Default::default();
        Self { scope, index, line, boxes, calls, windows, is_closed, tasks }
    }

    pub(crate) fn context(&self) -> Arc<Context> {
        Arc::clone(&self.line.context)
    }

    /// Creates a process's mailbox, which gets no messages until it is installed.
    pub(crate) fn new_mailbox(&self, name: &Name) -> (Mailbox, Letters) {
        let mailbox = Mailbox::new(name.clone(), Arc::clone(&self.line.context.losses));
        (mailbox.clone(), Letters(mailbox))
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
        if !mailer.knows(to) && self.line.relay_to(to).is_none() {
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
                    let letter = Letter::Ask { to: name.clone(), sent };
                    self.mail(mailer, (to, self.line.relay_to(to)), name, &letter).await?;
                    has_asked = true;
                }
            }
        };
        let letter = Post::cast(name.clone(), number, &body).letter(None);
        let sent = self.mail(mailer, (to, self.line.relay_to(to)), name, &letter).await;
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
            () = self.line.silences.wait(to, limit) => None,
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
        self.exchange(to, name, body, terms.ticket.map(Purpose::Keyed), terms.deadline).await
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
    pub(crate) fn confirm(&self, to: &SessionId, name: &Name, ticket: &Ticket) {
        let purpose = Purpose::Confirm(ticket.caller, ticket.number);
        if self.way().is_ok_and(|(me, _)| me == to) {
            return self.serve(to, name, purpose, Reply::new(drop));
        }
        let post = Post::new(name, Bytes::new(), Some(purpose));
        self.answer(to, &post.letter(None));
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
                    (reply.ticket, reply.deadline) = (ticket_of(purpose), deadline);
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
            let number = self.line.calls.fetch_add(1, Ordering::Relaxed);
            let relay = self.line.relay_to(to);
            let by = relay.clone().unwrap_or_else(|| to.clone());
            self.calls.insert(number, Call { to: to.clone(), by, reply });
            _calling = Calling { office: self, number };
            let post = Post::new(name, encoded, purpose).into_call(number, deadline);
            self.mail(mailer, (to, relay), name, &post.letter(None)).await?;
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
        self.way().is_ok_and(|(me, _)| me == node) || self.line.context.has_record(node)
    }

    /// Reports a message to or from `name` that is dropped or refused.
    pub(crate) fn report(&self, loss: Loss, name: &Name, cause: impl fmt::Display) {
        self.line.context.losses.report(loss, name.as_str(), 1, cause);
    }

    /// Encodes a message or an answer for another node, or reports why that fails.
    pub(crate) fn encode_body(&self, name: &Name, body: &Body) -> Result<Bytes, Undeliverable> {
        let report =
            |refusal: &Undelivered| self.line.refused(Loss::Refused, name.as_str(), refusal);
        body.encoded().inspect_err(report).map_err(Undeliverable::Refused)
    }

    /// Whether a link leads to a node, or to one that passes on what is for it.
    pub(crate) fn reaches(&self, to: &SessionId) -> bool {
        self.way().is_ok_and(|(me, mailer)| {
            to == me || mailer.is_linked(to) || self.line.relay_to(to).is_some()
        })
    }

    /// To how many nodes it has sent messages that it keeps count of.
    #[cfg(test)]
    pub(crate) fn counted(&self) -> usize {
        self.windows.nodes()
    }

    fn way(&self) -> Result<&(SessionId, Mailer), Undeliverable> {
        let way = self.line.way.get().filter(|_| !self.is_closed.load(Ordering::Relaxed));
        way.ok_or(Undeliverable::NoWay)
    }

    /// One on this node.
    fn mailbox(&self, name: &Name) -> Option<Mailbox> {
        self.boxes.get(name).map(|mailbox| mailbox.clone())
    }

    /// To whom a letter about `name` goes first, and what that node is sent.
    fn address(
        &self,
        to: (&SessionId, Option<SessionId>),
        name: &Name,
        letter: &Letter,
    ) -> Result<(SessionId, Bytes), Undelivered> {
        let letter = self.encode(letter).and_then(|it| self.line.address(&self.scope, to, it));
        letter.inspect_err(|refusal| self.line.refused(Loss::Refused, name.as_str(), refusal))
    }

    /// Sends a letter to a node, or to who passes it on.
    async fn mail(
        &self,
        mailer: &Mailer,
        to: (&SessionId, Option<SessionId>),
        name: &Name,
        letter: &Letter,
    ) -> Result<(), Undeliverable> {
        let awaited = matches!(letter, Letter::Post { call: Some(_), .. });
        let (by, letter) = self.address(to, name, letter).map_err(Undeliverable::Refused)?;
        let sent = match awaited {
            true => mailer.ask(&by, letter).await,
            false => mailer.send(&by, letter).await,
        };
        sent.map_err(|error| match error {
            SendError::TooLarge { .. } => Undeliverable::Refused(Undelivered::refused(error)),
            _ => Undeliverable::NoWay,
        })
    }

    fn post(
        self: &Arc<Self>,
        (by, via): (&SessionId, &SessionId),
        post: Post,
        from: Option<SessionId>,
    ) {
        let reply = |name: &Name, call| {
            let (office, name) = (Arc::clone(self), name.clone());
            let (writer, via) = way_back((by, via), from.as_ref());
            let (writer, via) = (writer.clone(), via.cloned());
            Reply::new(move |result| office.reply((&writer, via.as_ref()), &name, call, result))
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
        let Post { to, body, call, number, purpose, .. } = post;
        let mut reply = call.map(|call| reply(&to, call));
        reply.iter_mut().for_each(|it| (it.ticket, it.deadline) = (ticket_of(purpose), deadline));
        let Some(memory) = self.line.reserve(&body) else {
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
        let (office, of) = (Arc::downgrade(self), mailbox.clone());
        let numbered =
            Box::new(Numbered { office, of, writer: writer.clone(), number, len: body.len() });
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

    /// It has moved, or the sender did not know better. Once only: two nodes could send each other a letter for ever.
    fn forward(&self, (by, via): (&SessionId, &SessionId), post: Post, from: Option<SessionId>) {
        let (to, call, number) = (post.to.clone(), post.call, post.number);
        // It is in no mailbox here: nobody waits for a place in one.
        if let Some(upto) = number.filter(|number| is_told(*number, post.body.len())) {
            self.answer(by, &Letter::Taken { by: to.clone(), upto });
        }
        let holder = self.elsewhere(by, to.as_str());
        if let (None, Some(holder), Ok((_, mailer))) = (&from, holder, self.way()) {
            // The number belongs to this node's flow control, and reserves no capacity on the other node.
            let letter = Post { number: None, ..post }.letter(Some(by.clone()));
            let letter = self.address((&holder, None), &to, &letter);
            if letter.is_ok_and(|(_, letter)| mailer.answer(&holder, Class::Mail, letter).is_ok()) {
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
        self.answer(by, &Letter::Taken { by: name, upto: taken.unwrap_or(sent) });
    }

    fn reply(
        &self,
        to: (&SessionId, Option<&SessionId>),
        name: &Name,
        call: u64,
        result: Result<Body, Undelivered>,
    ) {
        let report =
            |refusal: &Undelivered| self.line.refused(Loss::Refused, name.as_str(), refusal);
        let result = result.and_then(|body| body.encoded().inspect_err(report));
        self.line.answer(&self.scope, to, &Letter::Reply { call, result });
    }

    fn answer(&self, to: &SessionId, letter: &Letter) {
        self.line.answer(&self.scope, (to, None), letter);
    }

    /// Whoever it was forwarded to answers as well as whom it was sent to: this node need not know of that one yet.
    fn answered(&self, call: u64, result: Result<Bytes, Undelivered>) {
        if let Some((_, Call { reply, .. })) = self.calls.remove(&call) {
            // Whoever called may have stopped waiting.
            let _ = reply.send(Answer::Given(result.map(Body::Encoded)));
        }
    }

    fn encode(&self, letter: &Letter) -> Result<Bytes, Undelivered> {
        self.line.encode(&self.scope, letter)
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

impl fmt::Debug for Offices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.all.iter().map(|office| office.clone())).finish()
    }
}

impl fmt::Debug for Office {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Office({} mailboxes)", self.boxes.len())
    }
}
