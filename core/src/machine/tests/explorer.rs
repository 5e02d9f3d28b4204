//! Explores three or four real machines without faults, exhaustively: every order in which nodes start a name, become
//! up, and receive each other's messages and gossip.
//!
//! Larger clusters add bystanders. No time passes, so questions and answers alone must lead to the right result.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::{Debug, Write};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::world::{Disk, Setup, name};
use crate::claim::{Claim, Spec};
use crate::ids::{Kind, NodeId, RunId, SessionId};
use crate::interface::{Action, CallError, Cause, Event, Now};
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, OnLostState};
use crate::message::{Answer, Message, NameHistory, Verdict};
use crate::record::NodeState;
use crate::roster::RosterReport;
use crate::time::Time;

/// A case with more states than this means that messages never stop.
const MAX_STATES: usize = 1_000_000;

/// What one node knows of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Knows {
    /// Live, and linked.
    Live,
    /// Linked and reachable, but not yet known to be up.
    Joining,
    /// Linked, and nothing else was received yet.
    Linked,
    /// Unknown, so only a third node can relay a message.
    Nothing,
}

/// A matrix: row `i` is what node `i` knows of each node.
pub(super) type Views = Vec<Vec<Knows>>;

/// Returns the connected component of each node, named by the component's lowest node.
pub(super) fn parts(views: &Views) -> Vec<usize> {
    let mut parts: Vec<usize> = (0..views.len()).collect();
    for (row, knows) in views.iter().enumerate() {
        for other in (0..views.len()).filter(|other| knows[*other] != Knows::Nothing) {
            let (keep, drop) = (parts[row].min(parts[other]), parts[row].max(parts[other]));
            parts.iter_mut().filter(|part| **part == drop).for_each(|part| *part = keep);
        }
    }
    parts
}

/// How a node begins to start the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begin {
    /// The node claims the name for the same run as all other nodes.
    ClaimSame,
    /// The node claims the name for a run of its own.
    ClaimOwn,
    /// `run` is called.
    Run,
}

/// When a node learns what another one publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gossip {
    Never,
    /// After all other events.
    Last,
    /// At any time.
    Whenever,
}

/// One scenario to explore.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub what: &'static str,
    pub views: Views,
    /// The nodes that start the name.
    pub claimants: Vec<usize>,
    pub begin: Begin,
    /// The nodes that become up during the scenario. A claimant among them starts the name afterwards.
    pub rising: Vec<usize>,
    pub gossip: Gossip,
    /// Nodes whose messages, both ways, arrive at once. They make the cluster large enough for witnesses without
    /// multiplying its states. With any, the cluster has been stable for long enough to ask only those.
    pub bystanders: Vec<usize>,
    /// False for the control, in which every node answers OK instead of settling.
    pub settling: bool,
}

/// One step, linked to the steps before it.
struct Step {
    what: String,
    before: Option<Rc<Step>>,
}

#[derive(Clone)]
struct State {
    now: Now,
    /// Shared between states until one changes.
    machines: Vec<Rc<Machine>>,
    to_rise: BTreeSet<usize>,
    to_begin: BTreeSet<usize>,
    in_flight: Vec<(usize, usize, Message, u128)>,
    /// Each node's published claim with its version. `read` has the version that each other node has read.
    published: Vec<(u64, Option<Claim>)>,
    read: Vec<Vec<u64>>,
    started: BTreeSet<(usize, RunId)>,
    /// The claimants that have asked more than the witnesses.
    asked_all: BTreeSet<usize>,
    /// A copy has started on the answers of the witnesses alone.
    is_witnessed: bool,
    replies: BTreeMap<usize, Result<RunId, CallError>>,
    /// The digest of each machine, recomputed when the machine changes.
    digests: Vec<u128>,
    /// The steps that led to this state.
    path: Option<Rc<Step>>,
}

pub(super) fn session(i: usize) -> SessionId {
    SessionId::new(NodeId::new(format!("n{i}")).unwrap(), Uuid::from_u128(i as u128 + 1))
}

pub(super) fn index(of: &SessionId) -> usize {
    usize::try_from(of.nonce.as_u128() - 1).unwrap()
}

fn begun() -> Now {
    Now { at: Time::from_micros(1_000_000), wall_ms: 1_700_000_000_000 }
}

