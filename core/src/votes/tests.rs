//! An exhaustive model check of three voters, some of which claim one name at any time, under rising epochs. In each
//! tick, each path between two nodes may lose its messages. Answers can be lost, late or repeated, a voter can restart,
//! and a node that has lost the name takes time to stop. Ages and epochs are only compared, so the number of states is
//! finite.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::ids::{Name, NodeId, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

const TICK: Duration = Duration::from_secs(1);
const VOTERS: usize = 3;
/// The self-fencing timeout F, in ticks.
const FENCE: u64 = 2;
/// Longer than every timeout.
const LONG: Duration = Duration::from_secs(100);

/// The part of Rule 25 that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OmittedRule {
    Nothing,
    /// A voter waits until the holder has released the name, or has been silent for the failure timeout.
    Silence,
    /// A lapse of the echoes ends a vote.
    Unbroken,
    /// Only the echoes of voters that have granted the name count.
    Votes,
    /// A restarted voter does not vote for one failure timeout.
    Waiting,
}

/// What the path between a claimant and a voter delivers in one tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Nothing,
    /// The ballot arrives, but the answer is lost.
    Out,
    /// Only an echo of an earlier datagram arrives.
    Back,
    /// The ballot arrives, and the answer comes in a later tick, twice, or never.
    Late,
    Both,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    claimants: usize,
    /// How often the voter that claims nothing restarts.
    restarts: usize,
    paths: &'static [Path],
    /// The time S that a task takes to stop, in ticks.
    stop_ticks: u64,
    without: OmittedRule,
}

impl Case {
    /// The failure timeout T = F + S, in ticks.
    const fn failure_timeout(&self) -> u64 {
        FENCE + self.stop_ticks
    }

    fn voter(&self, started_at: Time) -> Voter {
        let timeout = if self.without == OmittedRule::Silence { 0 } else { self.failure_timeout() };
        Voter::new(started_at, TICK * timeout as u32, 10)
    }
}

#[derive(Clone)]
struct Model {
    case: Case,
    now: Time,
    sessions: [SessionId; VOTERS],
    voters: [Voter; VOTERS],
    nodes: Vec<Node>,
    restarts: usize,
}

/// A node's state as a claimant.
#[derive(Clone)]
struct Node {
    /// The epoch of the node's present claim.
    epoch: Option<Epoch>,
    /// The epoch of the claim that the node released last.
    released_epoch: Epoch,
    votes: Votes,
    /// Each voter's echoes. The last element is for the previous session of the restarted voter.
    echoes: [Option<Echoes>; VOTERS + 1],
    runs: bool,
    /// When the stopping task will have stopped.
    stops_at: Option<Time>,
    /// When each voter last received a datagram from this node.
    last_seen: [Time; VOTERS],
    /// An answer in flight: its voter, and the epoch and send time of its ballot.
    late_answer: Option<(SessionId, Epoch, Time)>,
}

fn name() -> Name {
    Name::new("a").unwrap()
}

fn session(node: usize, life: u128) -> SessionId {
    SessionId::new(NodeId::new(format!("n{node}")).unwrap(), Uuid::from_u128(life))
}

impl Model {
    fn new(case: Case) -> Self {
        let now = Time::from_micros(1_000_000_000);
        let started_at = now.back(LONG);
        let node = Node {
            epoch: None,
            released_epoch: Epoch(0),
            votes: Votes::default(),
            echoes: [None; VOTERS + 1],
            runs: false,
            stops_at: None,
            last_seen: [started_at; VOTERS],
            late_answer: None,
        };
        Self {
            case,
            now,
            sessions: std::array::from_fn(|at| session(at, 1)),
            voters: std::array::from_fn(|_| case.voter(started_at)),
            nodes: vec![node; case.claimants],
            restarts: case.restarts,
        }
    }

    /// Whether code of the task runs on two nodes.
    fn overlaps(&self) -> bool {
        self.nodes.iter().filter(|node| node.runs || node.stops_at.is_some()).count() > 1
    }

    fn is_fresh(&self, at: Time) -> bool {
        self.now.since(at) < TICK * FENCE as u32
    }

