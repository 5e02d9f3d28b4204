//! The store.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use handover::controls::{Controls, Rate};
use handover::store::call::{self, Lane, MAX_SMALL};
use handover::store::{
    Action, ActiveRuns, Answer, Applied, Assigned, Change, Checkpoint, Command, CommandLog,
    ControlChange, Count, Filter, Ledger, Listing, Permits, Poll, Polled, Record, Report, Sample,
    Session, Store, StoreError, StoredSignal, Summary, Watched, Write, Written,
};
use handover::{Kind, Name};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Config, Row, Socket};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::connection::{Dialer, Line, Param, Source, connector};
use crate::controls::ControlRow;
use crate::counts::Recounter;
use crate::deltas::Bases;
use crate::floors::Floors;
use crate::listing::{EXACT_TOTAL, SlowListings};
use crate::search::Search;
use crate::writes::Batch;
use crate::{Error, Settings, controls, counts, listing, polls, reads, samples, sessions, writes};

/// A Postgres database as the [store](handover::NodeBuilder::store) of one node. Requires Postgres
/// 13 or later. One [schema](crate::Schema) serves one cluster.
///
/// The store opens five connections of its own, one each for writes, polls, reads, listings and
/// notifications. It opens up to five more when they are first needed: for permits, for an
/// operator's commands, for counting a large table, and for writing and reading more than 256 KiB.
/// Load on your service's connection pool
/// therefore cannot delay a checkpoint. The store reconnects after any error.
///
/// # Load
///
/// The store's own statements run at `read committed`, whatever the server's default is.
/// `docs/operations/postgres.md` describes the polls and the writes.
///
/// - **Reads.** A node batches concurrent reads, and the permits of `Cx::throttle`, into statements
///   of up to 256 tasks or keys.
/// - **Waiters.** A caller of `output`, or a parent, that waits for longer than a moment updates
///   the task's row once. A poll then reports the end. Until then the node reads the row every five
///   minutes, and after an outage.
/// - **Notifications.** Transactions that send a `NOTIFY` commit one at a time. So starts send at
///   most one in 20 ms, and the nodes poll again for the others. If such a commit takes over half a
///   second, its task can start up to a second late.
/// - **Concurrency limits.** A poll that starts a limited task takes an advisory lock (class
///   1751215716), and counts the key's started tasks, including sleepers. That reads up to
///   `limit_max` rows, so a limit of many thousands slows such polls. A key without a limit is not
///   counted.
/// - **Counts.** Beyond the limits of exact counts in `docs/reference/limits.md`, one node counts
///   for all, during at most 2 % to 5 % of the time and after a bulk command. The count of 100,000
///   waiting tasks is then several seconds old. That of finished tasks can be a minute old, or
///   older with over ten million rows. A node reuses a slow listing for up to a minute.
/// - **Deletions.** Each node deletes up to 10,000 expired rows a second.
pub struct Postgres {
    dialer: Dialer,
    listener: Option<Dialer>,
    writes: WriteLine,
    large_writes: WriteLine,
    bases: Bases,
    /// The answer to a write has announced a command. It wakes a node that gets no notifications.
    commanded: watch::Sender<()>,
    polls: Line,
    reads: Line,
    large_reads: Line,
    listings: Line,
    /// A permit that arrives late is lost, so permits wait behind no other request.
    permits: Line,
    /// For bulk commands and changes of the controls.
    commands: Line,
    recounter: Recounter,
    floors: Mutex<Floors>,
    slow_listings: SlowListings,
    _watching_hosts: AbortOnDropHandle<()>,
}

struct WriteLine {
    line: Line,
    /// The last write failed or was dropped, so it may have committed without being durable.
    is_in_doubt: AtomicBool,
    /// The claims of the last batch that have small answers, until that batch is answered. Its repeat does not
    /// measure them again: each further statement is one more that an unsteady connection must outlast.
    small_claims: Mutex<BTreeSet<Name>>,
}

impl WriteLine {
    const fn new() -> Self {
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
    /// Connects, and creates or migrates the schema `handover`. The URL has libpq's format, such as
    /// `postgres://user:password@host/database`, and may list several hosts; see
    /// [`Settings::parse`]. The connection uses TLS if the server offers it. Cancel-safe.
    ///
    /// # Errors
    /// The URL is invalid, the server returns an error or does not answer within 30 s, the
    /// database's encoding is unsupported, or the schema is incomplete or too new for this build.
    /// A migration fails if other transactions keep `handover.tasks` locked for 20 s, if a vacuum
    /// does not yield for five minutes, or after ten minutes.
    pub async fn connect(url: &str) -> Result<Self, Error> {
        Self::builder(Settings::parse(url)?).connect().await
    }

    /// Like [`Postgres::connect`], with another TLS connector for `tokio-postgres`. The environment
    /// is not read.
    ///
    /// # Errors
    /// The same as for [`Postgres::connect`].
    pub async fn connect_with<T>(config: Config, tls: T) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        Self::builder(Settings::with_connector(config, connector(tls))).connect().await
    }

