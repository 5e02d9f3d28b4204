//! Connections that are made when they are needed, and dropped at the first doubt.

mod dialects;
mod dialer;
mod listener;
mod settings;
mod socket;
mod stream;
mod tls;
mod url;
mod verifier;

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::try_join3;
use handover::store::call;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::dialer::{Dialer, Source};
pub use self::settings::Settings;
use self::socket::Opened;
pub(crate) use self::socket::connector;
pub(crate) use self::tls::rustls_error;
use crate::Error;
use crate::epochs::NewestEpoch;

/// Connecting, and each query during the start, may take this long.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// An idle connection is pinged this often, so that no NAT gateway or proxy forgets it.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is closed if a ping takes this long.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// A slow statement is checked for progress this often.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A statement whose caller has given up must not keep a server process waiting for a lock.
const BEGIN: &str =
    "begin isolation level read committed; set local lock_timeout = '2s'; set local jit = off";
/// A search must use the index that has its order, also while the table's statistics are outdated.
const BEGIN_SEARCH: &str =
    "begin isolation level read committed; set local lock_timeout = '2s'; set local jit = off;
    set local enable_sort = off; set local enable_seqscan = off; set local enable_bitmapscan = off;
    set local max_parallel_workers_per_gather = 0";

/// A parameter with its type: such statements need no preparation, which a pooler in transaction mode would lose.
pub(crate) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

pub(crate) async fn within<T>(
    patience: Duration,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout(patience, call).await.map_err(|_| Error::TimedOut(patience.as_secs()))?
}

pub(crate) struct Connection {
    pub(crate) client: Arc<Client>,
    notified: Arc<Notify>,
    traffic: Arc<AtomicU64>,
    /// Of the session's default. The schema's functions rely on this isolation level.
    is_read_committed: bool,
    /// The server's generation when the connection was opened.
    generation: i64,
    /// True while a statement runs. A ping would wait behind the statement.
    is_busy: watch::Sender<bool>,
    _pinging: AbortOnDropHandle<()>,
}

impl Connection {
    fn new(Opened { client, driver, notified, traffic }: Opened, is_read_committed: bool) -> Self {
        let (client, (is_busy, activity)) = (Arc::new(client), watch::channel(false));
        let pinged = client.clone();
        let _pinging = AbortOnDropHandle::new(tokio::spawn(async move {
            ping_while_idle(&pinged, activity).await;
            drop(driver);
        }));
        Self { client, notified, traffic, is_read_committed, generation: 0, is_busy, _pinging }
    }

    /// False after a failover too: the old primary may still answer.
    fn is_usable(&self, newest: &NewestEpoch) -> bool {
        !self.client.is_closed() && self.generation >= newest.generation()
    }

    /// Runs statements that may take long.
    pub(crate) async fn without_pings<T>(&self, statements: impl Future<Output = T>) -> T {
        self.is_busy.send_replace(true);
        let result = statements.await;
        self.is_busy.send_replace(false);
        result
    }

    /// Calls a function that sets its own `lock_timeout`.
    async fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, Error> {
        match self.is_read_committed {
            true => Ok(self.without_pings(self.client.query_typed(sql, params)).await?),
            false => self.query_in_transaction(BEGIN, sql, params).await,
        }
    }

    /// A setting of the session would reach a pooler's other clients. The three requests are
    /// pipelined, and take one round trip.
    async fn query_in_transaction(
        &self,
        begin: &str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, Error> {
        let client = &self.client;
        let (begin, commit) = (client.batch_execute(begin), client.batch_execute("commit"));
        Ok(self.without_pings(try_join3(begin, client.query_typed(sql, params), commit)).await?.1)
    }
}

/// Returns when a ping has failed.
async fn ping_while_idle(client: &Client, mut is_busy: watch::Receiver<bool>) {
    loop {
        sleep(PING_INTERVAL / 2).await;
        if is_busy.has_changed().unwrap_or(false) || *is_busy.borrow() {
            is_busy.mark_unchanged();
            continue;
        }
        if !matches!(timeout(PING_TIMEOUT, client.batch_execute("")).await, Ok(Ok(()))) {
            return;
        }
        is_busy.mark_changed();
    }
}

/// One connection, for one statement at a time.
pub(crate) struct Line {
    turn: Semaphore,
    idle: Mutex<Option<Connection>>,
    /// Rises while a slow statement makes progress. The statements behind it then wait on.
    progress: AtomicU64,
    /// Begins the transaction around each statement.
    begin: Option<&'static str>,
}

impl Line {
    /// A line for functions that set their own `lock_timeout`.
    pub(crate) const fn for_calls() -> Self {
        Self::new(None)
    }

    pub(crate) const fn for_queries() -> Self {
        Self::new(Some(BEGIN))
    }

    pub(crate) const fn for_searches() -> Self {
        Self::new(Some(BEGIN_SEARCH))
    }

    const fn new(begin: Option<&'static str>) -> Self {
        let turn = Semaphore::const_new(1);
        Self { turn, idle: Mutex::new(None), progress: AtomicU64::new(0), begin }
    }

    /// An error closes the connection, and so does dropping the future: the server may be gone, or be a standby by now.
    pub(crate) async fn query(
        &self,
        dialer: &Dialer,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, Error> {
        let _turn = with_progress(self.turn.acquire(), &self.progress, || {}).await;
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        let connection = match idle.filter(|idle| idle.is_usable(&dialer.newest)) {
            Some(idle) => idle,
            None => Box::pin(dialer.connect()).await?,
        };
        let sql = dialer.schema.sql(sql);
        let statement = async {
            match self.begin {
                Some(begin) => connection.query_in_transaction(begin, &sql, params).await,
                None => connection.query(&sql, params).await,
            }
        };
        let tell_waiters = || _ = self.progress.fetch_add(1, Ordering::Relaxed);
        let rows = with_progress(statement, &connection.traffic, tell_waiters).await?;
        // The call may go on with another statement.
        call::note_progress();
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
        Ok(rows)
    }
}

/// Tells the node that its call makes progress, and calls `then`, for as long as `counter` rises.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    counter: &AtomicU64,
    then: impl Fn(),
) -> T {
    // What happens in the first interval, such as the sending of a request, is no progress.
    let (mut work, mut before) = (pin!(work), None);
    loop {
        if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut work).await {
            return result;
        }
        let count = counter.load(Ordering::Relaxed);
        if before.replace(count).is_some_and(|before| before != count) {
            call::note_progress();
            then();
        }
    }
}
