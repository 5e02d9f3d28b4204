//! Running the program, with no environment but the one that a test gives.

use std::os::fd::OwnedFd;
use std::process::{Output, Stdio};
use std::time::Duration;

use observer::child::Watched;
use rustix::pty::{self, OpenptFlags};
use serde_json::Value;
use tokio::process::Command;

use crate::support::PATIENCE;

pub(crate) async fn soon<F: Future>(work: F) -> F::Output {
    tokio::time::timeout(PATIENCE, work).await.expect("it should not take that long")
}

pub(crate) async fn until(mut holds: impl AsyncFnMut() -> bool) {
    soon(async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// The user's end and the program's end.
pub(crate) fn pseudo_terminal() -> (OwnedFd, OwnedFd) {
    let screen = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    pty::grantpt(&screen).and_then(|()| pty::unlockpt(&screen)).unwrap();
    let path = pty::ptsname(&screen, Vec::new()).unwrap();
    let flags = rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NOCTTY | rustix::fs::OFlags::CLOEXEC;
    let terminal: OwnedFd = rustix::fs::open(path, flags, rustix::fs::Mode::empty()).unwrap();
    (screen, terminal)
}

#[derive(Debug)]
pub(crate) struct Call(pub(crate) Command);

pub(crate) fn handover(args: &[&str]) -> Call {
    let mut command = Command::new(env!("CARGO_BIN_EXE_handover"));
    command.args(args).env_clear().kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Call(command)
}

impl Call {
    pub(crate) fn env(mut self, key: &str, value: &str) -> Self {
        self.0.env(key, value);
        self
    }

    pub(crate) fn at(self, url: &str) -> Self {
        self.env("HANDOVER_URL", url)
    }

    pub(crate) async fn run(mut self) -> Ran {
        soon(self.0.spawn().unwrap().wait_with_output()).await.unwrap().into()
    }

    /// Runs it, and expects this exit code.
    pub(crate) async fn exits(self, code: i32) -> Ran {
        let ran = self.run().await;
        assert_eq!(ran.code, code, "{ran:#?}");
        ran
    }

    pub(crate) fn spawn(mut self) -> Watched {
        Watched::spawn(&mut self.0, PATIENCE).unwrap()
    }
}

#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl From<Output> for Ran {
    fn from(Output { status, stdout, stderr }: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self { code: status.code().expect("no signal"), out: text(stdout), err: text(stderr) }
    }
}

impl Ran {
    pub(crate) fn has(&self, text: &str) -> bool {
        unwrapped(&self.out).contains(text)
    }

    #[track_caller]
    pub(crate) fn says(self, text: &str) -> Self {
        assert!(self.has(text), "no {text:?} in\n{}\n{}", self.out, self.err);
        self
    }

    #[track_caller]
    pub(crate) fn warns(self, text: &str) -> Self {
        assert!(unwrapped(&self.err).contains(text), "no {text:?} in\n{}\n{}", self.err, self.out);
        self
    }

    #[track_caller]
    pub(crate) fn hides(self, text: &str) -> Self {
        assert!(!self.out.contains(text) && !self.err.contains(text), "{text:?} in {self:#?}");
        self
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).expect(&self.out)
    }

    pub(crate) fn json_lines(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    }
}

fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
