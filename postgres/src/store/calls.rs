//! The calls of the trait `Store`.

use std::net::SocketAddr;
use std::slice;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use handover::controls::{Controls, Rate};
use handover::store::{
    Action, ActiveRuns, Answer, Applied, Checkpoint, Command, CommandLog, ControlChange, Count,
    Filter, Listing, Permits, Poll, Polled, Record, Report, Sample, Session, Store, StoreError,
    StoredSignal, Summary, Watched, Write, Written,
};
use handover::tasks::{Kind, Name};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::types::Type;
use uuid::Uuid;

use super::{Postgres, answers, unreadable};
use crate::connection::Param;
use crate::controls::ControlRow;
use crate::listing::EXACT_TOTAL;
use crate::search::Search;
use crate::writes::Batch;
use crate::{controls, counts, listing, polls, reads, samples, sessions, writes};

#[async_trait]
impl Store for Postgres {
    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        reads::only(self.read_many(slice::from_ref(name)).await)
    }

    async fn read_many(&self, names: &[Name]) -> Vec<Result<Option<Record>, StoreError>> {
        let names: Vec<_> = names.iter().map(Name::as_str).collect();
        let (line, limit) = self.read_line();
        let params: [Param<'_>; 2] = [(&names, Type::TEXT_ARRAY), (&limit, Type::INT4)];
        let rows = self.query(line, &reads::records(), &params).await;
        reads::answers(rows, names.len(), |rows| rows.first().map(polls::record).transpose())
    }

    async fn admit(&self, cluster: &str) -> Result<(), StoreError> {
        let sql = "select handover.admit($1)";
        self.query(&self.reads, sql, &[(&cluster, Type::TEXT)]).await.map(drop)
    }

    async fn announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        let (sql, address) = ("select * from handover.announce($1, $2)", address.to_string());
        let params: [Param<'_>; 2] = [(&session, Type::TEXT), (&address, Type::TEXT)];
        let rows = self.query(&self.reads, sql, &params).await?;
        Ok(rows.iter().map(|row| row.try_get::<_, &str>(0).ok()?.parse().ok()).collect())
    }

    fn wakes(&self) -> watch::Receiver<()> {
        let (wake, wakes) = watch::channel(());
        let (mut commanded, for_commands) = (self.commanded.subscribe(), wake.clone());
        tokio::spawn(async move {
            while commanded.changed().await.is_ok() && for_commands.send(()).is_ok() {}
        });
        if let Some(listener) = self.listener.clone() {
            tokio::spawn(async move {
                tokio::select! {
                    () = wake.closed() => {}
                    () = listener.listen(&wake) => {}
                }
            });
        }
        wakes
    }

    async fn write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        self.write_in_lane(session, revision, writes).await
    }

    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        let batch = Batch::of_commands(commands, session).ok_or_else(unknown_command)?;
        answers(&self.send(session, &batch).await?)
    }

    async fn poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        self.send_poll(session, revision, poll, claims).await
    }

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        reads::only(self.describe_many(slice::from_ref(name)).await)
    }

    async fn describe_many(&self, names: &[Name]) -> Vec<Result<Option<Summary>, StoreError>> {
        let names: Vec<_> = names.iter().map(Name::as_str).collect();
        let rows =
            self.query(&self.reads, &reads::summaries(), &[(&names, Type::TEXT_ARRAY)]).await;
        reads::answers(rows, names.len(), |rows| rows.first().map(listing::summary).transpose())
    }

    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError> {
        reads::only(self.signals_many(&[(name.clone(), run, known.to_vec())]).await)
    }

    async fn signals_many(
        &self,
        runs: &[(Name, Uuid, Vec<i64>)],
    ) -> Vec<Result<Vec<StoredSignal>, StoreError>> {
        let (names, runs, known): (Vec<_>, Vec<Uuid>, Vec<_>) = runs
            .iter()
            .map(|(name, run, known)| (name.as_str(), *run, reads::array(known)))
            .collect();
        let params: [Param<'_>; 3] =
            [(&names, Type::TEXT_ARRAY), (&runs, Type::UUID_ARRAY), (&known, Type::TEXT_ARRAY)];
        let rows = self.query(&self.reads, &reads::signals(), &params).await;
        reads::answers(rows, names.len(), |rows| rows.iter().map(polls::signal).collect())
    }

    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError> {
        let params: [Param<'_>; 2] = [(&name.as_str(), Type::TEXT), (&run, Type::UUID)];
        let rows = self.query(&self.listings, polls::CHECKPOINT, &params).await?;
        rows.first().map_or(Ok(None), writes::checkpoint).map_err(unreadable)
    }

    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        reads::only(self.checkpoint_prefix_many(&[(name.clone(), run, len)]).await)
    }

    async fn checkpoint_prefix_many(
        &self,
        runs: &[(Name, Uuid, usize)],
    ) -> Vec<Result<Option<Bytes>, StoreError>> {
        let (names, runs, lens): (Vec<&str>, Vec<Uuid>, Vec<i32>) = runs
            .iter()
            .map(|(name, run, len)| (name.as_str(), *run, i32::try_from(*len).unwrap_or(i32::MAX)))
            .collect();
        let (line, limit) = self.read_line();
        let params: [Param<'_>; 4] = [
            (&names, Type::TEXT_ARRAY),
            (&runs, Type::UUID_ARRAY),
            (&lens, Type::INT4_ARRAY),
            (&limit, Type::INT4),
        ];
        let rows = self.query(line, &reads::checkpoint_prefixes(), &params).await;
        reads::answers(rows, names.len(), reads::checkpoint_prefix)
    }

    async fn commands(&self, name: &Name, run: Uuid) -> Result<CommandLog, StoreError> {
        let params: [Param<'_>; 2] = [(&name.as_str(), Type::TEXT), (&run, Type::UUID)];
        let rows = self.query(&self.reads, reads::COMMANDS, &params).await?;
        reads::commands(&rows).map_err(unreadable)
    }

    async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        let rows = self.query(&self.reads, sessions::SQL, &[]).await?;
        rows.iter().map(|row| sessions::session(row).map_err(unreadable)).collect()
    }

    async fn list_active(
        &self,
        sessions: &[String],
        filter: &Filter,
    ) -> Result<ActiveRuns, StoreError> {
        let (search, mut active) = (Search::new(filter), ActiveRuns::default());
        let mut params = search.params().to_vec();
        params.push((&sessions, Type::TEXT_ARRAY));
        for row in self.query(&self.listings, &search.active_counts_sql(), &params).await? {
            active.counts.push(sessions::count(&row).map_err(unreadable)?);
        }
        if filter.limit > 0 && !active.counts.is_empty() {
            for row in self.query(&self.listings, &search.active_page_sql(), &params).await? {
                active.runs.push(listing::summary(&row).map_err(unreadable)?);
            }
        }
        for row in self.query(&self.listings, &search.reported_sql(), &params).await? {
            active.reported.push(sessions::group(&row).map_err(unreadable)?);
        }
        Ok(active)
    }

    async fn report(
        &self,
        session: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        let json = |report: &Option<Report>| serde_json::to_string(report.as_ref()?).ok();
        let (names, runs, reports): (Vec<_>, Vec<Uuid>, Vec<_>) =
            reports.iter().map(|(name, run, report)| (name.as_str(), *run, json(report))).collect();
        let params: [Param<'_>; 4] = [
            (&session, Type::TEXT),
            (&names, Type::TEXT_ARRAY),
            (&runs, Type::UUID_ARRAY),
            (&reports, Type::TEXT_ARRAY),
        ];
        let sql = "select * from handover.report_runs($1, $2, $3, $4)";
        let rows = self.query(&self.listings, sql, &params).await?;
        Ok(rows.iter().filter_map(|row| Name::new(row.try_get::<_, &str>(0).ok()?).ok()).collect())
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        let (search, began, mut listing) =
            (Search::new(filter), Instant::now(), Listing::default());
        if filter.limit == 0 {
            listing.total = self.count(&search, &search.total_sql(usize::MAX)).await?;
            return Ok(listing);
        }
        if filter.ignores_total {
            listing.runs = self.page(&search, usize::MAX).await?;
            return Ok(listing);
        }
        if let Some(listing) = self.slow_listings.get(filter) {
            return Ok(listing);
        }
        listing.total = self.count(&search, &search.total_sql(EXACT_TOTAL + 1)).await?;
        if listing.total > 0 {
            listing.runs = self.page(&search, listing.total).await?;
        }
        if listing.total > EXACT_TOTAL {
            let estimate = self.count(&search, &search.estimate_sql()).await?.max(listing.total);
            // A caller that pages up to the total must get every run, and must come to an end.
            let end = filter.offset.saturating_add(listing.runs.len());
            listing.total = match listing.runs.len() {
                0 => estimate.min(end),
                len if len < filter.limit => end,
                _ => estimate.max(end + 1),
            };
        }
        self.slow_listings.note(filter, &listing, began.elapsed());
        Ok(listing)
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        let rows = self.query(&self.listings, counts::SQL, &[]).await?;
        if rows.iter().any(|row| row.try_get("has_expired").unwrap_or(false)) {
            self.recounter.renew_expired();
        }
        rows.iter().map(|row| counts::count(row).map_err(unreadable)).collect()
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        let (op, retention_s) = match action {
            Action::Cancel { retention } => ("cancel", writes::seconds(*retention)),
            Action::Retry => ("retry", 0.0),
            Action::Pause => ("pause", 0.0),
            Action::Resume => ("resume", 0.0),
            _ => return Err(unknown_command()),
        };
        let search = Search::new(filter);
        let sql = search.command_sql(op, retention_s, self.dialer.newest.get());
        let rows = self.query(&self.commands, &sql, &search.params()).await?;
        let applied = listing::applied(&rows).map_err(unreadable)?;
        self.slow_listings.clear();
        if applied.last.is_none() {
            self.recounter.renew_after_command();
        }
        Ok(applied)
    }

    async fn dismiss(&self, failures: &[Summary]) -> Result<Applied, StoreError> {
        let names: Vec<_> = failures.iter().map(|it| it.name.as_str()).collect();
        let runs: Vec<_> = failures.iter().map(|it| it.run).collect();
        let ends: Vec<_> = failures.iter().map(|it| it.ended_ms.map(writes::signed)).collect();
        let params: [Param<'_>; 4] = [
            (&names, Type::TEXT_ARRAY),
            (&runs, Type::UUID_ARRAY),
            (&ends, Type::INT8_ARRAY),
            (&self.dialer.newest.get(), Type::INT8),
        ];
        let sql = "select *, null::text as last from handover.dismiss_runs($1, $2, $3, $4)";
        let rows = self.query(&self.commands, sql, &params).await?;
        self.slow_listings.clear();
        self.recounter.renew_after_command();
        listing::applied(&rows).map_err(unreadable)
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError> {
        let params: [Param<'_>; 6] = [
            (&failure.name.as_str(), Type::TEXT),
            (&failure.run, Type::UUID),
            (&failure.ended_ms.map(writes::signed), Type::INT8),
            (&writes::signed(checkpoint.seq), Type::INT8),
            (&&checkpoint.bytes[..], Type::BYTEA),
            (&self.dialer.newest.get(), Type::INT8),
        ];
        let sql = "select *, null::text as last from handover.retry_from($1, $2, $3, $4, $5, $6)";
        let rows = self.query(&self.commands, sql, &params).await?;
        self.slow_listings.clear();
        listing::applied(&rows).map_err(unreadable)
    }

    async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        controls::controls(&self.query(&self.reads, controls::READ, &[]).await?).map_err(unreadable)
    }

    async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        let row = ControlRow::of(change).ok_or_else(unknown_command)?;
        let params: [Param<'_>; 5] = [
            (&row.topic, Type::TEXT),
            (&row.name, Type::TEXT),
            (&row.value, Type::TEXT),
            (&row.interval_us, Type::INT8),
            (&self.dialer.newest.get(), Type::INT8),
        ];
        self.query(&self.commands, controls::CHANGE, &params).await.map(drop)
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError> {
        reads::only(self.reserve_many(&[(key.clone(), rate, wanted)]).await)
    }

    async fn reserve_many(&self, keys: &[(Name, Rate, u32)]) -> Vec<Result<Permits, StoreError>> {
        let (keys, intervals, wanted): (Vec<_>, Vec<_>, Vec<_>) = keys
            .iter()
            .map(|(key, rate, wanted)| {
                (key.as_str(), controls::interval_us(*rate), i64::from(*wanted).max(1))
            })
            .collect();
        let params: [Param<'_>; 3] = [
            (&keys, Type::TEXT_ARRAY),
            (&intervals, Type::INT8_ARRAY),
            (&wanted, Type::INT8_ARRAY),
        ];
        let rows = self.query(&self.permits, controls::RESERVE, &params).await;
        reads::answers(rows, keys.len(), controls::permits)
    }

    async fn note_retentions(&self, kinds: &[(Kind, Duration)]) -> Result<(), StoreError> {
        let (kinds, seconds): (Vec<_>, Vec<_>) =
            kinds.iter().map(|(kind, time)| (kind.as_str(), writes::seconds(*time))).collect();
        let params: [Param<'_>; 2] = [(&kinds, Type::TEXT_ARRAY), (&seconds, Type::FLOAT8_ARRAY)];
        self.query(&self.reads, "select handover.note_retentions($1, $2)", &params).await.map(drop)
    }

    async fn hold_back(&self, keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError> {
        let (kinds, keys, seconds): (Vec<_>, Vec<_>, Vec<_>) = keys
            .iter()
            .map(|(kind, key, delay)| (kind.as_str(), key.as_str(), writes::seconds(*delay)))
            .collect();
        let params: [Param<'_>; 3] =
            [(&kinds, Type::TEXT_ARRAY), (&keys, Type::TEXT_ARRAY), (&seconds, Type::FLOAT8_ARRAY)];
        // The function waits for the same lock as polls do.
        self.query(&self.polls, controls::HOLD_BACK, &params).await.map(drop)
    }

    async fn watch(
        &self,
        session: &str,
        runs: &[(Name, Uuid)],
    ) -> Vec<Result<Watched, StoreError>> {
        let (names, runs): (Vec<_>, Vec<Uuid>) =
            runs.iter().map(|(name, run)| (name.as_str(), *run)).unzip();
        let params: [Param<'_>; 3] =
            [(&session, Type::TEXT), (&names, Type::TEXT_ARRAY), (&runs, Type::UUID_ARRAY)];
        reads::answers(
            self.query(&self.reads, reads::WATCH, &params).await,
            names.len(),
            reads::watched,
        )
    }

    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        let json = serde_json::to_string(samples).map_err(StoreError::new)?;
        self.query(&self.listings, samples::ADD, &[(&json, Type::TEXT)]).await.map(drop)
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
        let params: [Param<'_>; 2] =
            [(&i64::from(first), Type::INT8), (&i64::from(minutes.max(1)), Type::INT8)];
        let rows = self.query(&self.listings, samples::READ, &params).await?;
        rows.iter().map(|row| samples::sample(row).map_err(unreadable)).collect()
    }
}

impl Postgres {
    async fn page(&self, search: &Search<'_>, total: usize) -> Result<Vec<Summary>, StoreError> {
        let rows = self.query(&self.listings, &search.page_sql(total), &search.params()).await?;
        rows.iter().map(listing::summary).collect::<Result<_, _>>().map_err(unreadable)
    }

    async fn count(&self, search: &Search<'_>, sql: &str) -> Result<usize, StoreError> {
        let rows = self.query(&self.listings, sql, &search.params()).await?;
        Ok(rows.first().and_then(|row| row.try_get::<_, i64>(0).ok()).unwrap_or(0) as usize)
    }
}

fn unknown_command() -> StoreError {
    StoreError::new("a command is unknown: update handover-postgres")
}
