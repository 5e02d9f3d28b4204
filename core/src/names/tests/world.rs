//! Registrars in virtual time, over links that deliver in order and can break.

use super::*;

pub(super) struct World {
    pub(super) now: Time,
    pub(super) rng: SmallRng,
    pub(super) nodes: BTreeMap<SessionId, Node>,
    /// The messages in flight from one node to another, in order.
    pub(super) links: BTreeMap<(SessionId, SessionId), VecDeque<(Time, Message)>>,
    pub(super) broken_links: BTreeSet<(SessionId, SessionId)>,
    pub(super) calls: u64,
    /// The number of messages sent so far.
    pub(super) sent: usize,
    /// The extra delay of all messages to and from a node.
    pub(super) far: BTreeMap<SessionId, Duration>,
}

pub(super) struct Node {
    pub(super) registrar: Registrar,
    pub(super) index: Arc<NameIndex>,
    pub(super) replies: BTreeMap<u64, (u64, Vec<(Name, Refusal)>)>,
    pub(super) ended_waits: BTreeSet<u64>,
    pub(super) changes: Vec<Change>,
    /// The number of peers' names that were ignored because of the limit.
    pub(super) left_out: usize,
    /// The sessions that were reported to have acquired a lock of this node.
    pub(super) taken_by: Vec<SessionId>,
}

impl World {
    pub(super) fn new(seed: u64, nodes: usize) -> (Self, Vec<SessionId>) {
        let mut world = Self {
            now: Time::from_micros(1_000_000),
            rng: SmallRng::seed_from_u64(seed),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            broken_links: BTreeSet::new(),
            calls: 0,
            sent: 0,
            far: BTreeMap::new(),
        };
        let all = (0..nodes).map(|i| world.join(i)).collect();
        world.run(50);
        (world, all)
    }

    pub(super) fn join(&mut self, number: usize) -> SessionId {
        self.join_as(number, 0, None)
    }

    /// Adds a node with this clock. It has no link to `apart`, and knows that node only through others.
    pub(super) fn join_as(
        &mut self,
        number: usize,
        clock: u64,
        apart: Option<&SessionId>,
    ) -> SessionId {
        let node = NodeId::new(format!("n{number}")).unwrap();
        let me = SessionId::new(node, Uuid::from_u128(self.rng.random()));
        let index = Arc::new(NameIndex::default());
        let registrar = Registrar::new(me.clone(), (self.now, clock), TIMING, LIMIT, index.clone());
        let (replies, reached, changes) = Default::default();
        let others: Vec<SessionId> = self.nodes.keys().cloned().collect();
        let node = Node {
            registrar,
            index,
            replies,
            ended_waits: reached,
            changes,
            left_out: 0,
            taken_by: Vec::new(),
        };
        self.nodes.insert(me.clone(), node);
        for other in others {
            if apart == Some(&other) {
                for (one, other) in [(&me, &other), (&other, &me)] {
                    self.broken_links.insert((one.clone(), other.clone()));
                    self.handle(one, Event::PeerUp(other.clone()));
                }
            } else {
                self.link(&me, &other);
            }
        }
        me
    }

    /// Adds a node that is partitioned from `others`.
    pub(super) fn join_apart(&mut self, number: usize, others: &[&SessionId]) -> SessionId {
        let me = self.join_as(number, 0, others.first().copied());
        others.iter().for_each(|other| self.break_link(&me, other));
        me
    }

    /// Replaces a session's registrar with an empty one, as when the session leaves a scope and joins it again.
    pub(super) fn rejoin_scope(&mut self, me: &SessionId) {
        let others: Vec<SessionId> =
            self.nodes.keys().filter(|other| *other != me).cloned().collect();
        let node = self.nodes.get_mut(me).unwrap();
        let (clock, index) = (node.registrar.successor_clock(), Arc::new(NameIndex::default()));
        node.registrar =
            Registrar::new(me.clone(), (self.now, clock), TIMING, LIMIT, index.clone());
        node.index = index;
        for other in others {
            self.handle(me, Event::PeerUp(other));
        }
    }

    pub(super) fn link(&mut self, a: &SessionId, b: &SessionId) {
        for (one, other) in [(a, b), (b, a)] {
            self.handle(one, Event::PeerUp(other.clone()));
            self.handle(one, Event::Linked(other.clone()));
        }
    }

    pub(super) fn handle(&mut self, to: &SessionId, event: Event) {
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(to) {
            node.registrar.handle(now, event);
        }
    }

    /// Breaks the link between two nodes, and informs both.
    pub(super) fn break_link(&mut self, a: &SessionId, b: &SessionId) {
        for (one, other) in [(a, b), (b, a)] {
            self.broken_links.insert((one.clone(), other.clone()));
            self.links.remove(&(one.clone(), other.clone()));
            self.handle(one, Event::Unlinked(other.clone()));
        }
    }

