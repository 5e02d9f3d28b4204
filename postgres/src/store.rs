//! The store.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use handover::Name;
use handover::store::{Answer, Poll, Polled, Record, Store, StoreError, Write};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Config, NoTls, Row, Socket};

use crate::connection::{Dialer, Line, Param};
use crate::error::explain;
use crate::writes::Batch;
use crate::{Error, polls, schema, writes};

/// The time that connecting and migrating may take.
const PATIENCE: Duration = Duration::from_secs(30);

/// A Postgres database as the [store](handover::NodeBuilder::store) of one node. Requires Postgres
/// 13 or later. One database serves one cluster.
///
/// The store opens up to four connections of its own, one each for writes, polls, reads and
/// notifications. Load on your service's connection pool therefore cannot delay a checkpoint. The
/// store reconnects after any error.
pub struct Postgres {
    dialer: Dialer,
    listener: Option<Dialer>,
    writes: Line,
    polls: Line,
    reads: Line,
}

impl Postgres {
    /// Connects without TLS, and creates or migrates the schema `handover`. The URL has libpq's
    /// format, such as `postgres://user:password@host/database`, and may list several hosts.
    /// Cancel-safe.
    ///
    /// # Errors
    /// The URL is invalid, the server returns an error or does not answer within 30 s, the
    /// database's encoding is unsupported, or the schema is too new for this build.
    pub async fn connect(url: &str) -> Result<Self, Error> {
        // A secret that was read from a file often ends with a line break.
        Self::connect_with(url.trim().parse()?, NoTls).await
    }

    /// Like [`Postgres::connect`], with any TLS connector for `tokio-postgres`.
    ///
    /// # Errors
    /// The same as for [`Postgres::connect`].
    pub async fn connect_with<T>(mut config: Config, tls: T) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        if config.get_hosts().len() > 1 {
            config.target_session_attrs(tokio_postgres::config::TargetSessionAttrs::ReadWrite);
            // A node gives a call 5 s, in which the next host has to get its turn.
            let patience = config.get_connect_timeout().copied().unwrap_or(Duration::from_secs(2));
            config.connect_timeout(patience);
        }
        let dialer = Dialer::new(config, tls);
        let prepare = async {
            let connection = dialer.connect().await?;
            schema::migrate(&connection.client).await?;
            // Fails now, rather than at each claim, on a server that does not tell its timeline.
            connection
                .client
                .batch_execute("select handover.generation()")
                .await
                .map_err(Error::from)
        };
        timeout(PATIENCE, prepare).await.map_err(|_| Error::TimedOut(PATIENCE.as_secs()))??;
        let (writes, polls, reads) = (Line::new(), Line::new(), Line::new());
        Ok(Self { listener: Some(dialer.clone()), dialer, writes, polls, reads })
    }

    /// Sets a separate URL for the connection that listens for new tasks. If the main URL points to
    /// a pooler in transaction mode, pass the URL of the server itself. With `None`, the node does
    /// not listen, and finds new tasks by polling within a second.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn listen_at(mut self, url: Option<&str>) -> Result<Self, Error> {
        let config = url.map(|url| url.trim().parse::<Config>()).transpose()?;
        self.listener = config.map(|config| self.dialer.to(config));
        Ok(self)
    }

    async fn query(
        &self,
        line: &Line,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        line.query(&self.dialer, sql, params)
            .await
            .map_err(|error| StoreError::new(explain(&error)))
    }
}

#[async_trait]
impl Store for Postgres {
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
        let batch = Batch::of(writes);
        let rows = self.query(&self.writes, writes::SQL, &batch.params(&session)).await?;
        rows.iter().map(|row| writes::answer(row).map_err(unreadable)).collect()
    }

    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
        let count = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let (kinds, rooms): (Vec<&str>, Vec<i32>) =
            poll.kinds.iter().map(|(kind, room)| (kind.as_str(), count(*room))).unzip();
        let params: [Param<'_>; 7] = [
            (&session, Type::TEXT),
            (&poll.beat, Type::BOOL),
            (&poll.evict, Type::TEXT_ARRAY),
            (&poll.again, Type::BOOL),
            (&count(poll.room), Type::INT4),
            (&kinds, Type::TEXT_ARRAY),
            (&rooms, Type::INT4_ARRAY),
        ];
        polls::polled(&self.query(&self.polls, polls::POLL, &params).await?).map_err(unreadable)
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        let rows = self.query(&self.reads, polls::READ, &[(&name.as_str(), Type::TEXT)]).await?;
        rows.first().map(polls::record).transpose().map_err(unreadable)
    }

    fn wakes(&self) -> watch::Receiver<()> {
        let (wake, wakes) = watch::channel(());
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
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = self.dialer.config();
        let (hosts, database) = (config.get_hosts(), config.get_dbname());
        f.debug_struct("Postgres").field("hosts", &hosts).field("database", &database).finish()
    }
}

/// A row that is not as the schema's functions make it.
pub(crate) type Unreadable = Box<dyn std::error::Error + Send + Sync>;

fn unreadable(error: Unreadable) -> StoreError {
    StoreError::new(format!(
        "a row of handover.tasks cannot be read ({error}): check the row for manual changes"
    ))
}
