//! The rows that describe sessions.

use std::time::Duration;

use handover::store::{Session, Summary};
use handover::tasks::Kind;
use tokio_postgres::Row;

use crate::store::Unreadable;

pub(crate) const SQL: &str = "
    select session, coalesce(kinds, '{}') as kinds, coalesce(free_kinds, '{}') as free_kinds,
        greatest(0, extract(epoch from clock_timestamp() - beat_at) * 1000)::bigint as silent_ms
    from handover.sessions where beat > 0 order by session";

pub(crate) fn session(row: &Row) -> Result<Session, Unreadable> {
    let (kinds, free): (Vec<&str>, Vec<&str>) = (row.try_get("kinds")?, row.try_get("free_kinds")?);
    let kinds = kinds.iter().map(|kind| Kind::new(kind).map(|it| (it, free.contains(kind))));
    let silent_for = Duration::from_millis(row.try_get::<_, i64>("silent_ms")?.try_into()?);
    Ok(Session::new(row.try_get("session")?, silent_for, kinds.collect::<Result<_, _>>()?))
}

/// The number of a session's active runs of one kind.
pub(crate) fn count(row: &Row) -> Result<(String, Kind, usize), Unreadable> {
    let kind = Kind::new(row.try_get::<_, &str>("kind")?)?;
    Ok((row.try_get("session")?, kind, row.try_get::<_, i64>("runs")?.try_into()?))
}

/// The first run of a group with alike reports, and the group's size.
pub(crate) fn group(row: &Row) -> Result<(Summary, usize), Unreadable> {
    Ok((crate::listing::summary(row)?, row.try_get::<_, i64>("runs")?.try_into()?))
}
