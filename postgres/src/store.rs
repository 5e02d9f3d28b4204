//! The store.

mod ledger;
mod sending;

use std::fmt;
use std::net::SocketAddr;
use std::slice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use futures_util::{FutureExt, TryFutureExt};
use handover::Name;
use handover::store::call::{self, Lane, MAX_SMALL};
use handover::store::{
    Answer, Assigned, Ledger, Poll, Polled, Record, Store, StoreError, Write, Written,
};
use tokio::sync::watch;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Config, Row, Socket};
use tokio_util::task::AbortOnDropHandle;

use self::sending::WriteLine;
use crate::connection::{Dialer, Line, Param, Source, connector};
use crate::counts::Recounter;
use crate::deltas::Bases;
use crate::floors::Floors;
use crate::listing::SlowListings;
use crate::writes::Batch;
use crate::{Error, Settings, polls, reads, writes};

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

    /// The line for reads of any size, and the size above which an answer is left out.
    fn read_line(&self) -> (&Line, i32) {
        match call::lane() {
            Some(Lane::Small) => (&self.reads, MAX_SMALL as i32),
            Some(_) => (&self.large_reads, i32::MAX),
            None => (&self.reads, i32::MAX),
        }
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

    fn floors(&self) -> MutexGuard<'_, Floors> {
        self.floors.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.write_in_lane(session, revision, writes).await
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

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("schema", &self.dialer.schema).finish_non_exhaustive()
    }
}

/// A row that is not as the schema's functions make it.
pub(crate) type Unreadable = Box<dyn std::error::Error + Send + Sync>;

pub(crate) fn unreadable(error: Unreadable) -> StoreError {
    StoreError::new(format!(
        "a row of the store cannot be read ({error}): check the row for manual changes"
    ))
}
