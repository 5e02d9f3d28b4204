//! The edge of [`crate::inspect`]: asking all nodes, answering them, and keeping the history.
//!
//! No part of it runs unless somebody asks, except [`history`], which records rare events.

mod answers;
mod any_task;
pub(super) mod explain;
mod history;
mod listing;
mod overview;
mod promises;
mod question;
mod stopping;
#[cfg(test)]
mod tests;
mod troubles;

pub use any_task::AnyTask;
pub(super) use history::Chronicle;
pub use history::Happenings;
pub(super) use promises::Promises;
pub(crate) use question::{Question, Read, Reply};
pub use stopping::{NodeError, NodeOrder};
pub(super) use troubles::Symptoms;
