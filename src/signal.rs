//! The signals that ask a process to shut down.

use std::future::IntoFuture;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use futures_core::future::BoxFuture;
use futures_util::StreamExt;
use serde::Serialize;

/// A signal that asks the process to shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Signal {
    /// SIGTERM.
    Terminate,
    /// SIGINT, which Ctrl-C sends.
    Interrupt,
}

/// Listens for SIGTERM and SIGINT. You can await the result once, read it as a stream, or pass it
/// to [`Node::drain_on`](crate::Node::drain_on), which also acts on a second and a third signal.
///
/// This call installs the signal handlers. For the rest of the process's life, these signals do
/// not terminate the process, so the caller must act on them.
///
/// A signal that arrives after this call is delivered even if the first poll comes much later.
/// Several unread signals of the same type count as one. Call this function before you start the
/// node, so that a signal during startup also leads to a drain.
///
/// A container's main process ignores SIGTERM until it installs a handler.
///
/// If a handler cannot be installed, the error is logged and its signal is never delivered. That
/// signal then terminates the process, and the tasks recover as after a crash.
///
/// # Panics
/// Panics outside a tokio runtime, or in a runtime without I/O enabled.
///
/// ```no_run
/// # async fn main_() {
/// handover::signal::term_or_int().await;
/// println!("told to stop");
/// # }
/// ```
pub fn term_or_int() -> Signals {
    Signals(Installed::new())
}

/// A stream of shutdown signals, which can also be awaited for the next signal. See
/// [`term_or_int`].
#[derive(Debug)]
pub struct Signals(Installed);

impl Stream for Signals {
    type Item = Signal;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Signal>> {
        self.0.poll(cx).map(Some)
    }
}

impl IntoFuture for Signals {
    type Output = Signal;
    type IntoFuture = BoxFuture<'static, Signal>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            match self.next().await {
                Some(signal) => signal,
                // The stream has no end.
                None => std::future::pending().await,
            }
        })
    }
}

#[derive(Debug)]
struct Installed(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Installed {
    fn new() -> Self {
        use tokio::signal::unix::{SignalKind, signal};
        let kinds = [
            (Signal::Terminate, SignalKind::terminate()),
            (Signal::Interrupt, SignalKind::interrupt()),
        ];
        let install = |(signal_, kind)| match signal(kind) {
            Ok(received) => Some((signal_, received)),
            Err(error) => {
                tracing::error!(target: "handover::drain", %error, "no signal handler could be installed");
                None
            }
        };
        Self(kinds.into_iter().filter_map(install).collect())
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Signal> {
        for (signal, received) in &mut self.0 {
            if let Poll::Ready(Some(())) = received.poll_recv(cx) {
                return Poll::Ready(*signal);
            }
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// The signals this process catches, as the kernel knows them.
    fn caught() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        u64::from_str_radix(mask.unwrap().trim(), 16).unwrap()
    }

    fn kill(with: &str) {
        let kill = format!("kill -{with} {}", std::process::id());
        let sent = std::process::Command::new("sh").args(["-c", &kill]).status();
        assert!(sent.unwrap().success());
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
    async fn each_signal_is_told_from_the_call_on_also_before_the_first_poll() {
        const SIGTERM: u64 = 1 << (15 - 1);
        const SIGINT: u64 = 1 << (2 - 1);
        let mut told = term_or_int();
        assert_eq!(caught() & (SIGTERM | SIGINT), SIGTERM | SIGINT);
        // Nobody has polled it yet.
        kill("TERM");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let signal = timeout(Duration::from_secs(5), told.next()).await;
        assert_eq!(signal.expect("it was sent"), Some(Signal::Terminate));
        let polled = timeout(Duration::from_millis(50), told.next()).await;
        assert!(polled.is_err(), "it is told once");

        for (with, expected) in
            [("TERM", Signal::Terminate), ("TERM", Signal::Terminate), ("INT", Signal::Interrupt)]
        {
            kill(with);
            let signal = timeout(Duration::from_secs(5), told.next()).await;
            assert_eq!(signal.expect("it was sent"), Some(expected));
        }
    }
}
