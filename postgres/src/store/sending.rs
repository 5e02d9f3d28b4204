//! Sends batches of writes, on one connection for small ones and another for large ones.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use handover::store::call::{self, Lane, MAX_SMALL};
use handover::store::{Answer, Change, StoreError, Write, Written};
use handover::tasks::Name;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{Postgres, answers, unreadable};
use crate::connection::{Line, Param};
use crate::writes::{self, Batch};

pub(super) struct WriteLine {
    line: Line,
    /// The last write failed or was dropped, so it may have committed without being durable.
    is_in_doubt: AtomicBool,
    /// The claims of the last batch that have small answers, until that batch is answered. Its repeat does not
    /// measure them again: each further statement is one more that an unsteady connection must outlast.
    small_claims: Mutex<BTreeSet<Name>>,
}

impl WriteLine {
    pub(super) const fn new() -> Self {
        Self {
            line: Line::for_calls(),
            is_in_doubt: AtomicBool::new(false),
            small_claims: Mutex::new(BTreeSet::new()),
        }
    }

    fn small_claims(&self) -> MutexGuard<'_, BTreeSet<Name>> {
        self.small_claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Postgres {
    /// Writes a batch, except for the claims that belong in the large lane. Those are answered with `Busy`.
    pub(super) async fn write_in_lane(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        let deferred = self.defer_large_claims(writes).await?;
        let sent = || writes.iter().zip(&deferred).filter_map(|(it, later)| (!later).then_some(it));
        let rows = self.send(session, &Batch::of(sent(), revision)).await?;
        self.write_line().small_claims().clear();
        let mut answers = answers(&rows)?.into_iter();
        let answer = |later: &bool| if *later { Some(Answer::Busy) } else { answers.next() };
        let mut written = Written::new(deferred.iter().map_while(answer).collect());
        written.suspects = (sent().zip(&rows))
            .filter_map(|(write, row)| writes::suspect(row).map(|it| (write.name.clone(), it)))
            .collect();
        Ok(written)
    }

    fn write_line(&self) -> &WriteLine {
        if call::lane() == Some(Lane::Large) { &self.large_writes } else { &self.writes }
    }

    /// Defers the claims whose answers would hold up the small lane. Returns for each write
    /// whether it is deferred.
    async fn defer_large_claims(&self, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let is_claim = |write: &&Write| matches!(write.change, Change::Claim(_));
        let mut claims =
            BTreeSet::from_iter(writes.iter().filter(is_claim).map(|it| it.name.clone()));
        let mut deferred = vec![false; writes.len()];
        if call::lane() != Some(Lane::Small) || claims.is_subset(&self.writes.small_claims()) {
            return Ok(deferred);
        }
        let names = Vec::from_iter(claims.iter().map(Name::as_str));
        let params: [Param<'_>; 2] =
            [(&names, Type::TEXT_ARRAY), (&(MAX_SMALL as i32), Type::INT4)];
        let rows = self.query(&self.writes.line, writes::LARGE_CLAIMS, &params).await?;
        for row in rows {
            let (name, bytes) = writes::large_claim(&row).map_err(unreadable)?;
            if let Some(at) = writes.iter().position(|write| write.name.as_str() == name) {
                call::defer(&writes[at].name, bytes);
                deferred[at] = true;
                claims.remove(&writes[at].name);
            }
        }
        *self.writes.small_claims() = claims;
        Ok(deferred)
    }

    /// Sends large checkpoints as deltas, and then those whole whose deltas were refused.
    pub(super) async fn send(
        &self,
        session: &str,
        batch: &Batch<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        let plan = self.bases.plan(batch);
        let mut rows =
            self.send_as_is(session, plan.encode(batch).as_ref().unwrap_or(batch)).await?;
        let (refused, again) = plan.refused(batch, &rows);
        if !refused.is_empty() {
            for (at, row) in refused.into_iter().zip(self.send_as_is(session, &again).await?) {
                rows[at] = row;
            }
        }
        self.bases.record(batch, plan, &rows);
        Ok(rows)
    }

    async fn send_as_is(&self, session: &str, batch: &Batch<'_>) -> Result<Vec<Row>, StoreError> {
        let (newest, WriteLine { line, is_in_doubt, .. }) =
            (self.dialer.newest.get(), self.write_line());
        // A repeated write changes nothing, and so would not wait for a synchronous standby.
        if is_in_doubt.swap(true, Ordering::Relaxed) {
            let empty = Batch::default();
            self.query(line, writes::SQL, &empty.params(&session, &newest)).await?;
        }
        let rows = self.query(line, writes::SQL, &batch.params(&session, &newest)).await?;
        is_in_doubt.store(false, Ordering::Relaxed);
        for epoch in rows.iter().filter_map(|row| row.try_get("epoch").ok()) {
            self.dialer.newest.note(epoch);
        }
        if rows.iter().any(writes::announces_command) {
            self.commanded.send_replace(());
        }
        Ok(rows)
    }
}
