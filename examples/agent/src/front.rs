//! One address for all nodes, in the place of your load balancer.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Passes each connection to the oldest node that accepts it. That node is the next to be replaced, so
/// a browser has to fail over as often as possible.
pub(crate) async fn serve(listener: TcpListener, nodes: watch::Receiver<Vec<SocketAddr>>) {
    loop {
        match listener.accept().await {
            Ok((browser, _)) => drop(tokio::spawn(pass(browser, nodes.borrow().clone()))),
            // The process is out of file descriptors, most likely.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn pass(mut browser: TcpStream, nodes: Vec<SocketAddr>) -> std::io::Result<()> {
    let mut node = TcpStream::connect(nodes.as_slice()).await?;
    browser.set_nodelay(true)?;
    copy_bidirectional(&mut browser, &mut node).await.map(drop)
}
