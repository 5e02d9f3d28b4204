//! A node whose datagrams are lost, in the mode `lonely`.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;

use super::*;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::rules::mode::Mode;
use crate::test_support::Sockets;

/// Loses all datagrams while it is cut.
#[derive(Clone, Debug, Default)]
pub(super) struct Cable {
    pub(super) cut: Arc<AtomicBool>,
    /// Bytes of all datagrams that were to pass.
    pub(super) sent: Arc<AtomicU64>,
    /// Longer datagrams are always lost.
    pub(super) longest: Option<usize>,
    pub(super) sockets: Sockets,
}

impl Cable {
    /// A cable over the system's sockets.
    pub(super) fn real() -> Self {
        Self { sockets: Sockets::System, ..Self::default() }
    }
}

#[derive(Debug)]
struct Socket(Arc<dyn Datagrams>, Cable);

#[async_trait::async_trait]
impl Datagrams for Socket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.1.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let too_long = self.1.longest.is_some_and(|longest| bytes.len() > longest);
        match too_long || self.1.cut.load(Ordering::Relaxed) {
            true => Ok(()),
            false => self.0.send_to(bytes, to).await,
        }
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let received = self.0.recv_from(buffer).await;
            if !self.1.cut.load(Ordering::Relaxed) {
                return received;
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[async_trait::async_trait]
impl Network for Cable {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(Socket(self.sockets.network().bind(address).await?, self.clone())))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.sockets.network().listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        self.sockets.network().connect(address).await
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        self.sockets.network().refuses_datagrams(address).await
    }
}

/// Three nodes of a mode, and what cuts each of them off.
async fn three(mode: Mode) -> ([Cable; 3], Vec<Node>) {
    log();
    let quick = || {
        let mut timing = timing();
        timing.fence_after = Duration::from_secs(2);
        timing
    };
    let of_mode = |id: &str, seeds: Seeds, cable: &Cable| {
        let node = builder(id, seeds, Arc::new(AtomicBool::new(false))).timing(quick());
        node.mode(mode).network(Arc::new(cable.clone()))
    };
    let cables = [Cable::default(), Cable::default(), Cable::default()];
    let first = of_mode("a", Seeds::None, &cables[0]).start().await.unwrap();
    let mut nodes = vec![first];
    for (id, cable) in ["b", "c"].into_iter().zip(&cables[1..]) {
        let seed = nodes[0].address().into();
        nodes.push(of_mode(id, seed, cable).start().await.unwrap());
    }
    for node in &nodes {
        timeout(SOON, node.wait_ready()).await.expect("it becomes ready").unwrap();
    }
    (cables, nodes)
}

/// While it is fenced others may have its locks, and it gets none.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_fenced_has_lost_its_locks() {
    let (cables, nodes) = three(Mode::Lonely).await;
    let (a, b) = (&nodes[0], &nodes[1]);
    let lock = a.names().lock("report").await.unwrap();
    let name = a.names().register("web/a", &()).await.unwrap();
    let mut events = a.events();
    cables[0].cut.store(true, Ordering::Relaxed);
    timeout(SOON, lock.lost()).await.expect("it is told that the lock is lost");
    assert!(name.get().is_some(), "other names stay");
    let taken = timeout(SOON, b.names().lock("report")).await.expect("another one has it").unwrap();
    timeout(Duration::from_secs(1), a.names().lock("other")).await.unwrap_err();
    cables[0].cut.store(false, Ordering::Relaxed);
    drop(timeout(SOON, a.names().lock("other")).await.expect("it is heard again").unwrap());
    assert!(taken.get().is_some(), "nobody takes it back");
    let told = async {
        while !matches!(events.next().await, Some(NodeEvent::CutOff { missed }) if missed.len() == 2)
        {
        }
        while !matches!(events.next().await, Some(NodeEvent::CutOffEnded)) {}
    };
    timeout(SOON, told).await.expect("the node says so itself");
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_says_so_and_its_tasks_continue_elsewhere() {
    let (cables, nodes) = three(Mode::Lonely).await;
    nodes[0].run::<Count>("count/1", CountTo { end: 10, pause_ms: 10 }).await.unwrap();
    let at =
        |node: &Node| node.whereis("count/1").map(|entry| (entry.state, entry.node.to_string()));
    let runs = |node: &Node| at(node).filter(|(state, _)| *state == TaskState::Running);
    until("all know where it runs", || nodes.iter().all(|node| runs(node).is_some())).await;
    let home = runs(&nodes[0]).unwrap().1;
    let index = nodes.iter().position(|node| node.session().node.as_str() == home).unwrap();
    let (lost, other) = (&nodes[index], &nodes[(index + 1) % 3]);

    let mut events = lost.events();
    cables[index].cut.store(true, Ordering::Relaxed);
    let fenced = async {
        while !matches!(events.next().await, Some(NodeEvent::Fenced { mode: Mode::Lonely })) {}
    };
    timeout(SOON, fenced).await.expect("it says so");
    assert!(!lost.is_ready());
    let status = lost.status().await.unwrap();
    assert!(status.fenced.contains(&Mode::Lonely) && status.state.is_fenced(), "{status:?}");
    until("it goes on elsewhere", || runs(other).is_some_and(|(_, node)| node != home)).await;

    cables[index].cut.store(false, Ordering::Relaxed);
    timeout(SOON, lost.wait_ready()).await.expect("it takes part again").unwrap();
    until("it knows who has the task", || runs(lost) == runs(other)).await;
    for node in &nodes {
        node.close().await;
    }
}
