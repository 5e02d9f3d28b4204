//! What users hold and call. All of it runs on the caller's runtime, and reaches the rest of the
//! node through `Node::local` and `Node::backend`.

pub(super) mod actors;
mod child_inputs;
pub(super) mod children;
pub(super) mod drain;
mod fan_out;
pub(super) mod gauge;
pub(super) mod handle;
pub(super) mod inspect;
pub(super) mod names;
pub(super) mod node;
mod pauses;
mod retried_children;
mod starts;
mod throttle;
mod undo;
