//! The desk of the person on call: the real program, pointed at one node.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Shop, cluster_name, shop_program, until};

/// The task of most tests.
pub(crate) const TASK: &str = "import/1";

/// A cluster's name, and a directory for its files.
pub(crate) struct Site {
    pub(crate) name: String,
    files: TempDir,
}

impl Site {
    pub(crate) fn new() -> Self {
        Self { name: cluster_name(), files: tempfile::tempdir().unwrap() }
    }

    /// Starts a node, and waits until it is ready and its seed knows that.
    pub(crate) fn node(&self, id: &str, seed: Option<&Shop>, settings: &[&str]) -> Shop {
        let shop = self.spawn(id, seed, settings);
        until("it is ready", || shop.get("/ready"));
        if let Some(seed) = seed {
            seed.sees_up(&shop);
        }
        shop
    }

    /// Starts a node, and waits only until it listens.
    pub(crate) fn spawn(&self, id: &str, seed: Option<&Shop>, settings: &[&str]) -> Shop {
        Shop::spawn(shell(""), &self.name, id, seed, settings)
    }

    pub(crate) fn path(&self, file: &str) -> String {
        self.file(file).to_str().unwrap().to_owned()
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        std::fs::write(self.file(file), text).unwrap();
    }

    fn file(&self, file: &str) -> PathBuf {
        self.files.path().join(file)
    }
}

/// Runs the example after some commands of the shell. An abort leaves no core dump.
pub(crate) fn shell(before: &str) -> Command {
    let mut command = Command::new("sh");
    let script = format!("ulimit -c 0\n{before}\nexec \"$0\" \"$@\"");
    command.args(["-c", &script]).arg(shop_program()).env("RUST_BACKTRACE", "0");
    command
}

/// The output of the program.
pub(crate) struct Said(String);

impl Said {
    /// The program wraps lines.
    pub(crate) fn has(&self, part: &str) -> bool {
        self.0.split_whitespace().collect::<Vec<_>>().join(" ").contains(part)
    }

    #[track_caller]
    pub(crate) fn without(self, part: &str) -> Self {
        assert!(!self.has(part), "it should not say {part:?}:\n{}", self.0);
        self
    }

    /// The arguments of the first command that the program has proposed.
    pub(crate) fn command(&self) -> Vec<String> {
        let line = self.0.lines().find_map(|line| line.trim().strip_prefix("> handover "));
        line.expect("it proposes a command").split(' ').map(str::to_owned).collect()
    }

    /// Runs that command.
    pub(crate) fn obey(&self, at: &Shop) -> Self {
        at.order(&self.command().iter().map(String::as_str).collect::<Vec<_>>())
    }
}

impl Shop {
    fn program(&self, arguments: &[&str]) -> Result<Said, String> {
        let mut program = Command::new(env!("CARGO_BIN_EXE_handover"));
        let output = program.env_clear().args(["--url", &self.url()]).args(arguments).output();
        let output = output.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(Said(text)) } else { Err(text) }
    }

    /// Runs a command that has to succeed at once.
    #[track_caller]
    pub(crate) fn order(&self, arguments: &[&str]) -> Said {
        self.program(arguments).unwrap_or_else(|text| panic!("{arguments:?}: {text}"))
    }

    /// Repeats a command until one answer has all the parts.
    pub(crate) fn says(&self, arguments: &[&str], parts: &[&str]) -> Said {
        let said = until(&format!("{} says {parts:#?}", self.id), || {
            let said = self.program(arguments)?;
            if parts.iter().all(|part| said.has(part)) {
                return Ok(said);
            }
            // Each look starts a process.
            std::thread::sleep(Duration::from_millis(200));
            Err(said.0)
        });
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        println!("[{test}] {}$ handover {}\n{}", self.id, arguments.join(" "), said.0);
        said
    }

    pub(crate) fn why(&self, parts: &[&str]) -> Said {
        self.says(&["why", TASK], parts)
    }

    pub(crate) fn status(&self, parts: &[&str]) -> Said {
        self.says(&["status"], parts)
    }

    /// Waits until nothing needs a person.
    pub(crate) fn calms_down(&self) {
        self.waits_for("calm", "/api/overview", |overview| overview["needs_you"] == 0);
    }

    /// Waits until the task makes progress on a node, beyond the step at which faults set in.
    pub(crate) fn sees_progress_on(&self, node: &Self) {
        let mut first = None;
        self.waits_for("progress", &format!("/api/task?name={TASK}"), |task| {
            let done = task["activity"]["progress"]["done"].as_u64();
            let done = done.filter(|_| task["node"] == node.id);
            done.is_some_and(|done| done > 3.max(*first.get_or_insert(done)))
        });
    }

    /// Waits until another node is up, and answers this one.
    pub(crate) fn sees_up(&self, other: &Self) {
        self.waits_for("a node that is up", "/api/overview", |overview| {
            let mut nodes = overview["nodes"].as_array().unwrap().iter();
            nodes.any(|it| {
                it["node"] == other.id && it["state"] == "up" && it["report"]["ready"] == true
            })
        });
    }

    /// Waits until this node's task has a checkpoint on another node.
    pub(crate) fn is_backed_up(&self) {
        self.sees_progress_on(self);
        self.waits_for("a replica", &format!("/api/node/can-stop?node={}", self.id), |check| {
            check["only_here"].as_array().unwrap().is_empty()
        });
    }

    fn waits_for(&self, what: &str, path: &str, mut holds: impl FnMut(&Value) -> bool) {
        until(what, || {
            let text = self.get(path)?;
            if holds(&serde_json::from_str(&text).unwrap()) { Ok(()) } else { Err(text) }
        });
    }

    /// Starts the task on this node, which may hand it on later.
    pub(crate) fn run_here(&self, order: &[(&str, &str)]) {
        self.run(TASK, order);
        until("it is here", || self.program(&["move", TASK, "--to", &self.id]));
    }
}
