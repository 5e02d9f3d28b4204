//! `docs/tutorial.md` shows the code of `examples/tutorial.rs`, and its steps work as described.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use observer::child::{Watched, example};
use rustix::process::{Signal, WaitOptions, waitpid};
use tokio::process::Command;

const PAGE: &str = include_str!("../docs/tutorial.md");
const EXAMPLE: &str = include_str!("../examples/tutorial.rs");

/// The limit on each wait. Only a failing test reaches it.
const PATIENCE: Duration = Duration::from_secs(120);

#[test]
fn the_pages_rust_blocks_add_up_to_the_example() {
    let blocks = PAGE.split("```rust\n").skip(1);
    let blocks: Vec<&str> = blocks.map(|rest| rest.split_once("```").unwrap().0).collect();
    let (_header, program) = EXAMPLE.split_once("\n\n").unwrap();
    let lines = program.split_inclusive('\n').filter(|line| !line.starts_with("// ANCHOR"));
    assert_eq!(blocks.join("\n"), lines.collect::<String>());
}

#[tokio::test]
async fn the_task_survives_a_deploy_a_kill_and_a_stall() {
    let folder = tempfile::tempdir().unwrap();
    let ledger = folder.path().join("ledger.txt");
    let start = async |id, seed| Node::start(folder.path(), id, seed).await;

    // Two nodes.
    let mut a = start("a", None).await;
    let first = a.next_step().await;
    assert_eq!(first.invoice, 1);
    let mut b = start("b", Some(a.address.clone())).await;
    a.wait_for_new_steps(&ledger).await;

    // A deploy repeats no step.
    a.signal(Signal::TERM);
    let output = a.remaining_output().await;
    assert_eq!(output.last().unwrap(), "tasks handed over: 1");
    assert!(a.process.child.wait().await.unwrap().success());
    let handed_over = b.next_step().await;
    assert_eq!(handed_over.invoice, a.last_invoice + 1);
    assert!(handed_over.epoch > first.epoch);

    // After a kill, the task resumes from a checkpoint.
    let mut a = start("a", Some(b.address.clone())).await;
    b.wait_for_new_steps(&ledger).await;
    b.signal(Signal::KILL);
    b.remaining_output().await;
    let resumed = a.next_step().await;
    assert!((handed_over.invoice..=b.last_invoice + 1).contains(&resumed.invoice));
    assert!(resumed.epoch > handed_over.epoch);

    // The ledger refuses the write of a stalled owner.
    let mut b = start("b", Some(a.address.clone())).await;
    let mut c = start("c", Some(a.address.clone())).await;
    a.wait_for_new_steps(&ledger).await;
    let stale = a.stall_before_a_write(&ledger).await;
    let owner = tokio::select! {
        _ = b.next_step() => &mut b,
        _ = c.next_step() => &mut c,
    };
    let current = owner.wait_for_new_steps(&ledger).await;
    assert!(current.epoch > resumed.epoch);
    a.signal(Signal::CONT);
    let line = a.next_line().await.unwrap();
    let epoch = line.strip_prefix(&format!("invoice {stale}: refused, the ledger is at epoch "));
    assert!(epoch.expect(&line).parse::<u64>().unwrap() >= current.epoch);

    // The task continues, and the ledger has each invoice once.
    owner.wait_for_new_steps(&ledger).await;
    let invoices = invoices(&ledger);
    assert_eq!(invoices, (1..=invoices.len() as u64).collect::<Vec<_>>());
}

/// The invoices in the ledger, in the order in which they were written.
fn invoices(ledger: &Path) -> Vec<u64> {
    let text = fs::read_to_string(ledger).unwrap_or_default();
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| line.split_once(' ').unwrap().0.parse().unwrap()).collect()
}

/// The line that a step prints when it begins.
struct Step {
    invoice: u64,
    epoch: u64,
}

impl Step {
    fn parse(line: &str) -> Option<Self> {
        let (invoice, rest) = line.strip_prefix("invoice ")?.split_once(": ")?;
        let (cents, epoch) = rest.split_once(" cents so far, epoch ")?;
        let step = Self { invoice: invoice.parse().unwrap(), epoch: epoch.parse().unwrap() };
        assert_eq!(cents.parse(), Ok((step.invoice - 1) * 250), "the state is intact");
        Some(step)
    }
}

/// A process of the example. Dropping it kills the process.
struct Node {
    id: &'static str,
    process: Watched,
    address: String,
    /// The invoice of the last step that was read from the output.
    last_invoice: u64,
}

impl Node {
    /// Starts a node on a free port, and waits until it is ready.
    async fn start(folder: &Path, id: &'static str, seed: Option<String>) -> Self {
        let mut command = Command::new(example("tutorial"));
        command.args([id, "127.0.0.1:0"]).args(seed).current_dir(folder);
        let process = Watched::spawn(&mut command, PATIENCE).unwrap();
        let mut node = Self { id, process, address: String::new(), last_invoice: 0 };
        let ready = node.next_line().await.expect("the node starts");
        node.address = ready.split_once(" is ready on ").expect(&ready).1.to_owned();
        node
    }

    /// Returns `None` once the process has exited. Cancel-safe.
    async fn next_line(&mut self) -> Option<String> {
        let line = self.process.next_line().await.expect(self.id)?;
        println!("[{}] {line}", self.id);
        if let Some(step) = Step::parse(&line) {
            self.last_invoice = step.invoice;
        }
        Some(line)
    }

    async fn next_step(&mut self) -> Step {
        let line = self.next_line().await.expect("the node is running");
        Step::parse(&line).expect(&line)
    }

    async fn remaining_output(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(line) = self.next_line().await {
            lines.push(line);
        }
        lines
    }

    /// Waits until the node begins the step for `invoice`, unless it has done so already.
    async fn wait_for_step(&mut self, invoice: u64) {
        while self.last_invoice < invoice {
            self.next_step().await;
        }
    }

    /// Waits until the node has added three invoices to the ledger, and returns its next step.
    /// Meanwhile the nodes that have just joined receive a checkpoint.
    async fn wait_for_new_steps(&mut self, ledger: &Path) -> Step {
        self.wait_for_step(invoices(ledger).len() as u64 + 3).await;
        self.next_step().await
    }

    /// Stops the process inside a step that has not written yet, and returns the step's invoice.
    async fn stall_before_a_write(&mut self, ledger: &Path) -> u64 {
        // While the test holds the lock, the step can neither write nor be stopped with the lock.
        let lock = File::open(ledger).unwrap();
        lock.lock().unwrap();
        let invoice = invoices(ledger).len() as u64 + 1;
        self.wait_for_step(invoice).await;
        self.signal(Signal::STOP);
        let (_, status) =
            waitpid(Some(self.process.pid().unwrap()), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped());
        invoice
    }

    fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }
}
