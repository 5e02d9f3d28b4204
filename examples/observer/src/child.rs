//! Child processes that end when a test drops them. [`crate::process`] has those that speak JSON.

use std::io::{self, BufRead};
use std::ops::{Deref, DerefMut};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::time::timeout;

/// The folder `target/PROFILE` of the running test, or an empty path if it is unknown.
pub fn profile_folder() -> PathBuf {
    // A test is in target/PROFILE/build/PACKAGE/HASH/out.
    let test = std::env::current_exe().unwrap_or_default();
    test.ancestors().nth(5).map(PathBuf::from).unwrap_or_default()
}

/// The program of an example, in the target folder of the running test.
///
/// # Panics
/// If the example is not built.
pub fn example(name: &str) -> PathBuf {
    let program = profile_folder().join("examples").join(name);
    assert!(
        program.exists(),
        "{} is not built: run `cargo test --workspace --no-run` first",
        program.display()
    );
    program
}

/// A child process. Dropping the guard ends the process, and waits for its exit.
#[derive(Debug)]
pub struct Guard {
    child: Child,
    stop: Stop,
}

#[derive(Debug)]
enum Stop {
    Signal(Signal),
    KillGroup,
}

impl Guard {
    /// Starts a process that the guard kills.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        Self::with_stop_signal(command, Signal::KILL)
    }

    /// Starts a process that exits on `signal`.
    pub fn with_stop_signal(command: &mut Command, signal: Signal) -> io::Result<Self> {
        Ok(Self { child: command.spawn()?, stop: Stop::Signal(signal) })
    }

    /// Starts a process without input, which the guard kills together with its descendants.
    pub fn group(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).stdin(Stdio::null()).spawn()?;
        Ok(Self { child, stop: Stop::KillGroup })
    }

    /// The process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends a signal to this one process.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(self.pid(), signal)?)
    }

    /// Reads one line of the piped output, and closes the pipe. Empty if the process exits first.
    pub fn first_line(&mut self) -> Result<String> {
        let output = self.child.stdout.take().context("the output is not piped")?;
        let mut line = String::new();
        io::BufReader::new(output).read_line(&mut line)?;
        Ok(line)
    }
}

impl Deref for Guard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Guard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = match self.stop {
            Stop::KillGroup => kill_process_group(self.pid(), Signal::KILL),
            // After a wait, the id may belong to another process.
            Stop::Signal(_) if matches!(self.child.try_wait(), Ok(Some(_))) => return,
            Stop::Signal(signal) => kill_process(self.pid(), signal),
        };
        let _ = self.child.wait();
    }
}

/// A child process whose output an async test reads line by line. Dropping it kills the process.
#[derive(Debug)]
pub struct Watched {
    /// The process.
    pub child: tokio::process::Child,
    /// The lines that have been read.
    pub printed: Vec<String>,
    output: Lines<BufReader<tokio::process::ChildStdout>>,
    timeout: Duration,
}

impl Watched {
    /// Starts a process. Each wait for its output or its exit fails after `timeout`.
    pub fn spawn(command: &mut tokio::process::Command, timeout: Duration) -> Result<Self> {
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = child.stdout.take().context("the output is not piped")?;
        Ok(Self { child, printed: Vec::new(), output: BufReader::new(output).lines(), timeout })
    }

    /// The process id. Fails after a wait for the exit.
    pub fn pid(&self) -> Result<Pid> {
        self.child.id().and_then(|id| Pid::from_raw(id as i32)).context("the process has exited")
    }

    /// Sends a signal to this one process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.pid()?, signal)?)
    }

    /// The next line, or `None` at the end of the output. Cancel-safe.
    pub async fn next_line(&mut self) -> Result<Option<String>> {
        let line = timeout(self.timeout, self.output.next_line()).await;
        let line = line.with_context(|| format!("no output after {:?}", self.printed.last()))??;
        self.printed.extend(line.clone());
        Ok(line)
    }

    /// Reads up to the next line that contains `text`, and returns that line.
    pub async fn line_with(&mut self, text: &str) -> Result<String> {
        let found = timeout(self.timeout, async {
            while let Some(line) = self.next_line().await? {
                if line.contains(text) {
                    return Ok(line);
                }
            }
            bail!("the output ended without {text:?}: {:#?}", self.printed)
        })
        .await;
        found.with_context(|| format!("no {text:?}; the last line is {:?}", self.printed.last()))?
    }

    /// The first line of the piped standard error.
    pub async fn error_line(&mut self) -> Result<String> {
        let errors = self.child.stderr.as_mut().context("standard error is not piped")?;
        let line = timeout(self.timeout, BufReader::new(errors).lines().next_line()).await??;
        line.context("standard error is empty")
    }

    /// Sends a signal, reads the output to its end, and returns all lines since the start.
    pub async fn stop(mut self, signal: Signal) -> Result<Vec<String>> {
        self.signal(signal)?;
        while self.next_line().await?.is_some() {}
        Ok(self.printed)
    }

    /// Waits for the exit. The result has no standard output.
    pub async fn end(self) -> Result<Output> {
        Ok(timeout(self.timeout, self.child.wait_with_output()).await??)
    }

    /// Closes the output's pipe, as `head` does, and waits for the exit.
    pub async fn hang_up(self) -> Result<Output> {
        drop(self.output);
        Ok(timeout(self.timeout, self.child.wait_with_output()).await??)
    }
}
