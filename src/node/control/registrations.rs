//! The registrars' place in the control loop: one for each scope that this node has joined.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Control;
use crate::clock::Clock;
use crate::link::Class;
use crate::messaging::Router;
use crate::node::shared::metrics;
use crate::node::shared::names::{Granted, NameRequest, NotGranted};
use crate::node::wire::{self, Wire};
use crate::rate::LogThrottle;
use crate::registry::Directory;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::interface::Gone;
use crate::rules::names::{
    self, Action, ChangeCause, ClusterView, Consent, Event, Reachability, Registrar,
    RegistrarTiming, Scope,
};
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::rules::timing::Timing;

/// Names that are let go of in one turn: a million would hold everything up.
const RELEASED: usize = 4_096;

/// How old the registrars' view of membership may be. Building it for each turn would slow registrations down.
const MAX_VIEW_AGE: Duration = Duration::from_millis(20);

/// All of them.
#[derive(Debug)]
pub(crate) struct Registrations {
    scopes: BTreeMap<Scope, Registration>,
    rounds: RegistrarTiming,
    /// Names that a node may hold in each.
    limit: usize,
    /// After a longer stall, peers may be about to declare this node dead, and to acquire its locks.
    max_stall: Duration,
    view: Arc<ClusterView>,
    /// When `view` was built. `None` after a change of membership.
    view_built_at: Option<Time>,
    /// This node leaves: it holds nothing any more, and takes part nowhere.
    closed: bool,
    /// Above all that was said in scopes that this node has left.
    ended: u64,
    /// About names that were left out.
    left_out: LogThrottle,
    /// About names that were lost to others.
    lost: LogThrottle,
}

type Reply = oneshot::Sender<Result<Granted, NotGranted>>;

/// One registrar, and who waits for it.
#[derive(Debug)]
struct Registration {
    registrar: Registrar,
    directory: Arc<Directory>,
    router: Arc<Router>,
    calls: u64,
    registering: BTreeMap<u64, (Vec<Name>, Reply)>,
    locking: BTreeMap<u64, (Name, Reply)>,
    reaching: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Registration {
    fn new(registrar: Registrar, directory: Arc<Directory>, router: Arc<Router>) -> Self {
        let (registering, locking, reaching) = Default::default();
        Self { registrar, directory, router, calls: 0, registering, locking, reaching }
    }

    /// Guards that were dropped come before whatever is asked for after that.
    fn take_released(&mut self, now: Time, most: usize) {
        let names = self.directory.take_released(most);
        if !names.is_empty() {
            self.registrar.handle(now, Event::Release { names });
        }
    }

    /// Drops the calls whose callers no longer wait.
    fn drop_abandoned_calls(&mut self, now: Time) {
        if self.directory.take_abandoned_waits() {
            self.locking.retain(|call, (name, reply)| {
                let waits = !reply.is_closed();
                if !waits {
                    self.registrar
                        .handle(now, Event::StopWaiting { call: *call, name: name.clone() });
                }
                waits
            });
        }
        if !self.reaching.is_empty() {
            self.reaching.retain(|_, reply| !reply.is_closed());
            self.registrar.retain_waiting(|call| self.reaching.contains_key(&call));
        }
    }
}

/// Whoever waits for something there waits in vain.
impl Drop for Registration {
    fn drop(&mut self) {
        self.directory.close();
    }
}

impl Registrations {
    /// With the scope of all nodes.
    pub(crate) fn new(
        me: &SessionId,
        (now, time): (Time, u64),
        timing: &Timing,
        limit: usize,
        (directory, router): (Arc<Directory>, Arc<Router>),
    ) -> Self {
        let rounds =
            RegistrarTiming { interval: timing.gossip_interval, timeout: timing.convergence() };
        let book = directory.index.clone();
        let registrar = Registrar::new(me.clone(), (now, time), rounds, limit, book);
        let common = Registration::new(registrar, directory, router);
        let scopes = BTreeMap::from([(Scope::All, common)]);
        Self {
            scopes,
            rounds,
            limit,
            max_stall: timing.silence_floor / 2,
            view: Arc::default(),
            view_built_at: None,
            closed: false,
            ended: 0,
            left_out: LogThrottle::default(),
            lost: LogThrottle::default(),
        }
    }

    pub(super) fn registrars_mut(&mut self) -> impl Iterator<Item = &mut Registrar> {
        self.scopes.values_mut().map(|scope| &mut scope.registrar)
    }

