//! Calls to tasks and the events of tasks, on the caller's runtime. These files find the node that has
//! a task, and repeat a call when the task moves. [`crate::messaging`] carries each single message.

pub(super) mod actor_lifecycle;
pub(super) mod calls;
pub(super) mod feed;
pub(super) mod newer_build;
