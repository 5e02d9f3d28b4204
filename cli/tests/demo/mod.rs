//! The three processes of the example `demo`, with a real Postgres or without.

#[allow(dead_code, reason = "these tests use a part of it")]
#[path = "../../../postgres/tests/support/mod.rs"]
pub(crate) mod postgres;

use std::process::{Command, ExitStatus, Stdio};

use observer::child::{Guard, example};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::support::{agent, answer, cluster_name, until};

/// Dropping it ends the nodes and the database.
pub(crate) struct Demo {
    /// The nodes exit when their parent does.
    parent: Guard,
    /// The admin routers of `demo-1`, `demo-2` and `demo-3`, as in `http://127.0.0.1:7070`.
    pub(crate) urls: [String; 3],
    database: Option<postgres::Server>,
    _folder: TempDir,
}

impl Demo {
    /// Starts the demo without a store. With the flag `--idle`, only the schedules start tasks.
    pub(crate) fn start(flags: &[&str]) -> Self {
        Self::launch(flags, None)
    }

    pub(crate) fn with_postgres(flags: &[&str]) -> Self {
        let server = Runtime::new().unwrap().block_on(postgres::Server::new());
        Self::launch(flags, Some(server))
    }

    fn launch(flags: &[&str], database: Option<postgres::Server>) -> Self {
        let folder = TempDir::new().unwrap();
        let mut command = Command::new(example("demo"));
        command
            .args(["--json", "--port", "0", "--cluster", &cluster_name()])
            .args(flags)
            .env("DATABASE_URL", database.as_ref().map(postgres::Server::url).unwrap_or_default())
            .env("TMPDIR", folder.path())
            .stdout(Stdio::piped());
        let mut parent = Guard::spawn(&mut command).unwrap();
        let line = parent.first_line().unwrap();
        let urls = serde_json::from_str(&line).expect("the demo starts");
        let demo = Self { parent, urls, database, _folder: folder };
        demo.wait_for("/api/overview", "three nodes answer", |it| {
            (0..3).all(|node| it["nodes"][node]["report"]["ready"] == true)
        });
        demo
    }

    /// Reads JSON from the first node.
    pub(crate) fn get(&self, path: &str) -> Result<Value, String> {
        let body = answer(agent().get(format!("{}{path}", self.urls[0])).call())?;
        serde_json::from_str(&body).map_err(|error| error.to_string())
    }

    pub(crate) fn post(&self, path: &str, query: &[(&str, &str)]) -> Result<String, String> {
        let request = agent().post(format!("{}{path}", self.urls[0]));
        answer(request.query_pairs(query.iter().copied()).send_empty())
    }

    /// Reads a path until its JSON satisfies a condition.
    pub(crate) fn wait_for(&self, path: &str, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        until(what, || {
            self.get(path).and_then(|it| if is_so(&it) { Ok(it) } else { Err(it.to_string()) })
        })
    }

    /// Enqueues tasks such as `email/1`. Every tenth email fails until it is retried.
    pub(crate) fn enqueue(&self, kind: &str, first: u32, count: u16) {
        self.post(&format!("/enqueue?kind={kind}&first={first}&count={count}"), &[]).unwrap();
    }

    pub(crate) fn sql(&self, statements: &str) {
        Runtime::new().unwrap().block_on(self.database.as_ref().unwrap().execute(statements));
    }

    pub(crate) fn kill_database(&mut self) {
        self.database.as_mut().unwrap().kill();
    }

    /// Presses Ctrl-C, and waits for the end.
    pub(crate) fn interrupt(&mut self) -> ExitStatus {
        self.parent.signal(Signal::INT).unwrap();
        until("the demo ends", || self.parent.try_wait().unwrap().ok_or_else(String::new))
    }
}
