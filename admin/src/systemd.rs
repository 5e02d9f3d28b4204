//! Sends systemd notifications for a node: readiness, shutdown, drain progress and watchdog pings.
//!
//! ```no_run
//! # async fn main_() -> handover::Result<()> {
//! let node = handover::Node::builder("sheep").start().await?;
//! handover_admin::systemd::notify(&node)?; // does nothing without NOTIFY_SOCKET
//! # Ok(()) }
//! ```
//!
//! Then add these lines to the unit:
//!
//! ```ini
//! [Service]
//! Type=notify
//! WatchdogSec=30
//! ```
//!
//! | message | when |
//! |---|---|
//! | `READY=1` | once [`Node::may_next_start`] is true, so `systemctl restart` returns when the next host may restart |
//! | `STATUS=` | whenever the status changes; the status says what the node waits for, or "handing over 12 of 40" |
//! | `STOPPING=1` | when the drain begins, even without a stop signal; `TimeoutStopSec` starts counting |
//! | `EXTEND_TIMEOUT_USEC=` | whenever more tasks have left the node; postpones SIGKILL until at least 30 s from now, but does not extend `drain_budget`. While the drain waits for a [protected step](handover::Task::uninterrupted_for), the message is repeated every 10 s. |
//! | `WATCHDOG=1` | at half of `WatchdogSec`, while your runtime and the node's control loop both respond, regardless of the peers |
//!
//! In the modes `lonely` and `quorum`, a new cluster's first node waits indefinitely for peers. So
//! set `TimeoutStartSec=infinity`, and start each host with `systemctl start --no-block`.
//!
//! Exit soon after [`Node::leave`], or the watchdog kills the process. A wrapper script must `exec`
//! the service, because systemd accepts notifications only from the main process.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io, process};

use handover::Node;
use handover::inspect::DrainProgress;
use handover::nodes::{NodeState, WeakNode};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// A poll of the node is cheap: it reads memory, and does not wake the control loop.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Each task that leaves extends systemd's stop timeout by this much. That covers all that follows
/// the last task: open requests, the goodbye, and a busy disk.
const STOP_TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// A drain that waits for a protected step renews the extension at this interval.
const RENEWAL_INTERVAL_MS: u64 = 10_000;

/// Sends notifications to systemd for the node's lifetime, if `NOTIFY_SOCKET` is set. Returns
/// whether the variable is set.
///
/// Call this function once, on the runtime that serves your requests, because the watchdog pings
/// come from that runtime. The notifier does not keep the node alive, and never waits for systemd.
///
/// # Errors
/// See [`NotifyError`]. After an error, no notification is sent.
///
/// # Panics
/// Panics if called outside a Tokio runtime with timers enabled.
pub fn notify(node: &Node) -> Result<bool, NotifyError> {
    Ok(Notifier::from_env()?.map(|notifier| notifier.spawn(node)).is_some())
}

/// Why systemd notifications could not be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotifyError {
    /// An environment variable from systemd has an invalid value.
    #[error("{name} is {value:?}, and should be {expected}: leave it to systemd, or unset it")]
    Variable {
        /// The variable's name.
        name: &'static str,
        /// The variable's value.
        value: OsString,
        /// A description of the expected format.
        expected: &'static str,
    },
    /// The process could not open a socket.
    #[error(
        "no socket for systemd could be opened: allow AF_UNIX in RestrictAddressFamilies, and check LimitNOFILE"
    )]
    Socket(#[source] io::Error),
}

/// Sends the same notifications as [`notify`], but takes the socket and the watchdog timeout from
/// the caller instead of the environment.
#[derive(Debug)]
pub struct Notifier {
    /// It stays unconnected: systemd binds its address anew when it is executed again.
    socket: UnixDatagram,
    address: SocketAddr,
    watchdog: Option<Duration>,
}

impl Notifier {
    /// Creates a notifier for a Unix socket. `socket` is an absolute path or, on Linux, `@`
    /// followed by an abstract name.
    ///
    /// # Errors
    /// See [`NotifyError`]. The socket does not need a listener yet.
    pub fn new(socket: impl AsRef<OsStr>) -> Result<Self, NotifyError> {
        let address = address(socket.as_ref()).ok_or_else(|| NotifyError::Variable {
            name: "NOTIFY_SOCKET",
            value: socket.as_ref().to_owned(),
            expected: "a Unix socket: an absolute path, or @ and an abstract name",
        })?;
        let socket = UnixDatagram::unbound().map_err(NotifyError::Socket)?;
        socket.set_nonblocking(true).map_err(NotifyError::Socket)?;
        Ok(Self { socket, address, watchdog: None })
    }

    /// Sends pings for a watchdog with this timeout. Zero, the default, disables the pings.
    #[must_use]
    pub fn watchdog(self, after: Duration) -> Self {
        Self { watchdog: Some(after).filter(|after| !after.is_zero()), ..self }
    }

    /// Starts sending notifications from the current runtime, until the node shuts down or is
    /// dropped.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime with timers enabled.
    pub fn spawn(self, node: &Node) {
        let node = node.downgrade();
        tokio::spawn(async move { tokio::join!(self.report(&node), self.feed(&node)) });
    }

