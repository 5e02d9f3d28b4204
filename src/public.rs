//! The modules that users see. They only group items that are defined elsewhere.

/// The items that most services need: `use handover::prelude::*;`.
pub mod prelude {
    #[doc(no_inline)]
    pub use crate::{
        Classify, Cx, Enqueue, Handle, Node, Result, Step, Task, flow::Flow, flow::FlowCx,
        tasks::Signal,
    };
}

/// More about tasks: signals, tasks with their own loop, fencing tokens, progress, state and identifiers.
pub mod tasks {
    pub use crate::node::{AnyTask, Asking, Sending};
    pub use crate::registry::{Entry, TaskState};
    #[doc(inline)]
    pub use crate::rules::{
        branch::Progress,
        ids::{Kind, Name, RunId},
        lease::{Epoch, Fence},
        machine::OnLostState,
    };
    pub use crate::task::signals::{FirstOf, Signal};
    pub use crate::task::{
        Branch, Job, Reconciled, Run, RunCx, Running, Tracked, Value, assert_resumable, decode,
        encode,
    };
}

/// Nodes and their sessions: identifiers, status, keys, and the commands for a node.
pub mod nodes {
    pub use crate::key::Keyring;
    pub use crate::node::{
        Executor, KindStatus, NodeOrder, PeerStatus, RunningTask, Status, Trigger, WeakNode,
    };
    #[doc(inline)]
    pub use crate::rules::{
        ids::{NodeId, SessionId},
        record::NodeState,
        timing::Pace,
    };
}

/// Names, groups, processes and locks: registrations that end with their node. Start at
/// [`Names`](crate::names::Names).
pub mod names {
    pub use crate::node::{Held, Names, Process, Registration};
    pub use crate::post::{Message, Request};
    pub use crate::registry::{NameEvent, NameWatch, Registered};
    #[doc(inline)]
    pub use crate::rules::names::Consent;
}

/// Which nodes may run a task, which node is chosen, and whether tasks move when nodes join.
pub mod placement {
    #[doc(inline)]
    pub use crate::rules::{
        ids::Label,
        nodes::Nodes,
        placement::{Candidate, Chooser, Rebalancing, Strategy},
    };
}

/// Pauses and rates for the whole cluster. Start at [`Node::pause_all`](crate::Node::pause_all),
/// [`Node::set_rate`](crate::Node::set_rate) and [`Cx::throttle`](crate::Cx::throttle).
pub mod controls {
    #[doc(inline)]
    pub use crate::rules::{
        controls::{Controls, Pause, Target},
        rates::Rate,
    };
}

/// The events that tasks emit, streams of events about nodes and tasks, and the causes that those name.
pub mod events {
    pub use crate::node::{Events, Happenings, NodeEvent, Subscribing, Subscription, Update};
    pub use crate::post::EventPosition;
    pub use crate::registry::{TaskEvent, Watch};
    #[doc(inline)]
    pub use crate::rules::{
        io::{Cause, CutStep, Gone},
        reason::StartReason,
    };
}

/// The error of each operation. A task's own code returns [`Error`](crate::Error).
pub mod errors {
    pub use crate::checkpoint::directory::DirectoryError;
    pub use crate::key::SecretTooShort;
    pub use crate::node::{
        ChildError, ControlError, HandleError, LeaveError, LockError, MailError, NodeClosed,
        NodeError, OutputError, RegisterNameError, RunError, SignalError, StartError,
    };
    pub use crate::post::InvalidPosition;
    #[doc(inline)]
    pub use crate::rules::{
        ids::InvalidName, nodes::InvalidNodes, rates::InvalidRate, timing::InvalidTiming,
    };
    pub use crate::task::signals::InvalidSignal;
    pub use crate::task::{DecodeError, EncodeError, RegisterError};
}
