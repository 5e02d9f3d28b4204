//! The modules that 5d8bce0 added, with all their items.

#![allow(unused_imports, reason = "the paths only have to exist")]

use handover::clock::{Clock, SharedClock, SystemClock, Time};
use handover::controls::{Controls, Pause, Rate, Target};
use handover::errors::{
    ChildError, ControlError, DecodeError, DirectoryError, EncodeError, HandleError, InvalidName,
    InvalidNodes, InvalidRate, InvalidSignal, InvalidTiming, LeaveError, LockError, MailError,
    NodeClosed, NodeError, OutputError, RegisterError, RegisterNameError, RunError, SecretTooShort,
    SignalError, StartError,
};
use handover::events::{
    Cause, CutStep, Events, Gone, Happenings, NodeEvent, StartReason, TaskEvent, Watch,
};
use handover::names::{
    Consent, Held, Message, NameEvent, NameWatch, Names, Process, Registered, Registration, Request,
};
use handover::net::{
    Datagrams, InvalidLimit, Listener, Network, NetworkLimits, Stream, SystemNetwork,
};
use handover::nodes::{
    Executor, Keyring, KindStatus, NodeId, NodeOrder, NodeState, Pace, PeerStatus, RunningTask,
    SessionId, Status, Trigger, WeakNode,
};
use handover::placement::{Candidate, Chooser, Label, Nodes, Rebalancing, Strategy};
use handover::prelude::{
    Classify as _, Cx as _, Enqueue as _, Flow as _, FlowCx as _, Handle as _, Node as _,
    Result as _, Signal as _, Step as _, Task as _,
};
use handover::tasks::{
    AnyTask, Branch, Entry, Epoch, Fence, FirstOf, Job, Kind, Name, OnLostState, Progress,
    Reconciled, Run, RunCx, RunId, Running, Sending, Signal, TaskState, Tracked, Value,
    assert_resumable, decode, encode,
};
