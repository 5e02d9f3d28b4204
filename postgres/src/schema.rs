//! The schema's name, and its SQL under that name.

use std::borrow::Cow;
use std::sync::Arc;

use crate::Error;

/// The SQL migrations of the schema `handover`, one per version, starting with version 1.
///
/// [`Postgres::connect`](crate::Postgres::connect) applies the missing migrations. For your own
/// migration tool, prefer [`Schema::migrations`].
///
/// Each version keeps the functions that users and the previous release call, and gives existing roles the rights that
/// their calls now need. If your build is too old for the schema, `connect` returns
/// [`Error::NewerSchema`].
///
/// Version 5 locks only `handover.meta`, and refuses nodes of 0.3.0 and older at their start.
/// The other migrations lock `handover.tasks`. Versions 3 and 4 hold that lock for a moment, whatever the
/// table's size. Version 2 holds it while it builds indexes: the nodes see an outage, and
/// transactions that start a task wait. Before it takes the lock, a migration lets other statements
/// pass while it waits:
///
/// | for | at most |
/// |---|---|
/// | autovacuum, which Postgres cancels | `deadlock_timeout` |
/// | a manual `VACUUM`, or one that prevents wraparound | 5 minutes |
/// | open transactions that have used the table, such as a `pg_dump` | 20 s |
///
/// It then fails, and names the server processes. `transaction_timeout` does not apply to a
/// migration, and with `connect` neither does `statement_timeout`.
pub const MIGRATIONS: &[&str] = &[
    include_str!("../sql/1.sql"),
    include_str!("../sql/2.sql"),
    include_str!("../sql/3.sql"),
    include_str!("../sql/4.sql"),
    include_str!("../sql/5.sql"),
];

const DEFAULT: &str = "handover";
/// This statement needs the right to create schemas even if the schema exists.
const CREATE: &str = "create schema if not exists handover;";

/// The Postgres schema that holds one cluster's tables and functions. Default: `handover`.
///
/// Two clusters can share a database if each has its own schema. Pass it to the store and to each
/// [`Call`](crate::Call):
///
/// ```no_run
/// # use handover_postgres::{Call, Error, Postgres, Schema, Settings};
/// # async fn example(url: &str, tx: &tokio_postgres::Transaction<'_>) -> Result<(), Error> {
/// let schema = Schema::new("billing")?;
/// let store = Postgres::builder(Settings::parse(url)?).schema(schema.clone()).connect().await?;
/// Call::cancel("invoice/7")?.in_schema(&schema).run(tx).await?;
/// # Ok(()) }
/// ```
///
/// # Tables
///
/// `docs/reference/sql.md` describes the table `tasks`. A child's row stays there while its parent
/// has not ended, or has failed and is retained, and for up to a day longer.
///
/// | table | content | size |
/// |---|---|---|
/// | `signals` | unread signals, the keys of read ones, and for `serializable` senders one row of bookkeeping | limited for each run |
/// | `follow_ups` | runs that wait for their name's present run to end | at most a row for each name |
/// | `controls` | pauses of kinds and keys, and rates; ended pauses, whose topic begins with `ended/` | limited for the cluster |
/// | `undo_queue` | cancelled runs whose undos wait for their turn | a row for each such run |
/// | `retentions` | the retentions of cancelled and failed runs | a row for each kind that a node has registered |
/// | `start_turns` | the last start of each key with a rate | a row for each rate |
/// | `call_turns` | the last permit of each key of `Cx::throttle` | each new key deletes up to 20 unused keys |
/// | `samples` | the numbers behind the charts | a row for each kind and minute, for 25 hours |
/// | `deltas` | checkpoints over 4 KiB that change only in part; the task's column `state` is then empty | deleted with the state |
///
/// The remaining tables are the store's own bookkeeping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema(Arc<str>);

impl Default for Schema {
    fn default() -> Self {
        Self(DEFAULT.into())
    }
}

impl Schema {
    /// Names a schema. Its SQL functions are then called `NAME.start`, `NAME.cancel` and so on.
    ///
    /// # Errors
    /// The name is not 1 to 63 lowercase ASCII letters, digits and `_`, or begins with a digit or
    /// `pg_`.
    pub fn new(name: &str) -> Result<Self, Error> {
        let is_letter = |c: char| c.is_ascii_lowercase() || c == '_';
        let is_valid = name.len() <= 63
            && name.starts_with(is_letter)
            && !name.starts_with("pg_")
            && name.chars().all(|c| is_letter(c) || c.is_ascii_digit());
        is_valid.then(|| Self(name.into())).ok_or_else(|| Error::SchemaName(name.to_owned()))
    }

    /// Returns the SQL of each version, starting with version 1, for your own migration tool. Apply
    /// each text in one transaction. The program `handover-schema` prints the same SQL.
    pub fn migrations(&self) -> Vec<String> {
        let quoted = self.quoted();
        let create = format!(
            "do $$ begin if to_regnamespace('{quoted}') is null then create schema {quoted}; end if; end $$;"
        );
        let channel = format!("pg_notify('{}',", self.0);
        let adapt = |sql: &&str| {
            self.sql(sql).replace(CREATE, &create).replace("pg_notify('handover',", &channel)
        };
        MIGRATIONS.iter().map(adapt).collect()
    }

    /// Rewrites SQL that is written for the default schema.
    pub(crate) fn sql<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        match &*self.0 {
            DEFAULT => sql.into(),
            _ => sql.replace("handover.", &format!("{}.", self.quoted())).into(),
        }
    }

    /// The name as an identifier. It may be a keyword, such as `order`.
    pub(crate) fn quoted(&self) -> String {
        format!("\"{}\"", self.0)
    }
}