    /// The echoes that node `of` has received from a voter.
    fn echoes(&self, of: usize, voter: &SessionId) -> Option<Echoes> {
        match self.sessions.iter().position(|session| session == voter) {
            Some(at) if at == of => {
                Some(Echoes { echoed_at: self.now, unbroken_since: Time::ZERO })
            }
            at => self.nodes[of].echoes[at.unwrap_or(VOTERS)],
        }
    }

    /// Delivers a ballot, and returns the answer if the voter grants it.
    fn ask(&mut self, of: usize, voter: usize) -> Option<(SessionId, Epoch, Time)> {
        let epoch = self.nodes[of].epoch?;
        let (to, id, now) = (&self.sessions[of], self.sessions[voter].clone(), self.now);
        self.nodes[of].votes.record_request(&id, epoch, now);
        let silence_floor = Duration::ZERO;
        let ballot =
            Ballot { name: name(), epoch, silence_floor, stopped: Vec::new(), sent_at: now };
        let (sessions, nodes) = (&self.sessions, &self.nodes);
        let seen_at = |of: &SessionId| {
            let of = sessions.iter().position(|session| session == of)?;
            Some(if of == voter { now } else { nodes[of].last_seen[voter] })
        };
        let vote = self.voters[voter].vote(now, to, &ballot, &RivalClaims::default(), seen_at);
        vote.is_ok().then_some((id, epoch, now))
    }

    fn deliver_grant(&mut self, of: usize, (voter, epoch, sent): (SessionId, Epoch, Time)) {
        self.nodes[of].votes.record_grant(&voter, epoch, sent);
    }

    fn echo(&mut self, of: usize, voter: usize) {
        let (now, sent) = (self.now, self.nodes[of].last_seen[voter]);
        let echoes = &mut self.nodes[of].echoes[voter];
        if echoes.is_none_or(|known| sent > known.echoed_at) {
            let mut new = Echoes::updated(*echoes, now, sent, TICK * FENCE as u32);
            if self.case.without == OmittedRule::Unbroken {
                new.unbroken_since = Time::ZERO;
            }
            *echoes = Some(new);
        }
    }

    /// Delivers what one path carries in one tick.
    fn carry(&mut self, of: usize, voter: usize, path: Path) {
        match path {
            Path::Nothing => return,
            Path::Back => return self.echo(of, voter),
            _ => {}
        }
        self.nodes[of].last_seen[voter] = self.now;
        self.voters[voter].record_release(
            &name(),
            &self.sessions[of],
            self.nodes[of].released_epoch,
        );
        // Echo first, because a vote counts only if it was requested after the echoes resumed.
        if path == Path::Both {
            self.echo(of, voter);
        }
        let yes = self.ask(of, voter);
        match (path, yes) {
            (Path::Both, Some(yes)) => self.deliver_grant(of, yes),
            (Path::Late, Some(yes)) => self.nodes[of].late_answer = Some(yes),
            _ => {}
        }
    }

    fn has_quorum(&self, of: usize) -> bool {
        let evidence = match self.case.without {
            OmittedRule::Votes => {
                let others = (0..VOTERS).filter(|voter| *voter != of);
                others.filter_map(|voter| Some(self.nodes[of].echoes[voter]?.echoed_at)).max()
            }
            _ => self.nodes[of]
                .votes
                .quorum_echoed_at(VOTERS / 2 + 1, |voter| self.echoes(of, voter)),
        };
        evidence.is_some_and(|at| self.is_fresh(at))
    }

    /// Starts or stops the node's task at the end of a tick, according to its votes.
    fn decide(&mut self, of: usize) {
        let last_seen = self.has_quorum(of);
        let stopped = self.now + TICK * self.case.stop_ticks as u32;
        let node = &mut self.nodes[of];
        if node.runs && !last_seen {
            (node.runs, node.stops_at) = (false, Some(stopped));
        } else if node.epoch.is_some() && node.stops_at.is_none() && last_seen {
            node.runs = true;
        }
    }

    /// Releases the node's claim. Its task must have stopped.
    fn release(&mut self, of: usize) {
        let node = &mut self.nodes[of];
        if let Some(epoch) = node.epoch.take() {
            (node.released_epoch, node.votes) = (epoch, Votes::default());
            self.voters[of].record_release(&name(), &self.sessions[of], epoch);
        }
    }

    fn tick(&mut self) {
        for of in 0..self.nodes.len() {
            if self.nodes[of].stops_at.is_some_and(|at| at <= self.now) {
                self.nodes[of].stops_at = None;
                self.release(of);
            }
        }
        self.now = self.now + TICK;
    }

