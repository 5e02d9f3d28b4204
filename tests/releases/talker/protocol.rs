//! What a talker is told on its standard input and says on its standard output, one line of JSON each.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// To the node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order<W = What> {
    /// The answer has the same number.
    pub number: u64,
    /// What it is to do.
    pub what: W,
}

/// What a node can do. `text` is sent to others, and all else names something.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// Serve a name: its process keeps each message, and answers with the node's id and the message.
    Serve(String),
    /// Join a group with such a process.
    Join(String),
    /// Say what those processes have kept.
    Heard,
    /// Say which node has a name.
    Find(String),
    /// Call whoever serves a name.
    Call(String, String),
    /// Send a message there.
    Cast(String, String),
    /// Say how many are in a group.
    Members(String),
    /// Send a message to all of them.
    Publish(String, String),
    /// Wait for a lock; the answer is the epoch of its token.
    Lock(String),
    /// Take a name from its holder.
    Replace(String),
    /// Drop what is held under a name.
    Release(String),
    /// Start a task that counts its messages.
    Run(String),
    /// Send a message to it: the answer is the count. `grow` makes its state long, `end` finishes it,
    /// and `fail` is an error.
    Tell(String, String),
    /// Pause it.
    Pause(String),
    /// Resume it.
    Resume(String),
    /// Say in which state it is.
    State(String),
    /// Wait for its output.
    Output(String),
}

/// From the node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// Its sockets are open.
    Listening(SocketAddr),
    /// It takes part, and knows the names of the others.
    Ready,
    /// An order has been carried out.
    Answer {
        /// Which.
        number: u64,
        /// What came of it.
        result: Result<String, String>,
    },
}
