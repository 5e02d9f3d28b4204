//! Brings a database's schema to this build's version.

use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::connection::{START_TIMEOUT, within};
use crate::{Error, Schema};

/// One migration may build indexes for millions of rows.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Overrides the defaults of the server and of the role. With the lock, a node whose migration fails
/// because another node was first is sure to see that node's tables.
const SETTINGS: &str = "set transaction isolation level read committed;
    set local standard_conforming_strings = on;
    select set_config(name, '0', true) from pg_settings where name in ('statement_timeout', 'lock_timeout', 'transaction_timeout');
    select pg_advisory_xact_lock(1751215716, 1);";
/// If a tool has emptied `meta`, the columns' defaults tell the versions. Before version 3 they had none.
const VERSIONS: &str = "with defaults (name, value) as (
        select attname, pg_get_expr(adbin, adrelid) from pg_attrdef
        join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where adrelid = to_regclass('handover.meta'))
    select coalesce(max(version), (select value from defaults where name = 'version')::integer,
            case when to_regclass('handover.follow_ups') is null then 1 else 2 end),
        coalesce(max(oldest), (select value from defaults where name = 'oldest')::integer, 1)
    from handover.meta";

/// Changes nothing, and needs no right to, if the schema has this build's version or a newer one.
pub(crate) async fn migrate(client: &Client, schema: &Schema) -> Result<(), Error> {
    let encoding = client.query_typed("show server_encoding", &[]);
    let encoding = within(START_TIMEOUT, async { Ok(encoding.await?) }).await?;
    let encoding: String =
        encoding.first().map(|row| row.try_get(0)).transpose()?.unwrap_or_default();
    // One name or error that the encoding lacks would fail each batch that it is in, for ever.
    if !["UTF8", "SQL_ASCII"].contains(&encoding.as_str()) {
        return Err(Error::Encoding(encoding));
    }
    let migrations = schema.migrations();
    let knows = migrations.len() as i32;
    loop {
        let (version, needs) = within(START_TIMEOUT, versions(client, schema)).await?;
        if needs > knows {
            return Err(Error::NewerSchema { needs, knows });
        }
        if version >= knows {
            return Ok(());
        }
        // One message is one transaction. No role then meets version 2 without the rights that
        // version 3 gives it. Of nodes that start at once, all but the first fail.
        let sql = format!("{SETTINGS}\n{}", migrations[version.max(0) as usize..].join("\n"));
        let migration = async { Ok(client.batch_execute(&sql).await?) };
        if let Err(error) = within(MIGRATION_TIMEOUT, migration).await {
            if within(START_TIMEOUT, versions(client, schema)).await?.0 == version {
                return Err(error);
            }
        } else {
            tracing::info!(target: "handover::store", "migrated the schema {} to version {knows}", schema.quoted());
        }
    }
}

/// The schema's version, and the oldest that it serves; 0 where there is none.
async fn versions(client: &Client, schema: &Schema) -> Result<(i32, i32), Error> {
    let sql = schema.sql(VERSIONS);
    match client.query_typed(&sql, &[]).await {
        Ok(rows) => rows.first().map_or(Ok((0, 0)), |row| Ok((row.try_get(0)?, row.try_get(1)?))),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok((0, 0)),
        Err(error) => Err(error.into()),
    }
}