    /// Restarts the voter that claims nothing.
    fn restart(&mut self) {
        let at = VOTERS - 1;
        self.restarts -= 1;
        self.sessions[at] = session(at, 2);
        let waits = self.case.without != OmittedRule::Waiting;
        self.voters[at] = self.case.voter(if waits { self.now } else { self.now.back(LONG) });
        for node in &mut self.nodes {
            node.echoes[VOTERS] = node.echoes[at].take();
        }
    }

    const fn stages(&self) -> usize {
        self.case.claimants * VOTERS + 1
    }

    /// Returns all successor states. A tick is split into a stage for each node and each path, so that equal
    /// intermediate states are explored only once.
    fn next(&self, stage: usize) -> Vec<Self> {
        let claimants = self.case.claimants;
        let mut next = vec![self.clone()];
        let mut also = |change: &dyn Fn(&mut Self)| {
            let mut model = self.clone();
            change(&mut model);
            next.push(model);
        };
        if stage < claimants {
            let node = &self.nodes[stage];
            if node.epoch.is_none() {
                let seen = self
                    .nodes
                    .iter()
                    .map(|node| node.epoch.unwrap_or_default().max(node.released_epoch));
                let above = seen.max().map(Epoch::next);
                also(&|model| {
                    model.nodes[stage].epoch = above;
                    model
                        .ask(stage, stage)
                        .into_iter()
                        .for_each(|yes| model.deliver_grant(stage, yes));
                });
            } else if !node.runs && node.stops_at.is_none() {
                also(&|model| model.release(stage));
            }
            if let Some(late) = &node.late_answer {
                also(&|model| model.deliver_grant(stage, late.clone()));
            }
        } else if stage + 1 < self.stages() {
            let (of, other) = ((stage - claimants) / 2, (stage - claimants) % 2);
            let voter = (of + 1 + other) % VOTERS;
            next.clear();
            for path in self.case.paths {
                let mut model = self.clone();
                model.carry(of, voter, *path);
                next.push(model);
            }
        } else {
            next.clear();
            let mut model = self.clone();
            (0..claimants).for_each(|of| model.decide(of));
            next.push(model.clone());
            if self.restarts > 0 {
                model.restart();
                next.push(model);
            }
            next.iter_mut().for_each(Self::tick);
        }
        next
    }

    /// Hashes only what affects the future: ages up to their timeouts, and the order of epochs.
    fn key(&self, stage: usize) -> u128 {
        let age = |at: Time, most: u64| self.now.since(at).as_secs().min(most) as u8;
        let timeout = self.case.failure_timeout();
        let mut key = vec![stage as u8, self.restarts as u8];
        for voter in &self.voters {
            key.push(age(voter.started_at(), timeout));
            for given in voter.names().values() {
                let to = self.sessions.iter().position(|session| *session == given.to).unwrap_or(9);
                let left = given.is_released
                    || self.nodes.get(to).is_some_and(|n| n.released_epoch >= given.epoch);
                key.extend([to as u8, u8::from(given.is_released), u8::from(left)]);
                let above =
                    |node: &Node| node.epoch.map_or(9, |epoch| epoch.cmp(&given.epoch) as u8);
                key.extend(self.nodes.iter().map(above));
            }
            key.push(100);
        }
        let before = session(VOTERS - 1, 1);
        for (of, node) in self.nodes.iter().enumerate() {
            let does = [node.epoch.is_some(), node.runs, node.stops_at.is_some()];
            key.extend(does.map(u8::from));
            key.extend(node.last_seen.map(|at| age(at, timeout)));
            for voter in self.sessions.iter().chain([&before]) {
                let echoes = self.echoes(of, voter);
                let newest = echoes.map_or(FENCE as u8, |echoes| age(echoes.echoed_at, FENCE));
                let ends = u64::from(newest) >= FENCE && self.case.without != OmittedRule::Unbroken;
                key.extend([newest, u8::from(!ends && node.votes.is_vote_valid(voter, echoes))]);
                if let Some((of, epoch, sent)) = &node.late_answer
                    && of == voter
                    && node.epoch == Some(*epoch)
                {
                    let counts = echoes.is_some_and(|echoes| echoes.unbroken_since <= *sent);
                    key.push(102 + u8::from(!ends && counts));
                }
            }
            key.push(101);
        }
        xxh3_128(&key)
    }
}

