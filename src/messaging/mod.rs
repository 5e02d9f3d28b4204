//! Messages between named processes, wherever they are: a router on each node for each scope, with a
//! mailbox for each process that runs there. A task also has a serving state, for its keys, its saved answers
//! and its events.
//!
//! Messages go over links past the control loop: from the sender's thread into the queue of a link, and from the
//! link into the mailbox. Nothing here waits for anybody but the sender itself.

mod flow_control;
mod inbox;
mod log;
mod losses;
mod mailbox;
mod request;
mod router;
mod serving_state;
pub(crate) mod timings;
mod wire_message;

pub(crate) use inbox::{Inbox, Until};
pub use log::{EventPosition, InvalidPosition};
pub(crate) use log::{Located, Log};
pub(crate) use losses::Loss;
pub use mailbox::Message;
pub(crate) use mailbox::{Body, MAX_BODY, Mailbox, MailboxReceiver, Open, Shortcut, open};
pub use request::Request;
pub(crate) use router::{Router, Routers, Undeliverable};
pub(crate) use serving_state::{
    AttemptEvents, AttemptId, Batch, Fetch, Receipts, SavedState, ServingState, ServingStateOwner,
    attachment,
};
#[cfg(test)]
pub(crate) use wire_message::WireMessage;
pub(crate) use wire_message::{CallId, Purpose, Terms, Undelivered};
