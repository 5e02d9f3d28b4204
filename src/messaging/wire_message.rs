//! The messages between the routers of different nodes.

use std::fmt::Display;
use std::ops::Not;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::serving_state::Fetch;
use crate::rules::forward_compat::grows;
use crate::rules::ids::{Name, SessionId};
use crate::rules::limits::{self, clipped};

/// The most receivers in one message.
pub(super) const RECEIVERS: usize = 4096;

/// One message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub(crate) enum WireMessage {
    /// For a process.
    #[serde(rename = "p")]
    Post {
        /// Its name.
        to: Name,
        /// The message, encoded.
        #[serde(rename = "b")]
        body: Bytes,
        /// An answer is wanted, with this number.
        #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
        call: Option<u64>,
        /// Its place among those of the writer to that process, where no answer is wanted.
        #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
        number: Option<u64>,
        /// Who wrote it, where it was forwarded: no one forwards it again.
        #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
        from: Option<SessionId>,
        /// Only for a task.
        #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
        purpose: Option<Purpose>,
        /// For how much longer the caller waits.
        #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
        left_ms: Option<u32>,
    },
    /// "How many of mine are out of that mailbox? I have sent so many."
    #[serde(rename = "a")]
    Ask {
        /// Whose mailbox.
        to: Name,
        /// The number of the last one.
        #[serde(rename = "n")]
        sent: u64,
    },
    /// "All up to this one."
    #[serde(rename = "t")]
    Taken {
        /// Whose mailbox.
        by: Name,
        /// Its number.
        #[serde(rename = "n")]
        upto: u64,
    },
    /// The answer.
    #[serde(rename = "r")]
    Reply {
        /// Its number.
        call: u64,
        /// What the process says, encoded.
        #[serde(rename = "b")]
        result: Result<Bytes, Undelivered>,
    },
    /// To a node that no link of the writer leads to, by way of one that has links to both; one hop only.
    #[serde(rename = "v")]
    Relay {
        /// The writer.
        from: SessionId,
        /// The reader.
        to: SessionId,
        /// The message with its scope, encoded: so it cannot hold itself without end.
        #[serde(rename = "b")]
        wire_message: Bytes,
    },
    /// One cast for several processes. It is never relayed.
    #[serde(rename = "m")]
    Broadcast {
        /// Their names, each with the cast's place among those of the writer to that process.
        #[serde(deserialize_with = "limits::list::<_, _, RECEIVERS>")]
        to: Vec<(Name, u64)>,
        /// The message, encoded.
        #[serde(rename = "b")]
        body: Bytes,
    },
}

/// The purpose of a message to a task, if it is not a plain call or cast.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// A call that may be repeated.
    #[serde(rename = "k")]
    Keyed(CallId),
    /// Asks for the answer that a run has given to this key before it ended.
    #[serde(rename = "r")]
    Recall(Uuid, u128),
    /// A caller has the answer to its call with this number.
    #[serde(rename = "c")]
    Confirm(u64, u64),
    #[serde(rename = "e")]
    Fetch(Fetch),
    /// Sent only by 0.5.0: asks whether the node holds casts that have yet to follow the task. It never does.
    #[serde(rename = "f")]
    Flush,
    /// Sent only by 0.5.0: a cast that has followed its task to this node.
    #[serde(rename = "m")]
    Forwarded,
}

/// The identity of a call that may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallId {
    /// A hash of the user's key, or of `caller` and `number`.
    #[serde(rename = "k")]
    pub(crate) key: u128,
    /// A user has chosen the key, so other calls may have it too.
    #[serde(rename = "u")]
    pub(crate) is_named: bool,
    /// The caller's node.
    #[serde(rename = "c")]
    pub(crate) caller: u64,
    /// That node's number for the call.
    #[serde(rename = "n")]
    pub(crate) number: u64,
    /// That node repeats no call to this task that has a lower number.
    #[serde(rename = "f")]
    pub(crate) floor: u64,
    /// For how long it may repeat this call.
    #[serde(rename = "p")]
    pub(crate) patience_ms: u32,
    /// An earlier attempt was under way when a node was lost, so the call may be the cause.
    #[serde(rename = "s", default, skip_serializing_if = "Not::not")]
    pub(crate) is_suspect: bool,
    /// An actor forgets the key if the call has changed nothing, so that a repetition gets a current answer.
    #[serde(rename = "r", default, skip_serializing_if = "Not::not")]
    pub(crate) rereads: bool,
}

