//! Errors, with the cause that the driver hides behind "db error".

use std::error::Error as _;

use handover::errors::{EncodeError, InvalidName};
use handover::tasks::{Kind, Name};
use rustls::CertificateError;
use tokio_postgres::error::SqlState;

use crate::Schema;
use crate::connection::rustls_error;

/// Why a call to this crate failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The database returned an error, or is unreachable.
    #[error("{}", explain(.0))]
    Database(tokio_postgres::Error),
    /// The database did not answer within this number of seconds.
    #[error(
        "the database has not answered in {0} s: check its address, and whether its pool has a free connection"
    )]
    TimedOut(u64),
    /// The URL, one of its parameters, or a file that it names cannot be used.
    #[error("the database settings are invalid: {0}")]
    Settings(String),
    /// The callback of [`Postgres::builder_with`](crate::Postgres::builder_with) has failed.
    #[error("the callback for the database settings has failed: {0}")]
    Callback(Box<dyn std::error::Error + Send + Sync>),
    /// A host did not complete its handshake in time.
    #[error("{host} has not answered in {seconds} s: check the host, or raise `connect_timeout`")]
    #[non_exhaustive]
    HostTimedOut {
        /// The host and its port.
        host: String,
        /// The time that the handshake was given.
        seconds: u64,
    },
    /// The only reachable hosts accept no writes.
    #[error("{host} is read-only: connect to the primary, not to a standby")]
    #[non_exhaustive]
    ReadOnly {
        /// One of those hosts, and its port.
        host: String,
    },
    /// This text is not a valid name for a schema.
    #[error(
        "{0:?} cannot name a schema: use up to 63 lowercase letters, digits and `_`, and begin with neither a digit nor `pg_`"
    )]
    SchemaName(String),
    /// One call has too many tasks. Nothing was started.
    #[error(
        "one call can start at most {tasks} tasks, with {bytes} bytes of names and arguments: split the list"
    )]
    #[non_exhaustive]
    TooManyTasks {
        /// The maximum number of tasks.
        tasks: usize,
        /// The maximum size of all names and encoded arguments.
        bytes: usize,
    },
    /// sqlx returned an error.
    #[cfg(feature = "sqlx")]
    #[error(transparent)]
    Sqlx(sqlx::Error),
    /// A later release has migrated the schema to a version that this build cannot use.
    #[error(
        "the schema needs a build that knows version {needs}, and this one knows {knows}: deploy a newer build"
    )]
    NewerSchema {
        /// The oldest schema version that the database still supports.
        needs: i32,
        /// The newest schema version that this build knows.
        knows: i32,
    },
    /// The schema's tables and functions are not those of one version. That happens if a tool
    /// copies or drops only some of them.
    #[error(
        "the tables and functions of the schema {schema} do not match its version ({cause}): copy the whole schema again with `pg_dump --schema`, or discard its tasks with `drop schema {schema} cascade`, and connect again"
    )]
    #[non_exhaustive]
    InconsistentSchema {
        /// The schema's name, as an SQL identifier.
        schema: String,
        /// The server's message, which names an object that is missing or unexpected.
        cause: String,
    },
    /// The database has this encoding, which cannot represent all Unicode text.
    #[error(
        "the database has the encoding {0}, which cannot represent all task names and errors: use a database with the encoding UTF8"
    )]
    Encoding(String),
    /// The task's name or kind is invalid.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The arguments cannot be encoded, or are too large.
    #[error(transparent)]
    Args(#[from] EncodeError),
    /// The signal is invalid, its task is unknown or has ended, or the inbox is full. The
    /// transaction can continue.
    #[error(transparent)]
    Signal(#[from] handover::errors::SignalError),
    /// The name already has a run of a different kind. Nothing was started under this name.
    #[error("the name {name} has a run of a task of kind {running}: choose another name")]
    OtherKind {
        /// The task's name.
        name: Name,
        /// The kind of the existing run.
        running: String,
        /// The kind that the caller requested.
        asked: Kind,
    },
    /// [`fence`](crate::fence) refused the transaction. Return this error from the step. It does
    /// not count as a failed attempt.
    #[error(
        "the transaction is refused: this copy has lost its task, or the database has failed over"
    )]
    Fenced,
}

impl Error {
    pub(crate) fn settings(cause: impl ToString) -> Self {
        Self::Settings(cause.to_string())
    }

    /// Interprets an error of a migration, or of the first call after it.
    pub(crate) fn of_schema(self, schema: &Schema) -> Self {
        const MISMATCHES: [SqlState; 8] = [
            SqlState::DUPLICATE_COLUMN,
            SqlState::DUPLICATE_FUNCTION,
            SqlState::DUPLICATE_OBJECT,
            SqlState::DUPLICATE_TABLE,
            SqlState::UNDEFINED_COLUMN,
            SqlState::UNDEFINED_FUNCTION,
            SqlState::UNDEFINED_OBJECT,
            SqlState::UNDEFINED_TABLE,
        ];
        let Self::Database(error) = &self else { return self };
        match error.as_db_error().filter(|refusal| MISMATCHES.contains(refusal.code())) {
            Some(refusal) => Self::InconsistentSchema {
                schema: schema.quoted(),
                cause: refusal.message().to_owned(),
            },
            None => self,
        }
    }
}

// Not as a source: the text has the cause already, and would show it twice.
impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Database(error)
    }
}

/// The cause in one line, with the next step where one is known.
fn explain(error: &tokio_postgres::Error) -> String {
    let Some(refusal) = error.as_db_error() else {
        let advice = match rustls_error(error) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                "; set `sslrootcert` to the unexpired certificate of the server's authority"
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForName)) => {
                "; connect to the host name in the server's certificate, or use sslmode=verify-ca"
            }
            _ => "",
        };
        return match error.source() {
            Some(cause) => format!("{error}: {cause}{advice}"),
            None => error.to_string(),
        };
    };
    let advice = match *refusal.code() {
        SqlState::INSUFFICIENT_PRIVILEGE => {
            "; grant the rights that docs/operations/postgres.md lists"
        }
        SqlState::INVALID_SCHEMA_NAME => "; `Postgres::connect` creates the schema",
        SqlState::READ_ONLY_SQL_TRANSACTION => "; connect to the primary, not to a standby",
        SqlState::INVALID_PASSWORD => {
            "; give the node the current password, and use `Postgres::builder_with` if it changes"
        }
        _ => "",
    };
    format!("{} (SQLSTATE {}){advice}", refusal.message(), refusal.code().code())
}
