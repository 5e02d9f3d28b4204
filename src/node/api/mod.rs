//! What users hold and call: the builder, handles of tasks, reports, events and errors.

pub(super) mod children;
pub(super) mod drain;
mod fan_out;
pub(super) mod gauge;
pub(super) mod handle;
pub(super) mod inspect;
pub(super) mod names;
pub(super) mod pauses;
pub(super) mod throttle;
