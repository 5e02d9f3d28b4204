//! Real nodes tell a real datagram socket what systemd would hear.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use handover::placement::Strategy;
use handover::{Cx, Mode, Node, NodeBuilder, Result, Step, Task, Timing};
use handover_admin::systemd::{self, Notifier};
use observer::cluster_name;
use tempfile::TempDir;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

const PATIENCE: Duration = Duration::from_secs(60);
/// Long enough for several looks at the node, and for many turns of the watchdog.
const A_WHILE: Duration = Duration::from_secs(1);
const WATCHDOG: Duration = Duration::from_millis(100);
const EXTEND: &str = "EXTEND_TIMEOUT_USEC=30000000";

/// Systemd's end of the socket.
struct Systemd {
    socket: UnixDatagram,
    path: PathBuf,
    _folder: TempDir,
}

impl Systemd {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        Self { socket: UnixDatagram::bind(&path).unwrap(), path, _folder: folder }
    }

    fn notifier(&self) -> Notifier {
        Notifier::new(&self.path).unwrap()
    }

    fn heard(&self) -> Vec<String> {
        heard(&self.socket)
    }

    /// The lines up to the datagram that has this one.
    async fn until(&self, line: &str) -> Vec<String> {
        let mut lines = Vec::new();
        let waited = timeout(PATIENCE, async {
            while count(&lines, line) == 0 {
                sleep(Duration::from_millis(10)).await;
                lines.extend(self.heard());
            }
        });
        assert!(waited.await.is_ok(), "no {line} in {lines:?}");
        lines
    }

    async fn in_a_while(&self) -> Vec<String> {
        sleep(A_WHILE).await;
        self.heard()
    }
}

/// The lines that wait in a socket.
fn heard(socket: &UnixDatagram) -> Vec<String> {
    socket.set_nonblocking(true).unwrap();
    let (mut lines, mut datagram) = (Vec::new(), [0; 4096]);
    while let Ok(length) = socket.recv(&mut datagram) {
        lines.extend(str::from_utf8(&datagram[..length]).unwrap().lines().map(str::to_owned));
    }
    lines
}

fn count(lines: &[String], line: &str) -> usize {
    lines.iter().filter(|heard| *heard == line).count()
}

/// Its step says that it has begun, and ends only when the test lets one end.
#[derive(Clone)]
struct Slow {
    begun: Arc<Semaphore>,
    may_end: Arc<Semaphore>,
}

impl Slow {
    fn new() -> Self {
        Self { begun: Arc::new(Semaphore::new(0)), may_end: Arc::new(Semaphore::new(0)) }
    }
}

impl Task for Slow {
    const KIND: &'static str = "slow";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        self.begun.add_permits(1);
        self.may_end.acquire().await?.forget();
        Ok(Step::More)
    }
}