pub(super) fn now() -> Now {
    Now { at: Time::from_micros(2_000_000), wall_ms: 1_700_000_000_000 }
}

/// The time of a cluster that has been stable since [`now`].
fn later() -> Now {
    Now { at: now().at + Duration::from_secs(5), ..now() }
}

/// The settings of all explored nodes. A state that is lost starts again, so that one copy must always run.
pub(super) fn setup() -> Setup {
    Setup { on_lost_state: OnLostState::Restart, ..Setup::default() }
}

/// A machine that is joining and knows what its row of the views says. `setup` gives the settings of each node.
pub(super) fn machine(me: usize, knows: &[Knows], setup: impl Fn(usize) -> Setup) -> Machine {
    let start = begun();
    let config = |i| setup(i).config(session(i), &Disk::default(), start.at);
    let mut machine = Machine::new(start, config(me));
    for (i, knows) in knows.iter().enumerate().filter(|(i, _)| *i != me) {
        let of = session(i);
        let state = match knows {
            Knows::Live => Some(NodeState::Up),
            Knows::Joining => Some(NodeState::Joining),
            Knows::Linked | Knows::Nothing => None,
        };
        if let Some(state) = state {
            machine.handle(start, Event::PeerRecord { of: of.clone(), record: config(i).record });
            machine.handle(start, datagram(i, state, start.at));
        }
        if *knows != Knows::Nothing {
            machine.handle(start, Event::LinkUp { with: of.clone() });
            machine.handle(start, Event::CaughtUp { of });
        }
    }
    // The members are the nodes that it knows, so that no question about them multiplies the states.
    let is_member = |i: &usize| *i == me || matches!(knows[*i], Knows::Live | Knows::Joining);
    let members = (0..knows.len()).filter(is_member);
    let members = members.map(|i| (session(i), config(i).record.address, false)).collect();
    machine.on_roster(&session(me), Some(RosterReport { members, age: Duration::ZERO }));
    while machine.poll().is_some() {}
    machine
}

pub(super) fn rise(machine: &mut Machine) {
    machine.handle(Now { at: begun().at + Duration::from_millis(600), ..begun() }, Event::Tick);
    machine.handle(now(), Event::Tick);
    assert_eq!(machine.state(), NodeState::Up);
}

/// Lets time pass until [`later`], with a datagram of each peer in every tick.
fn stabilize(machine: &mut Machine, me: usize, nodes: usize) {
    let mut clock = now();
    while clock.at < later().at {
        clock.at = clock.at + Duration::from_millis(100);
        for peer in (0..nodes).filter(|peer| *peer != me) {
            machine.handle(clock, datagram(peer, NodeState::Up, clock.at));
        }
        machine.handle(clock, Event::Tick);
    }
}

fn datagram(from: usize, state: NodeState, echoed: Time) -> Event {
    let (from, echoed) = (session(from), Some(echoed));
    Event::Datagram {
        from,
        state,
        version: 1,
        watermark: 0,
        released: Vec::new(),
        echoed_at: echoed,
    }
}

pub(super) fn spec(uuid: u128, number: u64) -> Spec {
    Spec {
        name: name("a"),
        run: RunId { number, uuid: Uuid::from_u128(uuid) },
        kind: Kind::new("count").unwrap(),
        args: Bytes::new(),
        nodes: None,
        context: None,
    }
}

/// Hashes the `Debug` text of a value.
pub(super) fn digest(of: &impl Debug) -> u128 {
    struct Hashed(Xxh3);
    impl Write for Hashed {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            self.0.update(text.as_bytes());
            Ok(())
        }
    }
    let mut hashed = Hashed(Xxh3::new());
    write!(hashed, "{of:?}").unwrap();
    hashed.0.digest128()
}

impl State {
    fn new(case: &Case) -> Self {
        let nodes = case.views.len();
        let machines = (0..nodes).map(|i| {
            let mut machine = machine(i, &case.views[i], |_| setup());
            if !case.rising.contains(&i) {
                rise(&mut machine);
                if !case.bystanders.is_empty() {
                    stabilize(&mut machine, i, nodes);
                }
                // Drop the announcement that the node is up: the views alone decide which nodes know that.
                while machine.poll().is_some() {}
            }
            Rc::new(machine)
        });
        Self {
            now: if case.bystanders.is_empty() { now() } else { later() },
            machines: machines.collect(),
            to_rise: case.rising.iter().copied().collect(),
            to_begin: case.claimants.iter().copied().collect(),
            in_flight: Vec::new(),
            published: vec![(0, None); nodes],
            read: vec![vec![0; nodes]; nodes],
            started: BTreeSet::new(),
            asked_all: BTreeSet::new(),
            is_witnessed: false,
            replies: BTreeMap::new(),
            digests: vec![0; nodes],
            path: None,
        }
    }