#[derive(Debug, Default)]
struct Exploration {
    states: usize,
    /// For each claimant, whether it has run the task in some state.
    ran: Vec<bool>,
    /// Two claimants have run the task at once.
    overlaps: bool,
}

/// Explores all states, but stops at the first in which two nodes run the task.
fn explore(case: Case) -> Exploration {
    let mut seen = HashSet::new();
    let mut queue = VecDeque::from([(Model::new(case), 0)]);
    let mut found = Exploration { ran: vec![false; case.claimants], ..Exploration::default() };
    while let Some((model, stage)) = queue.pop_front() {
        let after = (stage + 1) % model.stages();
        for next in model.next(stage) {
            found.overlaps = next.overlaps();
            if found.overlaps {
                return found;
            }
            if seen.insert(next.key(after)) {
                found.ran.iter_mut().zip(&next.nodes).for_each(|(ran, node)| *ran |= node.runs);
                queue.push_back((next, after));
            }
        }
        found.states = seen.len();
    }
    found
}

/// Two claimants, and paths that deliver everything or nothing.
const CASE: Case = Case {
    claimants: 2,
    restarts: 0,
    paths: &[Path::Nothing, Path::Both],
    stop_ticks: 0,
    without: OmittedRule::Nothing,
};

fn assert_never_two(case: Case) {
    let found = explore(case);
    println!("{case:?}: {} states", found.states);
    assert!(!found.overlaps, "two run it: {case:?}");
    assert!(found.ran.iter().all(|ran| *ran), "{case:?} {found:?}");
}

/// Checks the invariant F1: copies never overlap.
#[test]
fn two_sessions_never_have_a_name_at_once() {
    assert_never_two(CASE);
}

/// Checks the invariant F1 with slow stops, late and repeated answers, loss in one direction, a restarted voter, and
/// three claimants.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes unless optimised: cargo test --release")]
fn two_sessions_never_have_a_name_at_once_under_further_faults() {
    use Path::{Back, Both, Late, Nothing, Out};
    assert_never_two(Case { stop_ticks: 1, ..CASE });
    assert_never_two(Case { restarts: 1, ..CASE });
    assert_never_two(Case { paths: &[Nothing, Out, Back, Both], ..CASE });
    assert_never_two(Case { paths: &[Nothing, Late, Both], ..CASE });
    assert_never_two(Case { claimants: 3, ..CASE });
}

/// Shows that each part of the rule is needed, and that the check can fail.
#[test]
fn omitting_any_rule_lets_two_nodes_run_the_task() {
    for without in
        [OmittedRule::Silence, OmittedRule::Unbroken, OmittedRule::Votes, OmittedRule::Waiting]
    {
        let restarts = usize::from(without == OmittedRule::Waiting);
        assert!(explore(Case { restarts, without, ..CASE }).overlaps, "{without:?}");
    }
}

fn ballot(epoch: u64, sent: Time) -> Ballot {
    let silence_floor = TICK * 10;
    Ballot { name: name(), epoch: Epoch(epoch), silence_floor, stopped: Vec::new(), sent_at: sent }
}

/// Returns a voter that has granted the name to n0, and the time of that vote.
fn voter_after_grant() -> (Voter, Time) {
    let now = Time::from_micros(1_000_000_000);
    let mut voter = Voter::new(now.back(LONG), TICK * 10, 2);
    let vote = voter.vote(now, &session(0, 1), &ballot(5, now), &RivalClaims::default(), |_| None);
    assert_eq!(vote, Ok(()));
    (voter, now)
}

#[test]
fn a_voter_grants_only_rising_epochs() {
    let (mut voter, now) = voter_after_grant();
    voter.record_release(&name(), &session(0, 1), Epoch(5));
    let mut ask = |of: usize, epoch, seen: &RivalClaims| {
        voter.vote(now, &session(of, 1), &ballot(epoch, now), seen, |_| None)
    };
    let none = RivalClaims::default();
    assert_eq!(ask(1, 5, &none), Err(Denial::Outbid(Epoch(5))));
    assert_eq!(ask(0, 5, &none), Err(Denial::Outbid(Epoch(5))), "what it let go of is over");
    let seen = RivalClaims { highest_epoch: Some(Epoch(7)), ..RivalClaims::default() };
    assert_eq!(ask(1, 7, &seen), Err(Denial::Outbid(Epoch(7))));
    assert_eq!(ask(1, 8, &seen), Ok(()));
}

