//! Real `shop` processes on loopback.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use observer::child::{Guard, example};
use rustix::process::{Pid, Signal};
use serde_json::Value;

/// The longest wait for anything, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

/// Waits until `find` returns something. Its last complaint is shown if it never does.
pub(crate) fn until<T>(what: &str, mut find: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match find() {
            Ok(found) => return found,
            Err(last) => {
                assert!(begun.elapsed() < PATIENCE, "did not come to pass: {what}\n{last}");
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A name that no other test's nodes answer to: a node may look for a dead peer at a port that another test has by then.
pub(crate) fn cluster_name() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    format!("shop-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn shop_program() -> PathBuf {
    example("shop")
}

/// One process. Dropping it kills it.
pub(crate) struct Shop {
    child: Guard,
    pub(crate) id: String,
    pub(crate) http: SocketAddr,
    pub(crate) gossip: SocketAddr,
}

impl Shop {
    /// Starts a node with quick timings, and waits until it is ready.
    pub(crate) fn start(cluster: &str, id: &str, seed: Option<&Self>, settings: &[&str]) -> Self {
        let shop = Self::spawn(Command::new(shop_program()), cluster, id, seed, settings);
        until("it is ready", || shop.get("/ready"));
        shop
    }

    /// Starts `command`, which runs the example, and waits only until it listens.
    pub(crate) fn spawn(
        mut command: Command,
        cluster: &str,
        id: &str,
        seed: Option<&Self>,
        settings: &[&str],
    ) -> Self {
        command.args([id, "--quick", "--cluster", cluster]).args(settings);
        if let Some(seed) = seed {
            command.args(["--seed", &seed.gossip.to_string()]);
        }
        Self::launch(command, id)
    }

    /// The same for a command that has all its arguments.
    pub(crate) fn launch(mut command: Command, id: &str) -> Self {
        let mut child = Guard::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped())).unwrap();
        let line = child.first_line().unwrap();
        let said: Value = serde_json::from_str(&line).expect("it starts");
        let address = |of: &str| said[of].as_str().unwrap().parse().unwrap();
        Self { child, id: id.to_owned(), http: address("http"), gossip: address("gossip") }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    pub(crate) fn get(&self, path: &str) -> Result<String, String> {
        answer(agent().get(self.url() + path).call())
    }

    pub(crate) fn post(&self, path: &str, query: &[(&str, &str)]) -> Result<String, String> {
        answer(agent().post(self.url() + path).query_pairs(query.iter().copied()).send_empty())
    }

    /// Starts a task, as soon as a node takes it.
    pub(crate) fn run(&self, name: &str, order: &[(&str, &str)]) {
        let query = [&[("name", name)], order].concat();
        until("the task starts", || self.post("/start", &query));
    }

    /// Holds a `name`, a `lock` or a place in a `group`, or waits for the lock.
    pub(crate) fn hold(&self, kind: &str, name: &str) {
        self.post(&format!("/hold/{kind}"), &[("name", name)]).unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        self.child.pid()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    /// How the process has ended, if it has.
    pub(crate) fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Sends SIGTERM, and waits for the end of the process.
    pub(crate) fn terminate(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        until("it ends", || self.exited().ok_or_else(String::new))
    }
}

pub(crate) fn agent() -> ureq::Agent {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
    config.timeout_global(Some(Duration::from_secs(40))).build().into()
}

pub(crate) fn answer(
    response: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
) -> Result<String, String> {
    let mut response = response.map_err(|error| error.to_string())?;
    let body = response.body_mut().read_to_string().map_err(|error| error.to_string())?;
    if response.status().is_success() { Ok(body) } else { Err(body) }
}
