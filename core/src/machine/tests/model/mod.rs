//! One task on three real machines, for a model checker: messages in every order, crashes, cuts, drains and
//! lost messages at every moment, as many of each as a bound allows.
//!
//! Time passes only when every message has arrived, and then until something follows from it: what is late is
//! lost. So a timeout means a fault, and there are few moments to tell apart.

mod node;
mod properties;
mod time;

use std::fmt;
use std::hash::{Hash, Hasher};

use stateright::{Model, Path, Property};

use super::explorer::{Knows, digest, machine, now, rise, session, setup, spec};
use super::world::{Release, Setup};
use crate::io::{Event, Now};
use crate::message::Message;
use crate::mode::Mode;
use crate::planted::Bug;
use crate::time::Time;
use node::Node;
use properties::Observed;

const NODES: usize = 3;

/// What is checked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    /// In `external` the nodes have a ledger, and a call of `run` is a poll that has claimed a short run.
    pub mode: Mode,
    /// Whether messages from one node to another arrive in the order in which they were sent, or in any.
    pub in_order: bool,
    /// What goes wrong on a path, each as often as it is listed, at any moments and in any order.
    pub faults: &'static [Fault],
    /// How many nodes drain.
    pub drains: u8,
    /// Calls of `run`, one at a node; without any the task runs from the beginning.
    pub runs: u8,
    /// How many copies may finish, at any moments. Their ends are retired at once.
    pub ends: u8,
    /// With one replica, a handover or a takeover may go to a node that has no copy.
    pub replicas: usize,
    /// The release of each node.
    pub releases: [Release; NODES],
    /// A rule that is not kept (the controls).
    pub bug: Option<Bug>,
}

/// What can go wrong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// A message is lost.
    Lost,
    /// A message arrives twice.
    Twice,
    /// A process ends at once.
    Crash,
    /// A node is cut off from all others, both ways, until some later time.
    Cut,
    /// A loop that is told to stop is in a long step: time passes before it ends, or is dropped.
    LongStep,
}

/// A message under way.
#[derive(Clone, Debug)]
struct Flying {
    from: usize,
    to: usize,
    message: Message,
    digest: u128,
}

/// All there is at one moment.
#[derive(Clone)]
pub(super) struct Cluster {
    now: Time,
    nodes: Vec<Node>,
    flying: Vec<Flying>,
    /// Who is cut off.
    cut: Option<usize>,
    /// Left of the bound.
    faults: Vec<Fault>,
    drains: u8,
    runs: u8,
    ends: u8,
    ledger_has_end: bool,
    /// Nothing follows any more from time that passes.
    calm: bool,
    observed: Observed,
}

/// What happens next. A message is named by its place among those under way.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Arrives(usize),
    /// `run` is called.
    Run(usize),
    /// The step under way ends, and with it the loop that was told to stop.
    Boundary(usize),
    /// The step under way is the last one of the run.
    Finish(usize),
    TimePasses,
    /// All hear each other again.
    Heal,
    Drain(usize),
    // The faults.
    Lost(usize),
    /// It arrives, and will once more.
    ArrivesTwice(usize),
    /// The process ends at once.
    Crash(usize),
    /// A node is cut off from all others, both ways.
    Cut(usize),
    /// The step of a loop that was told to stop is a long one.
    Lingers(usize),
}

impl Cluster {
    fn clock(&self) -> Now {
        Now { at: self.now, wall_ms: 1_700_000_000_000 }
    }

