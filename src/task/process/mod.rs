//! Child processes that end with their step.
//!
//! Each child has a process group of its own, which a watchdog leads. The node kills that group
//! when the step ends, and the watchdog kills it when the node's process dies.

mod group;
mod reaper;
mod watchdog;

use std::io;
use std::process::{ExitStatus, Output, Stdio};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::oneshot;
use tracing::Instrument;

use self::group::Group;
pub(crate) use self::group::Processes;
use self::reaper::Reaper;
use self::watchdog::Watchdog;
use super::Cx;

/// # Child processes
impl Cx {
    /// Starts a child process that cannot outlive this step. Cancel-safe.
    ///
    /// The child and its descendants are killed with SIGKILL at the first of these events:
    ///
    /// - The step returns, fails, panics, times out or is dropped, wherever the [`ChildProcess`] is
    ///   by then. In a [`Run`](crate::tasks::Run) or a flow's step, the child lives through checkpoints.
    /// - The `ChildProcess` is dropped.
    /// - The node's process dies, even from SIGKILL.
    ///
    /// The task waits until they are gone, for at most 5 s, before it continues, ends or moves.
    /// A cancel drops the step after half a second. To end the child more gently, `select!` its wait
    /// with [`Cx::leaving`]: the step then has [`stop_grace`](crate::Timing::stop_grace).
    ///
    /// The step keeps its [slot](Cx#slots) while it has a child. Standard input is empty unless you
    /// set it. Ctrl-C in the node's terminal does not reach the child, and a child that uses that
    /// terminal for input is killed.
    ///
    /// ```
    /// use handover::{Cx, Error, Result};
    /// use tokio::process::Command;
    ///
    /// async fn transcode(cx: &Cx, from: &str, to: &str) -> Result<()> {
    ///     let mut ffmpeg = cx.spawn_process(Command::new("ffmpeg").args(["-y", "-i", from, to])).await?;
    ///     let status = ffmpeg.wait().await?;
    ///     if status.success() { Ok(()) } else { Err(Error::retry(format!("ffmpeg: {status}"))) }
    /// }
    /// ```
    ///
    /// # Limits
    /// The child gets a new process group, in place of the command's. A small `/bin/sh` in that
    /// group kills the group when the node dies.
    ///
    /// - Processes that leave the group can survive, such as daemons, a container of `docker run`,
    ///   and `timeout` without `--foreground`. So can those of another user, as under `sudo`.
    /// - The child continues while the node's process is suspended or cut off, so another node can
    ///   start a second one. Put [`Cx::fence`] into the name of its output, and rename that afterwards.
    /// - systemd sends SIGTERM to all of a service's processes, unless the unit has `KillMode=mixed`.
    ///
    /// # Errors
    /// The program cannot be started, or there is no `/bin/sh`, as in a distroless image. The
    /// message says which.
    ///
    /// # Panics
    /// The runtime has no I/O driver.
    pub async fn spawn_process(&self, command: &mut Command) -> io::Result<ChildProcess> {
        let (watchdog, lifeline) = Watchdog::start().await?;
        if self.scope.is_cancelled() {
            return Err(io::Error::other("no process is started, because the step has ended"));
        }
        // Outside the terminal's foreground group, a read of the inherited input would stop the child.
        if lacks_stdin(command.as_std()) {
            command.stdin(Stdio::null());
        }
        let mut child = watchdog.spawn_in_group(command).map_err(|error| {
            let program = command.as_std().get_program();
            io::Error::new(error.kind(), format!("cannot start {program:?}: {error}"))
        })?;
        let group = Arc::new(Group::new(watchdog.group(), lifeline, &self.local));
        let (report, exit) = oneshot::channel();
        let process = ChildProcess {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            stderr: child.stderr.take(),
            id: child.id().unwrap_or_default(),
            group: Arc::clone(&group),
            exit: Some(exit),
            status: None,
        };
        self.shared().processes.add(Arc::clone(&group));
        let reaper = Reaper { group, watchdog, child, report: Some(report) };
        self.shared().handle.spawn(reaper.run(self.scope.clone()).in_current_span());
        Ok(process)
    }

    /// Ends the processes of one attempt of a flow's step, and leaves those of concurrent steps.
    pub(crate) async fn end_own_processes(&self) {
        let (shared, is_own) = (self.shared(), |group: &Group| group.belongs_to(&self.local));
        if shared.processes.is_empty() {
            return;
        }
        let ended = async {
            // Work from `Cx::spawn` is part of the step, and may wait for a child.
            tokio::select! {
                biased;
                () = shared.processes.gone(is_own) => {}
                () = shared.tracker.wait() => shared.processes.end(is_own).await,
            }
        };
        Box::pin(ended).await;
    }
}

/// `Command` has no getter for its input, and shows it only in this text. Should that change, every
/// command keeps its input.
fn lacks_stdin(command: &std::process::Command) -> bool {
    let shows = |it: &std::process::Command| format!("{it:#?}").contains("\n    stdin: ");
    !shows(command) && shows(std::process::Command::new("").stdin(Stdio::null()))
}

/// A process that [`Cx::spawn_process`] has started. Dropping it kills the process and its
/// descendants, so keep it while you use its pipes.
#[derive(Debug)]
#[must_use = "the process is killed when this is dropped"]
#[non_exhaustive]
pub struct ChildProcess {
    /// The child's standard input, if the command has `Stdio::piped()` there.
    pub stdin: Option<ChildStdin>,
    /// The child's standard output, if it is piped.
    pub stdout: Option<ChildStdout>,
    /// The child's standard error, if it is piped.
    pub stderr: Option<ChildStderr>,
    id: u32,
    group: Arc<Group>,
    /// None once it has answered.
    exit: Option<oneshot::Receiver<ExitStatus>>,
    status: Option<ExitStatus>,
}

impl ChildProcess {
    /// Returns the child's process id. Another process can get that id once the child has exited.
    pub const fn id(&self) -> u32 {
        self.id
    }

    /// Closes [`stdin`](Self::stdin) unless you have taken it, and waits for the child to exit.
    /// Its descendants continue until the step ends. Cancel-safe.
    ///
    /// A child blocks when a pipe is full, so read each output that is piped.
    ///
    /// # Errors
    /// The status is unknown: other code has reaped the child, or the child has survived its step.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.stdin = None;
        if let Some(exit) = &mut self.exit {
            (self.status, self.exit) = (exit.await.ok(), None);
        }
        self.status.ok_or_else(|| io::Error::other("the exit status of the process is unknown"))
    }

    /// Like [`wait`](Self::wait), and also reads the outputs that are piped into memory, to their
    /// ends. Dropping the future kills the process.
    ///
    /// # Errors
    /// The same as for `wait`, or a pipe cannot be read.
    pub async fn wait_with_output(mut self) -> io::Result<Output> {
        let (stdout, stderr) = (read_all(self.stdout.take()), read_all(self.stderr.take()));
        let (status, stdout, stderr) = tokio::try_join!(self.wait(), stdout, stderr)?;
        Ok(Output { status, stdout, stderr })
    }

    /// Kills the child and its descendants with SIGKILL, and waits until they are gone, for at
    /// most 5 s. Cancel-safe.
    pub async fn kill(&mut self) {
        self.group.kill();
        self.group.gone.cancelled().await;
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.group.kill();
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}
