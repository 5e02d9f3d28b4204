//! The schema's versions.

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::Error;

/// The SQL migrations of the schema `handover`, one per version, starting with version 1.
///
/// [`Postgres::connect`](crate::Postgres::connect) applies the missing migrations. If the service's
/// role may not change the schema, apply them with your own migration tool.
pub const MIGRATIONS: &[&str] = &[include_str!("../sql/1.sql")];

/// Brings the schema to this build's version. Changes nothing, and needs no right to, where it is there or newer.
pub(crate) async fn migrate(client: &Client) -> Result<(), Error> {
    let encoding = client.query_typed("show server_encoding", &[]).await?;
    let encoding: String =
        encoding.first().map(|row| row.try_get(0)).transpose()?.unwrap_or_default();
    // One name or error that the encoding lacks would fail each batch that it is in, for ever.
    if !["UTF8", "SQL_ASCII"].contains(&encoding.as_str()) {
        return Err(Error::Encoding(encoding));
    }
    let knows = MIGRATIONS.len() as i32;
    loop {
        let (version, needs) = versions(client).await?;
        if needs > knows {
            return Err(Error::NewerSchema { needs, knows });
        }
        let Some(next) = MIGRATIONS.get(version.max(0) as usize) else { return Ok(()) };
        // Several statements in one message are one transaction. Of nodes that start at once, all but the first fail.
        if let Err(error) = client.batch_execute(next).await {
            if versions(client).await?.0 == version {
                return Err(error.into());
            }
        } else {
            tracing::info!(target: "handover::store", version = version + 1, "migrated the schema `handover` to a new version");
        }
    }
}

/// The schema's version, and the oldest that it serves; 0 where there is none.
async fn versions(client: &Client) -> Result<(i32, i32), Error> {
    match client.query_typed("select max(version), max(oldest) from handover.meta", &[]).await {
        Ok(rows) => rows.first().map_or(Ok((0, 0)), |row| Ok((row.try_get(0)?, row.try_get(1)?))),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok((0, 0)),
        Err(error) => Err(error.into()),
    }
}
