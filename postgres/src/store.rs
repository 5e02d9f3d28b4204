//! The store.

mod calls;
mod sending;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::{FutureExt, TryFutureExt};
use handover::store::call::{self, Lane, MAX_SMALL};
use handover::store::{Answer, Poll, Polled, StoreError};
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
use crate::{Error, Settings, polls, writes};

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

    async fn send_poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        let count = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let (kinds, rooms): (Vec<&str>, Vec<i32>) =
            poll.kinds.iter().map(|(kind, room)| (kind.as_str(), count(*room))).unzip();
        let is_full_search = self.floors().remaining().is_none();
        let floor = |(kind, _): &_| self.floors().of(kind).filter(|_| !is_full_search).unzip();
        let (priorities, floors): (Vec<_>, Vec<_>) = poll.kinds.iter().map(floor).unzip();
        let revision = writes::text(revision);
        let claims: Vec<i32> = claims.iter().copied().map(count).collect();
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
            (&polls::VERSION, Type::INT4),
            (&self.dialer.newest.get(), Type::INT8),
            (&claims, Type::INT4_ARRAY),
            (&revision, Type::TEXT),
        ];
        let rows = self.query(&self.polls, polls::POLL, &params).await?;
        let assigned = polls::assigned(&rows, &mut self.floors(), is_full_search);
        let assigned = assigned.map_err(unreadable)?;
        self.dialer.newest.note_generation(writes::signed(assigned.generation));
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
