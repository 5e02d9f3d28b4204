//! The shell that leads a child's process group, and kills the group when the node's process dies.

use std::io::{self, PipeWriter, Read};
use std::process::Stdio;

use rustix::process::Pid;
use tokio::process::{Child, Command};

use crate::mutex::Mutex;

const SHELL: &str = "/bin/sh";

/// The shell survives the signals that a child may send to its own group, and says when that is so.
/// Nobody writes to its input, which closes with the node's process.
///
/// A use of the terminal would stop the group for ever, because no user can bring it to the foreground.
const SCRIPT: &str = r#"# handover: ends this process group with its step
trap '' HUP INT QUIT ABRT ALRM TERM USR1 USR2 PIPE TSTP
trap 'trap "" TTOU; echo "handover: a child process cannot use the terminal, and is killed" >&2; kill -s KILL 0' TTIN TTOU
echo
read -r line
kill -s KILL 0"#;

/// On macOS, a new pipe is inheritable for a moment. A process that got a watchdog's pipe would keep
/// it open after the node's death.
static SPAWNING: Mutex<()> = Mutex::new(());

fn exclusively<T>(spawn: impl FnOnce() -> T) -> T {
    let _guard = cfg!(target_vendor = "apple").then(|| SPAWNING.lock());
    spawn()
}

/// No other group can get its group's id until it has been reaped.
#[derive(Debug)]
pub(super) struct Watchdog {
    shell: Child,
    group: Pid,
}

impl Watchdog {
    /// Also returns the pipe whose closing kills the group.
    pub(super) async fn start() -> io::Result<(Self, PipeWriter)> {
        Self::start_with(SHELL).await
    }

    async fn start_with(shell: &str) -> io::Result<(Self, PipeWriter)> {
        let failed = |error: io::Error| {
            let advice = match error.kind() {
                io::ErrorKind::NotFound => "; add a shell to the image, such as that of BusyBox",
                _ => "",
            };
            let text =
                format!("cannot start {shell}, which ends a child process when the node dies");
            io::Error::new(error.kind(), format!("{text}: {error}{advice}"))
        };
        let spawned = exclusively(|| {
            let ((input, lifeline), (ready, output)) = (io::pipe()?, io::pipe()?);
            let mut command = Command::new(shell);
            command.args(["-c", SCRIPT]).env_clear().current_dir("/").process_group(0);
            command.stdin(input).stdout(output).stderr(Stdio::inherit());
            Ok((command.spawn()?, lifeline, ready))
        });
        let (shell, lifeline, mut ready) = spawned.map_err(failed)?;
        // A blocking thread also keeps a paused clock from jumping meanwhile.
        tokio::task::spawn_blocking(move || ready.read_exact(&mut [0])).await?.map_err(failed)?;
        let group = shell.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let group = group.ok_or_else(|| failed(io::Error::other("it has no process id")))?;
        Ok((Self { shell, group }, lifeline))
    }

    pub(super) const fn group(&self) -> Pid {
        self.group
    }

    /// No moment is unguarded: the child holds a copy of the watchdog's pipe until it executes its
    /// program, and it joins the group before that.
    pub(super) fn spawn_in_group(&self, command: &mut Command) -> io::Result<Child> {
        let child =
            exclusively(|| command.process_group(self.group.as_raw_nonzero().get()).spawn());
        command.process_group(0);
        child
    }

    /// Reaps the shell if it has exited. The group must have been killed before.
    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.shell.try_wait(), Ok(None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn an_image_without_a_shell_gets_an_error_that_says_what_to_do() {
        let error = Watchdog::start_with("/no/sh").await.unwrap_err().to_string();
        assert!(
            error.starts_with("cannot start /no/sh") && error.contains("add a shell"),
            "{error}"
        );
    }
}
