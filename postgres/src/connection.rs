//! Connections that are made when they are needed, and dropped at the first doubt.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, poll_fn};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Error, Row, Socket};
use tokio_util::task::AbortOnDropHandle;

/// Between two attempts to listen, and the time that one may take.
const LISTEN: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// A parameter with its type: such statements need no preparation, which a pooler in transaction mode would lose.
pub(crate) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

type Dial = dyn Fn(Config, Option<watch::Sender<()>>) -> BoxFuture<'static, Result<Connection, Error>>
    + Send
    + Sync;

/// The way to a server.
#[derive(Clone)]
pub(crate) struct Dialer {
    config: Config,
    dial: Arc<Dial>,
}

pub(crate) struct Connection {
    pub(crate) client: Client,
    driver: AbortOnDropHandle<()>,
}

impl Dialer {
    pub(crate) fn new<T>(mut config: Config, tls: T) -> Self
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        if config.get_application_name().is_none() {
            config.application_name("handover");
        }
        let dial: Arc<Dial> = Arc::new(move |config, wake| {
            let tls = tls.clone();
            Box::pin(async move {
                let (client, mut connection) = config.connect(tls).await?;
                let driver = tokio::spawn(async move {
                    while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                        if let (AsyncMessage::Notification(_), Some(wake)) = (message, &wake) {
                            wake.send_replace(());
                        }
                    }
                });
                Ok(Connection { client, driver: AbortOnDropHandle::new(driver) })
            })
        });
        Self { config, dial }
    }

    /// The same way to another server.
    pub(crate) fn to(&self, config: Config) -> Self {
        Self { config, dial: self.dial.clone() }
    }

    pub(crate) const fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) async fn connect(&self) -> Result<Connection, Error> {
        (self.dial)(self.config.clone(), None).await
    }

    /// Passes notifications on, for ever. A failure costs only speed, and the store's calls tell of its cause.
    pub(crate) async fn listen(&self, wake: &watch::Sender<()>) {
        let mut has_warned = false;
        loop {
            let listening = async {
                let connection = (self.dial)(self.config.clone(), Some(wake.clone())).await?;
                connection.client.batch_execute("listen handover").await.map(|()| connection)
            };
            match timeout(LISTEN[1], listening).await {
                Ok(Ok(Connection { client: _open, driver })) => {
                    has_warned = false;
                    wake.send_replace(());
                    let _ = driver.await;
                }
                Ok(Err(error)) if !std::mem::replace(&mut has_warned, true) => {
                    let error = crate::error::explain(&error);
                    tracing::warn!(target: "handover::store", "cannot listen for new tasks, which now start up to a second late: {error}");
                }
                _ => {}
            }
            sleep(LISTEN[0]).await;
        }
    }
}

/// One connection, for one statement at a time.
pub(crate) struct Line {
    turn: Semaphore,
    idle: Mutex<Option<Connection>>,
}

impl Line {
    pub(crate) const fn new() -> Self {
        Self { turn: Semaphore::const_new(1), idle: Mutex::new(None) }
    }

    /// An error closes the connection, and so does dropping the future: the server may be gone, or be a standby by now.
    pub(crate) async fn query(
        &self,
        dialer: &Dialer,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, Error> {
        let _turn = self.turn.acquire().await;
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        let connection = match idle.filter(|idle| !idle.client.is_closed()) {
            Some(idle) => idle,
            None => dialer.connect().await?,
        };
        let rows = connection.client.query_typed(sql, params).await?;
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
        Ok(rows)
    }
}