    fn new(bound: &Bound) -> Self {
        let now = now();
        let node = |i| {
            let mut machine = machine(i, &[Knows::Live; NODES], |i| bound.setup(i));
            rise(&mut machine);
            Node::new(i, machine, now.at)
        };
        let mut cluster = Self {
            now: now.at,
            nodes: (0..NODES).map(node).collect(),
            flying: Vec::new(),
            cut: None,
            faults: Vec::new(),
            drains: bound.drains,
            runs: bound.runs,
            ends: bound.ends,
            ledger_has_end: false,
            calm: false,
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

    /// Everything arrives in the order in which it was sent, and time passes, until nothing happens any more.
    fn settle(&mut self) {
        self.calm = false;
        while !self.calm {
            if !self.flying.is_empty() {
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
        match self.nodes[at].has_ledger() {
            true => self.give(at, Event::RunHere { call, spec, is_short: true }),
            false => self.give(at, Event::Run { call, spec, again: false }),
        }
    }

    fn arrive(&mut self, which: usize) {
        let Flying { from, to, message, .. } = self.flying.remove(which);
        self.give(to, Event::Message { from: session(from), message });
    }

    fn reach(&self, a: usize, b: usize) -> bool {
        let apart = (self.cut == Some(a)) != (self.cut == Some(b));
        self.nodes[a].is_alive() && self.nodes[b].is_alive() && !apart
    }

    /// The links of a node break, and what is under way on them is lost.
    fn unlink(&mut self, at: usize, refused: bool, break_off: impl FnOnce(&mut Self)) {
        let peers: Vec<usize> = (0..NODES).filter(|o| *o != at && self.reach(*o, at)).collect();
        break_off(self);
        self.flying.retain(|flying| flying.from != at && flying.to != at);
        for other in peers {
            self.give(other, Event::LinkDown { with: session(at), refused });
            self.give(at, Event::LinkDown { with: session(other), refused });
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        self.unlink(at, true, |cluster| cluster.nodes[at].end());
    }

    fn cut(&mut self, off: usize) {
        self.unlink(off, false, |cluster| cluster.cut = Some(off));
    }

    fn heal(&mut self) {
        let Some(off) = self.cut.take() else { return };
        for other in (0..NODES).filter(|other| *other != off) {
            if self.reach(off, other) {
                self.give(other, Event::LinkUp { with: session(off) });
                self.give(off, Event::LinkUp { with: session(other) });
            }
        }
    }

    fn happen(&mut self, step: Step) {
        self.calm = false;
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
            Step::Lingers(at) => self.nodes[at].linger(),
            Step::Heal => self.heal(),
            Step::Lost(which) => {
                let lost = self.flying.remove(which);
                self.observed.lost(&lost.message);
            }
            Step::ArrivesTwice(which) => {
                let again = self.flying[which].clone();
                self.arrive(which);
                self.flying.push(again);
            }
            Step::Crash(at) => self.crash(at),
            Step::Cut(off) => self.cut(off),
            Step::Drain(at) => {
                self.drains -= 1;
                let deadline = self.now + time::BUDGET;
                self.give(at, Event::Drain { deadline });
            }
        }
        self.observed.faulty |= matches!(step, Step::Lost(_) | Step::Cut(_));
        self.refresh();
    }

    fn refresh(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.refresh(self.now));
    }

    /// What a step is, for people.
    fn tell(&self, step: Step) -> String {
        match step {
            Step::Arrives(which) | Step::Lost(which) | Step::ArrivesTwice(which) => {
                let Flying { from, to, message, .. } = &self.flying[which];
                let message = format!("{message:?}").replace("message: ", "");
                let end = message.find(" {").unwrap_or(message.len());
                format!("{step:?}: n{from} -> n{to} {}", &message[..end])
            }
            other => format!("{other:?}"),
        }
    }

    fn digest(&self) -> u128 {
        let mut flying: Vec<u128> = self.flying.iter().map(|flying| flying.digest).collect();
        flying.sort_unstable();
        let nodes: Vec<u128> = self.nodes.iter().map(Node::digest).collect();
        let left = (&self.faults, self.drains, self.runs, self.ends);
        digest(&(nodes, flying, self.cut, left, self.ledger_has_end, self.calm, &self.observed))
    }
}

impl Step {
    const fn fault(self) -> Option<Fault> {
        Some(match self {
            Self::Lost(_) => Fault::Lost,
            Self::ArrivesTwice(_) => Fault::Twice,
            Self::Crash(_) => Fault::Crash,
            Self::Cut(_) => Fault::Cut,
            Self::Lingers(_) => Fault::LongStep,
            _ => return None,
        })
    }
}

/// How it came to the last state of a path, for people.
pub(super) fn story(path: Path<Cluster, Step>) -> String {
    let mut story = String::new();
    for (state, step) in path.into_vec() {
        let step = step.map(|step| state.tell(step)).unwrap_or_default();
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
    fn setup(&self, node: usize) -> Setup {
        Setup {
            release: self.releases[node],
            replicas: self.replicas,
            timing: time::timing(self.mode),
            mode: self.mode,
            has_ledger: self.mode == Mode::External,
            voters: if self.mode == Mode::Quorum { vec!["n0", "n1", "n2"] } else { Vec::new() },
            ..setup().retiring()
        }
    }

    /// In the thread that looks at it.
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
        let ends = |which: usize| (state.flying[which].from, state.flying[which].to);
        let is_next = |which: &usize| (0..*which).all(|before| ends(before) != ends(*which));
        let flying = (0..state.flying.len()).filter(|which| !self.in_order || is_next(which));
        steps.extend(flying.clone().map(Step::Arrives));
        let waits = state.nodes.iter().any(Node::is_about_to_stop);
        if state.flying.is_empty() && !state.calm && !waits {
            steps.push(Step::TimePasses);
        }
        if state.cut.is_some() {
            steps.push(Step::Heal);
        }
        steps.extend(flying.clone().map(Step::Lost));
        steps.extend(flying.map(Step::ArrivesTwice));
        for (at, node) in state.nodes.iter().enumerate().filter(|(_, node)| node.is_alive()) {
            if node.is_stopping() {
                steps.push(Step::Boundary(at));
            }
            if node.is_about_to_stop() {
                steps.push(Step::Lingers(at));
            }
            if state.ends > 0 && node.copy.is_some() {
                steps.push(Step::Finish(at));
            }
            if state.runs > 0 {
                steps.push(Step::Run(at));
            }
            if state.cut.is_none() {
                steps.push(Step::Cut(at));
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
