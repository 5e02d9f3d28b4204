//! What users hold and call. All of it runs on the caller's runtime, and reaches the rest of the
//! node through `Node::local` and `Node::backend`.

// Rustdoc lists the methods of `Node` in the order of these modules. Blank lines keep
// rustfmt from sorting them.
mod starts;

pub(super) mod declared;
pub(super) mod drain;

pub(super) mod node;

mod pauses;

pub(super) mod actors;
mod child_inputs;
pub(super) mod children;
mod fan_out;

pub(super) mod child_limits;
pub(super) mod gauge;
pub(super) mod handle;
pub(super) mod inspect;
pub(super) mod names;
mod retried_children;
mod throttle;
mod undo;
