//! Messages between named processes, wherever they are: an office on each node for each scope, with a
//! mailbox for each process that runs there. A task also has a desk, for its keys, its saved answers
//! and its events.
//!
//! Letters go over links past the control loop: from the sender's thread into the queue of a link, and from the
//! link into the mailbox. Nothing here waits for anybody but the sender itself.

mod desk;
mod flow;
mod inbox;
mod letter;
mod log;
mod losses;
mod mailbox;
mod office;
mod request;
pub(crate) mod timings;

pub(crate) use desk::{
    AttemptEvents, AttemptId, Batch, Desk, DeskOwner, Fetch, Receipts, SavedState, attachment,
};
pub(crate) use inbox::{Inbox, Until};
#[cfg(test)]
pub(crate) use letter::Letter;
pub(crate) use letter::{Purpose, Terms, Ticket, Undelivered};
pub use log::{EventPosition, InvalidPosition};
pub(crate) use log::{Located, Log};
pub(crate) use losses::Loss;
pub use mailbox::Message;
pub(crate) use mailbox::{Body, Letters, MAX_BODY, Mailbox, Open, Shortcut, open};
pub(crate) use office::{Office, Offices, Undeliverable};
pub use request::Request;