    pub(super) fn split(&mut self, one: &[SessionId], other: &[SessionId]) {
        for a in one {
            for b in other {
                self.break_link(a, b);
            }
        }
    }

    /// Makes each node declare its unlinked peers dead.
    pub(super) fn declare_unlinked_dead(&mut self) {
        for (one, other) in self.broken_links.clone() {
            self.handle(&one, Event::PeerGone(other, Gone::Silent));
        }
    }

    pub(super) fn heal(&mut self) {
        for (one, other) in std::mem::take(&mut self.broken_links) {
            if one < other {
                self.link(&one, &other);
            }
        }
    }

    pub(super) fn die(&mut self, node: &SessionId) {
        self.nodes.remove(node);
        self.links.retain(|(from, to), _| from != node && to != node);
        for other in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.handle(&other, Event::Unlinked(node.clone()));
            self.handle(&other, Event::PeerGone(node.clone(), Gone::Dead));
        }
    }

    pub(super) fn register<N: AsRef<str>>(
        &mut self,
        at: &SessionId,
        names: impl IntoIterator<Item = N>,
        consent: Consent,
    ) -> u64 {
        self.calls += 1;
        let call = self.calls;
        let names = names.into_iter().map(|text| (name(text), Meta::copied(b"m"))).collect();
        self.handle(at, Event::Register { call, names, consent });
        call
    }

    pub(super) fn call(&mut self, at: &SessionId, event: impl FnOnce(u64) -> Event) -> u64 {
        self.calls += 1;
        self.handle(at, event(self.calls));
        self.calls
    }

    pub(super) fn lock(&mut self, at: &SessionId, text: &str) -> u64 {
        self.call(at, |call| Event::Lock { call, name: name(text) })
    }

    pub(super) fn replace(&mut self, at: &SessionId, text: &str) -> u64 {
        self.call(at, |call| Event::Replace { call, names: vec![(name(text), Meta::default())] })
    }

    pub(super) fn is_granted(&self, at: &SessionId, call: u64) -> bool {
        self.nodes[at].replies.get(&call).is_some_and(|(_, refused)| refused.is_empty())
    }

    /// Gives each node a view in which the others echo only if `alive` lists them.
    pub(super) fn set_views(&mut self, alive: &[SessionId], change: impl Fn(&mut ClusterView)) {
        let all: Vec<SessionId> = self.nodes.keys().cloned().collect();
        for me in &all {
            let peers = all.iter().filter(|peer| *peer != me).map(|peer| {
                let echoed_at = alive.contains(peer).then_some(self.now + MS * 3_600_000);
                (peer.clone(), PeerView { echoed_at, has_node_record: true, is_one_way: false })
            });
            let mut view = ClusterView { peers: peers.collect(), ..ClusterView::default() };
            change(&mut view);
            self.handle(me, Event::View(Arc::new(view)));
        }
    }

    /// Like `World::new`, with a view on each node.
    pub(super) fn with_views(seed: u64, nodes: usize) -> (Self, Vec<SessionId>) {
        let (mut world, nodes) = Self::new(seed, nodes);
        world.set_views(&[], |_| ());
        (world, nodes)
    }

    /// Partitions the first node from the others, until each side has declared the other dead.
    pub(super) fn isolate_first(&mut self, nodes: &[SessionId]) {
        self.split(&nodes[..1], &nodes[1..]);
        self.declare_unlinked_dead();
        self.run(10);
    }

    pub(super) fn release_all(&mut self, node: &SessionId) {
        let held = self.nodes[node].index.collect(|record| record.holder.session == *node);
        let names = held.iter().map(|record| (record.name.clone(), record.registered_at)).collect();
        self.handle(node, Event::Release { names });
    }

    pub(super) fn run(&mut self, millis: u64) {
        self.run_steps(millis, MS);
    }

    pub(super) fn run_steps(&mut self, steps: u64, step: Duration) {
        for _ in 0..steps {
            self.now = self.now + step;
            let now = self.now;
            let mut arrived = Vec::new();
            for ((from, to), waiting) in &mut self.links {
                while waiting.front().is_some_and(|(at, _)| *at <= now) {
                    let message = waiting.pop_front().unwrap().1;
                    arrived.push((from.clone(), to.clone(), message));
                }
            }
            for (from, to, message) in arrived {
                self.handle(&to, Event::Message { from, message });
            }
            for me in self.nodes.keys().cloned().collect::<Vec<_>>() {
                self.act(&me);
            }
        }
    }

    /// Stalls a node. Its messages queue up, and afterwards it takes a turn before it reads them.
    pub(super) fn stall(&mut self, node: &SessionId, millis: u64) {
        let asleep = self.nodes.remove(node).unwrap();
        let mut unread: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        for _ in 0..millis {
            for (link, sent) in &mut self.links {
                if link.1 == *node {
                    unread.entry(link.clone()).or_default().append(sent);
                }
            }
            self.run(1);
        }
        for (link, mut sent) in unread {
            let newer = self.links.entry(link).or_default();
            sent.append(newer);
            *newer = sent;
        }
        self.nodes.insert(node.clone(), asleep);
        self.act(node);
    }

    pub(super) fn act(&mut self, me: &SessionId) {
        let node = self.nodes.get_mut(me).unwrap();
        node.registrar.turn(self.now);
        while let Some(action) = node.registrar.poll() {
            match action {
                Action::Send { to, message } => {
                    for to in to {
                        self.sent += 1;
                        if self.broken_links.contains(&(me.clone(), to.clone())) {
                            continue;
                        }
                        let far =
                            self.far.get(me).max(self.far.get(&to)).copied().unwrap_or_default();
                        let link = self.links.entry((me.clone(), to)).or_default();
                        let late = self.now + far + MS * self.rng.random_range(1..10);
                        let at = link.back().map_or(late, |(last, _)| late.max(*last));
                        link.push_back((at, (*message).clone()));
                    }
                }
                Action::Registered { call, registered_at, refused } => {
                    node.replies.insert(call, (registered_at, refused));
                }
                Action::WaitEnded { call } => drop(node.ended_waits.insert(call)),
                Action::Notify(change) => node.changes.push(change),
                Action::OverLimit { ignored: names, .. } => node.left_out += names,
                Action::LockTaken { by, .. } => node.taken_by.push(by),
                Action::Released(_) | Action::Contested(_) => {}
            }
        }
    }

    /// Runs one turn of a node, and returns its messages without delivering them.
    pub(super) fn take_messages(&mut self, me: &SessionId) -> Vec<Message> {
        let node = self.nodes.get_mut(me).unwrap();
        node.registrar.turn(self.now);
        let actions = std::iter::from_fn(|| node.registrar.poll());
        let sent_messages = actions.filter_map(|action| match action {
            Action::Send { message, .. } => Some(*message),
            _ => None,
        });
        sent_messages.collect()
    }

    /// The holder of a name, as the node `at` sees it.
    pub(super) fn holder(&self, at: &SessionId, text: &str) -> Option<SessionId> {
        self.nodes[at].index.get(text).map(|record| record.holder.session.clone())
    }

    /// The sessions that believe that they hold a name.
    pub(super) fn holding(&self, text: &str) -> Vec<SessionId> {
        let name = name(text);
        let holds = |node: &&Node| node.registrar.record_of(&node.registrar.me, &name).is_some();
        let all = self.nodes.iter();
        all.filter(|(_, node)| holds(node)).map(|(session, _)| session.clone()).collect()
    }

    /// Asserts that replaying each node's changes for watchers gives the names that it has.
    pub(super) fn assert_watchers_agree(&self, context: &str) {
        for (session, node) in &self.nodes {
            let mut reported = BTreeMap::new();
            for Change { before, after, .. } in &node.changes {
                match (before, after) {
                    (_, Some(after)) => drop(reported.insert(&after.name, &after.holder.session)),
                    (Some(before), None) => drop(reported.remove(&before.name)),
                    (None, None) => panic!("{context}: a change of nothing"),
                }
            }
            let held = node.index.collect(|_| true);
            let held: BTreeMap<_, _> = held.iter().map(|r| (&r.name, &r.holder.session)).collect();
            assert_eq!(reported, held, "{context}: {session}");
        }
    }

    /// Asserts that all nodes see the same holders, and that each name has exactly that holder.
    pub(super) fn assert_agreed(&self, context: &str) {
        let seen = |node: &Node| -> BTreeMap<Name, (SessionId, Epoch)> {
            let all = node.index.collect(|_| true);
            let seen = all.iter().map(|r| (r.name.clone(), (r.holder.session.clone(), r.epoch)));
            seen.collect()
        };
        let first = seen(self.nodes.values().next().unwrap());
        for (session, node) in &self.nodes {
            assert_eq!(seen(node), first, "{context}: {session}");
            assert_eq!(node.index.held_count(), first.len(), "{context}: {session}");
            let Registrar { rivals, contested, .. } = &node.registrar;
            assert!(rivals.is_empty() && contested.is_empty(), "{context}: {session}: {rivals:#?}");
            assert_eq!(
                node.registrar.record_count(),
                first.len(),
                "{context}: nothing else is kept"
            );
        }
        for (name, (holder, _)) in &first {
            assert_eq!(self.holding(name.as_str()), std::slice::from_ref(holder), "{context}");
        }
    }
}
