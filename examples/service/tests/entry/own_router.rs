//! A service that the example does not show: it has a subscriber, probes and a fallback of its own.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Path};
use axum::routing::get;
use handover::Node;
use rustix::process::Signal;

use crate::process::{Process, request, until};

const IS_SERVICE: &str = "IS_SERVICE";

/// The `main` of the process that `spawn` starts. As a test, it does nothing.
#[tokio::test]
async fn service() {
    if std::env::var_os(IS_SERVICE).is_none() {
        return;
    }
    tracing_subscriber::fmt().with_ansi(false).init();
    let sleep = async |Path(seconds): Path<u64>| {
        println!("sleeping {seconds} s");
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    };
    let peer = async |ConnectInfo(peer): ConnectInfo<SocketAddr>| peer.ip().to_string();
    handover_admin::run(Node::from_env("own"), |_| {
        Router::new().route("/ready", get("own")).route("/sleep/{s}", get(sleep)).fallback(peer)
    })
    .await
}

fn spawn(variables: &[(&str, &str)]) -> Process {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "own_router::service", "--nocapture"]);
    Process::spawn(&mut command, &[&[(IS_SERVICE, "1")], variables].concat()).ready()
}

#[test]
fn the_probes_win_and_the_fallback_gets_the_rest() {
    let node = spawn(&[]);
    assert_eq!(node.http("GET /ready"), (200, "ready\n".into()));
    assert_eq!(node.http("GET /any/thing"), (200, "127.0.0.1".into()));
}

#[test]
fn open_requests_get_their_grace_while_the_console_stays_up() {
    let mut node = spawn(&[("HANDOVER_REQUEST_GRACE", "4s")]);
    let address = node.http_address();
    let mut endless = TcpStream::connect(&address).unwrap();
    std::io::Write::write_all(&mut endless, b"GET /sleep/600 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    std::thread::scope(|scope| {
        let short = scope.spawn(|| request(&address, "GET /sleep/2", &[]).0);
        node.logged("sleeping 600");
        node.logged("sleeping 2");
        node.signal(Signal::TERM);
        until(|| node.output(), || TcpStream::connect(&address).err());
        assert_eq!(node.console("GET /ready", &[]), (503, "not ready: draining\n".into()));
        assert_eq!(short.join().unwrap(), 200);
    });
    assert_eq!(node.exit_code(), 0);
    assert!(node.output().contains("requests are still open after 4s"));
}
