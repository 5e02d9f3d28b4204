//! The operator's calls: they ask all nodes and the backend, and put the answers together.

// Rustdoc lists the methods of `Node` in the order of these modules. Blank lines keep
// rustfmt from sorting them.
mod overview;

mod listing;

mod any_task;
mod bulk;
mod cycles;
mod data;
mod dead_letters;
mod families;
mod history;
pub(super) mod inactive;
mod kinds;
mod names;
mod retry_advice;
mod schedules;
mod selection;
mod stopping;
mod unlinked;

pub use self::any_task::AnyTask;
pub use self::history::Happenings;
pub use self::schedules::ScheduleSource;