#[test]
fn a_holder_keeps_its_vote_until_it_is_silent_or_releases() {
    let (voter, now) = voter_after_grant();
    let owner = session(0, 1);
    let ask = |after: u64, last_seen: u64, ballot: &Ballot, of: usize| {
        let seen_at = |_: &SessionId| Some(now + TICK * last_seen as u32);
        let now = now + TICK * after as u32;
        voter.clone().vote(now, &session(of, 1), ballot, &RivalClaims::default(), seen_at)
    };
    let held = Err(Denial::Held(owner.clone()));
    assert_eq!(ask(9, 0, &ballot(6, now), 1), held, "from the vote on, heard or not");
    assert_eq!(ask(14, 5, &ballot(6, now), 1), held);
    assert_eq!(ask(1, 1, &ballot(4, now), 1), held, "a higher epoch would not help");
    assert_eq!(ask(15, 5, &ballot(6, now), 1), Ok(()));
    assert_eq!(ask(1, 1, &ballot(6, now), 0), Ok(()), "a higher epoch over its own");
    assert_eq!(ask(1, 1, &ballot(5, now), 0), Ok(()), "its answer was lost");
    let stopped = |epoch| Ballot { stopped: vec![(owner.clone(), Epoch(epoch))], ..ballot(6, now) };
    assert_eq!(ask(1, 1, &stopped(4), 1), held);
    assert_eq!(ask(1, 1, &stopped(5), 1), Ok(()), "by the word of who asks");
}

#[test]
fn a_voter_limits_its_names_and_forgets_expired_votes() {
    let (mut voter, now) = voter_after_grant();
    let other = |i: usize| Ballot { name: Name::new(format!("b{i}")).unwrap(), ..ballot(5, now) };
    let mut ask = |i| voter.vote(now, &session(1, 1), &other(i), &RivalClaims::default(), |_| None);
    assert_eq!((ask(0), ask(1)), (Ok(()), Err(Denial::Full)));
    voter.sweep(now + TICK * 19, |_| None);
    assert_eq!(voter.len(), 2);
    voter.sweep(now + TICK * 30, |of| (*of == session(1, 1)).then_some(now + TICK * 15));
    assert_eq!(voter.len(), 1, "the other one may still count it");
}

#[test]
fn a_voter_counts_once_and_only_as_long_as_its_echoes_come() {
    let now = Time::from_micros(1_000_000_000);
    let fence = TICK * 5;
    let mut votes = Votes::default();
    let lives = [session(1, 1), session(1, 2)];
    for voter in &lives {
        votes.record_request(voter, Epoch(5), now);
        votes.record_grant(voter, Epoch(5), now);
    }
    let first = Echoes::updated(None, now, now, fence);
    assert_eq!(votes.quorum_echoed_at(1, |_| Some(first)), Some(now));
    assert_eq!(votes.quorum_echoed_at(2, |_| Some(first)), None, "two lives of one voter");
    let fresh = Echoes::updated(Some(first), now + TICK * 4, now + TICK * 3, fence);
    assert_eq!(votes.quorum_echoed_at(1, |_| Some(fresh)), Some(now + TICK * 3));
    let late = Echoes::updated(Some(fresh), now + TICK * 8, now + TICK * 8, fence);
    assert_eq!(
        votes.quorum_echoed_at(1, |_| Some(late)),
        None,
        "it may have given the name away since"
    );
    votes.record_grant(&lives[0], Epoch(5), now + TICK * 9);
    assert_eq!(
        votes.quorum_echoed_at(1, |_| Some(late)),
        None,
        "an answer to nothing that was asked"
    );
    votes.record_request(&lives[0], Epoch(6), now + TICK * 9);
    votes.record_grant(&lives[0], Epoch(4), now + TICK * 9);
    assert_eq!(votes.quorum_echoed_at(1, |_| Some(late)), None, "of a claim that was let go of");
    votes.record_grant(&lives[0], Epoch(6), now + TICK * 9);
    assert_eq!(votes.quorum_echoed_at(1, |_| Some(late)), Some(now + TICK * 8));
}