    pub(crate) fn new(dialer: Dialer) -> Self {
        Self {
            listener: Some(dialer.clone()),
            _watching_hosts: AbortOnDropHandle::new(tokio::spawn(dialer.clone().watch_hosts())),
            recounter: Recounter::spawn(dialer.clone()),
            dialer,
            writes: WriteLine::new(),
            large_writes: WriteLine::new(),
            bases: Bases::new(),
            commanded: watch::Sender::new(()),
            polls: Line::for_calls(),
            reads: Line::for_queries(),
            large_reads: Line::for_queries(),
            listings: Line::for_searches(),
            permits: Line::for_calls(),
            commands: Line::for_searches(),
            floors: Mutex::default(),
            slow_listings: SlowListings::default(),
        }
    }

    /// Sets a separate URL for the connection that listens for new tasks. If the main URL points to
    /// a pooler in transaction mode, pass the URL of the server itself. A URL without a password
    /// uses the store's current password, and a URL without TLS parameters uses the store's. With
    /// `None`, the node does not listen, and finds new tasks by polling within a second.
    ///
    /// PgBouncer's transaction mode works, because handover uses no prepared statements, session
    /// locks or session settings. `LISTEN` does not work in that mode. A node detects such a pooler
    /// with one brief extra connection, logs that once, and then only polls.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn listen_at(mut self, url: Option<&str>) -> Result<Self, Error> {
        self.listener = url.map(Settings::parse).transpose()?.map(|own| {
            let of_store = self.dialer.source.clone();
            let source: Source = Arc::new(move || {
                let own = own.clone();
                of_store().map_ok(|of_store| own.inherit(of_store)).boxed()
            });
            // With an epoch of its own: a wrong address must not make the store refuse its database.
            Dialer::new(source, self.dialer.schema.clone())
        });
        Ok(self)
    }

    async fn query(
        &self,
        line: &Line,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        line.query(&self.dialer, sql, params).await.map_err(StoreError::new)
    }

    async fn page(&self, search: &Search<'_>, total: usize) -> Result<Vec<Summary>, StoreError> {
        let rows = self.query(&self.listings, &search.page_sql(total), &search.params()).await?;
        rows.iter().map(listing::summary).collect::<Result<_, _>>().map_err(unreadable)
    }

    fn write_line(&self) -> &WriteLine {
        if call::lane() == Some(Lane::Large) { &self.large_writes } else { &self.writes }
    }

    /// The line for reads of any size, and the size above which an answer is left out.
    fn read_line(&self) -> (&Line, i32) {
        match call::lane() {
            Some(Lane::Small) => (&self.reads, MAX_SMALL as i32),
            Some(_) => (&self.large_reads, i32::MAX),
            None => (&self.reads, i32::MAX),
        }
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
    async fn send(&self, session: &str, batch: &Batch<'_>) -> Result<Vec<Row>, StoreError> {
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

    /// A node that does not use the ledger polls as one that knows only version 1 of the schema.
    async fn poll_as(
        &self,
        session: &str,
        poll: &Poll,
        uses_ledger: bool,
        claims: Option<(&str, &[usize])>,
    ) -> Result<Assigned, StoreError> {
        let count = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let (kinds, rooms): (Vec<&str>, Vec<i32>) =
            poll.kinds.iter().map(|(kind, room)| (kind.as_str(), count(*room))).unzip();
        let is_full_search = !uses_ledger || self.floors().remaining().is_none();
        let floor = |(kind, _): &_| self.floors().of(kind).filter(|_| !is_full_search).unzip();
        let (priorities, floors): (Vec<_>, Vec<_>) = poll.kinds.iter().map(floor).unzip();
        let version: i32 = if uses_ledger { 3 } else { 1 };
        let revision = claims.map(|(revision, _)| writes::text(revision));
        let claims: Option<Vec<i32>> =
            claims.map(|(_, claims)| claims.iter().copied().map(count).collect());
        let params: [Param<'_>; 13] = [
            (&session, Type::TEXT),
            (&poll.beat, Type::BOOL),
            (&poll.evict, Type::TEXT_ARRAY),
            (&poll.again, Type::BOOL),
            (&count(poll.room), Type::INT4),
            (&kinds, Type::TEXT_ARRAY),
            (&rooms, Type::INT4_ARRAY),
            (&priorities, Type::INT4_ARRAY),
            (&floors, Type::INT8_ARRAY),
            (&version, Type::INT4),
            (&self.dialer.newest.get(), Type::INT8),
            (&claims, Type::INT4_ARRAY),
            (&revision, Type::TEXT),
        ];
        let rows = self.query(&self.polls, polls::POLL, &params).await?;
        let assigned = polls::assigned(&rows, &mut self.floors(), is_full_search, uses_ledger);
        let assigned = assigned.map_err(unreadable)?;
        self.dialer.newest.note_generation(writes::signed(assigned.polled.generation));
        for epoch in assigned.admitted.iter().filter_map(|it| it.epoch) {
            self.dialer.newest.note(writes::signed(epoch.0));
        }
        Ok(assigned)
    }

    async fn change_matches<'a>(
        &self,
        filter: &'a Filter,
        action: &Action,
        statement: fn(&Search<'a>, &str, f64, i64) -> String,
    ) -> Result<Applied, StoreError> {
        let (op, retention_s) = match action {
            Action::Cancel { retention } => ("cancel", writes::seconds(*retention)),
            Action::Retry => ("retry", 0.0),
            Action::Pause => ("pause", 0.0),
            Action::Resume => ("resume", 0.0),
            _ => return Err(unknown_command()),
        };
        let search = Search::new(filter);
        let sql = statement(&search, op, retention_s, self.dialer.newest.get());
        let rows = self.query(&self.commands, &sql, &search.params()).await?;
        let applied = listing::applied(&rows).map_err(unreadable)?;
        self.slow_listings.clear();
        if applied.last.is_none() {
            self.recounter.renew_after_command();
        }
        Ok(applied)
    }

    fn floors(&self) -> MutexGuard<'_, Floors> {
        self.floors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn count(&self, search: &Search<'_>, sql: &str) -> Result<usize, StoreError> {
        let rows = self.query(&self.listings, sql, &search.params()).await?;
        Ok(rows.first().and_then(|row| row.try_get::<_, i64>(0).ok()).unwrap_or(0) as usize)
    }
}

fn answers(rows: &[Row]) -> Result<Vec<Answer>, StoreError> {
    rows.iter().map(|row| writes::answer(row).map_err(unreadable)).collect()
}

#[async_trait]
impl Store for Postgres {
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
        answers(&self.send(session, &Batch::of(writes, None)).await?)
    }

    async fn write_as(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        let deferred = self.defer_large_claims(writes).await?;
        let sent = || writes.iter().zip(&deferred).filter_map(|(it, later)| (!later).then_some(it));
        let rows = self.send(session, &Batch::of(sent(), Some(revision))).await?;
        self.write_line().small_claims().clear();
        let mut answers = answers(&rows)?.into_iter();
        let answer = |later: &bool| if *later { Some(Answer::Busy) } else { answers.next() };
        let mut written = Written::new(deferred.iter().map_while(answer).collect());
        (written.suspects, written.evidence) = (sent().zip(&rows))
            .filter_map(|(write, row)| writes::suspect(row).map(|it| (write.name.clone(), it)))
            .unzip();
        Ok(written)
    }

    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
        Ok(self.poll_as(session, poll, false, None).await?.polled)
    }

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

    fn ledger(&self) -> Option<&dyn Ledger> {
        Some(self)
    }
}