    fn rise(&mut self, at: usize) {
        self.to_rise.remove(&at);
        self.note(format!("n{at} is up"));
        rise(Rc::make_mut(&mut self.machines[at]));
        self.collect(at);
    }

    fn begin(&mut self, at: usize, begin: Begin) {
        self.to_begin.remove(&at);
        self.note(format!("n{at} begins"));
        let machine = Rc::make_mut(&mut self.machines[at]);
        let own = at as u128 + 1;
        match begin {
            Begin::Run => {
                let spec = spec(own, 0);
                machine.handle(self.now, Event::Run { call: own as u64, spec, is_rerun: false });
            }
            // A node that has learned of a claim meanwhile joins that run.
            _ if machine.view().owner(&name("a")).is_some() => {}
            Begin::ClaimSame | Begin::ClaimOwn => {
                let spec = spec(if begin == Begin::ClaimSame { 1 } else { own }, 1);
                let start = |task: &mut Task, env: &mut Env| {
                    task.claim(env, spec, Cause::Start, Purpose::Run);
                };
                machine.update(&name("a"), start);
                machine.evaluate_and_flush();
            }
        }
        self.collect(at);
    }

    fn deliver(&mut self, which: usize, settling: bool) {
        let (from, to, message, _) = self.in_flight.remove(which);
        self.note(format!("n{from} -> n{to}: {message:?}"));
        if let (false, Message::Ask { asks }) = (settling, &message) {
            let ok = |claim: &Claim| Answer {
                deaths: Default::default(),
                newest_copy: None,
                only_copy_hash: None,
                crash_report: None,
                history: NameHistory::Known,
                name: claim.name.clone(),
                epoch: claim.epoch,
                verdict: Verdict::Ok,
                askers: Vec::new(),
                known_claims: Vec::new(),
            };
            let answers = asks.iter().map(|ask| ok(&ask.claim)).collect();
            return self.send(to, from, Message::Answers { answers });
        }
        Rc::make_mut(&mut self.machines[to])
            .handle(self.now, Event::Message { from: session(from), message });
        self.collect(to);
    }

    fn gossip(&mut self, from: usize, to: usize) {
        let (version, claim) = self.published[from].clone();
        self.read[to][from] = version;
        self.note(format!("n{to} reads of n{from}: {claim:?}"));
        let event = Event::Claims { of: session(from), changes: vec![(name("a"), claim)] };
        Rc::make_mut(&mut self.machines[to]).handle(self.now, event);
        self.collect(to);
    }

    fn unread(&self) -> Vec<(usize, usize)> {
        let nodes = self.machines.len();
        let pairs = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
        pairs
            .filter(|(from, to)| from != to && self.read[*to][*from] < self.published[*from].0)
            .collect()
    }

    fn collect(&mut self, at: usize) {
        while let Some(action) = Rc::make_mut(&mut self.machines[at]).poll() {
            match action {
                Action::Send { to, message } => {
                    if matches!(message, Message::Ask { .. })
                        && !self.machines[at].asks_witnesses(&name("a"))
                    {
                        self.asked_all.insert(at);
                    }
                    self.send(at, index(&to), message);
                }
                Action::Start { spec, .. } => {
                    self.started.insert((at, spec.run));
                    self.is_witnessed |= !self.asked_all.contains(&at);
                }
                Action::PublishClaim(claim) => {
                    let published = &mut self.published[at];
                    *published = (published.0 + 1, Some(claim));
                }
                Action::RetractClaim(_) => {
                    let published = &mut self.published[at];
                    *published = (published.0 + 1, None);
                }
                Action::Reply { call, result } => {
                    let twice = self.replies.insert(call as usize - 1, result);
                    assert!(twice.is_none(), "n{at} is answered twice");
                }
                _ => {}
            }
        }
        let machine = &self.machines[at];
        self.digests[at] = digest(&(
            &machine.tasks,
            &machine.env.known.claims,
            machine.env.scheduler.next_start_id,
        ));
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        // Drop announcements of node states: the views alone decide which nodes know them.
        if matches!(message, Message::State { .. }) {
            return;
        }
        let digest = digest(&(from, to, &message));
        self.in_flight.push((from, to, message, digest));
    }

