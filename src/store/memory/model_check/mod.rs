//! The core's machine for rows under a model checker: two nodes, one run, and this store's tables.
//!
//! The machine and the tables are the real ones. `node.rs` stands for the async code between them,
//! and `gossip.rs` for the cluster. See docs/internals/model-checking.md.
#![allow(clippy::unwrap_used)]

mod database;
mod gossip;
mod node;
mod world;

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model, Property};

use self::gossip::Event::{self, *};
use self::world::{Fault, Move, World};

const ONE_WRITER: &str = "the row has one writer";
const RISING_TOKENS: &str = "tokens rise";
const OWNED: &str = "the row is not left without an owner";
const NO_THEFT: &str = "a healthy node keeps its row";
const CLAIM_KEPT: &str = "the owner's claim is not dropped";
const REVEALED: &str = "gossip shows a run whose node has failed to reach the store";
const SETTLES: &str = "the run ends, and leaves no claim behind";

/// What may happen on one path.
#[derive(Clone, Copy, Debug)]
struct Case {
    starts: &'static [Start],
    /// They happen in this order, at any moments.
    events: &'static [Event],
    /// So many requests meet one of the `faults`.
    budget: u8,
    faults: &'static [Fault],
    /// Faults and events begin within this time. An undisturbed run ends after 3.5 s.
    window: Duration,
    /// The longest delay of a late request.
    delay: Duration,
    /// The longest time for which the row may lack an owner.
    gap: Duration,
    bug: Option<Bug>,
}

/// How the node that fetches the run starts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Start {
    Placed,
    ClaimedByPoll,
    /// The nodes are busy.
    Quiet,
    /// The same, and the poll cannot claim the run, because it has a limit key.
    QuietWithKey,
}

/// A safeguard that the model leaves out, to show that a property depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Bug {
    NeverAgain,
    NeverEvicts,
    KeepsLostGrants,
    NeverOverrides,
    AlwaysOverrides,
    TrustsFirewall,
    NeverReviewsClaims,
    DropsClaimsUnread,
    IgnoresStoredState,
    NoFencing,
    FailoverKeepsGeneration,
    NeverReveals,
}

const LOST: &[Fault] = &[Fault::LostRequest, Fault::LostAnswer];
const QUIET: &[Start] = &[Start::Quiet, Start::QuietWithKey];
const ONE_FAULT: Case = Case {
    starts: &[Start::Placed, Start::ClaimedByPoll],
    events: &[],
    budget: 1,
    faults: &[Fault::LostRequest, Fault::LostAnswer, Fault::LateRequest, Fault::LateAnswer],
    window: Duration::from_secs(4),
    delay: Duration::from_secs(3),
    gap: Duration::from_secs(10),
    bug: None,
};
const NO_FAULT: Case = Case { budget: 0, ..ONE_FAULT };
/// Only the review once a minute finds such a row.
const LONG_GAP: Duration = Duration::from_secs(65);

impl Model for Case {
    type State = World;
    type Action = Move;

    fn init_states(&self) -> Vec<World> {
        self.starts.iter().map(|start| World::new(self, *start)).collect()
    }

    fn actions(&self, world: &World, moves: &mut Vec<Move>) {
        world.moves(self, moves);
    }

    fn next_state(&self, world: &World, next: Move) -> Option<World> {
        let mut world = world.clone();
        world.apply(self, next);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_WRITER, |_, it| !it.database.has_two_writers),
            Property::<Self>::always(RISING_TOKENS, |_, it| !it.database.has_reused_token),
            Property::<Self>::always(OWNED, |case, it| it.unowned_for <= case.gap),
            Property::<Self>::always(NO_THEFT, |_, it| !it.has_robbed_owner),
            Property::<Self>::always(CLAIM_KEPT, |_, it| !it.has_dropped_owners_claim),
            Property::<Self>::always(REVEALED, |_, it| !it.is_hidden_in_outage),
            // Time passes on every path until the world has settled.
            Property::<Self>::always(SETTLES, |case, it| {
                it.age() <= case.gap + Duration::from_secs(30)
            }),
        ]
    }
}

impl Case {
    /// Explores every path. Returns the number of states, or a broken property with its path.
    fn explore(self) -> Result<usize, (&'static str, Vec<Move>)> {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
        let broken = checker.discoveries().into_iter().map(|(it, path)| (it, path.into_actions()));
        broken
            .min_by_key(|(it, path)| (path.len(), *it))
            .map_or(Ok(checker.unique_state_count()), Err)
    }

    fn check(self) {
        match self.explore() {
            Ok(states) => {
                let Self { starts, events, budget, .. } = self;
                println!("{starts:?}, {events:?} with {budget} faults: {states} states");
            }
            Err((property, path)) => panic!("{self:?} breaks \"{property}\": {path:?}"),
        }
    }
}

/// Shares a value that lacks `Hash` between states, and compares it by its debug text.
#[derive(Clone, Debug)]
struct Hashed<T>(Arc<T>, u64);

impl<T: Debug> Hashed<T> {
    fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        format!("{value:?}").hash(&mut hasher);
        Self(Arc::new(value), hasher.finish())
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.1.hash(hasher);
    }
}