    /// Each joined scope, for inspection.
    pub(crate) fn registrars(&self) -> impl Iterator<Item = (&Scope, &Registrar, &Directory)> {
        self.scopes.iter().map(|(id, scope)| (id, &scope.registrar, &*scope.directory))
    }

    /// Tells all of them.
    pub(crate) fn feed(&mut self, clock: &dyn Clock, event: impl Fn() -> Event) {
        self.view_built_at = None;
        for scope in self.scopes.values_mut() {
            scope.registrar.handle(clock.boot(), event());
        }
    }

    /// Counts every node as a member of a scope. A node that is not a member says so when it is asked.
    fn invite_all(&mut self, scope: &Scope, now: Time) {
        let common = self.scopes.get(&Scope::All).map(|common| common.registrar.peers());
        let peers: Vec<(SessionId, Reachability)> = common.into_iter().flatten().collect();
        let Some(Registration { registrar, .. }) = self.scopes.get_mut(scope) else { return };
        for (peer, reachability) in peers {
            if !registrar.has_peer(&peer) {
                registrar.handle(now, Event::PeerUp(peer.clone()));
                if reachability == Reachability::Linked {
                    registrar.handle(now, Event::Linked(peer));
                }
            }
        }
    }

    /// Before others are told that this node leaves, and may have what it held.
    pub(crate) fn close(&mut self) {
        self.closed = true;
        self.scopes.clear();
    }

    /// When they have more to decide, if nothing happens meanwhile.
    pub(crate) fn next_turn(&self) -> Option<Time> {
        self.scopes.values().filter_map(|scope| scope.registrar.next_turn_at()).min()
    }
}

impl Control {
    pub(crate) fn on_wish(&mut self, scope: Scope, wish: NameRequest) {
        let now = self.clock.boot();
        if self.names.closed {
            return;
        }
        if let NameRequest::Join { reply } = wish {
            let joined = self.join_scope(scope);
            // Whoever asked may have stopped waiting.
            return drop(reply.send(joined));
        }
        if let NameRequest::Quit { of, reply } = wish {
            let joined = self.names.scopes.get(&scope);
            if joined.is_some_and(|now| Arc::ptr_eq(&now.directory, &of)) {
                self.quit_scope(&scope);
            }
            // Whoever asked may have stopped waiting.
            let _ = reply.send(());
            return;
        }
        self.update_cluster_view(now);
        if matches!(wish, NameRequest::Confirm { .. }) {
            // A node that joined the scope during the stall may have acquired the lock.
            self.names.invite_all(&scope, now);
        }
        // Only who takes part has an answer.
        let Some(scope) = self.names.scopes.get_mut(&scope) else {
            return;
        };
        scope.registrar.set_clock(now, self.tokens.time(now));
        scope.take_released(now, usize::MAX);
        scope.calls += 1;
        let call = scope.calls;
        let event = match wish {
            // It does not know yet what the others hold.
            NameRequest::Register { consent: Consent::Arbitrated, reply, .. }
            | NameRequest::Replace { reply, .. }
                if self.machine.state() == NodeState::Joining =>
            {
                return drop(reply.send(Err(NotGranted::Joining)));
            }
            NameRequest::Replace { names, reply } => {
                let all = names.iter().map(|(name, _)| name.clone()).collect();
                scope.registering.insert(call, (all, reply));
                Event::Replace { call, names }
            }
            // The caller has stopped waiting while its command was queued.
            NameRequest::Lock { reply, .. } if reply.is_closed() => return,
            NameRequest::Lock { name, reply } => {
                scope.locking.insert(call, (name.clone(), reply));
                Event::Lock { call, name }
            }
            NameRequest::Confirm { name, reply } => {
                scope.reaching.insert(call, reply);
                Event::Confirm { call, name }
            }
            NameRequest::Register { names, consent, reply } => {
                let all = names.iter().map(|(name, _)| name.clone()).collect();
                scope.registering.insert(call, (all, reply));
                Event::Register { call, names, consent }
            }
            NameRequest::Update { name, born, meta, reply } => {
                scope.registrar.handle(now, Event::UpdateMeta { name, registered_at: born, meta });
                let _ = reply.send(());
                return;
            }
            NameRequest::Reach { peers, reply } => {
                scope.reaching.insert(call, reply);
                match peers {
                    Some(peers) => Event::AwaitPeers { call, peers },
                    None => Event::AwaitLinkedPeers { call },
                }
            }
            NameRequest::Witness { reply } => {
                scope.reaching.insert(call, reply);
                Event::AwaitLockWitnesses { call }
            }
            NameRequest::Know { reply } => {
                scope.reaching.insert(call, reply);
                Event::AwaitAllNames { call }
            }
            NameRequest::Resolve { by } => return scope.registrar.resolver = Some(by),
            NameRequest::Nodes { reply } => {
                let others = scope.registrar.peers().map(|(session, _)| session.node);
                let nodes: BTreeSet<NodeId> = others.chain([self.me.node.clone()]).collect();
                return drop(reply.send(nodes.into_iter().collect()));
            }
            NameRequest::Join { .. } | NameRequest::Quit { .. } => return,
        };
        scope.registrar.handle(now, event);
    }

