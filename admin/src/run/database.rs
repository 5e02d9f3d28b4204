//! The store of `HANDOVER_DATABASE_URL`. Without the feature `postgres`, `start` refuses that variable.

use handover::NodeBuilder;
use handover::errors::StartError;
#[cfg(feature = "postgres")]
use handover::for_admin::{DATABASE_URL, check_before_connecting, database_url, invalid};
#[cfg(feature = "postgres")]
use handover_postgres::{Postgres, Settings};

/// The database to connect to, if any.
pub(super) struct Database {
    #[cfg(feature = "postgres")]
    settings: Option<Settings>,
}

#[cfg(feature = "postgres")]
pub(super) fn check(builder: &mut NodeBuilder) -> Result<Database, StartError> {
    let settings = database_url(builder).map(Settings::parse).transpose().map_err(unusable)?;
    if settings.is_some() {
        check_before_connecting(builder)?;
    }
    Ok(Database { settings })
}

#[cfg(not(feature = "postgres"))]
pub(super) fn check(_: &mut NodeBuilder) -> Result<Database, StartError> {
    Ok(Database {})
}

impl Database {
    pub(super) async fn connect(self, builder: NodeBuilder) -> Result<NodeBuilder, StartError> {
        #[cfg(feature = "postgres")]
        if let Some(settings) = self.settings {
            tracing::info!(target: "handover::admin", "connecting to the database");
            let store = Postgres::builder(settings).connect().await.map_err(unusable)?;
            return Ok(builder.store(store));
        }
        Ok(builder)
    }
}

/// The errors of handover-postgres quote neither the URL nor its password.
#[cfg(feature = "postgres")]
fn unusable(error: handover_postgres::Error) -> StartError {
    invalid(DATABASE_URL, format!("cannot be used: {error}"))
}
