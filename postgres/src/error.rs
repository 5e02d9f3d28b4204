//! Errors, with the cause that the driver hides behind "db error".

use std::error::Error as _;

use handover::{EncodeError, InvalidName, Kind, Name};
use tokio_postgres::error::SqlState;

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
    /// A later release has migrated the schema to a version that this build cannot use.
    #[error(
        "the schema `handover` needs a build that knows version {needs}, and this one knows {knows}: deploy a newer build"
    )]
    NewerSchema {
        /// The oldest schema version that the database still supports.
        needs: i32,
        /// The newest schema version that this build knows.
        knows: i32,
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
    /// The name already has a run of a different kind. Nothing was started.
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

// Not as a source: the text has the cause already, and would show it twice.
impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Database(error)
    }
}

/// The cause in one line, with the next step where one is known.
pub(crate) fn explain(error: &tokio_postgres::Error) -> String {
    let Some(refusal) = error.as_db_error() else {
        return match error.source() {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
    };
    let advice = match *refusal.code() {
        SqlState::INSUFFICIENT_PRIVILEGE => "; grant the rights that docs/guides/postgres.md lists",
        SqlState::INVALID_SCHEMA_NAME => "; `Postgres::connect` creates the schema",
        SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE | SqlState::READ_ONLY_SQL_TRANSACTION => {
            "; connect to the primary, not to a standby"
        }
        _ => "",
    };
    format!("{} (SQLSTATE {}){advice}", refusal.message(), refusal.code().code())
}
