//! One task on three real machines, for a model checker. Messages arrive in every order, and crashes, partitions,
//! drains and lost messages happen at every moment, as many of each as a `Bound` allows.
//!
//! Time passes only when every message has arrived, and only until a machine reacts, so a late message counts as lost.
//! A timeout therefore means a fault, which keeps the number of distinct states small.

mod node;
mod properties;
mod time;

use std::fmt;
use std::hash::{Hash, Hasher};

use stateright::{Model, Path, Property};

use super::explorer::{Knows, digest, machine, now, rise, session, setup, spec};
use super::world::Setup;
use crate::interface::{Event, Now};
use crate::message::Message;
use crate::mode::Mode;
use crate::planted::Bug;
use crate::time::Time;
use node::Node;
use properties::Observed;

const NODES: usize = 3;

/// The limits of one model check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    /// In `external` the nodes have a store, and a call of `run` is a busy node's poll that has claimed the run.
    pub mode: Mode,
    /// Whether messages from one node to another arrive in the order in which they were sent, or in any.
    pub in_order: bool,
    /// The faults on a path. Each happens as often as it is listed, at any moment and in any order.
    pub faults: &'static [Fault],
    /// How many nodes drain.
    pub drains: u8,
    /// The number of calls of `run`, each on one node. With zero, the task runs from the beginning.
    pub runs: u8,
    /// How many copies may finish, at any moments. Their ends are retired at once.
    pub ends: u8,
    /// With one replica, a handover or a takeover may go to a node that has no copy.
    pub replicas: usize,
    /// A planted bug, for the controls.
    pub bug: Option<Bug>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// A message is lost.
    Lost,
    /// A message arrives twice.
    Twice,
    /// A process ends at once.
    Crash,
    /// A node is isolated in both directions, until some later time.
    Partition,
    /// A stopping loop is in a long step: time passes before the step ends or is dropped.
    LongStep,
}

#[derive(Clone, Debug)]
struct InFlight {
    from: usize,
    to: usize,
    message: Message,
    digest: u128,
}

/// One state of the model.
#[derive(Clone)]
pub(super) struct Cluster {
    now: Time,
    nodes: Vec<Node>,
    in_flight: Vec<InFlight>,
    /// The isolated node.
    partition: Option<usize>,
    /// The unused part of the bound.
    faults: Vec<Fault>,
    drains: u8,
    runs: u8,
    ends: u8,
    store_has_end: bool,
    /// Whether the passing of time has no further effect.
    is_quiescent: bool,
    observed: Observed,
}

/// A transition. A message is named by its index among the messages in flight.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Arrives(usize),
    /// `run` is called.
    Run(usize),
    /// The current step ends, and with it the stopping loop.
    Boundary(usize),
    /// The step under way is the last one of the run.
    Finish(usize),
    TimePasses,
    /// The partition ends.
    Heal,
    Drain(usize),
    // The faults.
    Lost(usize),
    /// The message arrives, and a duplicate stays in flight.
    ArrivesTwice(usize),
    /// The process ends at once.
    Crash(usize),
    /// A node is isolated in both directions.
    Partition(usize),
    /// A stopping loop turns out to be in a long step.
    SlowStop(usize),
}

impl Cluster {
    fn clock(&self) -> Now {
        Now { at: self.now, wall_ms: 1_700_000_000_000 }
    }

    fn new(bound: &Bound) -> Self {
        let now = now();
        let node = |i| {
            let mut machine = machine(i, &[Knows::Live; NODES], |_| bound.setup());
            rise(&mut machine);
            Node::new(i, machine, now.at)
        };
        let mut cluster = Self {
            now: now.at,
            nodes: (0..NODES).map(node).collect(),
            in_flight: Vec::new(),
            partition: None,
            faults: Vec::new(),
            drains: bound.drains,
            runs: bound.runs,
            ends: bound.ends,
            store_has_end: false,
            is_quiescent: false,
            observed: Observed::default(),
        };
        (0..NODES).for_each(|i| cluster.perform(i));
        cluster.settle();
        if bound.runs == 0 {
            cluster.run(0);
            cluster.settle();
            let owner = cluster.nodes.iter().position(|node| node.copy.is_some()).unwrap();
            cluster.commit(owner);
            cluster.settle();
        }
        cluster.faults = bound.faults.to_vec();
        cluster.refresh();
        cluster
    }