    fn join_scope(&mut self, scope: Scope) -> (Arc<Directory>, Arc<Router>) {
        if let Some(joined) = self.names.scopes.get(&scope) {
            return (joined.directory.clone(), joined.router.clone());
        }
        let directory = Arc::new(self.shared_state.names.another());
        let router = self.shared_state.routers.open(&scope, directory.index.clone());
        let now = self.clock.boot();
        let mut registrar = Registrar::new(
            self.me.clone(),
            (now, self.tokens.time(now).max(self.names.ended)),
            self.names.rounds,
            self.names.limit,
            directory.index.clone(),
        );
        registrar.is_named_scope = true;
        registrar.handle(now, Event::View(self.names.view.clone()));
        let joined = Registration::new(registrar, directory.clone(), router.clone());
        self.names.scopes.insert(scope.clone(), joined);
        self.names.invite_all(&scope, now);
        (directory, router)
    }

    /// What this node holds there is released. The registry of all nodes is left with the node.
    fn quit_scope(&mut self, scope: &Scope) {
        if *scope == Scope::All {
            return;
        }
        if let Some(left) = self.names.scopes.remove(scope) {
            self.shared_state.routers.close(scope);
            self.names.ended = self.names.ended.max(left.registrar.successor_clock());
            let others: Vec<SessionId> =
                left.registrar.peers().map(|(session, _)| session).collect();
            self.send_names(&others, scope, None);
        }
    }

    pub(crate) fn on_names_message(
        &mut self,
        from: SessionId,
        scope: Scope,
        message: Option<names::Message>,
    ) {
        let now = self.clock.boot();
        self.update_cluster_view(now);
        match (self.names.scopes.get_mut(&scope), message) {
            (Some(joined), Some(message)) => {
                // It has joined since it said that it had not.
                let is_linked = self.peers.is_linked(&from);
                if scope != Scope::All
                    && !joined.registrar.has_peer(&from)
                    && (is_linked || self.machine.is_listed(&from))
                    // Its last words may come after its goodbye.
                    && !self.machine.is_gone(&from)
                {
                    joined.registrar.handle(now, Event::PeerUp(from.clone()));
                    if is_linked {
                        joined.registrar.handle(now, Event::Linked(from.clone()));
                    }
                }
                joined.registrar.handle(now, Event::Message { from, message });
            }
            (Some(joined), None) if scope != Scope::All => {
                joined.registrar.handle(now, Event::PeerGone(from, Gone::Left));
            }
            (None, Some(_)) => self.send_names(&[from], &scope, None),
            (_, None) => {}
        }
    }

    fn update_cluster_view(&mut self, now: Time) {
        let is_recent = self.names.view_built_at.is_some_and(|at| now.since(at) < MAX_VIEW_AGE);
        if !is_recent || self.names.view.bars_locks != self.machine.bars_locks() {
            let view = Arc::new(self.machine.cluster_view());
            self.names.feed(&*self.clock, || Event::View(view.clone()));
            (self.names.view, self.names.view_built_at) = (view, Some(now));
        }
    }

