//! Chooses among a database's hosts the primary that has all of this node's writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use handover::store::call;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, SimpleQueryMessage};

use super::settings::{Endpoint, Settings};
use super::socket::Opened;
use super::{Connection, PROGRESS_INTERVAL};
use crate::epochs::NewestEpoch;
use crate::{Error, Schema};

/// Supplies the settings for each connection.
pub(crate) type Source = Arc<dyn Fn() -> BoxFuture<'static, Result<Settings, Error>> + Send + Sync>;

const ROLE_AND_ISOLATION: &str =
    "select pg_is_in_recovery() or current_setting('transaction_read_only')::boolean,
    current_setting('transaction_isolation') = 'read committed'";
/// After a restart the check of the generation reads all tasks, which a role's timeouts
/// must not forbid. A missing synchronous standby must not look like a host that hangs.
const BEFORE_GENERATION: &str = "set transaction isolation level read committed;
    set local statement_timeout = 0; set local synchronous_commit = off;
    select set_config('transaction_timeout', '0', true) where current_setting('transaction_timeout', true) <> '0';";
/// Whether another session checks the generation. No bytes show the progress of that check.
const IS_SCANNING: &str = "select from pg_stat_activity
    where datname = current_database() and pid <> pg_backend_pid() and state = 'active'
        and query like '%.checked' || '_generation(%' and query_start > now() - interval '1 hour'";
/// The generations of all hosts are compared at this interval.
const GENERATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) source: Source,
    pub(crate) schema: Schema,
    pub(crate) newest: Arc<NewestEpoch>,
    failures: Arc<Failures>,
    /// The host of the last connection, which comes first unless it has failed since.
    last_good: Arc<Mutex<String>>,
}

/// The time of each host's last failure, unless the host has worked since.
#[derive(Default)]
struct Failures(Mutex<BTreeMap<String, Instant>>);

/// Records a failure unless it is told otherwise, because the caller may drop a slow attempt.
struct Attempt<'a> {
    failures: &'a Failures,
    host: &'a str,
    has_succeeded: bool,
}

impl Dialer {
    pub(crate) fn new(source: Source, schema: Schema) -> Self {
        Self {
            source,
            schema,
            newest: Arc::default(),
            failures: Arc::default(),
            last_good: Arc::default(),
        }
    }

    /// Connects to a primary whose generation is not below any that this node has seen.
    pub(super) async fn connect(&self) -> Result<Connection, Error> {
        let endpoints = self.endpoints().await?;
        self.failures.try_in_turn(&endpoints, |endpoint| self.open_checked(endpoint)).await
    }

    async fn open_checked(&self, endpoint: &Endpoint) -> Result<Connection, Error> {
        let mut connection = endpoint.in_time(open_primary(endpoint)).await?;
        self.check_generation(&mut connection, endpoint, endpoint.patience).await?;
        self.last_good().clone_from(&endpoint.name);
        Ok(connection)
    }

    fn last_good(&self) -> MutexGuard<'_, String> {
        self.last_good.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects before the schema is migrated. This node has seen no generation yet, so it asks all
    /// hosts: an old primary may have come back.
    pub(crate) async fn connect_first(&self) -> Result<(Connection, Endpoint), Error> {
        self.connect_to_newest(&self.endpoints().await?).await
    }

    async fn connect_to_newest<'a>(
        &self,
        endpoints: &'a [Endpoint],
    ) -> Result<(Connection, Endpoint), Error> {
        let attempt = |endpoint: &'a Endpoint| {
            self.failures.attempt(endpoint, endpoint.in_time(self.open_unchecked(endpoint)))
        };
        let attempts: Vec<_> = endpoints.iter().map(attempt).collect();
        let (mut best, mut errors) = (None::<(Connection, &Endpoint)>, Vec::new());
        for (endpoint, result) in endpoints.iter().zip(join_all(attempts).await) {
            match result {
                Ok(next) if best.as_ref().is_none_or(|it| next.generation > it.0.generation) => {
                    best = Some((next, endpoint));
                }
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        let (connection, endpoint) = best.ok_or_else(|| most_telling(errors))?;
        // A host that is merely the only one to answer a comparison has not proved good.
        if self.last_good().is_empty() {
            self.last_good().clone_from(&endpoint.name);
        }
        Ok((connection, endpoint.clone()))
    }

    /// Finds a promoted standby while the old primary still answers. The higher generation closes
    /// this node's connections to the old primary. Returns if there is only one host.
    pub(crate) async fn watch_hosts(self) {
        loop {
            sleep(GENERATION_CHECK_INTERVAL).await;
            match self.endpoints().await {
                Ok(endpoints) if endpoints.len() == 1 => return,
                Ok(endpoints) => {
                    if let Ok((connection, _)) = self.connect_to_newest(&endpoints).await {
                        self.newest.note_generation(connection.generation);
                    }
                }
                Err(_) => {}
            }
        }
    }

    async fn open_unchecked(&self, endpoint: &Endpoint) -> Result<Connection, Error> {
        let mut connection = open_primary(endpoint).await?;
        let sql = self.schema.sql("select handover.generation()");
        // A database without the schema has no generation.
        let rows = connection.client.query_typed(&sql, &[]).await.unwrap_or_default();
        connection.generation = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or(0);
        Ok(connection)
    }

    /// Fails if the server neither answers nor is seen at work on the check for `patience`.
    pub(crate) async fn check_generation(
        &self,
        connection: &mut Connection,
        endpoint: &Endpoint,
        patience: Duration,
    ) -> Result<(), Error> {
        // The statements of one message are one transaction.
        let seen = self.newest.get();
        let sql = format!("{BEFORE_GENERATION} select handover.checked_generation({seen})");
        let sql = self.schema.sql(&sql);
        let messages = tokio::select! {
            messages = connection.without_pings(connection.client.simple_query(&sql)) => messages?,
            () = Box::pin(watch_scan(endpoint, patience)) => return Err(endpoint.timed_out(patience)),
        };
        let generation = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get(0).ok()??.parse().ok(),
            _ => None,
        });
        connection.generation = generation.unwrap_or(0);
        self.newest.note_generation(connection.generation);
        Ok(())
    }

    async fn endpoints(&self) -> Result<Vec<Endpoint>, Error> {
        let mut settings = (self.source)().await?;
        settings.name_application();
        let (mut endpoints, last_good) = (settings.endpoints()?, self.last_good());
        endpoints.sort_by_key(|endpoint| endpoint.name != *last_good);
        Ok(endpoints)
    }
}

