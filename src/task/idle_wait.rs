//! [`Cx::idle`]: a step's wait for input from outside the library.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use super::rate_waits::RateWaits;
use super::yielding::{YIELD_DELAY, drop_step};
use super::{Cx, Wait};
use crate::error::{Error, Result};

/// A loop that ignores `None` must not keep its thread.
const REPEAT_DELAY: Duration = Duration::from_millis(10);

/// # Waiting for input
impl Cx {
    /// Awaits input from outside, such as a socket's `next()`, and marks the wait as idle. Returns
    /// `None`, and drops `input`, once the task must move, pause or stop. Say goodbye to the source
    /// then, and end the step. This method is cancel-safe if `input` is.
    ///
    /// The wait is no hang, however long it lasts. It does not count against the step's timeout,
    /// and holds neither a drain nor a [slot](Cx#slots). That applies to the whole step, so also
    /// to the other branches of a `select!`. To detect a dead connection, put a
    /// `tokio::time::timeout` inside this call.
    ///
    /// | in | save each input with | after `None` |
    /// |---|---|---|
    /// | a [`Run`](crate::tasks::Run) | `checkpoint` | Return. A last `checkpoint` saves its state, and then returns an error. |
    /// | a [`Task`](crate::Task) | [`Step::More`](crate::Step::More) | Return `Step::More`, which keeps the state. |
    /// | a flow's step | [`checkpoint`](crate::flow::StepCx::checkpoint) | Return. The step is repeated from its partial result. |
    ///
    /// The last saved state is committed during the wait. Changes since then are not, so a crash
    /// loses them however old they are. A `Task` should therefore handle one input or batch in each
    /// step. To keep a connection open across inputs, write a `Run`.
    ///
    /// **`None` never ends the run.** An output or an error that follows it is discarded: the task
    /// resumes from its last saved state, and uses up no attempt. Only a step that runs
    /// [at most once](crate::flow::Call::at_most_once) keeps its result. Further calls in the same
    /// step return `None` too, and after a second they drop the step.
    ///
    /// The pause of a kind or key holds a flow's step inside this call. A `Task` that uses this
    /// call loses its [lazy encoding](crate::Task::lazy_encoding), and can get one `None` so that
    /// its earlier steps are saved.
    ///
    /// ```
    /// use handover::prelude::*;
    /// use handover::tasks::{Run, RunCx};
    /// use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    /// use tokio::net::TcpStream;
    ///
    /// struct Feed;
    ///
    /// impl Run for Feed {
    ///     const KIND: &'static str = "feed";
    ///     type Args = String;
    ///     type State = u64;
    ///     type Output = ();
    ///
    ///     async fn run(&self, cx: &mut RunCx<u64>, address: &String) -> Result<()> {
    ///         let mut offset = cx.state()?;
    ///         let (reader, mut writer) = TcpStream::connect(address).await?.into_split();
    ///         writer.write_all(format!("from {offset}\n").as_bytes()).await?;
    ///         let mut lines = BufReader::new(reader).lines();
    ///         while let Some(line) = cx.idle(lines.next_line()).await {
    ///             let line = line?.ok_or_else(|| handover::Error::retry("the feed has closed"))?;
    ///             println!("{line}");
    ///             offset += 1;
    ///             cx.checkpoint(&offset).await?;
    ///         }
    ///         Ok(writer.write_all(b"bye\n").await?) // the run continues on another node
    ///     }
    /// }
    /// ```
    pub async fn idle<F: Future>(&self, input: F) -> Option<F::Output> {
        if let Some(since) = self.local.interrupted_at() {
            Box::pin(sleep(REPEAT_DELAY)).await;
            if since.elapsed() >= YIELD_DELAY {
                match drop_step(self.shared()).await {}
            }
            return None;
        }
        let _waiting = self.waiting(Wait::Input);
        let _of_attempt = self.rate_waits.as_deref().map(RateWaits::begin);
        let is_of_flow = self.rate_waits.is_some();
        let has_unkept_steps = !is_of_flow && self.shared().account.lock().has_unkept_steps;
        let mut input = pin!(input);
        let arrived = async {
            // Ending a flow's step would repeat its effects, and would interrupt its siblings.
            if is_of_flow {
                loop {
                    self.until_resumed().await.ok()?;
                    if let Some(output) = self.unless_paused(input.as_mut()).await {
                        return Some(output);
                    }
                }
            }
            tokio::select! {
                biased;
                () = self.shared().pause_changed(None) => None,
                output = input => Some(output),
                // The loop cannot encode the state while the step borrows it.
                () = async {}, if has_unkept_steps => None,
            }
        };
        let output = tokio::select! {
            biased;
            () = self.leaving() => None,
            output = arrived => output,
        };
        if output.is_none() {
            self.local.interrupt();
        }
        output
    }

    /// Discards the end of a step whose idle wait was interrupted. Such a step has only left its
    /// loop, or has failed to say goodbye.
    pub(crate) fn unless_interrupted<T>(&self, result: Result<T>) -> Result<T> {
        match result {
            Err(error) if error.is_stuck() || error.is_unreadable() => Err(error),
            _ if self.local.interrupted_at().is_some() && !self.must_finish => Err(Error::moved()),
            result => result,
        }
    }
}
