//! The connection that listens for new work. A failure here costs only speed, because nodes poll.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Connection, Dialer, within};
use crate::Error;

/// The time between two checks of the connection, and between two attempts to listen.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

impl Dialer {
    /// Passes notifications on. Returns only if a pooler in transaction mode answers.
    pub(crate) async fn listen(&self, wake: &watch::Sender<()>) {
        let mut has_warned = false;
        loop {
            match within(LISTEN_TIMEOUT, self.subscribe()).await {
                Ok(Some(connection)) => {
                    has_warned = false;
                    wake.send_replace(());
                    while connection.is_usable(&self.newest) {
                        if timeout(CHECK_INTERVAL, connection.notified.notified()).await.is_ok() {
                            wake.send_replace(());
                        }
                    }
                }
                Ok(None) => {
                    return tracing::info!(
                        target: "handover::store",
                        "a pooler in transaction mode cannot listen for new tasks, so they start up to a second late; give `Postgres::listen_at` the server's own address"
                    );
                }
                Err(error) if !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                    target: "handover::store", "cannot listen for new tasks, which now start up to a second late: {error}"
                ),
                Err(_) => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns `None` behind a pooler, whose other clients would get the notifications.
    async fn subscribe(&self) -> Result<Option<Connection>, Error> {
        if (self.source)().await?.is_pooled {
            return Ok(None);
        }
        let connection = self.connect().await?;
        if are_pooled(&connection, &self.connect().await?).await? {
            return Ok(None);
        }
        connection.client.batch_execute(&format!("listen {}", self.schema.quoted())).await?;
        Ok(Some(connection))
    }
}

/// Whether two connections do not each have a server process of their own. A pool that reuses its
/// newest process gives both the same. Any other pool changes the process of one connection.
async fn are_pooled(a: &Connection, b: &Connection) -> Result<bool, Error> {
    let (of_a, of_b) = (process_of(a).await?, process_of(b).await?);
    Ok(of_a == of_b || process_of(b).await? != of_b || process_of(a).await? != of_a)
}

async fn process_of(connection: &Connection) -> Result<Option<i32>, Error> {
    let rows = connection.client.query_typed("select pg_backend_pid()", &[]).await?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}
