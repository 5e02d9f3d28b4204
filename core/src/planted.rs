//! Bugs of the protocol that the simulations plant, to see that their invariants notice them.
//!
//! Code asks `planted` where a rule is kept. Without debug assertions that is the constant `false`: a release
//! build has none of this.

/// A rule that is not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node that nobody echoes takes over (Rule 4).
    TakeoverUnheard,
    /// The silence of others counts while this node was cut off (Rule 4).
    SilenceWhileIsolated,
    /// The failure detector's word is enough: the silence floor is not waited for (S1).
    PhiAlone,
    /// Nobody is missed, however long it is silent (Rule 4).
    NeverSilent,
    /// A node that drains sends nothing any more (Rule 2).
    MuteDrain,
    /// A datagram that arrives again is news of whoever sent it once (X2).
    ReplayAccepted,
    /// A node that too few hear goes on (F2).
    NeverFenced,
    /// A fenced node's heart goes on beating (Rule 2).
    HeartbeatWhileFenced,
    /// A voter gives a name to all who ask, and nobody settles, which would hide it (Rule 25).
    TwoVotes,
    /// A claim is taken for settled before anybody is asked (Rule 13).
    Unsettled,
    /// A name is given away while its step still runs (Rule 15).
    MovedBeforeStopped,
    /// A task goes on from its last commit, not from where it stopped (Rule 18).
    Unsealed,
    /// The source of a transfer goes on with the task (Rule 18).
    TransferredIgnored,
    /// The target of a transfer starts the task each time it is told that it is its own (H3).
    StartedTwice,
    /// Of two claims the one with the lower epoch stands (Rule 9).
    LowerEpochWins,
    /// A new claim has the epoch of the one before it (Rule 10).
    EpochReused,
    /// Nothing keeps the epochs of a forgotten past from being used again (Rule 10).
    EpochNotFloored,
    /// The loser of a conflict goes on (Rule 21).
    LoserNotStopped,
    /// The winner of a conflict stops as well (Rule 21).
    BothStop,
    /// A claim above stops a copy though nothing shows that its session lives (Rule 21).
    CorpseStops,
    /// A checkpoint of a higher epoch takes the place of other branches (Rule 19).
    BranchDropped,
    /// Of two checkpoints of a line the earlier one is kept (Rule 19).
    OlderCheckpoint,
    /// A call begins a task anew that others have on their disks (Rule 14).
    FilesOfOthersIgnored,
    /// A node that starts again does not know what has ended (R7).
    EndForgotten,
    /// No process that dies counts against the tasks that it ran (Rule 28).
    DeathsUncounted,
    /// If a process dies in a trial, all its tasks are blamed, not just the one on trial (Rule 28).
    AllBlamed,
    /// Tasks that wait become suspects, and suspects wait for their trials without a limit (Rule 28).
    BystandersWait,
    /// A build goes on from a state of which it drops fields, and begins others at their defaults.
    FieldsDropped,
    /// `Cx::effect_key` also hashes the number of the step.
    KeyFromStep,
    /// A run that times out before its first step on a node takes that for an outdated token, and
    /// asks the store again without end (Rule 30).
    TimeoutBeforeClaim,
    /// `Task::run_timeout` counts from the `enqueue`, not from the start of the run.
    TimeoutFromEnqueue,
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Plants a bug in all nodes that this thread runs.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    /// Whether this thread has planted the bug.
    pub fn planted(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }
}

#[cfg(debug_assertions)]
pub use switch::{plant, planted};

/// A release build plants no bugs.
#[cfg(not(debug_assertions))]
pub const fn planted(_: Bug) -> bool {
    false
}

// It stays so: this does not compile where the answer depends on anything.
#[cfg(not(debug_assertions))]
const _: () = assert!(!planted(Bug::LoserNotStopped));