fn builder(id: &str) -> NodeBuilder {
    let mut timing = Timing::default();
    timing.solo_after = Duration::from_secs(2);
    Node::builder(cluster_name())
        .in_memory()
        .node_id(id)
        .revision("1")
        .timing(timing)
        .task(Slow::new())
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_drain_is_counted_and_only_tasks_that_move_earn_time() {
    let (systemd, slow) = (Systemd::new(), Slow::new());
    let old =
        Node::builder(cluster_name()).in_memory().node_id("old").revision("1").task(slow.clone());
    let old = old.drain_budget(PATIENCE * 5).start().await.unwrap();
    systemd.notifier().spawn(&old);
    assert_eq!(count(&systemd.until("READY=1").await, "STOPPING=1"), 0);
    assert!(old.is_ready());
    for name in ["a", "b", "c"] {
        old.run::<Slow>(name, ()).await.unwrap();
    }
    timeout(PATIENCE, slow.begun.acquire_many(3)).await.unwrap().unwrap().forget();
    let new = builder("new").seeds(old.address()).start().await.unwrap();
    old.wait_for(2).await.unwrap();
    systemd.until("STATUS=up; reaches 1 other node").await;

    let draining = old.clone();
    let drain = tokio::spawn(async move { draining.drain().await });
    let begin = systemd.until("STATUS=handing over 0 of 3").await;
    assert_eq!([count(&begin, "STOPPING=1"), count(&begin, EXTEND)], [1, 0], "{begin:?}");
    for done in 1..=2 {
        assert_eq!(systemd.in_a_while().await, [""; 0], "stuck steps earn no time");
        slow.may_end.add_permits(1);
        let status = format!("STATUS=handing over {done} of 3");
        assert_eq!(systemd.until(&status).await, [EXTEND, &status]);
    }
    slow.may_end.add_permits(1);
    assert_eq!(count(&systemd.until("STATUS=the drain is over: 3 of 3").await, EXTEND), 1);
    assert_eq!(drain.await.unwrap().moved, 3);
    new.close().await;
}

struct Protected(Slow);

impl Task for Protected {
    const KIND: &'static str = "protected";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        self.0.step(cx, &(), &mut ()).await
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(Duration::from_secs(3600))
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_protected_step_earns_its_whole_time() {
    let (systemd, slow) = (Systemd::new(), Slow::new());
    let node = Node::builder(cluster_name()).in_memory().node_id("old").revision("1");
    let node = node.task(Protected(slow.clone())).start().await.unwrap();
    systemd.notifier().spawn(&node);
    systemd.until("READY=1").await;
    node.run::<Protected>("a", ()).await.unwrap();
    timeout(PATIENCE, slow.begun.acquire()).await.unwrap().unwrap().forget();
    let drain = tokio::spawn(async move { node.drain().await });
    let lines = systemd.until("STATUS=handing over 0 of 1; waiting for the steps of 1").await;
    let micros = lines.iter().find_map(|it| it.strip_prefix("EXTEND_TIMEOUT_USEC="));
    assert!(micros.unwrap().parse::<u64>().unwrap() > 3_600_000_000, "{lines:?}");
    slow.may_end.add_permits(1);
    assert_eq!(drain.await.unwrap().cut, []);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_voter_says_what_it_waits_for_and_feeds_the_watchdog_without_any_peer() {
    let voter = |id| {
        let voter = builder(id).mode(Mode::Quorum).voters(["a", "b", "c"]);
        voter.timing(Timing::of_mode(Mode::Quorum))
    };
    // A seed that never answers.
    let absent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let a = voter("a").seeds(absent.local_addr().unwrap()).start().await.unwrap();
    let systemd = Systemd::new();
    systemd.notifier().watchdog(WATCHDOG).spawn(&a);
    let mut alone = systemd.until("STATUS=waiting for another node to answer").await;
    for _ in 0..5 {
        alone.extend(systemd.until("WATCHDOG=1").await);
    }
    assert_eq!(count(&alone, "READY=1"), 0);

    let _b = voter("b").seeds(a.address()).start().await.unwrap();
    let joined = systemd.until("READY=1").await;
    assert!(a.may_next_start());
    assert!(
        count(&joined, "STATUS=waiting until it may vote; reaches 1 other node") > 0,
        "{joined:?}"
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_blocked_runtime_stops_the_watchdog() {
    let (systemd, node) = (Systemd::new(), builder("a").start().await.unwrap());
    systemd.notifier().watchdog(WATCHDOG).spawn(&node);
    systemd.until("WATCHDOG=1").await;
    // This runtime has one thread; the control loop has its own.
    std::thread::sleep(A_WHILE);
    assert_eq!(count(&systemd.heard(), "WATCHDOG=1"), 0);
    systemd.until("WATCHDOG=1").await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_blocked_control_loop_stops_the_watchdog() {
    let (release, released) = mpsc::channel::<()>();
    let (released, is_blocked) = (Mutex::new(released), Arc::new(Semaphore::new(0)));
    let blocks = is_blocked.clone();
    let strategy = Strategy::own(move |_, _| {
        blocks.add_permits(1);
        let _ = released.lock().unwrap().recv();
        None
    });
    let (systemd, node) = (Systemd::new(), builder("a").strategy(strategy).start().await.unwrap());
    node.wait_ready().await.unwrap();
    systemd.notifier().watchdog(WATCHDOG).spawn(&node);
    systemd.until("WATCHDOG=1").await;

    let starter = node.clone();
    tokio::spawn(async move { starter.run::<Slow>("a", ()).await.map(drop) });
    timeout(PATIENCE, is_blocked.acquire()).await.unwrap().unwrap().forget();
    systemd.in_a_while().await; // an answer may have been on its way
    assert_eq!(count(&systemd.in_a_while().await, "WATCHDOG=1"), 0);
    drop(release);
    systemd.until("WATCHDOG=1").await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn the_node_ends_with_the_last_handle_of_its_user() {
    let (systemd, node) = (Systemd::new(), builder("a").start().await.unwrap());
    systemd.notifier().watchdog(WATCHDOG).spawn(&node);
    systemd.until("WATCHDOG=1").await;
    let ended = node.stop_accepting();
    drop(node);
    timeout(PATIENCE, ended).await.unwrap();
    systemd.in_a_while().await;
    assert_eq!(systemd.in_a_while().await, [""; 0]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
async fn a_full_socket_blocks_nothing_and_loses_no_readiness() {
    let (systemd, node) = (Systemd::new(), builder("a").start().await.unwrap());
    // A sender's own buffer may fill before the receiver's queue does.
    let mut fillers = Vec::new();
    while fillers.len() < 100 {
        let filler = UnixDatagram::unbound().unwrap();
        filler.set_nonblocking(true).unwrap();
        if (0..).take_while(|_| filler.send_to(b"X=1", &systemd.path).is_ok()).count() == 0 {
            break;
        }
        fillers.push(filler);
    }
    node.wait_ready().await.unwrap();
    systemd.notifier().spawn(&node);
    assert_eq!(count(&systemd.in_a_while().await, "READY=1"), 0);
    systemd.until("READY=1").await;
}

/// The process that `service_with` starts: a test cannot change its own environment.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn service() {
    let node = builder("a").start().await.unwrap();
    match systemd::notify(&node) {
        Ok(told) => println!("told: {told}"),
        Err(error) => return println!("{error}"),
    }
    node.wait_ready().await.unwrap();
    sleep(A_WHILE).await;
}

#[cfg(target_os = "linux")]
fn abstract_socket(name: &str) -> UnixDatagram {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap()
}

#[cfg(not(target_os = "linux"))]
fn abstract_socket(_: &str) -> UnixDatagram {
    panic!("only Linux has abstract sockets")
}

/// Runs the service after these assignments of a shell, and returns what it prints and tells.
fn service_with(name: &str, variables: &str) -> (String, Vec<String>) {
    // Another test's child can hold a socket between its fork and its exec, so no name is used twice.
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    let name = format!("handover-test-{}-{name}-{call}", process::id());
    let socket = abstract_socket(&name);
    let mut shell = Command::new("sh");
    shell.env_clear().env("NOTIFY_SOCKET", format!("@{name}")).arg("-c");
    shell.arg(format!("export {variables}; exec \"$0\" service --exact --ignored --nocapture"));
    shell.arg(std::env::current_exe().unwrap());
    let service = std::thread::spawn(move || shell.output().unwrap());
    let mut lines = Vec::new();
    while !service.is_finished() {
        std::thread::sleep(Duration::from_millis(20));
        lines.extend(heard(&socket));
    }
    (String::from_utf8(service.join().unwrap().stdout).unwrap(), lines)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
fn the_environment_names_an_abstract_socket_and_a_watchdog() {
    let (printed, lines) = service_with("own", "WATCHDOG_USEC=1000000 WATCHDOG_PID=$$");
    assert!(printed.contains("told: true"), "{printed}");
    assert_eq!(count(&lines, "READY=1"), 1, "{lines:?}");
    assert!(count(&lines, "WATCHDOG=1") >= 2, "{lines:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
fn the_watchdog_of_another_process_is_not_fed() {
    let (_, lines) = service_with("other", "WATCHDOG_USEC=1000000 WATCHDOG_PID=$PPID");
    assert_eq!([count(&lines, "READY=1"), count(&lines, "WATCHDOG=1")], [1, 0], "{lines:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, as systemd does")]
fn nothing_is_told_without_a_socket_or_with_a_malformed_variable() {
    for (variables, expected) in [
        ("NOTIFY_SOCKET= WATCHDOG_USEC=soon", "told: false"),
        ("NOTIFY_SOCKET=relative", "NOTIFY_SOCKET is \"relative\", and should be a Unix socket"),
        ("WATCHDOG_USEC=soon", "WATCHDOG_USEC is \"soon\", and should be a whole number"),
    ] {
        let (printed, lines) = service_with("none", variables);
        assert!(printed.contains(expected) && lines.is_empty(), "{printed} {lines:?}");
    }
}

#[test]
fn the_deploying_page_states_the_extension_as_it_is() {
    let seconds = EXTEND.split_once('=').unwrap().1.parse::<u64>().unwrap() / 1_000_000;
    assert!(
        include_str!("../../docs/operations/deploying.md")
            .contains(&format!("{seconds} s from now"))
    );
}
