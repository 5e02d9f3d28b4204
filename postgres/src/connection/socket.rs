//! One connection of the driver, with any TLS connector.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Context;

use futures_util::future::{BoxFuture, poll_fn};
use tokio::sync::Notify;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{AsyncMessage, Client, Config, Error, Socket};
use tokio_util::task::AbortOnDropHandle;

pub(crate) type Connector =
    Arc<dyn Fn(Config) -> BoxFuture<'static, Result<Opened, Error>> + Send + Sync>;

pub(crate) struct Opened {
    pub(super) client: Client,
    /// Ends when the connection closes.
    pub(super) driver: AbortOnDropHandle<()>,
    /// Signalled by each `NOTIFY` that the connection receives.
    pub(super) notified: Arc<Notify>,
    /// Rises whenever the driver wakes. During a statement, only the socket wakes it.
    pub(super) traffic: Arc<AtomicU64>,
}

pub(crate) fn connector<T>(tls: T) -> Connector
where
    T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    Arc::new(move |config| {
        let tls = tls.clone();
        Box::pin(async move {
            let (client, mut connection) = config.connect(tls).await?;
            let (notified, traffic) = (Arc::new(Notify::new()), Arc::new(AtomicU64::new(0)));
            let (notify, wakes) = (notified.clone(), traffic.clone());
            let driver = tokio::spawn(async move {
                let mut next = |cx: &mut Context<'_>| {
                    wakes.fetch_add(1, Ordering::Relaxed);
                    connection.poll_message(cx)
                };
                while let Some(Ok(message)) = poll_fn(&mut next).await {
                    if matches!(message, AsyncMessage::Notification(_)) {
                        notify.notify_one();
                    }
                }
            });
            Ok(Opened { client, driver: AbortOnDropHandle::new(driver), notified, traffic })
        })
    })
}
