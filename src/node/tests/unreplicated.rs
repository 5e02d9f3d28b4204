//! Checkpoints that no peer acknowledges, because only datagrams pass.

use std::io;

use tokio::io::{copy_bidirectional, duplex};
use tokio_util::sync::CancellationToken;

use super::inspecting::{ENDLESS, eventually, until_reason};
use super::*;
use crate::inspect::{Overview, Verdict};
use crate::net::{Datagrams, Listener, Network, Stream};

/// Breaks all streams once the token is cancelled, and then lets connections time out.
#[derive(Debug)]
struct Firewall(CancellationToken);

#[async_trait::async_trait]
impl Network for Firewall {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        MemoryNetwork.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        if self.0.is_cancelled() {
            std::future::pending::<()>().await;
        }
        let (mut far, (near, mut middle)) = (MemoryNetwork.connect(address).await?, duplex(4096));
        let closed = self.0.clone();
        tokio::spawn(async move {
            closed.run_until_cancelled(copy_bidirectional(&mut middle, &mut far)).await;
        });
        Ok(Box::new(near))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        MemoryNetwork.refuses_datagrams(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_checkpoints_are_reported_and_a_drain_parks_their_tasks() {
    let (root, closed) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let node = |id, seed| {
        let node = builder(id, seeds_of(seed), Arc::default()).drain_budget(Duration::from_secs(3));
        node.network(Arc::new(Firewall(closed.clone())))
    };
    let a = ready(node("a", None).data_dir(root.path())).await;
    for name in ["t/1", "t/2"] {
        a.run::<Count>(name, CountTo { pause_ms: 300, ..ENDLESS }).await.unwrap();
    }
    let b = ready(node("b", Some(&a))).await;
    until("b is a replica", || b.whereis("t/2").is_some_and(|it| !it.replicas.is_empty())).await;
    closed.cancel();

    for name in ["t/1", "t/2"] {
        let why = until_reason(&a, name, "unreplicated").await.why;
        assert!(why.needs_you && why.text.contains("(sent to b)"), "{why:?}");
    }
    let cards = |overview: &Overview, reason: &str| -> Vec<String> {
        let cards = overview.troubles.iter().filter(|it| it.why.reason == reason);
        cards.map(|it| it.why.text.clone()).collect()
    };
    let shown = cards(&a.overview().await.unwrap(), "unreplicated");
    assert!(matches!(&shown[..], [card] if card.contains("2 tasks (t/1, t/2)")), "{shown:?}");
    let check = a.can_stop("a").await.unwrap();
    assert_eq!((check.verdict, &*check.obstacles[0].reason), (Verdict::No, "unreplicated"));

    let report = timeout(SOON, a.drain()).await.unwrap();
    assert_eq!((report.abandoned.len(), report.code()), (2, 75), "{report:?}");
    a.close().await;
    until_reason(&b, "t/1", "state_lost").await;
    eventually(async || b.overview().await.unwrap(), |it| cards(it, "state_lost").len() == 1).await;
    b.close().await;
}
