//! A process of the service, seen from outside: its output, its ports and its exit code.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use observer::child::Guard;
use rustix::process::Signal;
use tempfile::NamedTempFile;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const SHEEP: &str = env!("CARGO_BIN_EXE_sheep");

pub(crate) fn until<T>(what: impl Fn() -> String, mut found: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(value) = found() {
            return value;
        }
        assert!(begun.elapsed() < TIMEOUT, "never: {}", what());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a request such as `GET /ready`, and returns the status and the body.
pub(crate) fn request(address: &str, line: &str, headers: &[&str]) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    let head = format!("{line} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

pub(crate) struct Process {
    child: Guard,
    output: NamedTempFile,
}

impl Process {
    pub(crate) fn sheep(variables: &[(&str, &str)]) -> Self {
        Self::spawn(&mut Command::new(SHEEP), variables)
    }

    /// Starts the process in memory, with a cluster and ports of its own, and with no other variable.
    pub(crate) fn spawn(command: &mut Command, variables: &[(&str, &str)]) -> Self {
        let output = NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        command.env_clear().env("HANDOVER_CLUSTER", observer::cluster_name());
        command.env("HANDOVER_HTTP", "127.0.0.1:0").env("HANDOVER_CONSOLE", "127.0.0.1:0");
        command.env("HANDOVER_IN_MEMORY", "1");
        command.envs(variables.iter().copied()).stdout(file()).stderr(file());
        Self { child: Guard::spawn(command).unwrap(), output }
    }

    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.output.path()).unwrap()).into_owned()
    }

    /// Waits for a text in the output, and returns the word that follows it.
    pub(crate) fn logged(&self, text: &str) -> String {
        let word = || {
            let output = self.output();
            Some(output.split_once(text)?.1.split_once([' ', '\n'])?.0.to_owned())
        };
        until(|| format!("{text:?} in {}", self.output()), word)
    }

    pub(crate) fn http_address(&self) -> String {
        self.logged("serving HTTP on http://")
    }

    pub(crate) fn http(&self, line: &str) -> (u16, String) {
        request(&self.http_address(), line, &[])
    }

    pub(crate) fn console(&self, line: &str, headers: &[&str]) -> (u16, String) {
        request(&self.logged("serving the console on http://"), line, headers)
    }

    pub(crate) fn ready(self) -> Self {
        until(|| self.output(), || (self.http("GET /ready").0 == 200).then_some(()));
        self
    }

    /// Waits until the task `count/a` has counted beyond a number, and returns its count.
    pub(crate) fn counts_beyond(&self, number: u64) -> u64 {
        let count = || {
            let progress: serde_json::Value = self.http("GET /count/a").1.parse().ok()?;
            progress["done"].as_u64().filter(|done| *done > number)
        };
        until(|| self.output(), count)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    pub(crate) fn exit_code(&mut self) -> i32 {
        let output = || fs::read_to_string(self.output.path()).unwrap();
        until(output, || self.child.try_wait().unwrap()).code().unwrap()
    }

    /// Returns the exit code, after a stop that is quicker than the default accept delay.
    pub(crate) fn stop_at_once(&mut self, signal: Signal) -> i32 {
        let begun = Instant::now();
        self.signal(signal);
        let code = self.exit_code();
        assert!(begun.elapsed() < Duration::from_secs(4), "{}", self.output());
        code
    }
}