    fn note(&mut self, what: String) {
        self.path = Some(Rc::new(Step { what, before: self.path.take() }));
    }

    fn trace(&self) -> String {
        let mut steps = Vec::new();
        let mut step = self.path.as_ref();
        while let Some(this) = step {
            steps.push(this.what.as_str());
            step = this.before.as_ref();
        }
        steps.reverse();
        steps.join("\n")
    }

    fn digest(&self) -> u128 {
        let mut flying: Vec<u128> = self.in_flight.iter().map(|message| message.3).collect();
        flying.sort_unstable();
        let parts = (
            &self.digests,
            flying,
            (&self.to_rise, &self.to_begin),
            (&self.started, &self.replies),
            self.unread(),
        );
        digest(&parts)
    }

    /// Returns all possible next states.
    fn next(&self, case: &Case) -> Vec<Self> {
        let mut next = Vec::new();
        let mut step = |happens: &dyn Fn(&mut Self)| {
            let mut state = self.clone();
            happens(&mut state);
            let is_instant = |(from, to, ..): &(usize, usize, Message, u128)| {
                case.bystanders.contains(from) || case.bystanders.contains(to)
            };
            while let Some(which) = state.in_flight.iter().position(is_instant) {
                state.deliver(which, case.settling);
            }
            next.push(state);
        };
        for at in &self.to_rise {
            step(&|state| state.rise(*at));
        }
        for at in self.to_begin.difference(&self.to_rise) {
            step(&|state| state.begin(*at, case.begin));
        }
        for which in 0..self.in_flight.len() {
            step(&|state| state.deliver(which, case.settling));
        }
        let quiet =
            self.to_rise.is_empty() && self.to_begin.is_empty() && self.in_flight.is_empty();
        let gossips = match case.gossip {
            Gossip::Never => false,
            Gossip::Last => quiet,
            Gossip::Whenever => true,
        };
        for (from, to) in self.unread().into_iter().filter(|_| gossips) {
            step(&|state| state.gossip(from, to));
        }
        next
    }
}

/// The result of exploring a case.
#[derive(Debug, Default)]
pub(super) struct Exploration {
    pub states: usize,
    pub ends: usize,
    /// The most copies of the task in any state.
    pub most: usize,
    /// The fewest copies in any final state.
    pub fewest: Option<usize>,
    /// Final states in which a caller got no run, or another run than the one that started.
    pub misled: usize,
    /// Ends at which a copy has started on the answers of the witnesses alone.
    pub witnessed: usize,
    /// The steps that led to the first state with two copies, or to the first misled caller.
    pub trace: String,
}

pub(super) fn explore(case: &Case) -> Exploration {
    let initial = State::new(case);
    let mut found = Exploration::default();
    let mut seen = HashSet::from([initial.digest()]);
    let mut open = vec![initial];
    while let Some(state) = open.pop() {
        found.states += 1;
        assert!(found.states < MAX_STATES, "no end: {}", state.trace());
        if state.started.len() > 1 && found.most <= 1 {
            found.trace = state.trace();
        }
        found.most = found.most.max(state.started.len());
        let next = state.next(case);
        if next.is_empty() {
            found.ends += 1;
            found.witnessed += usize::from(state.is_witnessed);
            let fewest = found.fewest.unwrap_or(usize::MAX).min(state.started.len());
            found.fewest = Some(fewest);
            let told = |i: &usize| state.replies.get(i).and_then(|told| told.as_ref().ok());
            let right =
                |i: &usize| told(i).is_some_and(|r| state.started.iter().all(|s| s.1 == *r));
            if case.begin == Begin::Run && !case.claimants.iter().all(right) {
                found.misled += 1;
                if found.trace.is_empty() {
                    found.trace = format!("{}\n{:?}", state.trace(), state.replies);
                }
            }
        }
        open.extend(next.into_iter().filter(|next| seen.insert(next.digest())));
    }
    found
}
