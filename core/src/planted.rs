//! Protocol bugs that the simulations switch on, to check that their invariants detect them.
//!
//! The code that enforces a rule calls `planted`. Without debug assertions, that function is the constant `false`, so a
//! release build contains none of the bugs.

/// A deliberate violation of one rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node takes over tasks although no peer acknowledges its datagrams (Rule 4).
    TakeoverUnheard,
    /// A peer's silence counts even while this node is cut off from all peers (Rule 4).
    SilenceWhileIsolated,
    /// The failure detector alone declares a peer silent, without the failure timeout (invariant S1).
    PhiAlone,
    /// No peer is ever declared silent (Rule 4).
    NeverSilent,
    /// A draining node stops sending datagrams (Rule 2).
    MuteDrain,
    /// A replayed datagram counts as a sign of its sender's life (invariant X2).
    ReplayAccepted,
    /// A node never self-fences: its tasks keep running although too few peers acknowledge it (invariant F2).
    NeverFenced,
    /// A fenced node keeps sending heartbeats (Rule 2).
    HeartbeatWhileFenced,
    /// A voter grants a name to every requester (Rule 25). Claimants also skip asking peers, which would hide the bug.
    TwoVotes,
    /// A node starts a claimed task without first asking its peers (Rule 13).
    Unsettled,
    /// A node confirms calls although it hears no majority of the members (Rule 51).
    MinorityConfirms,
    /// A new run starts after a timeout, although too few peers have answered (Rule 51).
    StartUnanswered,
    /// A task is handed over while its step still runs (Rule 15).
    MovedBeforeStopped,
    /// After a handover, a task resumes from its last commit, not from where it stopped (Rule 18).
    Unsealed,
    /// The source of a handover keeps running the task (Rule 18).
    TransferredIgnored,
    /// The target of a handover starts the task again for each repeated `Message::Transferred` (invariant H3).
    StartedTwice,
    /// Of two claims, the one with the lower epoch wins (Rule 9).
    LowerEpochWins,
    /// A new claim reuses the epoch of the previous claim (Rule 10).
    EpochReused,
    /// A first epoch has no lower bound, so the epochs of a forgotten name can be used again (Rule 10).
    EpochNotFloored,
    /// The loser of a conflict keeps running (Rule 21).
    LoserNotStopped,
    /// The winner of a conflict stops as well (Rule 21).
    BothStop,
    /// A running task stops for a higher claim, without proof that the claim's session is alive (Rule 21).
    CorpseStops,
    /// A checkpoint of a higher epoch replaces those of other branches (Rule 19).
    BranchDropped,
    /// Of two checkpoints of one branch, the earlier one is kept (Rule 19).
    OlderCheckpoint,
    /// A call starts a task from scratch although other nodes have it on their disks (Rule 14).
    FilesOfOthersIgnored,
    /// A restarted node forgets which runs have ended (invariant R7).
    EndForgotten,
    /// A crash never counts against the tasks that the process ran (Rule 28).
    DeathsUncounted,
    /// If a process dies while a suspected task is retried in isolation, all its tasks are blamed (Rule 28).
    AllBlamed,
    /// A crash also counts against tasks that were sleeping, and suspected tasks wait forever to be retried in
    /// isolation (Rule 28).
    BystandersWait,
    /// A build resumes from a state that it misreads: it drops some of the state's fields, and defaults others.
    FieldsDropped,
    /// A declared task keeps the arguments of its first start (Rule 49).
    FirstArguments,
    /// No declared task moves to a node that has fewer (Rule 49).
    NeverSpread,
    /// The remainder of a kind's declared tasks moves on from node to node (Rule 49).
    SpreadNeverRests,
    /// `Cx::effect_key` also hashes the step's number, so the key of one effect can change.
    KeyFromStep,
    /// A run that times out before its first step on a node treats the timeout as an outdated fencing token, and asks
    /// the store again forever (Rule 30).
    TimeoutBeforeClaim,
    /// `Task::run_timeout` counts from the `enqueue`, not from the start of the run.
    TimeoutFromEnqueue,
    /// A lock's earlier holder keeps it, and raises its token above its successor's (Rule 27).
    LockTokenRises,
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
        static IS_ALWAYS_BUSY: Cell<bool> = const { Cell::new(false) };
    }

    /// Plants a bug in all nodes that this thread runs.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    /// Whether this thread has planted the bug.
    pub fn planted(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Makes all nodes that this thread runs busy (Rule 30). That is no bug, but a real load would slow a simulation.
    pub fn set_always_busy(is_busy: bool) {
        IS_ALWAYS_BUSY.set(is_busy);
    }

    pub(crate) fn is_always_busy() -> bool {
        IS_ALWAYS_BUSY.get()
    }
}

#[cfg(debug_assertions)]
pub(crate) use switch::is_always_busy;
#[cfg(debug_assertions)]
pub use switch::{plant, planted, set_always_busy};

/// A release build plants no bugs.
#[cfg(not(debug_assertions))]
pub const fn planted(_: Bug) -> bool {
    false
}

#[cfg(not(debug_assertions))]
pub(crate) const fn is_always_busy() -> bool {
    false
}

// Fails to compile if `planted` ever stops being a constant in release builds.
#[cfg(not(debug_assertions))]
const _: () = assert!(!planted(Bug::LoserNotStopped));