    pub(crate) fn from_env() -> Result<Option<Self>, NotifyError> {
        let Some(socket) = variable("NOTIFY_SOCKET") else { return Ok(None) };
        // A child inherits the variables of the process that systemd watches.
        let is_watched = number("WATCHDOG_PID")?.is_none_or(|pid| pid == u64::from(process::id()));
        let micros = number("WATCHDOG_USEC")?.filter(|_| is_watched).unwrap_or(0);
        Ok(Some(Self::new(socket)?.watchdog(Duration::from_micros(micros))))
    }

    /// Tells each change. A message that was not taken is made anew at the next look.
    async fn report(&self, node: &WeakNode) {
        let (mut told, mut has_warned) = (Told::default(), false);
        while let Some(now) = node.upgrade().map(|node| told.updated(&node)) {
            if now != told {
                match self.send(&now.message(&told)) {
                    Ok(()) => told = now,
                    Err(error) if !std::mem::replace(&mut has_warned, true) => {
                        tracing::warn!(target: "handover::admin", %error, "could not send to systemd at NOTIFY_SOCKET; retrying");
                    }
                    Err(_) => {}
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A blocked runtime does not run this, and a blocked control loop does not answer it.
    async fn feed(&self, node: &WeakNode) {
        let Some(after) = self.watchdog else { return };
        let half = (after / 2).max(Duration::from_millis(1));
        let mut ticks = interval(half);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(node) = node.upgrade() else { return };
            match timeout(half, node.ping()).await {
                Ok(Ok(())) => {
                    // The next tick would come just as the watchdog bites.
                    if self.send("WATCHDOG=1\n").is_err() {
                        ticks.reset_after(half.min(POLL_INTERVAL));
                    }
                }
                Ok(Err(_closed)) => return,
                Err(_late) => {}
            }
        }
    }

    fn send(&self, message: &str) -> io::Result<()> {
        self.socket.send_to_addr(message.as_bytes(), &self.address).map(drop)
    }
}

/// The state of the node, as systemd knows it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Told {
    ready: bool,
    stopping: bool,
    /// So many tasks have left in the drain.
    done: usize,
    /// The number of the last interval of the drain in which it waited for a protected step.
    renewals: u64,
    /// The time that the drain has left then.
    left: Duration,
    status: String,
}

impl Told {
    fn updated(&self, node: &Node) -> Self {
        let (may_next_start, drain) = (node.may_next_start(), node.drain_progress());
        let waiting = drain.filter(|drain| drain.protected_steps > 0);
        let renewal = waiting.map(|it| {
            (it.elapsed_ms / RENEWAL_INTERVAL_MS + 1, it.budget_ms.saturating_sub(it.elapsed_ms))
        });
        let (renewals, left) = match renewal.filter(|(number, _)| *number > self.renewals) {
            Some((number, left_ms)) => (number, Duration::from_millis(left_ms)),
            None => (self.renewals, self.left),
        };
        Self {
            renewals,
            left,
            ready: self.ready || (may_next_start && drain.is_none()),
            stopping: self.stopping || drain.is_some(),
            done: drain.map_or(0, |drain| drain.done).max(self.done),
            status: drain.map_or_else(|| status(node, may_next_start), drain_status),
        }
    }

    /// One datagram with all that has changed.
    fn message(&self, before: &Self) -> String {
        let mut message = String::new();
        if self.ready && !before.ready {
            message += "READY=1\n";
        }
        if self.stopping && !before.stopping {
            message += "STOPPING=1\n";
        }
        if self.done > before.done || self.renewals > before.renewals {
            let extension = STOP_TIMEOUT_EXTENSION + self.left;
            message += &format!("EXTEND_TIMEOUT_USEC={}\n", extension.as_micros());
        }
        message + &format!("STATUS={}\n", self.status)
    }
}

fn drain_status(DrainProgress { done, total, over, protected_steps, .. }: DrainProgress) -> String {
    match over {
        false if protected_steps > 0 => {
            format!("handing over {done} of {total}; waiting for the steps of {protected_steps}")
        }
        false => format!("handing over {done} of {total}"),
        true => format!("the drain is over: {done} of {total}"),
    }
}

/// Holds no name or other text from outside, where a line break would begin another assignment.
fn status(node: &Node, may_next_start: bool) -> String {
    let peers = node.peers().iter().filter(|peer| peer.gone.is_none()).count();
    let state = match node.state() {
        NodeState::Joining if peers == 0 => return "waiting for another node to answer".into(),
        NodeState::Joining => "joining: waiting for the others",
        NodeState::Fencing | NodeState::Fenced => "too few nodes are reachable: tasks are stopped",
        _ if !node.is_ready() => "not ready",
        _ if !may_next_start => "waiting until it may vote",
        NodeState::Cordoned => "cordoned",
        _ => "up",
    };
    format!("{state}; reaches {peers} other {}", if peers == 1 { "node" } else { "nodes" })
}

fn address(socket: &OsStr) -> Option<SocketAddr> {
    match socket.as_bytes() {
        [b'/', ..] => SocketAddr::from_pathname(socket).ok(),
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] if !name.is_empty() => {
            use std::os::linux::net::SocketAddrExt;
            SocketAddr::from_abstract_name(name).ok()
        }
        _ => None,
    }
}

fn variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

fn number(name: &'static str) -> Result<Option<u64>, NotifyError> {
    let Some(value) = variable(name) else { return Ok(None) };
    let number = value.to_str().and_then(|text| text.parse().ok());
    number.map(Some).ok_or(NotifyError::Variable { name, value, expected: "a whole number" })
}