impl CallId {
    /// The call id of a call that a task may repeat from another node. Its receiver keeps the key
    /// until it gets a [`Purpose::Confirm`], or for an hour, however many other keys follow.
    pub(crate) fn lasting(key: &str) -> Self {
        let key = xxhash_rust::xxh3::xxh3_128(key.as_bytes());
        Self {
            key,
            is_named: true,
            caller: key as u64,
            number: 0,
            floor: 0,
            patience_ms: 3_600_000,
            is_suspect: false,
            rereads: false,
        }
    }

    /// A [lasting](Self::lasting) call id for a flow's step, which may run for a week.
    pub(crate) fn of_step(key: &str) -> Self {
        Self { patience_ms: 7 * 24 * 3_600_000, rereads: true, ..Self::lasting(key) }
    }
}

/// The caller's conditions for a call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Terms {
    /// Set if the call may be repeated.
    pub(crate) call_id: Option<CallId>,
    /// The receiver does not begin the call from this time on.
    pub(crate) deadline: Option<Instant>,
}

/// Why a process does not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[non_exhaustive]
pub(crate) enum Undelivered {
    /// No process of that name runs where it was looked for.
    Unknown,
    /// Too many messages wait for it.
    Full,
    /// It has ended without an answer.
    Ended,
    /// It does not take messages of that type, or what it says cannot be sent.
    Refused(String),
    /// Whoever was to pass it on has no link there either.
    NoWay,
    /// The task has stopped here or rolled back. Only for a keyed call, which is then repeated.
    Interrupted,
    /// The task has handled a call with this key, and has not kept the answer. For a fetch: the node
    /// may have dropped the run's events.
    Forgotten,
    /// The caller's time was over before the call could begin.
    Expired,
    /// An actor's handler has failed with this error.
    Failed(String),
    /// An actor has closed.
    Closed,
}

grows!(Undelivered, "Refused");

/// Of a reason, in bytes: it may quote the message.
const MAX_REASON: usize = 256;

/// Ends the text of a failure that a repetition cannot fix. A node of 0.5.0 would take a new variant for `Refused`.
const FATAL: &str = " (fatal)";

impl Undelivered {
    pub(crate) fn failed(why: impl Display) -> Self {
        let why = clipped(why.to_string(), 2 * MAX_REASON);
        // The text may quote the fatal error of another actor.
        Self::Failed(Self::without_mark(&why).to_owned())
    }

    pub(crate) fn failed_fatally(why: impl Display) -> Self {
        Self::Failed(clipped(why.to_string(), 2 * MAX_REASON - FATAL.len()) + FATAL)
    }

    /// Whether the text of a [`Self::Failed`] is that of [`Self::failed_fatally`].
    pub(crate) fn is_fatal(why: &str) -> bool {
        why.ends_with(FATAL)
    }

    /// The text of a [`Self::Failed`], without the mark of [`Self::failed_fatally`].
    pub(crate) fn without_mark(why: &str) -> &str {
        why.trim_end_matches(FATAL)
    }

    pub(crate) fn refused(why: impl Display) -> Self {
        Self::Refused(clipped(why.to_string(), MAX_REASON))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::checkpoint::testing::{name, session};
    use crate::released::check_wire;
    use crate::rules::names::Scope;

    #[test]
    fn wire_messages_of_the_first_release_are_read_and_written_alike() {
        let body = Bytes::from_static(b"m");
        let post = |call, number, from| WireMessage::Post {
            to: name("p"),
            body: body.clone(),
            call,
            number,
            from,
            purpose: None,
            left_ms: None,
        };
        let reply = |result| WireMessage::Reply { call: 1, result };
        let wire_messages = [
            ("post", post(None, None, None)),
            ("post_with_all_fields", post(Some(1), Some(2), Some(session("a")))),
            ("ask", WireMessage::Ask { to: name("p"), sent: 2 }),
            ("taken", WireMessage::Taken { by: name("p"), upto: 2 }),
            ("reply", reply(Ok(body.clone()))),
            ("reply_unknown", reply(Err(Undelivered::Unknown))),
            ("reply_full", reply(Err(Undelivered::Full))),
            ("reply_ended", reply(Err(Undelivered::Ended))),
            ("reply_refused", reply(Err(Undelivered::Refused("why".into())))),
            ("reply_no_way", reply(Err(Undelivered::NoWay))),
            (
                "relay",
                WireMessage::Relay {
                    from: session("a"),
                    to: session("b"),
                    wire_message: body.clone(),
                },
            ),
        ];
        check_wire(
            "letters",
            wire_messages.map(|(label, wire_message)| (label, (Scope::All, wire_message))),
        );
    }
}
