//! A failed run that a forwarded signal replaces is *set aside* as `NAME.failed-TAG` (Rule 33).
//!
//! The run keeps its id, so its original name can be derived from the new name and the id. Its keys and the names of
//! its children are based on the original name. `postgres/sql/functions/aside.sql` has the same formats.

use crate::family::{self, Parent};
use crate::ids::{Name, RunId};
use crate::undo;

const INFIX: &str = ".failed-";
/// A name that is too long is cut to this many characters, so that the suffix fits even at four bytes each.
const CLIPPED_CHARS: usize = 59;
/// The suffix of a set-aside run's error, if the run's steps are undone under its original name.
const UNDONE_SUFFIX: &str = " (undone for the next run)";

/// The name under which the run with this [tag](family::tag) is set aside.
pub fn new_name(first: &Name, tag: u32) -> Name {
    let named = |start: &str| Name::new(format!("{start}{INFIX}{tag:08x}"));
    named(first.as_str())
        .or_else(|_| {
            named(&(String::from_iter(first.as_str().chars().take(CLIPPED_CHARS)) + "..."))
        })
        .unwrap_or_else(|_| first.clone())
}

fn split_tag(name: &Name) -> Option<(&str, u32)> {
    let (start, digits) = name.as_str().split_at_checked(name.as_str().len().checked_sub(8)?)?;
    Some((start.strip_suffix(INFIX)?, u32::from_str_radix(digits, 16).ok()?))
}

pub fn original_name(name: &Name, run: RunId) -> &str {
    split_tag(name).filter(|(_, tag)| *tag == family::tag(run)).map_or(name.as_str(), |it| it.0)
}

pub fn is_set_aside(name: &Name, run: RunId) -> bool {
    original_name(name, run) != name.as_str()
}

/// The original name and the run's tag, by which children refer to a run that was set aside. `None` for other names.
pub(crate) fn as_parent(name: &Name) -> Option<Parent> {
    let (first, run) = split_tag(name)?;
    Some(Parent { name: Name::new(first).ok()?, run_tag: run })
}

/// The error that a failed run gets when it is set aside.
pub fn new_error(original: &str) -> String {
    let mark = if undo::is_pending(original) { UNDONE_SUFFIX } else { "" };
    format!("{}{mark}", undo::without_mark(original))
}

/// Why a run that was set aside cannot be retried. `None` if it can, or if it was not set aside.
pub fn why_not_retryable(name: &Name, run: RunId, error: &str) -> Option<&'static str> {
    let first = Some(original_name(name, run)).filter(|first| *first != name.as_str())?;
    if first.strip_suffix("...").is_some_and(|start| start.chars().count() == CLIPPED_CHARS) {
        return Some("had a name of over 239 bytes, and has lost its keys with that name");
    }
    error
        .ends_with(UNDONE_SUFFIX)
        .then_some("was undone for the next run, and its keys are used up")
}
