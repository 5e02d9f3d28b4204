//! Faults planted in the harness, by its own tests alone: each breaks what an invariant promises, and
//! the invariant has to notice.

use serde::Deserialize;

/// What is wrong.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Planted {
    /// The verdict is not told that the network is cut: nodes start what others run, for no reason.
    SecretCut,
    /// The verdict is told of the end of a cut three seconds before it comes: losers stop too late.
    LateHeal,
    /// No cut ends: nodes never agree.
    NoHeal,
    /// The verdict is not told that a process was killed: its successors repeat what was not saved.
    SecretCrash,
    /// Tasks leave their sixth step out, as if they went on from a state that never was.
    LeftOutStep,
    /// Tasks carry their sixth step out twice, as if they had been started again.
    RepeatedStep,
    /// Tasks never end.
    EndlessTask,
    /// Tasks bring one too many.
    WrongResult,
    /// Who is called answers in another one's name.
    WrongName,
    /// Holders of names and locks continue after they have lost them.
    LossIgnored,
    /// Contenders never release their lock.
    LockKept,
    /// A build does not declare the names that it adds.
    NewNamesUndeclared,
    /// A build still declares the names that it removes.
    OldNamesDeclared,
    /// Some consumers ignore their saved offset.
    OffsetsForgotten,
    /// The store accepts a task's own writes under any token.
    UnfencedWrites,
    /// Nobody does what the console says.
    DeafNodes,
    /// A node listens where another one does.
    SharedAddress,
    /// What is to be another cluster's node is one of this cluster's.
    OneCluster,
    /// Something in every process panics, and nobody hears of it.
    SilentPanic,
    /// Processes write at length to addresses from which nobody wrote.
    Chatter,
    /// A task does what the order of a `select!` says, and no seed says that order: runs do not replay.
    UnseededOrder,
    /// The workload's client enqueues without the limits.
    LimitsDropped,
    /// The client enqueues with the opposite priorities.
    PrioritiesReversed,
    /// The client enqueues without the delays.
    DelaysDropped,
    /// The client enqueues every job for half a minute later.
    DelaysAdded,
    /// The operator's commands are acknowledged, and never sent.
    CommandsDropped,
    /// The nodes have more slots than the model knows of.
    ExtraSlots,
    /// The workload's kinds have no timeouts.
    NoTimeouts,
    /// No process starts the schedule.
    NoSchedule,
    /// Parents fan out without their bound.
    UnboundedFanOut,
    /// The client joins a run instead of asking for a follow-up.
    FollowUpsDropped,
    /// The client repeats its signals without a key.
    SignalKeysDropped,
    /// The operator cancels sagas without their undos.
    UndosDropped,
    /// Sagas call two steps in the opposite order, and so undo them in the wrong one.
    UndosSwapped,
    /// Rooms answer before their state is saved.
    AnswersUnsaved,
    /// The client repeats its calls to rooms without a key.
    CallKeysDropped,
    /// Calls to rooms are never sent.
    CallsDropped,
    /// Subscribers reconnect without their last position.
    PositionsDropped,
    /// Subscribers ignore all updates.
    EventsDropped,
    /// Subscribers ignore that events were rolled back.
    RollbacksIgnored,
    /// The subscribers of saved events subscribe to all events.
    UnsavedEventsRead,
}

#[cfg(test)]
pub(crate) mod tests;

#[cfg(all(test, debug_assertions))]
mod bugs;
