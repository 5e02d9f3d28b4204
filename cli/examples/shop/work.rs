//! The shop's tasks. Each misbehaves on request, as real ones do without being asked.

use std::path::PathBuf;
use std::time::Duration;

use handover::{Cx, Error, Result, Retry, Step, Task};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// How a task behaves.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Order {
    pub(crate) steps: u64,
    pub(crate) step_ms: u64,
    /// Sets in at the fourth step.
    pub(crate) fault: Option<Fault>,
    /// The text of its errors.
    pub(crate) error: String,
    /// The fault is over once this file exists.
    pub(crate) mended_by: Option<PathBuf>,
    /// The size of its state.
    pub(crate) bytes: usize,
    /// It starts so many children with this order, and waits for them.
    pub(crate) children: u32,
}

impl Default for Order {
    fn default() -> Self {
        let error = "connection refused (crm:443)".to_owned();
        Self {
            steps: 36_000,
            step_ms: 100,
            fault: None,
            error,
            mended_by: None,
            bytes: 0,
            children: 0,
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fault {
    Fails,
    Fatal,
    Panics,
    /// Awaits for ever.
    Hangs,
    /// Never awaits.
    Blocks,
    /// Waits for a closure that never returns.
    Closure,
    /// Ends its process.
    Aborts,
    /// Makes a state that is over the limit.
    Grows,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Position {
    done: u64,
    ballast: String,
}

/// The kind `import`, with its state in some version.
#[derive(Clone, Debug, Default)]
pub(crate) struct Import<const VERSION: u32> {
    pub(crate) timeout: Option<Duration>,
    pub(crate) run_timeout: Option<Duration>,
    pub(crate) retry: Retry,
}

impl<const VERSION: u32> Task for Import<VERSION> {
    const KIND: &'static str = "import";
    const STATE_VERSION: u32 = VERSION;
    type Args = Order;
    type State = Position;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, order: &Order, at: &mut Position) -> Result<Step<u64>> {
        if order.children > 0 {
            return gather(cx, order).await.map(Step::Done);
        }
        let is_mended = order.mended_by.as_ref().is_some_and(|file| file.exists());
        let for_ever = || std::thread::sleep(Duration::MAX);
        match order.fault.filter(|_| at.done >= 3 && !is_mended) {
            Some(Fault::Fails) => return Err(Error::retry(&order.error)),
            Some(Fault::Fatal) => return Err(Error::fatal(&order.error)),
            Some(Fault::Panics) => panic!("{}", order.error),
            Some(Fault::Hangs) => std::future::pending().await,
            Some(Fault::Blocks) => for_ever(),
            Some(Fault::Closure) => cx.blocking(for_ever).await?,
            Some(Fault::Aborts) => std::process::abort(),
            Some(Fault::Grows) => at.ballast = "x".repeat(65 << 20),
            None => at.ballast = "x".repeat(order.bytes),
        }
        sleep(Duration::from_millis(order.step_ms)).await;
        at.done += 1;
        cx.progress(at.done, order.steps);
        Ok(if at.done < order.steps { Step::More } else { Step::Done(at.done) })
    }

    fn retry(&self) -> Retry {
        self.retry.clone()
    }

    fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    fn run_timeout(&self) -> Option<Duration> {
        self.run_timeout
    }
}

async fn gather(cx: &Cx, order: &Order) -> Result<u64> {
    let mut parts = Vec::new();
    for part in 0..order.children {
        let order = Order { children: 0, ..order.clone() };
        parts.push(cx.child::<Import<1>>(format!("part-{part}"), order).await?);
    }
    let mut rows = 0;
    for part in &parts {
        rows += cx.wait(part).await?;
    }
    Ok(rows)
}

/// The kind `import` of a careless release: the same version, and another type for a field.
#[derive(Debug)]
pub(crate) struct Careless;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Reworked {
    done: Vec<u64>,
}

impl Task for Careless {
    const KIND: &'static str = "import";
    type Args = Order;
    type State = Reworked;
    type Output = u64;

    async fn step(&self, _: &mut Cx, order: &Order, _: &mut Reworked) -> Result<Step<u64>> {
        Ok(Step::Wait(Duration::from_millis(order.step_ms)))
    }
}