impl<T> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.1 == other.1
    }
}

#[test]
fn row_survives_any_lost_request_or_answer() {
    Case { faults: LOST, ..ONE_FAULT }.check();
}

#[test]
#[ignore = "slow"]
fn row_survives_any_one_fault_or_event() {
    ONE_FAULT.check();
    Case { delay: Duration::from_secs(7), gap: LONG_GAP, ..ONE_FAULT }.check();
    Case { events: &[Forgotten], gap: LONG_GAP, ..NO_FAULT }.check();
    for events in [&[Handover][..], &[Crash], &[Partition], &[Firewall], &[StandbyLags, Failover]] {
        Case { events, ..NO_FAULT }.check();
    }
}

#[test]
#[ignore = "slow"]
fn quiet_row_survives_any_one_fault_or_event() {
    Case { starts: QUIET, ..ONE_FAULT }.check();
    Case { starts: QUIET, events: &[Forgotten], gap: LONG_GAP, ..NO_FAULT }.check();
    Case { starts: QUIET, events: &[Crash], gap: Duration::from_millis(2500), ..NO_FAULT }.check();
    for events in [&[Handover][..], &[Partition], &[Firewall], &[StandbyLags, Failover]] {
        Case { starts: QUIET, events, ..NO_FAULT }.check();
    }
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn quiet_row_survives_a_fault_beside_a_crash() {
    // The run is in gossip from its first checkpoint on.
    Case { starts: QUIET, events: &[Crash], window: Duration::from_secs(2), ..ONE_FAULT }.check();
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_a_handover_beside_another_event() {
    for events in [&[Handover, Handover][..], &[Handover, Crash], &[Handover, Partition]] {
        Case { events, ..NO_FAULT }.check();
    }
    // A release can reopen a row whose end was lost, just after the review that follows the failover.
    Case { events: &[StandbyLags, Handover, Failover], gap: LONG_GAP, ..NO_FAULT }.check();
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_a_fault_beside_a_handover() {
    Case { events: &[Handover], ..ONE_FAULT }.check();
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_a_fault_beside_a_crash() {
    Case { events: &[Crash], ..ONE_FAULT }.check();
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_a_fault_beside_a_partition() {
    Case { events: &[Partition], ..ONE_FAULT }.check();
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_a_fault_beside_a_failover() {
    Case { events: &[StandbyLags, Failover], ..ONE_FAULT }.check();
}

/// A known limit, which docs/internals/model-checking.md describes.
#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn late_request_can_strand_a_row_whose_end_a_failover_has_lost() {
    let case = Case {
        events: &[StandbyLags, FailoverBehindProxy],
        faults: &[Fault::LateRequest],
        gap: LONG_GAP,
        ..ONE_FAULT
    };
    assert_eq!(case.explore().map_err(|(broken, _)| broken), Err(OWNED));
}

#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn row_survives_any_two_faults() {
    // The second fault may also hit the review after the first.
    let (faults, window) = (&[Fault::LateRequest, Fault::LostAnswer], Duration::from_secs(8));
    Case { budget: 2, faults, window, gap: ONE_FAULT.gap * 2, ..ONE_FAULT }.check();
    Case { budget: 2, ..ONE_FAULT }.check();
}

#[test]
#[ignore = "slow"]
fn each_missing_safeguard_of_a_row_breaks_a_property() {
    let lost = Case { faults: LOST, ..ONE_FAULT };
    let with = |events| Case { events, ..NO_FAULT };
    for (bug, case, property) in [
        (Bug::NeverAgain, lost, OWNED),
        (Bug::KeepsLostGrants, lost, OWNED),
        (Bug::NeverEvicts, with(&[Crash]), OWNED),
        (Bug::NeverEvicts, Case { starts: QUIET, ..with(&[Crash]) }, OWNED),
        (Bug::NeverReveals, Case { starts: &[Start::Quiet], ..lost }, REVEALED),
        (Bug::NeverReveals, Case { starts: &[Start::QuietWithKey], ..lost }, REVEALED),
        (
            Bug::NeverOverrides,
            Case { events: &[Handover], faults: &[Fault::LateRequest], ..ONE_FAULT },
            OWNED,
        ),
        (Bug::AlwaysOverrides, with(&[Partition]), NO_THEFT),
        (Bug::TrustsFirewall, with(&[Firewall]), NO_THEFT),
        (Bug::NeverReviewsClaims, with(&[Partition]), SETTLES),
        (Bug::DropsClaimsUnread, with(&[Partition]), CLAIM_KEPT),
        (Bug::IgnoresStoredState, with(&[Partition]), ONE_WRITER),
        (Bug::NoFencing, with(&[Handover]), ONE_WRITER),
        (
            Bug::FailoverKeepsGeneration,
            Case { gap: LONG_GAP, ..with(&[StandbyLags, Handover, Failover]) },
            RISING_TOKENS,
        ),
    ] {
        let broken = Case { bug: Some(bug), ..case }.explore().map_err(|(broken, _)| broken);
        assert_eq!(broken, Err(property), "{bug:?}");
    }
}