    /// Delivers all messages in order and lets time pass, until nothing happens any more.
    fn settle(&mut self) {
        self.is_quiescent = false;
        while !self.is_quiescent {
            if !self.in_flight.is_empty() {
                self.arrive(0);
            } else if let Some(at) = self.nodes.iter().position(Node::is_stopping) {
                self.boundary(at);
            } else {
                self.pass();
            }
        }
    }

    fn run(&mut self, at: usize) {
        let spec = spec(at as u128 + 1, 0);
        let call = at as u64 + 1;
        match self.nodes[at].has_store() {
            true => self.give(at, Event::RunHere { call, spec, is_quiet: true }),
            false => self.give(at, Event::Run { call, spec, is_rerun: false }),
        }
    }

    fn arrive(&mut self, which: usize) {
        let InFlight { from, to, message, .. } = self.in_flight.remove(which);
        self.give(to, Event::Message { from: session(from), message });
    }

    fn reach(&self, a: usize, b: usize) -> bool {
        let apart = (self.partition == Some(a)) != (self.partition == Some(b));
        self.nodes[a].is_alive() && self.nodes[b].is_alive() && !apart
    }

    /// Breaks a node's links, and drops the messages in flight on them.
    fn unlink(&mut self, at: usize, refused: bool, break_off: impl FnOnce(&mut Self)) {
        let peers: Vec<usize> = (0..NODES).filter(|o| *o != at && self.reach(*o, at)).collect();
        break_off(self);
        self.in_flight.retain(|flying| flying.from != at && flying.to != at);
        for other in peers {
            self.give(other, Event::LinkDown { with: session(at), port_refused: refused });
            self.give(at, Event::LinkDown { with: session(other), port_refused: refused });
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        self.unlink(at, true, |cluster| cluster.nodes[at].end());
    }

    fn partition(&mut self, off: usize) {
        self.unlink(off, false, |cluster| cluster.partition = Some(off));
    }

    fn heal(&mut self) {
        let Some(off) = self.partition.take() else { return };
        for other in (0..NODES).filter(|other| *other != off) {
            if self.reach(off, other) {
                self.give(other, Event::LinkUp { with: session(off) });
                self.give(off, Event::LinkUp { with: session(other) });
            }
        }
    }

    fn happen(&mut self, step: Step) {
        self.is_quiescent = false;
        let fault = self.faults.iter().position(|fault| step.fault() == Some(*fault));
        fault.map(|spent| self.faults.remove(spent));
        match step {
            Step::Arrives(which) => self.arrive(which),
            Step::Run(at) => {
                self.runs -= 1;
                self.run(at);
            }
            Step::Boundary(at) => self.boundary(at),
            Step::Finish(at) => {
                self.ends -= 1;
                self.finish(at);
            }
            Step::TimePasses => self.pass(),
            Step::SlowStop(at) => self.nodes[at].linger(),
            Step::Heal => self.heal(),
            Step::Lost(which) => {
                let lost = self.in_flight.remove(which);
                self.observed.lost(&lost.message);
            }
            Step::ArrivesTwice(which) => {
                let again = self.in_flight[which].clone();
                self.arrive(which);
                self.in_flight.push(again);
            }
            Step::Crash(at) => self.crash(at),
            Step::Partition(off) => self.partition(off),
            Step::Drain(at) => {
                self.drains -= 1;
                let deadline = self.now + time::BUDGET;
                self.give(at, Event::Drain { deadline });
            }
        }
        self.observed.faulty |= matches!(step, Step::Lost(_) | Step::Partition(_));
        self.refresh();
    }

    fn refresh(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.refresh(self.now));
    }

