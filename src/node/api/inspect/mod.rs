//! The operator's calls: they ask all nodes and the backend, and put the answers together.

mod any_task;
mod bulk;
mod cycles;
mod data;
mod history;
pub(super) mod inactive;
mod kinds;
mod listing;
mod overview;
mod retry_advice;
mod schedules;
mod selection;
mod stopping;
mod unlinked;

pub use self::any_task::AnyTask;
pub use self::history::Happenings;
pub use self::schedules::ScheduleSource;
