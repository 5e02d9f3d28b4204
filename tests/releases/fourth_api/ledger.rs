//! The additions to a store's interface. The ledger of `third_api` shows that each has a default.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use handover::controls::Rate;
use handover::store::{
    Action, ActiveRuns, Admitted, Answer, Applied, Assigned, Checkpoint, Command, CommandLog,
    Count, Filter, Held, Ledger, LoggedCommand, Permits, Poll, Record, Session, Store, StoreError,
    StoredSignal, Summary, UndoStage, Unread, Watched, Work, Write, Written,
};
use handover::tasks::Epoch;
use handover::{Kind, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::yields;

implement! {
    ActiveRuns: Clone, Debug, Default, Eq;
    CommandLog: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    LoggedCommand: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Session: Clone, Debug, Eq;
    UndoStage: Copy, Debug, Eq;
    Unread: Clone, Debug, Eq;
    Watched: Copy, Debug, Eq;
    Written: Clone, Debug, Eq;
}

structs_with! {
    ActiveRuns { runs: Vec<Summary>, counts: Vec<(String, Kind, usize)> }
    Admitted { epoch: Option<Epoch> }
    Applied { still_paused: Vec<Name> }
    Assigned {
        commands: Vec<Command>, clock_us: u64, unawaited: Vec<Name>, unread: Vec<Unread>,
        ended: Vec<Name>, earlier_claims: Vec<(Name, Uuid, Epoch)>
    }
    Command { version: Option<u64> }
    CommandLog { last: Vec<LoggedCommand>, left_out: u64 }
    Count { dismissed: usize }
    Filter {
        with_active: bool, with_parents: bool, failed_only_with_undos: bool, without_dismissed: bool
    }
    LoggedCommand { name: String, at_unix_ms: u64 }
    Session { name: String, silent_for: Duration, kinds: Vec<(Kind, bool)> }
    Summary {
        version: u64, session: Option<String>, dismissed: bool, paused_for: Duration,
        is_undoing: bool
    }
    Unread { name: Name, kind: Option<Kind>, signals: usize }
    Written { answers: Vec<Answer>, suspects: Vec<Name> }
}

enums_with! {
    Action {
        Waiting { held: Held, is_waiting: bool }, CancelWithoutUndo { retention: Duration },
        Forward { signal: StoredSignal, next: Work }, LastReads { held: Held, ids: Vec<i64> },
        Recheck {}
    }
    UndoStage { Pending {}, Begun {}, Done {} }
    Watched { Open {}, Ended {}, Busy {}, Unsupported {} }
}

#[allow(dead_code, reason = "its users are only compiled")]
type Stored<T> = Result<T, StoreError>;
type Kinds = Vec<(Kind, bool)>;

const _: usize = CommandLog::MAX;
const _: fn(&mut CommandLog, &str, u64) = CommandLog::push;
const _: fn(&CommandLog) -> bool = CommandLog::is_empty;
const _: fn(&Checkpoint) -> Option<UndoStage> = Checkpoint::undo;
const _: fn(String, Duration, Kinds) -> Session = Session::new;
const _: fn(Name, Option<Kind>, usize) -> Unread = Unread::new;
const _: fn(Vec<Answer>) -> Written = Written::new;

fn _store(store: &dyn Store, writes: &[Write], names: &[Name]) {
    yields::<Stored<Written>>(store.write_as("session", "revision", writes));
    yields::<Vec<Stored<Option<Record>>>>(store.read_many(names));
}

fn _reads(ledger: &dyn Ledger, name: fn() -> Name, run: Uuid, filter: &Filter) -> [bool; 3] {
    yields::<Stored<Option<Bytes>>>(ledger.checkpoint_prefix(&name(), run, 1_usize));
    yields::<Stored<CommandLog>>(ledger.commands(&name(), run));
    yields::<Stored<Vec<Session>>>(ledger.sessions());
    yields::<Stored<ActiveRuns>>(ledger.list_active(&[String::new()], filter));
    yields::<Vec<Stored<Option<Summary>>>>(ledger.describe_many(&[name()]));
    yields::<Vec<Stored<Vec<StoredSignal>>>>(ledger.signals_many(&[(name(), run, vec![1_i64])]));
    yields::<Vec<Stored<Option<Bytes>>>>(ledger.checkpoint_prefix_many(&[(name(), run, 1_usize)]));
    yields::<Vec<Stored<Watched>>>(ledger.watch("session", &[(name(), run)]));
    [ledger.passes_signals_on(), ledger.versions_commands(), ledger.keeps_undos()]
}

fn _starts(ledger: &dyn Ledger, poll: &Poll, kind: Kind, key: Name, rate: Rate) {
    yields::<Stored<Assigned>>(ledger.assign_and_claim("session", "revision", poll, &[1_usize]));
    yields::<Vec<Stored<Permits>>>(ledger.reserve_many(&[(key.clone(), rate, 1_u32)]));
    yields::<Stored<()>>(ledger.hold_back(&[(kind, key, Duration::ZERO)]));
}

fn _commands(ledger: &dyn Ledger, failure: Summary, checkpoint: &Checkpoint) {
    yields::<Stored<Applied>>(ledger.command_all(&Filter::default(), &Action::Pause));
    yields::<Stored<Option<Applied>>>(ledger.retry_from(&failure, checkpoint));
    yields::<Stored<Option<Applied>>>(ledger.dismiss(&[failure]));
}
