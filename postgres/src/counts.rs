//! Counts, and their renewal in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::store::Count;
use handover::tasks::Kind;
use tokio::sync::Notify;
use tokio_postgres::Row;
use tokio_postgres::types::Type;
use tokio_util::task::AbortOnDropHandle;

use crate::Error;
use crate::connection::{Dialer, Line, Param, within};
use crate::listing::{state, unsigned};
use crate::store::Unreadable;

pub(crate) const SQL: &str = "
    select kind, case when stage in ('later', 'blocked', 'ready', 'started') then 'waiting' else stage end as state,
        sum(runs)::bigint as runs, sum(sleeping)::bigint as sleeping, sum(blocked)::bigint as blocked,
        min(due_since_ms) as due_since_ms, coalesce(sum(dismissed), 0)::bigint as dismissed, bool_or(has_expired) as has_expired
    from handover.counts_3() group by 1, 2 order by 1, 2";

/// The finished runs come last, because they take the longest.
const CACHED_STAGES: &str = "select stage from handover.counted order by stage = 'finished'";
/// No command changes a finished run.
const RECOUNT: &str = "select handover.recount($1, $2 and $1 <> 'finished')";
const RECOUNT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn count(row: &Row) -> Result<Count, Unreadable> {
    let number = |column| Ok::<usize, Unreadable>(row.try_get::<_, i64>(column)?.try_into()?);
    let kind = Kind::new(row.try_get::<_, &str>("kind")?)?;
    let mut count = Count::new(kind, state(row.try_get("state")?)?, number("runs")?);
    (count.sleeping, count.blocked) = (number("sleeping")?, number("blocked")?);
    count.due_since_ms = unsigned(row, "due_since_ms")?;
    count.dismissed = number("dismissed")?;
    Ok(count)
}

/// Renews the shared counts on a connection of its own, so that no caller waits for them.
pub(crate) struct Recounter {
    requested: Arc<Notify>,
    is_forced: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

impl Recounter {
    pub(crate) fn spawn(dialer: Dialer) -> Self {
        let (requested, is_forced) = (Arc::new(Notify::new()), Arc::new(AtomicBool::new(false)));
        let (requests, forced) = (requested.clone(), is_forced.clone());
        let task = tokio::spawn(async move {
            let line = Line::for_queries();
            loop {
                requests.notified().await;
                let recount = recount(&line, &dialer, forced.swap(false, Ordering::Relaxed));
                if let Err(error) = within(RECOUNT_TIMEOUT, recount).await {
                    tracing::debug!(target: "handover::store", "the counts were not renewed: {error}");
                }
            }
        });
        Self { requested, is_forced, _task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn renew_expired(&self) {
        self.requested.notify_one();
    }

    pub(crate) fn renew_after_command(&self) {
        self.is_forced.store(true, Ordering::Relaxed);
        self.requested.notify_one();
    }
}

/// Each stage has its own transaction, so that its counts are visible at once.
async fn recount(line: &Line, dialer: &Dialer, is_forced: bool) -> Result<(), Error> {
    for row in line.query(dialer, CACHED_STAGES, &[]).await? {
        let stage: &str = row.try_get(0)?;
        let params: [Param<'_>; 2] = [(&stage, Type::TEXT), (&is_forced, Type::BOOL)];
        line.query(dialer, RECOUNT, &params).await?;
    }
    Ok(())
}
