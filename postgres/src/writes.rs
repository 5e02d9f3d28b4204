//! Writes and commands as the arrays that `handover.write_2` takes, and its rows as answers.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use handover::store::{
    Action, Answer, Change, Checkpoint, Command, End, MAX_DEATHS, StoredSignal, Suspect, UndoStage,
    Work, Write,
};
use handover::tasks::{Epoch, Kind, Name};
use handover::trace::TraceContext;
use serde_json::json;
use tokio_postgres::Row;
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::connection::Param;
use crate::store::Unreadable;

pub(crate) const SQL: &str =
    "select * from handover.write_2($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)";

/// Of the tasks in `$1`, those whose claims would return more than `$2` bytes, or more than a few
/// after the batch has four times as much.
pub(crate) const LARGE_CLAIMS: &str = "select name, bytes from (
    select *, sum(bytes) over (order by bytes, name) as so_far from (
        select q.name, (coalesce(size, octet_length(state), 0) + coalesce(octet_length(output), 0))::bigint as bytes
        from unnest($1) q (name)
        join lateral (select state, output from handover.tasks where name = q.name limit 1) t on true
        left join lateral (
            select size from handover.deltas where name = q.name and octet_length(state) = 0 order by number desc limit 1
        ) d on true
    ) t
) t where bytes > $2 or (bytes > 4096 and so_far > 4 * $2)";

/// The name and the bytes in a row of [`LARGE_CLAIMS`].
pub(crate) fn large_claim(row: &Row) -> Result<(&str, usize), Unreadable> {
    Ok((row.try_get("name")?, row.try_get::<_, i64>("bytes")?.try_into()?))
}

/// Leaves room for later versions in a `bigint`.
const MAX_VERSION: u64 = 1 << 62;

#[derive(Clone, Default)]
pub(crate) struct Batch<'a> {
    ops: Vec<&'static str>,
    names: Vec<&'a str>,
    runs: Vec<Uuid>,
    leases: Vec<Option<i64>>,
    epochs: Vec<Option<i64>>,
    seqs: Vec<Option<i64>>,
    states: Vec<Option<&'a [u8]>>,
    /// Args, an output, or a signal's value.
    data: Vec<Option<&'a [u8]>>,
    nodes: Vec<Option<&'a [u8]>>,
    /// The short fields, as JSON.
    more: Vec<Option<String>>,
}

/// The columns of one write.
#[derive(Default)]
struct Fields<'a> {
    op: &'static str,
    lease: Option<u64>,
    epoch: Option<Epoch>,
    checkpoint: Option<&'a Checkpoint>,
    work: Option<&'a Work>,
    output: Option<&'a [u8]>,
    more: Option<serde_json::Value>,
}

impl<'a> Batch<'a> {
    pub(crate) fn of(writes: impl IntoIterator<Item = &'a Write>, revision: &str) -> Self {
        let mut batch = Self::default();
        for Write { name, run, change } in writes {
            batch.push(name, *run, Fields::of(change, revision));
        }
        batch
    }

    /// Returns `None` if a later release of the library has added one of the actions.
    pub(crate) fn of_commands(commands: &'a [Command], session: &str) -> Option<Self> {
        let mut batch = Self::default();
        for Command { name, run, action, version, .. } in commands {
            let mut fields = Fields::of_action(action, session)?;
            if let (Some(version), Action::Pause | Action::Resume | Action::Cancel { .. }) =
                (version, action)
            {
                fields.more.get_or_insert_default()["version"] = json!(version.min(&MAX_VERSION));
            }
            batch.push(name, *run, fields);
        }
        Some(batch)
    }

    fn push(&mut self, name: &'a Name, run: Uuid, fields: Fields<'a>) {
        let Fields { op, lease, epoch, checkpoint, work, output, mut more } = fields;
        if let Some(stage) = checkpoint.and_then(Checkpoint::undo) {
            more.get_or_insert_default()["undo"] = json!(match stage {
                UndoStage::Begun => "begun",
                UndoStage::Done => "done",
                _ => "pending",
            });
        }
        self.ops.push(op);
        self.names.push(name.as_str());
        self.runs.push(run);
        self.leases.push(lease.map(signed));
        self.epochs.push(epoch.map(|epoch| signed(epoch.0)));
        self.seqs.push(checkpoint.map(|checkpoint| signed(checkpoint.seq)));
        self.states.push(checkpoint.map(|checkpoint| &*checkpoint.bytes));
        self.data.push(work.map(|work| &*work.args).or(output));
        self.nodes.push(work.map(|work| &*work.nodes));
        self.more.push(more.map(|more| more.to_string()));
    }

    /// Appends a request of another batch.
    pub(crate) fn push_from(&mut self, other: &Self, at: usize) {
        let Self { ops, names, runs, leases, epochs, seqs, states, data, nodes, more } = other;
        self.ops.push(ops[at]);
        self.names.push(names[at]);
        self.runs.push(runs[at]);
        self.leases.push(leases[at]);
        self.epochs.push(epochs[at]);
        self.seqs.push(seqs[at]);
        self.states.push(states[at]);
        self.data.push(data[at]);
        self.nodes.push(nodes[at]);
        self.more.push(more[at].clone());
    }

