//! What the store was asked: goes with the request, comes back with the answer.

use super::queries::Handle;
use crate::rules::branch::Header;
use crate::rules::ids::{Name, RunId, SessionId};

/// What an answer of the store is to be used for.
#[derive(Debug)]
pub(crate) enum Pending {
    /// A write.
    Write(Written),
    /// A checkpoint for the machine.
    Load(Box<Header>),
    /// The base of a task's first waiting delta.
    Base(Box<Header>),
    /// What an end brought, for the machine.
    End { name: Name, run: RunId },
    /// The last state of a revoked failure, for the machine.
    LastState,
    /// An output or a state for a caller.
    Output(Questioner),
    /// The events in a checkpoint, for a subscriber's node.
    Events(Questioner),
}

/// What was written, and who waits for it.
#[derive(Debug)]
pub(crate) enum Written {
    Checkpoint {
        header: Box<Header>,
        from: Option<SessionId>,
    },
    End {
        name: Name,
        run: RunId,
        from: Option<SessionId>,
    },
    /// The write of a run without a checkpoint, or of a command. No caller waits for it.
    Run {
        name: Name,
    },
    /// Changes of the archive, by the number that the machine gave them.
    Archive {
        number: u64,
    },
    /// A deletion: nobody waits.
    Deletion {
        name: Name,
    },
}

/// Who asked a question.
#[derive(Debug)]
pub(crate) enum Questioner {
    /// A handle of this node.
    Here(Handle),
    /// Another node.
    There { to: SessionId, id: u64 },
}
