//! The samples behind the charts.

use handover::store::{Sample, Stats};
use handover::tasks::Kind;
use tokio_postgres::Row;

use crate::store::Unreadable;

pub(crate) const ADD: &str = "select handover.add_samples($1::jsonb)";

pub(crate) const READ: &str = "
    select kind, minute - minute % $2 as minute, sum(started) as started, sum(wait_sum_ms) as wait_sum_ms,
        max(wait_max_ms) as wait_max_ms, sum(finished) as finished, sum(failed) as failed,
        sum(failed_attempts) as failed_attempts, max(backlog) as backlog
    from handover.samples where minute >= $1 group by 1, 2";

pub(crate) fn sample(row: &Row) -> Result<Sample, Unreadable> {
    let mut stats = Stats::default();
    for (column, number) in [
        ("started", &mut stats.started),
        ("wait_sum_ms", &mut stats.wait_sum_ms),
        ("wait_max_ms", &mut stats.wait_max_ms),
        ("finished", &mut stats.finished),
        ("failed", &mut stats.failed),
        ("failed_attempts", &mut stats.failed_attempts),
        ("backlog", &mut stats.backlog),
    ] {
        *number = row.try_get::<_, f64>(column)? as u64;
    }
    let kind = Kind::new(row.try_get::<_, &str>("kind")?)?;
    Ok(Sample::new(kind, row.try_get::<_, i64>("minute")?.try_into()?, stats))
}