    /// Describes a step for a failure message.
    fn describe(&self, step: Step) -> String {
        match step {
            Step::Arrives(which) | Step::Lost(which) | Step::ArrivesTwice(which) => {
                let InFlight { from, to, message, .. } = &self.in_flight[which];
                let message = format!("{message:?}").replace("message: ", "");
                let end = message.find(" {").unwrap_or(message.len());
                format!("{step:?}: n{from} -> n{to} {}", &message[..end])
            }
            other => format!("{other:?}"),
        }
    }

    fn digest(&self) -> u128 {
        let mut flying: Vec<u128> = self.in_flight.iter().map(|flying| flying.digest).collect();
        flying.sort_unstable();
        let nodes: Vec<u128> = self.nodes.iter().map(Node::digest).collect();
        let left = (&self.faults, self.drains, self.runs, self.ends);
        digest(&(
            nodes,
            flying,
            self.partition,
            left,
            self.store_has_end,
            self.is_quiescent,
            &self.observed,
        ))
    }
}

impl Step {
    const fn fault(self) -> Option<Fault> {
        Some(match self {
            Self::Lost(_) => Fault::Lost,
            Self::ArrivesTwice(_) => Fault::Twice,
            Self::Crash(_) => Fault::Crash,
            Self::Partition(_) => Fault::Partition,
            Self::SlowStop(_) => Fault::LongStep,
            _ => return None,
        })
    }
}

/// Describes the steps of a path for a failure message.
pub(super) fn trace(path: Path<Cluster, Step>) -> String {
    let mut story = String::new();
    for (state, step) in path.into_vec() {
        let step = step.map(|step| state.describe(step)).unwrap_or_default();
        story += &format!("{state:?}\n    {step}\n");
    }
    story
}

impl Hash for Cluster {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest().hash(state);
    }
}

impl PartialEq for Cluster {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.now, self.nodes)
    }
}

impl Bound {
    fn setup(&self) -> Setup {
        Setup {
            replicas: self.replicas,
            timing: time::timing(self.mode),
            mode: self.mode,
            has_store: self.mode == Mode::External,
            voters: if self.mode == Mode::Quorum { vec!["n0", "n1", "n2"] } else { Vec::new() },
            ..setup().retiring()
        }
    }

    /// Plants the bug in the calling thread, since the checker uses several.
    fn plant(&self) {
        #[cfg(debug_assertions)]
        crate::planted::plant(self.bug);
    }
}

impl Model for Bound {
    type State = Cluster;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster> {
        self.plant();
        vec![Cluster::new(self)]
    }

    fn actions(&self, state: &Cluster, steps: &mut Vec<Step>) {
        let ends = |which: usize| (state.in_flight[which].from, state.in_flight[which].to);
        let is_next = |which: &usize| (0..*which).all(|before| ends(before) != ends(*which));
        let flying = (0..state.in_flight.len()).filter(|which| !self.in_order || is_next(which));
        steps.extend(flying.clone().map(Step::Arrives));
        let waits = state.nodes.iter().any(Node::is_about_to_stop);
        if state.in_flight.is_empty() && !state.is_quiescent && !waits {
            steps.push(Step::TimePasses);
        }
        if state.partition.is_some() {
            steps.push(Step::Heal);
        }
        steps.extend(flying.clone().map(Step::Lost));
        steps.extend(flying.map(Step::ArrivesTwice));
        for (at, node) in state.nodes.iter().enumerate().filter(|(_, node)| node.is_alive()) {
            if node.is_stopping() {
                steps.push(Step::Boundary(at));
            }
            if node.is_about_to_stop() {
                steps.push(Step::SlowStop(at));
            }
            if state.ends > 0 && node.copy.is_some() {
                steps.push(Step::Finish(at));
            }
            if state.runs > 0 {
                steps.push(Step::Run(at));
            }
            if state.partition.is_none() {
                steps.push(Step::Partition(at));
            }
            if state.drains > 0 && node.is_up() {
                steps.push(Step::Drain(at));
            }
            steps.push(Step::Crash(at));
        }
        steps.retain(|step| step.fault().is_none_or(|fault| state.faults.contains(&fault)));
    }

    fn next_state(&self, last: &Cluster, step: Step) -> Option<Cluster> {
        self.plant();
        let mut next = last.clone();
        next.happen(step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}