/// Connects for the user's own queries.
pub(super) async fn connect_client(settings: &Settings) -> Result<Client, Error> {
    Failures::default().try_in_turn(&settings.endpoints()?, open_client).await
}

async fn open_client(endpoint: &Endpoint) -> Result<Client, Error> {
    let handshake = async {
        let opened = endpoint.open().await?;
        check_primary(&opened, endpoint).await?;
        opened.driver.detach();
        Ok(opened.client)
    };
    endpoint.in_time(handshake).await
}

/// Returns once a second connection has seen no check of the generation for `patience`.
async fn watch_scan(endpoint: &Endpoint, patience: Duration) {
    let mut witness = None;
    loop {
        let sighting = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                if witness.is_none() {
                    witness = endpoint.open().await.ok();
                }
                if let Some(Opened { client, .. }) = &witness
                    && client.query_typed(IS_SCANNING, &[]).await.is_ok_and(|it| !it.is_empty())
                {
                    return;
                }
            }
        };
        match timeout(patience, sighting).await {
            Ok(()) => call::note_progress(),
            Err(_) => return,
        }
    }
}

async fn open_primary(endpoint: &Endpoint) -> Result<Connection, Error> {
    let opened = endpoint.open().await?;
    let is_read_committed = check_primary(&opened, endpoint).await?;
    Ok(Connection::new(opened, is_read_committed))
}

/// Returns whether the session's default isolation level is `read committed`.
async fn check_primary(opened: &Opened, endpoint: &Endpoint) -> Result<bool, Error> {
    match opened.client.query_typed(ROLE_AND_ISOLATION, &[]).await?.first() {
        Some(row) if !row.try_get::<_, bool>(0)? => Ok(row.try_get(1)?),
        _ => Err(Error::ReadOnly { host: endpoint.name.clone() }),
    }
}

/// A list of hosts is expected to have standbys and stopped servers.
fn most_telling(errors: Vec<Error>) -> Error {
    let rank = |error: &Error| match error {
        Error::ReadOnly { .. } => 3,
        Error::Database(error) if error.as_db_error().is_none() => 2,
        Error::HostTimedOut { .. } => 1,
        _ => 0,
    };
    errors.into_iter().min_by_key(rank).unwrap_or_else(|| Error::settings("no host is given"))
}

impl Failures {
    /// Tries the hosts that have not failed first, and the host that has failed last at the end.
    async fn try_in_turn<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        endpoints: &'a [Endpoint],
        open: impl Fn(&'a Endpoint) -> F,
    ) -> Result<T, Error> {
        let mut endpoints: Vec<_> = endpoints.iter().collect();
        {
            let mut failures = self.lock();
            failures.retain(|host, _| endpoints.iter().any(|endpoint| endpoint.name == *host));
            endpoints.sort_by_key(|endpoint| failures.get(&endpoint.name).copied());
        }
        let mut errors = Vec::new();
        for endpoint in endpoints {
            match self.attempt(endpoint, open(endpoint)).await {
                Ok(opened) => return Ok(opened),
                Err(error) => errors.push(error),
            }
        }
        Err(most_telling(errors))
    }

    async fn attempt<T>(
        &self,
        endpoint: &Endpoint,
        opening: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let name = &endpoint.name;
        let mut attempt = Attempt { failures: self, host: name, has_succeeded: false };
        let result = opening.await;
        attempt.has_succeeded = result.is_ok();
        result.inspect_err(|error| {
            tracing::debug!(target: "handover::store", host = name, "cannot use this host: {error}");
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        match self.has_succeeded {
            true => self.failures.lock().remove(self.host),
            false => self.failures.lock().insert(self.host.to_owned(), Instant::now()),
        };
    }
}
