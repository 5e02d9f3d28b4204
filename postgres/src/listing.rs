//! Summaries, and the results of searches.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use handover::store::{Applied, Filter, Listing, State, Status, Summary, Waits};
use handover::tasks::{Kind, Name};
use tokio::time::Instant;
use tokio_postgres::Row;

use crate::polls::waits;
use crate::store::Unreadable;

/// A listing counts this many matches itself, before it estimates their number.
pub(crate) const EXACT_TOTAL: usize = 10_000;

pub(crate) const STATE: &str = "handover.state_of(stage, paused, quarantine, keeper)";

/// The columns of a summary, from the row `t`.
pub(crate) const SUMMARY: &str = "
    name, run, kind, stage, handover.state_of(stage, paused, quarantine, keeper) as state,
    cancelling is not null as is_cancelling, cancelling is not null and undo is not null as is_undoing,
    limit_key, limit_max, nodes, ended_ms, command_version,
    coalesce(keeper, owner) as session, paused_ms,
    handover.report_of(report, epoch, stage, wake_at, paused, quarantine, keeper, command)::text as report,
    handover.has_children(name, run) as has_children, dismissed and stage = 'failed' as is_dismissed,
    coalesce(case when wake_at is not null then awaits end, '{}') as awaits,
    coalesce(case when stage <> 'failed' then quarantine end, error, '') as note,
    case when wake_at > clock_timestamp() then (extract(epoch from wake_at) * 1000)::bigint end as wake_ms,
    case when not_before > clock_timestamp() then (extract(epoch from not_before) * 1000)::bigint end as not_before_ms,
    case when stage in ('later', 'blocked', 'ready') then handover.is_full(limit_key, limit_max) end as is_full";

/// Each state in the order of listings, with its name in SQL.
pub(crate) const STATES: [(State, &str); 6] = [
    (State::Paused, "paused"),
    (State::Quarantined, "quarantined"),
    (State::Finished, "finished"),
    (State::Failed, "failed"),
    (State::Cancelled, "cancelled"),
    (State::Waiting, "waiting"),
];

pub(crate) fn summary(row: &Row) -> Result<Summary, Unreadable> {
    let status = match row.try_get::<_, Option<&str>>("state")?.map(state).transpose()? {
        None if row.try_get("is_cancelling")? => Status::Cancelling,
        None => Status::Active,
        Some(State::Paused) => Status::Paused,
        Some(State::Quarantined) => Status::Quarantined,
        Some(State::Finished) => Status::Finished,
        Some(State::Failed) => Status::Failed,
        Some(State::Cancelled) => Status::Cancelled,
        Some(_) => match (row.try_get("stage")?, row.try_get::<_, Option<i64>>("wake_ms")?) {
            (_, Some(ms)) => Status::Sleeping(ms.try_into()?),
            ("started", None) => Status::Ready,
            _ => match waits(row)? {
                Waits::Time(ms) => Status::Scheduled(ms),
                Waits::Limit(limit) => Status::Blocked(limit),
                Waits::Room => Status::Ready,
            },
        },
    };
    let name = Name::new(row.try_get::<_, &str>("name")?)?;
    let kind = Kind::new(row.try_get::<_, &str>("kind")?)?;
    let mut summary = Summary::new(name, row.try_get("run")?, kind, status, row.try_get("note")?);
    let awaits: Vec<&str> = row.try_get("awaits")?;
    summary.signals = awaits.into_iter().map(Name::new).collect::<Result<_, _>>()?;
    summary.key = row.try_get::<_, Option<&str>>("limit_key")?.map(Name::new).transpose()?;
    summary.nodes = row.try_get::<_, Vec<u8>>("nodes")?.into();
    summary.ended_ms = unsigned(row, "ended_ms")?;
    summary.version = unsigned(row, "command_version")?.unwrap_or(0);
    summary.has_children = row.try_get("has_children")?;
    summary.session = row.try_get("session")?;
    summary.dismissed = row.try_get("is_dismissed")?;
    summary.paused_for = Duration::from_millis(unsigned(row, "paused_ms")?.unwrap_or(0));
    summary.is_undoing = row.try_get("is_undoing")?;
    // The report of a later release must not hide its run.
    summary.report =
        row.try_get::<_, Option<&str>>("report")?.and_then(|it| serde_json::from_str(it).ok());
    Ok(summary)
}

pub(crate) fn applied(rows: &[Row]) -> Result<Applied, Unreadable> {
    let (row, mut applied) = (rows.first().ok_or("the answer is empty")?, Applied::default());
    applied.changed = row.try_get::<_, i32>("changed")?.try_into()?;
    applied.locked = row.try_get::<_, i32>("locked")?.try_into()?;
    applied.last = row.try_get::<_, Option<&str>>("last")?.map(Name::new).transpose()?;
    if let Some(column) = row.columns().iter().position(|it| it.name() == "still_paused") {
        let names = row.try_get::<_, Option<Vec<&str>>>(column)?.into_iter().flatten();
        applied.still_paused = names.map(Name::new).collect::<Result<_, _>>()?;
    }
    Ok(applied)
}

pub(crate) fn unsigned(row: &Row, column: &str) -> Result<Option<u64>, Unreadable> {
    Ok(row.try_get::<_, Option<i64>>(column)?.map(u64::try_from).transpose()?)
}

pub(crate) fn state(name: &str) -> Result<State, Unreadable> {
    let found = STATES.iter().find(|(_, known)| *known == name);
    Ok(found.ok_or_else(|| format!("the state {name:?} is unknown"))?.0)
}

/// Recent listings of a large table that were slow. A page that refreshes itself must not keep the
/// database busy with sorting a million rows.
#[derive(Default)]
pub(crate) struct SlowListings(Mutex<VecDeque<(Filter, Listing, Instant)>>);

impl SlowListings {
    const SLOW_QUERY_THRESHOLD: Duration = Duration::from_millis(200);
    const CAPACITY: usize = 8;

    pub(crate) fn get(&self, filter: &Filter) -> Option<Listing> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|(.., expires)| Instant::now() < *expires);
        kept.iter().find(|(of, ..)| of == filter).map(|(_, listing, _)| listing.clone())
    }

    pub(crate) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Keeps a slow listing for twenty times its duration, up to a minute.
    pub(crate) fn note(&self, filter: &Filter, listing: &Listing, took: Duration) {
        if took >= Self::SLOW_QUERY_THRESHOLD && listing.total > EXACT_TOTAL {
            let expires = Instant::now() + (took * 20).min(Duration::from_secs(60));
            let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            kept.truncate(Self::CAPACITY - 1);
            kept.push_front((filter.clone(), listing.clone(), expires));
        }
    }
}
