//! The requests that a subject takes, and the answers and effects that it reports. Times are
//! nanoseconds of `observer::meter::now`, which all processes share.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The length of a step at which requests are aimed.
pub const WORK: Duration = Duration::from_millis(40);
/// The shortest wait for which a store takes the task from its node.
pub const SLEEP: Duration = Duration::from_secs(10);
/// The value of the signal that makes a task finish. All other values are only recorded.
pub const FINISH: u64 = 0;
/// A digest ends once no signal has come for this long.
pub const QUIET: Duration = Duration::from_millis(150);
/// The time from an auction's first bid to its deadline.
pub const AUCTION: Duration = Duration::from_secs(4);
/// The beginning of the name of each task with [`Plan::Books`].
pub const BOOKING: &str = "Booking-";

/// A task's behaviour. Unless it ends by itself, it reads signals until [`FINISH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Plan {
    /// Waits briefly between its steps, and so stays on a node.
    Ticks,
    /// Works, sleeps for [`SLEEP`] without looking for signals, and then ticks.
    Sleeps,
    /// Sleeps until each next signal.
    Listens,
    /// Works twice, and finishes.
    Finishes,
    /// Finishes in its first step, so a busy node never announces it.
    Brief,
    /// Works twice, and fails, also after each retry.
    Fails,
    /// A flow that makes three steps with undos, and then sleeps until each next signal.
    Books,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Pause,
    Resume,
    Cancel,
    Retry,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    Run(Plan),
    /// With a delay in milliseconds.
    Enqueue(Plan, u64),
    Command(Command),
    /// For all tasks whose names begin with the request's target.
    ByFilter(Command),
    Signal(u64),
    /// A signal for the run of a digest, or else for its next run.
    FollowUp(u64),
    MoveTo(String),
    /// A saved call that appends this line to a room, and starts the room. The line is its key.
    Say(u64),
    /// A bid of so many cents in an auction.
    Bid(u64),
    /// Has an actor send this payment to another.
    Pay(Option<u64>),
    /// Reads that actor, and those that it has paid.
    Audit,
    /// A saved call that reads a room's lines.
    Lines,
    /// Reads a room's saved events for a moment, after a position or from the start.
    Follow {
        follower: u64,
        after: Option<String>,
    },
    /// Waits for the end, for at most so many milliseconds.
    Output(u64),
    /// Its answer is [`Answer::Unknown`], with the node's explanation.
    Why,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub id: u64,
    /// A task's name, or a prefix.
    pub target: String,
    pub call: Call,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Accepted,
    /// The error says that nothing has happened.
    Refused(String),
    /// The request may take effect, at any later time.
    Unknown(String),
    Ended(End),
    /// The number of a line in its room, from 1.
    Said(u64),
    Lines(Vec<u64>),
    Audited {
        sent: Vec<u64>,
        handled: Vec<u64>,
        dead_letters: usize,
    },
    /// Events, each with its number and its line; and the position after them.
    Events(Vec<(u64, u64)>, Option<String>),
    /// A call to a room or a subscription has failed, although its node was not closing.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// With the signals in the task's state.
    Finished(Vec<u64>),
    Failed(String),
    Cancelled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// The step with this number begins.
    Step(u64),
    Read(u64),
    /// The task's last step is about to look for signals, for the last time.
    LastLook,
    /// The step returns a wait of [`SLEEP`] or more.
    Sleeps,
    /// The step with this number has had an effect that a cancel must undo.
    Booked(u64),
    Undone(u64),
    /// An auction's order charges this amount, with this idempotency key.
    Charged {
        cents: u64,
        key: u64,
    },
    /// The last step of a digest's run has this signal at this place.
    Mailed {
        value: u64,
        run: u64,
        place: usize,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    Listening(SocketAddr),
    Ready,
    Answer(u64, Answer),
    Effect { at: u64, task: String, effect: Effect },
}