    /// The operation, the task's name and the checkpoint of each request.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (&str, &str, Option<&[u8]>)> {
        (0..self.ops.len()).map(|at| (self.ops[at], self.names[at], self.states[at]))
    }

    /// Replaces a request's checkpoint by the literals and the description that `encode` returns.
    pub(crate) fn set_delta(
        &mut self,
        at: usize,
        encode: impl FnOnce(&'a [u8]) -> (&'a [u8], serde_json::Value),
    ) {
        let Some((literals, delta)) = self.states[at].map(encode) else { return };
        let more = self.more[at].as_deref().and_then(|more| serde_json::from_str(more).ok());
        let mut more: serde_json::Value = more.unwrap_or_default();
        more["delta"] = delta;
        (self.states[at], self.more[at]) = (Some(literals), Some(more.to_string()));
    }

    pub(crate) fn params<'p>(&'p self, session: &'p &str, newest: &'p i64) -> [Param<'p>; 12] {
        [
            (session, Type::TEXT),
            (&self.ops, Type::TEXT_ARRAY),
            (&self.names, Type::TEXT_ARRAY),
            (&self.runs, Type::UUID_ARRAY),
            (&self.leases, Type::INT8_ARRAY),
            (&self.epochs, Type::INT8_ARRAY),
            (&self.seqs, Type::INT8_ARRAY),
            (&self.states, Type::BYTEA_ARRAY),
            (&self.data, Type::BYTEA_ARRAY),
            (&self.nodes, Type::BYTEA_ARRAY),
            (&self.more, Type::TEXT_ARRAY),
            (newest, Type::INT8),
        ]
    }
}

impl<'a> Fields<'a> {
    fn of(change: &'a Change, revision: &str) -> Self {
        let none = Self::default();
        match change {
            Change::Enqueue(work, how) => {
                let more = json!({
                    "kind": work.kind,
                    "priority": how.priority,
                    "not_before_ms": how.not_before_ms,
                    "limit_key": how.limit.as_ref().map(|limit| &limit.key),
                    "limit_max": how.limit.as_ref().map(|limit| limit.max),
                    "again": how.again,
                    "follow_up": how.follow_up,
                });
                Self { op: "enqueue", work: Some(work), more: Some(more), ..none }
            }
            Change::Start(work) => Self {
                op: "start",
                work: Some(work),
                more: Some(json!({ "kind": work.kind })),
                ..none
            },
            Change::Claim(claim) => {
                let offer = claim.offer.as_ref();
                let more = json!({
                    "kind": claim.work.kind,
                    "over": claim.over,
                    "offer_writer": offer.map(|offer| &offer.writer),
                    "offer_lease": offer.map(|offer| signed(offer.lease)),
                    "offer_seq": offer.map(|offer| signed(offer.seq)),
                    "fresh": claim.fresh,
                    "revives": claim.revives,
                    "max_deaths": MAX_DEATHS,
                    "takes_turns": true,
                    "revision": text(revision),
                });
                let (lease, work) = (Some(claim.lease), Some(&claim.work));
                Self { op: "claim", lease, work, more: Some(more), ..none }
            }
            Change::Keep { held, checkpoint, release } => Self {
                op: if *release { "release" } else { "keep" },
                lease: Some(held.lease),
                epoch: Some(held.epoch),
                checkpoint: checkpoint.as_ref(),
                ..none
            },
            Change::End { held, end, checkpoint, retention } => {
                let (op, output, error) = match end {
                    End::Finished(output) => ("finished", Some(&**output), None),
                    End::Failed(error) => ("failed", None, Some(text(error))),
                    End::Cancelled => ("cancelled", None, None),
                };
                let more = Some(json!({ "error": error, "retention_s": seconds(*retention) }));
                let (lease, epoch) = held.map(|held| (held.lease, held.epoch)).unzip();
                Self { op, lease, epoch, checkpoint: checkpoint.as_ref(), work: None, output, more }
            }
            Change::Pause => Self { op: "pause", ..none },
        }
    }

