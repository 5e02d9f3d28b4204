//! A wire to the server that can be cut, can lose answers, and can lead elsewhere.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::support::url_at;

pub(crate) struct Proxy {
    pub(crate) url: String,
    pub(crate) port: u16,
    /// The server's port; with none, connections are accepted and never answered.
    target: watch::Sender<Option<u16>>,
    losses: Arc<Losses>,
    _accepting: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Losses {
    /// Every so many statements cost their connection; 0 for none.
    every: AtomicU32,
    statements: AtomicU32,
    lost: AtomicU32,
    /// A connection that is idle for this long passes nothing any more, and stays open.
    idle: OnceLock<Duration>,
    /// The bytes of answers that each connection passes in a second; 0 for no limit.
    speed: AtomicU32,
    /// The milliseconds for which a new connection waits.
    handshake_ms: AtomicU32,
}

impl Proxy {
    pub(crate) async fn to(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = listener.local_addr().unwrap().port();
        let (target, losses) = (watch::Sender::new(Some(port)), Arc::<Losses>::default());
        let (targets, shared) = (target.clone(), losses.clone());
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (mut target, losses) = (targets.subscribe(), shared.clone());
                let port = *target.borrow_and_update();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = target.changed() => {}
                        _ = relay(client, port, &losses) => {}
                    }
                });
            }
        });
        let _accepting = AbortOnDropHandle::new(accepting);
        Self { url: url_at(own), port: own, target, losses, _accepting }
    }

    /// Cuts all connections.
    pub(crate) fn lead_to(&self, port: Option<u16>) {
        self.target.send_replace(port);
    }

    /// Cuts a connection at every nth statement: in turn in the middle of the request, and in the place of the answer.
    pub(crate) fn lose_every(&self, nth: u32) {
        self.losses.every.store(nth, Ordering::Relaxed);
    }

    pub(crate) fn forget_after(&self, idle: Duration) {
        self.losses.idle.set(idle).unwrap();
    }

    pub(crate) fn limit_speed(&self, bytes_a_second: u32) {
        self.losses.speed.store(bytes_a_second, Ordering::Relaxed);
    }

    pub(crate) fn delay_handshakes(&self, ms: u32) {
        self.losses.handshake_ms.store(ms, Ordering::Relaxed);
    }

    pub(crate) fn lost(&self) -> u32 {
        self.losses.lost.load(Ordering::Relaxed)
    }

    /// How many statements have called the schema `handover`.
    pub(crate) fn statements(&self) -> u32 {
        self.losses.statements.load(Ordering::Relaxed)
    }
}

async fn relay(mut client: TcpStream, port: Option<u16>, losses: &Losses) -> std::io::Result<()> {
    let Some(port) = port else { return std::future::pending().await };
    tokio::time::sleep(Duration::from_millis(losses.handshake_ms.load(Ordering::Relaxed).into()))
        .await;
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut request, mut answer) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            () = tokio::time::sleep(losses.idle.get().copied().unwrap_or(Duration::MAX)) => {
                return std::future::pending().await;
            }
            read = server.read(&mut answer) => match read? {
                0 => return Ok(()),
                read => {
                    client.write_all(&answer[..read]).await?;
                    let speed = losses.speed.load(Ordering::Relaxed);
                    if let Some(time) = Duration::from_secs(read as u64).checked_div(speed) {
                        tokio::time::sleep(time).await;
                    }
                }
            },
            read = client.read(&mut request) => {
                let request = &request[..read?];
                if request.is_empty() {
                    return Ok(());
                }
                let is_statement = request.windows(9).any(|word| word == b"handover.");
                let nth = is_statement.then(|| losses.statements.fetch_add(1, Ordering::Relaxed) + 1);
                if !nth.is_some_and(|nth| nth.is_multiple_of(losses.every.load(Ordering::Relaxed))) {
                    server.write_all(request).await?;
                } else if losses.lost.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) {
                    // Without the last five bytes, the Sync that would commit.
                    return server.write_all(&request[..request.len() - 5]).await;
                } else {
                    server.write_all(request).await?;
                    return server.read(&mut answer).await.map(drop);
                }
            }
        }
    }
}
