//! Talkers and workers: node processes that are told what to do, one order after the other.

use std::fmt::Debug;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde::Serialize;
use tempfile::TempDir;

#[path = "../talker/protocol.rs"]
mod protocol;

pub use self::protocol::What;
use self::protocol::{Event, Order};
use crate::support::process::Process;
use crate::support::{Build, log_to, own_loopback};

/// Generous: the machine may be busy with other tests.
const SOON: Duration = Duration::from_secs(30);

/// Where the talkers of a cluster keep what they have, and log.
pub struct Place(TempDir);

impl Place {
    pub fn new() -> Self {
        Self(tempfile::Builder::new().prefix("talkers-").tempdir().unwrap())
    }

    fn log(&self, id: &str) -> PathBuf {
        self.0.path().join(id).with_extension("log")
    }

    /// What a node has logged.
    pub fn logged(&self, id: &str) -> String {
        fs::read_to_string(self.log(id)).unwrap()
    }

    pub fn secret(&self) -> String {
        format!("that of {}", self.path().display())
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

pub struct Talker {
    process: Process<Event>,
    pub address: SocketAddr,
    orders: u64,
}

impl Talker {
    /// Starts a node, which goes on with what its data directory has, and waits until it is up.
    pub async fn start(place: &Place, id: &str, build: &Build, seeds: &[&Self]) -> Self {
        Self::start_with(place, id, build, seeds, &[]).await
    }

    /// As [`Self::start`], with further options.
    pub async fn start_with(
        place: &Place,
        id: &str,
        build: &Build,
        seeds: &[&Self],
        options: &[&str],
    ) -> Self {
        let mut command = tokio::process::Command::new(&build.program);
        command.args(options);
        command.args(["--id", id, "--revision", build.revision]);
        command.args(["--listen", &own_loopback(place.path())]);
        command.arg("--secret").arg(place.secret());
        command.arg("--data-dir").arg(place.path().join(id));
        for seed in seeds {
            command.args(["--seed", &seed.address.to_string()]);
        }
        log_to(&place.log(id), &mut command).unwrap();
        let mut process = Process::spawn(id, command).unwrap();
        let listening = |event| match event {
            Event::Listening(address) => Some(address),
            _ => None,
        };
        let address = process.expect(SOON, "where it listens", listening).await.unwrap();
        let ready = |event| matches!(event, Event::Ready).then_some(());
        process.expect(SOON, "that it is up", ready).await.unwrap();
        Self { process, address, orders: 0 }
    }

    /// Gives an order; its number.
    pub async fn order(&mut self, what: impl Serialize) -> u64 {
        self.orders += 1;
        self.process.send(&Order { number: self.orders, what }).await.unwrap();
        self.orders
    }

    /// Waits for what came of an order. Answers to earlier ones are lost.
    pub async fn answer(&mut self, order: u64) -> Result<String, String> {
        let wanted = |event| match event {
            Event::Answer { number, result } if number == order => Some(result),
            _ => None,
        };
        self.process.expect(SOON, "what came of it", wanted).await.unwrap()
    }

    /// Nothing comes of what it was ordered for now.
    pub async fn is_silent(&mut self) {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let event = self.process.try_event();
        assert!(event.is_none(), "{event:?}");
    }

    /// Both.
    pub async fn ask(&mut self, what: impl Serialize) -> Result<String, String> {
        let order = self.order(what).await;
        self.answer(order).await
    }

    /// Asks again and again until the answer is as it should be.
    pub async fn until(&mut self, what: impl Serialize + Debug, wanted: &str) {
        let begun = std::time::Instant::now();
        loop {
            let answer = self.ask(&what).await;
            if answer.as_deref() == Ok(wanted) {
                return;
            }
            assert!(begun.elapsed() < SOON, "{what:?} should be {wanted:?}, not {answer:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    pub async fn kill(mut self) {
        self.process.kill().await.unwrap();
    }

    /// Tells it to stop; its exit code.
    pub async fn stop(mut self) -> Option<i32> {
        self.process.signal(Signal::TERM).unwrap();
        self.process.exited(SOON).await.unwrap().code()
    }
}
