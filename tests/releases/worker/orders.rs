//! The commands that a worker reads. They travel as those of a talker do.

use serde::{Deserialize, Serialize};

/// The args of a task. The gate is open once the file `open` exists in the shared directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Script {
    /// Finishes at once.
    Quick,
    /// Logs its idempotency key, and finishes when the gate opens.
    Gated,
    /// Fails unless the gate is open.
    Failing,
    /// Fails an attempt, and retries in an hour.
    Retrying,
    /// Starts a gated child, and returns the child's output.
    Parent,
    /// Logs the number of each step, until the gate opens.
    Counting,
    /// Finishes at once. The text only makes the args large.
    Padded(String),
}

/// How an enqueued task waits.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Wait {
    pub priority: i32,
    pub seconds: u64,
    /// Shares one slot with all other tasks that set this.
    pub limited: bool,
    /// Enqueue with `handover_postgres::enqueue`, in a transaction.
    pub in_transaction: bool,
}

/// A command. Each `String` is the name of a task.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Work {
    Run(String, Script),
    Enqueue(String, Script, Wait),
    Pause(String),
    Resume(String),
    Cancel(String),
    Retry(String),
    /// Returns the task's state, or the reason of `why` for a task in the queue.
    State(String),
    /// Returns the id of the task's run.
    RunId(String),
    /// Waits for the output, which names the revisions that began and ended the task.
    Output(String),
    /// Cordons this node.
    Cordon,
    /// Returns the number of tasks that have no copy on another node.
    OnlyHere,
    /// Returns the address of the admin router.
    Admin,
    Third(ThirdWork),
    Fourth(FourthWork),
    Fifth(FifthWork),
    Sixth(SixthWork),
}

/// A command for the tasks of 5d8bce0.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ThirdWork {
    /// Starts a flow.
    Run(String, WaitsIn),
    /// Waits for a flow's output.
    Output(String),
    /// Returns the name of a flow's latest call.
    LastStep(String),
    /// The value is also the signal's key.
    Signal { task: String, signal: String, value: String },
    /// Asks for a quick run after the current one.
    FollowUp(String),
    /// Pauses a kind and a key, sets a rate, and enqueues a quick task with that key.
    Hold(String),
    /// Resumes the key of `Hold`.
    ResumeKey,
    /// Returns all pauses and rates.
    Controls,
    /// Finishes so many tasks that all earlier ends become tombstones.
    DisplaceEnds,
    /// Returns whether this node has only a tombstone of the task.
    IsTombstone(String),
    /// Marks a task in the store as a poison task.
    Quarantine(String),
}

/// The args of a flow: the call in which it waits.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitsIn {
    Step,
    All,
    Repeat,
    Children,
    Sleep,
    Signal,
}

/// A command for the tasks of 91730a90.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FourthWork {
    /// Starts a flow with undos.
    Book(String, Trip),
    /// Waits for that flow's output.
    Output(String),
    CancelWithoutUndo(String),
    Dismiss(String),
    /// Sends a signal that only the flow's next run reads.
    Forward(String),
    /// Starts the next run of a scripted task with a signal.
    Replace(String),
    /// Returns the reason of `why`.
    Reason(String),
    /// Returns the kind and the name of each entry.
    Timeline(String),
    /// Appends a line to the room, and returns all lines. The line is also the call's key.
    Say(String),
    /// Returns so many of the room's first events.
    Events(usize),
}

/// The args of a flow with undos: what it does after its steps.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trip {
    Finishes,
    /// Fails, and keeps its steps for a retry.
    Fails,
    /// Fails, and undoes its steps.
    FailsForGood,
    /// Waits for the signal `go`.
    Waits,
    /// Waits too. Its second undo fails unless the gate is open.
    FailsInUndo,
    /// Returns the value of the signal `note`.
    ReadsNote,
}

/// A command for the tasks of 62782459.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FifthWork {
    /// Asks the account with this id, and returns all of its notes. The note is also the call's key.
    Tell { id: String, note: String, then: Then, reopens: bool },
    /// Returns the notes in an account's saved state.
    Notes(String),
    /// Lets the feed emit so many events. The number is also the call's key.
    Publish(usize),
    /// Returns so many of the feed's first events, as the number that begins each.
    Published(usize),
    /// Starts a flow that undoes its steps and then finishes.
    CheckOut(String),
    /// Waits for that flow's output.
    Output(String),
    /// Returns the names of the tasks with this prefix.
    Find(String),
}

/// A command for the tasks of 9ed75392.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SixthWork {
    /// Deletes the account with this id.
    Delete(String),
    /// Returns whether the task's `why` names a dead letter.
    HasDeadLetter(String),
    /// Retries a task of any kind, without a call of `run`.
    Retry(String),
    /// Takes a lock, and keeps it until the process ends.
    Lock(String),
}

/// What an account does after it has added a note.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Then {
    Nothing,
    /// Sets the alarm to a century from now.
    SetLateAlarm,
    /// Fails unless an alarm is set.
    RequireAlarm,
    /// Sets the alarm to now. It logs its idempotency key, and needs the open gate.
    Ring,
    /// Logs its idempotency key, and fails unless the gate is open.
    RequireGate,
    /// Sends the account `receiver` a note that needs the open gate, and another note.
    Send,
    /// Sends the account `gone` a note, and does not reopen it.
    SendToGone,
    Close,
}

/// The admin router's token with all rights.
pub const CHANGE_TOKEN: &str = "the-token-that-may-change";
/// The admin router's token that may only read.
pub const READ_TOKEN: &str = "the-token-that-may-read";
/// The admin router's token that may see the data of tasks.
pub const DATA_TOKEN: &str = "the-token-that-may-see-data";
