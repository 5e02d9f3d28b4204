//! The rows of a poll, and of a look at one record.

use std::time::Duration;

use bytes::Bytes;
use handover::store::{
    Action, Admitted, Command, Limit, MAX_INLINE_ARGS, Polled, Record, Stage, StoredSignal, Unread,
    Waits, Work,
};
use handover::tasks::{Epoch, Kind, Name};
use tokio_postgres::Row;

use crate::floors::Floors;
use crate::listing::unsigned;
use crate::store::Unreadable;
use crate::writes::end;

pub(crate) const POLL: &str =
    "select * from handover.poll_3($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";

/// The version that a poll records for its session.
pub(crate) const VERSION: i32 = 3;

/// The limit is `MAX_PAYLOAD`.
pub(crate) const CHECKPOINT: &str = "select seq, state from (
    select seq, handover.whole_state(name, state, 1048577) as state from handover.tasks
    where name = $1 and run = $2 and stage not in ('finished', 'cancelled') and octet_length(state) <= 1048576 offset 0
) t where octet_length(state) <= 1048576";

pub(crate) fn assigned(
    rows: &[Row],
    floors: &mut Floors,
    was_full_search: bool,
) -> Result<Polled, Unreadable> {
    let mut assigned = Polled::default();
    for row in rows {
        let number = || Ok::<u64, Unreadable>(row.try_get::<_, i64>("number_")?.try_into()?);
        let name = || row.try_get::<_, &str>("text_").map(Name::new);
        match row.try_get("what")? {
            "generation" => assigned.generation = number()?,
            "controls" => assigned.controls_version = number()?,
            "beat" => assigned.beats.push((row.try_get("text_")?, number()?)),
            "next" => assigned.next = Some(Duration::from_millis(number()?)),
            "skipped" if was_full_search => floors.note_full_search(number()?),
            "woken" => assigned.woken.extend(name()?.ok()),
            "ended" => assigned.ended.extend(name()?.ok()),
            "signalled" => assigned.signalled.extend(name()?.ok()),
            "unawaited" => assigned.unawaited.extend(name()?.ok()),
            "unread" => {
                let kind =
                    row.try_get::<_, Option<&str>>("kind_")?.and_then(|it| Kind::new(it).ok());
                if let Ok(name) = name()? {
                    assigned.unread.push(Unread::new(name, kind, number()?.try_into()?));
                }
            }
            "abandoned" => {
                if let Ok(name) = name()? {
                    assigned.abandoned.push((name, row.try_get("key_")?));
                }
            }
            "replaced" => {
                if let Ok(name) = name()? {
                    assigned.replaced.push((name, row.try_get("run_")?));
                }
            }
            "cancelled" => {
                if let Ok(name) = name()? {
                    assigned.cancelled.push((name, row.try_get("run_")?));
                }
            }
            "claim" => {
                if let Ok(name) = name()? {
                    let run = row.try_get("run_")?;
                    assigned.earlier_claims.extend(epoch(row)?.map(|epoch| (name, run, epoch)));
                }
            }
            "clock" => assigned.clock_us = number()?,
            what @ ("pause" | "resume" | "cancel") => {
                let action = match what {
                    "pause" => Action::Pause,
                    "resume" => Action::Resume,
                    _ => Action::Cancel { retention: Duration::ZERO },
                };
                if let Ok(name) = name()? {
                    let mut command = Command::new(name, row.try_get("run_")?, action);
                    command.version = Some(number()?);
                    assigned.commands.push(command);
                }
            }
            "run" => match name()? {
                Ok(name) => {
                    let mut work = work(row)?;
                    // JSON may grow when it is encoded: by its mark, or in a row that version 1
                    // of the schema has stored unmeasured.
                    if work.args.len() > MAX_INLINE_ARGS {
                        work.args.clear();
                    }
                    if let Some(number) = row.try_get("number_")? {
                        floors.note_assigned(&work.kind, row.try_get("priority_")?, number);
                    }
                    if row.try_get("retried_")? {
                        assigned.retried.push(name.clone());
                    }
                    assigned.admitted.push(admitted(row)?);
                    assigned.runs.push((name, row.try_get("run_")?, work));
                }
                // One bad row must not keep all others from starting.
                Err(error) => tracing::error!(
                    target: "handover::store", "a row of handover.tasks is skipped: {error}; delete the row, and create the task with handover.start"
                ),
            },
            // A later version of the schema may send other rows.
            _ => {}
        }
    }
    if !was_full_search {
        let full_search = floors.remaining().unwrap_or_default();
        assigned.next = Some(assigned.next.map_or(full_search, |next| next.min(full_search)));
    }
    Ok(assigned)
}

fn admitted(row: &Row) -> Result<Admitted, Unreadable> {
    let mut admitted = Admitted::default();
    admitted.key = row.try_get::<_, Option<&str>>("key_")?.and_then(|key| Name::new(key).ok());
    admitted.waited = unsigned(row, "waited_ms_")?.map(Duration::from_millis);
    admitted.epoch = epoch(row)?;
    Ok(admitted)
}

fn epoch(row: &Row) -> Result<Option<Epoch>, Unreadable> {
    Ok(unsigned(row, "epoch_")?.map(Epoch))
}

pub(crate) fn record(row: &Row) -> Result<Record, Unreadable> {
    let stage = match row.try_get("stage")? {
        "started" => Stage::Started,
        "later" | "blocked" | "ready" => Stage::Waiting(waits(row)?),
        ended => Stage::Ended(end(ended, row)?),
    };
    Ok(Record { run: row.try_get("run_")?, work: work(row)?, stage })
}

pub(crate) fn waits(row: &Row) -> Result<Waits, Unreadable> {
    if let Some(ms) = row.try_get::<_, Option<i64>>("not_before_ms")? {
        return Ok(Waits::Time(ms.try_into()?));
    }
    if row.try_get::<_, Option<bool>>("is_full")? != Some(true) {
        return Ok(Waits::Room);
    }
    let key = Name::new(row.try_get::<_, &str>("limit_key")?)?;
    Ok(Waits::Limit(Limit { key, max: row.try_get::<_, i32>("limit_max")?.try_into()? }))
}

pub(crate) fn signal(row: &Row) -> Result<StoredSignal, Unreadable> {
    let name = Name::new(row.try_get::<_, &str>("signal")?)?;
    let mut signal =
        StoredSignal::new(row.try_get("id")?, name, payload(row, "value", "value_json")?);
    let trace: Option<&str> = row.try_get("trace")?;
    signal.trace = trace.and_then(|text| serde_json::from_value(text.into()).ok());
    Ok(signal)
}

/// Reads a value that is in one of two columns: encoded, or as JSON.
fn payload(row: &Row, encoded: &str, json: &str) -> Result<Bytes, Unreadable> {
    Ok(match row.try_get::<_, Option<&str>>(json)? {
        Some(json) => Work::encode_jsonb(json),
        None => row.try_get::<_, Option<Vec<u8>>>(encoded)?.unwrap_or_default().into(),
    })
}

fn work(row: &Row) -> Result<Work, Unreadable> {
    let args = payload(row, "args_", "json_")?;
    let (kind, nodes): (&str, Vec<u8>) = (row.try_get("kind_")?, row.try_get("nodes_")?);
    Ok(Work { kind: Kind::new(kind)?, args, nodes: nodes.into() })
}
