//! The reasons for which a flow is parked, or moves to another build.

use super::EntryKind;
use crate::task::inputs::Unmatched;

/// Why this build cannot continue the flow.
#[derive(Debug, thiserror::Error)]
pub(in crate::flow) enum Misfit {
    #[error(
        "the flow has stored the step \"{stored}\", but this build {instead} without it. Either the \
         code has changed: mark a renamed step with `.was`, a removed one with `retired`, an inserted \
         one with `.added`. Or the calls vary, as in a loop over a `HashSet`: sort it or use `all`, and \
         branch only on args and results. `resume` continues, and runs a renamed step again"
    )]
    Unasked { stored: String, instead: String },
    #[error(
        "the flow has run the step \"{stored}\", but the same code now {instead} without it: take \
         names and branches only from args and results, and sort a `HashSet` before you choose from \
         it; `resume` ignores the stored step"
    )]
    OtherBranch { stored: String, instead: String },
    #[error(transparent)]
    Unmatched(#[from] Unmatched),
    #[error(
        "the child \"{to}\" has the input with which \"{from}\" began, and that child's input has \
         changed: name each child after its input, or use `children`; `resume` continues, and may run \
         the input twice"
    )]
    MovedInput { from: String, to: String },
    #[error(
        "the flow makes another call after `undo_and_finish`: return its result from the flow's \
         function"
    )]
    AfterFinish,
    #[error(
        "the flow uses the name \"{0}\" twice: give each step its own name, or use `all` for the \
         members of a list, and `repeat` for any other loop"
    )]
    Repeated(String),
    #[error(
        "the flow has left its loop \"{0}\", but now begins another round of it. Either the code has \
         changed, or the loop depends on more than its value: keep each counter in the value. \
         `resume` runs the further rounds"
    )]
    LoopHasEnded(String),
    #[error(
        "a round of the loop \"{0}\" has another result when it is replayed, with its `HashSet` or \
         `HashMap` in another order: choose members from a `BTreeSet`, `BTreeMap` or `Vec`, and read \
         clocks in steps. After that fix or a `resume`, the steps and undos of that round may \
         get another member"
    )]
    HashOrder(String),
    #[error("the item \"{0}\" occurs twice: pass distinct ids to `all`")]
    RepeatedItem(String),
    #[error(
        "the step \"{path}\" has finished without the item \"{item}\": take the items only from args \
         and results, sort a `HashSet` before you split it, and give new items a step of their own"
    )]
    NewItem { path: String, item: String },
    #[error(
        "the step \"{path}\" is stored as {stored:?}, but is {asked:?} in this build: give it a new \
         name, and mark the old name with `retired`"
    )]
    OtherKind { path: String, stored: EntryKind, asked: EntryKind },
    #[error("the stored value of the step \"{0}\" does not fit this build's type: {1}")]
    Unreadable(String, String),
    #[error(
        "the flow has dropped its call \"{0}\" before that returned: use `.timeout` or `.within` \
         instead of `select!` or `timeout` around a call"
    )]
    Dropped(String),
    #[error(
        "the step \"{target}\" must be undone, but its undo is not reached: the flow {instead} first. \
         Deploy a build that has the undo, and that makes the same calls as before on the way to it; \
         `handover cancel --without-undo` gives up all remaining undos"
    )]
    UndoMissing { target: String, instead: String },
    #[error("the call \"{0}\" has no items: use `.undo` instead of `.undo_each`")]
    NoItems(String),
    #[error("the call \"{0}\" does not belong to this `join`: make it on the closure's argument")]
    NotJoined(String),
}
