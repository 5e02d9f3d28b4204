//! The additions for operators and to a store's interface. The ledger of `third_api` shows that each
//! new method has a default.

use std::fmt::Debug;
use std::time::Duration;

use handover::errors::StartError;
use handover::inspect::Activity;
use handover::nodes::NodeOrder;
use handover::store::{
    Action, ActiveRuns, Assigned, Filter, Held, Ledger, Report, StoreError, Summary, Suspect,
    Written,
};
use handover::{Kind, Name, NodeBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::yields;

implement! {
    Report: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    Suspect: Copy, Debug, Default, Eq;
}

structs_with! {
    ActiveRuns { reported: Vec<(Summary, usize)> }
    Activity { asked: Option<Name> }
    Assigned { abandoned: Vec<(Name, String)>, replaced: Vec<(Name, Uuid)> }
    Filter { reported: bool, parked: Option<bool> }
    Report { parked: Option<String>, reason: String, needs_you: bool }
    Summary { report: Option<Box<Report>> }
    Suspect { crashes: u32, lived: Option<Duration> }
    Written { evidence: Vec<Suspect> }
}

enums_with! {
    Action { AwaitTurn { 0: Held } }
    NodeOrder { StopWaiting {} }
    StartError { PausedClock {} }
}

const _: Suspect = Suspect::new(1_u32, Some(Duration::ZERO));
const _: fn(NodeBuilder) -> NodeBuilder = NodeBuilder::without_store;

fn _ledger(ledger: &dyn Ledger, reports: &[(Name, Uuid, Option<Report>)], kind: Kind) {
    yields::<Result<Vec<Name>, StoreError>>(ledger.report("session", reports));
    yields::<Result<(), StoreError>>(ledger.note_retentions(&[(kind, Duration::ZERO)]));
}
