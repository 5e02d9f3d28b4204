//! Describing a store before it connects.

use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::ready;

use crate::connection::{Dialer, START_TIMEOUT, Source, within};
use crate::{Error, Postgres, Schema, Settings, migration};

/// The settings of a [`Postgres`] store. Call [`PostgresBuilder::connect`] to open the store.
#[must_use = "a store opens with `connect().await`"]
pub struct PostgresBuilder {
    source: Source,
    schema: Schema,
}

impl Postgres {
    /// Describes a store whose settings never change.
    pub fn builder(settings: Settings) -> PostgresBuilder {
        let source: Source = Arc::new(move || ready(Ok(settings.clone())).boxed());
        PostgresBuilder { source, schema: Schema::default() }
    }

    /// Describes a store that calls `settings` before each new connection, for passwords that
    /// rotate and for IAM tokens. A failed call counts as an outage, and is repeated with backoff.
    /// The callback runs on the node's own thread, so it must not block. A node drops a call that
    /// takes 5 s, so cache what is slow to fetch.
    ///
    /// ```no_run
    /// # use handover_postgres::{Postgres, Settings};
    /// # async fn example() -> handover::Result<()> {
    /// let builder = Postgres::builder_with(|| async {
    ///     let password = tokio::fs::read_to_string("/run/secrets/database").await?;
    ///     Ok(Settings::parse("postgres://shop@db/shop")?.password(password.trim_end()))
    /// });
    /// let store = builder.connect().await?;
    /// # Ok(()) }
    /// ```
    pub fn builder_with<F>(settings: impl Fn() -> F + Send + Sync + 'static) -> PostgresBuilder
    where
        F: Future<Output = Result<Settings, Box<dyn std::error::Error + Send + Sync>>>,
        F: Send + 'static,
    {
        let source: Source =
            Arc::new(move || settings().map(|result| result.map_err(Error::Callback)).boxed());
        PostgresBuilder { source, schema: Schema::default() }
    }
}

impl PostgresBuilder {
    /// Sets the schema that holds the cluster's tables and functions. Default: `handover`. Two
    /// clusters can share a database if each has a schema of its own.
    pub fn schema(mut self, schema: Schema) -> Self {
        self.schema = schema;
        self
    }

    /// Connects, and creates or migrates the schema. Cancel-safe.
    ///
    /// # Errors
    /// The same as for [`Postgres::connect`].
    pub async fn connect(self) -> Result<Postgres, Error> {
        let dialer = Dialer::new(self.source, self.schema);
        let (mut connection, host) =
            within(START_TIMEOUT * 2, Box::pin(dialer.connect_first())).await?;
        let explain = |error: Error| error.of_schema(&dialer.schema);
        let migration = migration::migrate(&connection.client, &dialer.schema);
        connection.without_pings(migration).await.map_err(explain)?;
        dialer.check_generation(&mut connection, &host, START_TIMEOUT).await.map_err(explain)?;
        Ok(Postgres::new(dialer))
    }
}

impl fmt::Debug for PostgresBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresBuilder").field("schema", &self.schema).finish_non_exhaustive()
    }
}