    fn of_action(action: &'a Action, session: &str) -> Option<Self> {
        let with = |op, more| Self { op, more, ..Self::default() };
        Some(match action {
            Action::Sleep(sleep) => {
                let more = json!({
                    "delay_s": seconds(sleep.delay),
                    "listens": sleep.listens,
                    "signals": sleep.signals,
                    "error": sleep.error.as_deref().map(text),
                });
                Self {
                    lease: Some(sleep.held.lease),
                    epoch: Some(sleep.held.epoch),
                    checkpoint: Some(&sleep.checkpoint),
                    ..with("sleep", Some(more))
                }
            }
            Action::Waiting { held, is_waiting } => Self {
                lease: Some(held.lease),
                epoch: Some(held.epoch),
                ..with("keep", Some(json!({ "waiting": is_waiting })))
            },
            Action::AwaitTurn(held) => Self {
                lease: Some(held.lease),
                epoch: Some(held.epoch),
                ..with("keep", Some(json!({ "waiting": true, "turn": true })))
            },
            Action::Wake => with("wake", None),
            Action::Pause => with("mark_paused", None),
            Action::Quarantine(reason) => {
                with("mark_paused", Some(json!({ "quarantine": text(reason) })))
            }
            Action::Resume => with("resume", None),
            Action::Cancel { retention } => {
                with("cancel", Some(json!({ "retention_s": seconds(*retention) })))
            }
            Action::CancelWithoutUndo { retention } => with(
                "cancel",
                Some(json!({ "retention_s": seconds(*retention), "without_undo": true })),
            ),
            Action::Retry => with("retry", None),
            Action::Signal(signal) => Self::of_signal(signal),
            Action::Forward { signal, next } => {
                let mut fields = Self::of_signal(signal);
                let more = fields.more.get_or_insert_default();
                more["kind"] = json!(next.kind);
                more["args"] = json!(STANDARD.encode(&next.args));
                fields
            }
            Action::LastReads { held, ids } => Self {
                lease: Some(held.lease),
                ..with("consume", Some(json!({ "by": session, "ids": ids })))
            },
            Action::Recheck => with("wake", Some(json!({ "always": true }))),
            Action::Consume(ids) => with("consume", Some(json!(ids))),
            _ => return None,
        })
    }

    fn of_signal(signal: &'a StoredSignal) -> Self {
        // A context from a peer is not validated, and a NUL would fail the whole batch.
        let trace = signal.trace.as_ref();
        let trace = trace.and_then(|it| TraceContext::new(it.traceparent(), it.tracestate()));
        let more = Some(json!({ "id": signal.id, "signal": signal.name, "trace": trace }));
        Self { op: "signal", output: Some(&signal.value), more, ..Self::default() }
    }
}

/// Postgres takes no NUL in a text, and would refuse the whole batch for ever.
pub(crate) fn text(text: &str) -> String {
    text.replace('\0', r"\0")
}

/// At most a thousand years, because a longer interval would overflow.
pub(crate) const fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64().min(3.2e10)
}

pub(crate) fn answer(row: &Row) -> Result<Answer, Unreadable> {
    let epoch = || Ok::<_, Unreadable>(Epoch(row.try_get::<_, i64>("epoch")?.try_into()?));
    let checkpoint = checkpoint(row)?;
    Ok(match row.try_get("answer")? {
        "run" => Answer::Run(row.try_get("run")?, Kind::new(row.try_get::<_, &str>("text_")?)?),
        "holds" => Answer::Holds(epoch()?),
        "holds_from" => Answer::HoldsFrom(epoch()?, checkpoint),
        "held" => Answer::HeldBy(row.try_get("text_")?),
        "paused" => Answer::Paused,
        "full" => Answer::InboxFull,
        "other" => Answer::OtherRun,
        "busy" => Answer::Busy,
        stage => Answer::Ended(end(stage, row)?, checkpoint.filter(|_| stage == "failed")),
    })
}

/// Whether an answer says that a command waits for the session's next poll.
pub(crate) fn announces_command(row: &Row) -> bool {
    matches!(
        (row.try_get("answer"), row.try_get::<_, Option<&str>>("text_")),
        (Ok("holds"), Ok(Some("pause" | "cancel")))
    )
}

/// The crashes that count against a run, if the row grants its claim.
pub(crate) fn suspect(row: &Row) -> Option<Suspect> {
    let text = |column| row.try_get::<_, &str>(column).ok();
    text("answer").filter(|it| matches!(*it, "holds" | "holds_from"))?;
    let mut numbers = text("text_")?.strip_prefix("suspect ")?.split(' ');
    let crashes = numbers.next()?.parse().ok()?;
    let lived_ms = numbers.next().and_then(|it| it.parse().ok());
    Some(Suspect::new(crashes, lived_ms.map(Duration::from_millis)))
}

/// The checkpoint of a row with the columns `seq` and `state`.
pub(crate) fn checkpoint(row: &Row) -> Result<Option<Checkpoint>, Unreadable> {
    let Some(state) = row.try_get::<_, Option<Vec<u8>>>("state")? else { return Ok(None) };
    Ok(Some(Checkpoint { seq: row.try_get::<_, i64>("seq")?.try_into()?, bytes: state.into() }))
}

/// The end of a row with the columns `output` and `text_`.
pub(crate) fn end(stage: &str, row: &Row) -> Result<End, Unreadable> {
    Ok(match stage {
        "finished" => {
            End::Finished(row.try_get::<_, Option<Vec<u8>>>("output")?.unwrap_or_default().into())
        }
        "failed" => End::Failed(row.try_get::<_, Option<String>>("text_")?.unwrap_or_default()),
        "cancelled" => End::Cancelled,
        other => return Err(format!("the stage {other:?} is unknown").into()),
    })
}

/// The library's counters stay below 2^62.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