#[async_trait]
impl Ledger for Postgres {
    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        let batch = Batch::of_commands(commands, session).ok_or_else(unknown_command)?;
        answers(&self.send(session, &batch).await?)
    }

    async fn assign(&self, session: &str, poll: &Poll) -> Result<Assigned, StoreError> {
        self.poll_as(session, poll, true, None).await
    }

    async fn assign_and_claim(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Assigned, StoreError> {
        self.poll_as(session, poll, true, Some((revision, claims))).await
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

    async fn apply_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.change_matches(filter, action, Search::apply_sql).await
    }

    fn passes_signals_on(&self) -> bool {
        true
    }

    fn keeps_undos(&self) -> bool {
        true
    }

    fn versions_commands(&self) -> bool {
        true
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.change_matches(filter, action, Search::command_sql).await
    }

    async fn dismiss(&self, failures: &[Summary]) -> Result<Option<Applied>, StoreError> {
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
        listing::applied(&rows).map(Some).map_err(unreadable)
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Option<Applied>, StoreError> {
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
        listing::applied(&rows).map(Some).map_err(unreadable)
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

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("schema", &self.dialer.schema).finish_non_exhaustive()
    }
}

fn unknown_command() -> StoreError {
    StoreError::new("a command is unknown: update handover-postgres")
}

/// A row that is not as the schema's functions make it.
pub(crate) type Unreadable = Box<dyn std::error::Error + Send + Sync>;

pub(crate) fn unreadable(error: Unreadable) -> StoreError {
    StoreError::new(format!(
        "a row of the store cannot be read ({error}): check the row for manual changes"
    ))
}