    /// Decides and carries out what follows from all that was taken in.
    pub(crate) fn act_on_names(&mut self) {
        let now = self.clock.boot();
        self.update_cluster_view(now);
        let (mut messages, mut taken) = (Vec::new(), Vec::<(Arc<names::Record>, _, _)>::new());
        for (id, scope) in &mut self.names.scopes {
            scope.registrar.set_clock(now, self.tokens.time(now));
            scope.take_released(now, RELEASED);
            scope.drop_abandoned_calls(now);
            let has_peers = self.names.view.has_peers();
            scope.directory.pulse.beat(now, has_peers.then_some(self.names.max_stall));
            scope.registrar.turn(now);
            let (mut changes, mut lost) = (Vec::new(), Vec::new());
            while let Some(action) = scope.registrar.poll() {
                match action {
                    Action::Send { to, message } => {
                        messages.push((to, id.clone(), *message));
                    }
                    Action::Registered { call, registered_at: born, refused } => {
                        let lock =
                            || scope.locking.remove(&call).map(|(it, reply)| (vec![it], reply));
                        let Some((mut names, reply)) =
                            scope.registering.remove(&call).or_else(lock)
                        else {
                            continue;
                        };
                        let not: BTreeSet<&Name> = refused.iter().map(|(name, _)| name).collect();
                        names.retain(|name| !not.contains(name));
                        let directory = scope.directory.clone();
                        // Whoever asked may have stopped waiting.
                        drop(reply.send(Ok(Granted { directory, names, born, refused })));
                    }
                    Action::WaitEnded { call } => {
                        if let Some(reply) = scope.reaching.remove(&call) {
                            // Whoever asked may have stopped waiting.
                            let _ = reply.send(());
                        }
                    }
                    Action::Notify(change) => {
                        let before = change
                            .before
                            .as_ref()
                            .filter(|_| change.cause == ChangeCause::Conflict);
                        lost.extend(before.filter(|it| it.holder.session == self.me).cloned());
                        changes.push(change);
                    }
                    Action::Released(name) => scope.directory.touch(&name),
                    Action::Contested(name) => scope.directory.note_conflict(&name),
                    Action::LockTaken { lock, by, at } => taken.push((lock, by, at)),
                    Action::OverLimit { of, ignored: names } => {
                        metrics::registrations_left_out(names);
                        if let Some(unsaid) = self.names.left_out.speak(now) {
                            tracing::warn!(
                                target: "handover::node", peer = %of, names, unsaid,
                                "a peer holds more names than this node's limit, and the excess \
                                 is ignored: set the same `max_registrations` on all nodes"
                            );
                        }
                    }
                }
            }
            // A lock that another node has taken gets a warning of its own.
            lost.retain(|it| !taken.iter().any(|(lock, ..)| Arc::ptr_eq(lock, it)));
            if let Some(first) = lost.first() {
                metrics::registrations_lost(lost.len());
                if let Some(unsaid) = self.names.lost.speak(now) {
                    tracing::warn!(
                        target: "handover::node", name = %crate::error::one_line(&first.name), names = lost.len(), unsaid,
                        "this node lost a name to another node that also registered it; any \
                         process that served the name here has ended"
                    );
                }
            }
            scope.directory.tell(changes);
        }
        for (to, scope, message) in messages {
            self.send_names(&to, &scope, Some(message));
        }
        taken.into_iter().for_each(|(lock, by, at)| self.record_taken_lock(&lock, &by, at));
    }

    /// To those that no link leads to by one hop, where that is known.
    pub(super) fn send_names(
        &mut self,
        to: &[SessionId],
        scope: &Scope,
        message: Option<names::Message>,
    ) {
        let relayed = to.iter().filter_map(|to| Some((to, self.machine.relay_to(to)?.clone())));
        let relayed: BTreeMap<&SessionId, SessionId> = relayed.collect();
        for (to, by) in &relayed {
            let (from, to) = (self.me.clone(), SessionId::clone(to));
            let (scope, message) = (scope.clone(), message.clone());
            self.send_about_names([by], &Wire::RelayedNames { from, to, scope, message });
        }
        let linked = to.iter().filter(|to| !relayed.contains_key(to));
        self.send_about_names(linked, &Wire::Names(scope.clone(), message));
    }

    /// Encodes once what all of them are sent.
    pub(crate) fn send_about_names<'a>(
        &mut self,
        to: impl IntoIterator<Item = &'a SessionId>,
        frame: &Wire,
    ) {
        let bytes = match wire::encode(frame) {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::error!(target: "handover::link", %error, "a message about names cannot be encoded");
                return;
            }
        };
        for to in to {
            // What is lost is asked for again.
            if self.links.send(to, Class::Control, bytes.clone()).is_err() {
                metrics::message_dropped();
            }
        }
    }
}
