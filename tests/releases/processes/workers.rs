//! Clusters of workers: a queue or Postgres, a schedule, children, and nodes of two builds.

use std::fs;

use crate::fixtures::{FIFTH, FOURTH, SECOND, THIRD};
use crate::orders::{Script, Wait, Work};
use crate::postgres::{Server, until};
use crate::release::Builds;
use crate::support::Build;
use crate::talk::{Place, Talker};
use crate::{assert_understood, fifth, fourth, sixth, third, written};

pub const SCHEDULE: &str = "schedule/tick";

/// The settings that the workers of a cluster share.
pub struct Workers {
    pub place: Place,
    /// None: the nodes keep a queue, and have data directories.
    pub database: Option<Server>,
    /// The release that takes part, or that wrote the recording. It decides which features the tasks use.
    pub release: &'static str,
}

impl Workers {
    pub fn new(release: &'static str, database: Option<Server>) -> Self {
        Self { place: Place::new(), database, release }
    }

    /// Whether all nodes have the features of [`third`].
    pub fn has_third(&self) -> bool {
        self.release != SECOND
    }

    /// Whether all nodes have the features of [`fourth`].
    pub fn has_fourth(&self) -> bool {
        self.has_third() && self.release != THIRD
    }

    /// Whether all nodes have the features of [`fifth`].
    pub fn has_fifth(&self) -> bool {
        self.has_fourth() && self.release != FOURTH
    }

    /// Whether all nodes have the features of [`sixth`].
    pub fn has_sixth(&self) -> bool {
        self.has_fifth() && self.release != FIFTH
    }

    pub async fn start(
        &self,
        id: &str,
        build: &Build,
        seeds: &[&Talker],
        options: &[&str],
    ) -> Talker {
        let url = self.database.as_ref().map(Server::url);
        let mut options = options.to_vec();
        options.extend(url.iter().flat_map(|url| ["--database", url]));
        Talker::start_with(&self.place, id, build, seeds, &options).await
    }

    pub fn open_gate(&self) {
        fs::write(self.place.path().join("open"), "").unwrap();
    }

    /// All effects so far, as lines of a task's name and the effect.
    pub fn effects(&self) -> String {
        fs::read_to_string(self.place.path().join("effects")).unwrap_or_default()
    }

    pub fn effects_of(&self, task: &str) -> Vec<String> {
        let of_task = |line: &str| Some(line.strip_prefix(task)?.strip_prefix(' ')?.to_owned());
        self.effects().lines().filter_map(of_task).collect()
    }

    /// Waits for one more effect of a task.
    pub async fn next_effect(&self, task: &str) {
        let before = self.effects_of(task).len();
        until(task, async || self.effects_of(task).len() > before).await;
    }

    /// The numbers that a task has logged are consecutive: none is lost, and none is repeated.
    pub fn assert_consecutive(&self, task: &str) {
        let numbers = self.effects_of(task).into_iter().map(|effect| effect.parse().unwrap());
        let mut numbers: Vec<u64> = numbers.collect();
        numbers.sort_unstable();
        assert!(numbers.len() > 1, "{task}: {numbers:?}");
        assert!(numbers.windows(2).all(|two| two[1] == two[0] + 1), "{task}: {numbers:?}");
    }

    /// Leaves a task in each stage that lasts while the gate is closed.
    pub async fn fill(&self, node: &mut Talker) {
        self.fill_second(node).await;
        third::fill(self, node).await;
        fourth::fill(self, node).await;
        fifth::fill(self, node).await;
        sixth::fill(node).await;
    }

    /// The tasks of [`Self::fill`] are in their stages.
    pub async fn assert_filled(&self, node: &mut Talker) {
        assert_second_filled(node).await;
        if self.has_third() {
            third::assert_filled(node).await;
        }
        if self.has_fourth() {
            fourth::assert_filled(node).await;
        }
        if self.has_fifth() {
            fifth::assert_filled(node).await;
        }
        if self.has_sixth() {
            sixth::assert_filled(node).await;
        }
    }

    /// As [`Self::fill`], with only the stages of 466079c.
    pub async fn fill_second(&self, node: &mut Talker) {
        let (limited, century) = (
            Wait { limited: true, ..Wait::default() },
            Wait { seconds: 100 * 365 * 24 * 3600, ..Wait::default() },
        );
        for (name, script) in [
            ("running", Script::Gated),
            ("paused", Script::Gated),
            ("cancelled", Script::Gated),
            ("finished", Script::Quick),
            ("failed", Script::Failing),
            ("parent", Script::Parent),
        ] {
            node.ask(Work::Run(name.into(), script)).await.unwrap();
        }
        for (name, wait) in [
            ("limited", &limited),
            ("blocked", &limited),
            ("later", &century),
            ("withdrawn", &century),
        ] {
            node.ask(Work::Enqueue(name.into(), Script::Gated, wait.clone())).await.unwrap();
        }
        // Those of `running`, `paused`, `cancelled`, `limited` and the child.
        let is_other = |line: &str| ["tick ", "declared/"].iter().any(|it| line.starts_with(it));
        let keys = || self.effects().lines().filter(|line| !is_other(line)).count();
        until("five tasks wait at the gate", async || keys() >= 5).await;
        node.ask(Work::Pause("paused".into())).await.unwrap();
        for name in ["cancelled", "withdrawn"] {
            node.ask(Work::Cancel(name.into())).await.unwrap();
        }
        assert_second_filled(node).await;
    }

    /// Opens the gate, and checks that the tasks of [`Self::fill`] end with the state that `began`
    /// gave them, at a node of `ends`.
    pub async fn finish(&self, node: &mut Talker, began: &Build, ends: &Build) {
        let (began, ends) = (began.revision, ends.revision);
        self.open_gate();
        // A node learns of a paused run in the store by joining it.
        node.ask(Work::Run("paused".into(), Script::Gated)).await.unwrap();
        node.ask(Work::Resume("paused".into())).await.unwrap();
        node.ask(Work::Retry("failed".into())).await.unwrap();
        for name in ["running", "paused", "failed", "parent", "limited"] {
            node.until(Work::Output(name.into()), &format!("{began} to {ends}")).await;
        }
        assert_output(node, "finished", &format!("{began} to {began}")).await;
        assert_output(node, "blocked", &format!("{ends} to {ends}")).await;
        node.until(Work::State("later".into()), "waits_for_time").await;
        if self.has_third() {
            third::finish(node, began, ends).await;
        }
        if self.has_fourth() {
            fourth::finish(self, node, began).await;
        }
        if self.has_fifth() {
            fifth::finish(self, node, began, ends).await;
        }
        if self.has_sixth() {
            sixth::finish(node).await;
        }
    }
}

async fn assert_second_filled(node: &mut Talker) {
    for (name, state) in [
        ("running", "running"),
        ("parent", "running"),
        ("limited", "running"),
        ("paused", "paused"),
        ("finished", "finished"),
        ("failed", "failed"),
        ("cancelled", "cancelled"),
        ("withdrawn", "cancelled"),
        ("blocked", "waits_for_limit"),
        ("later", "waits_for_time"),
    ] {
        node.until(Work::State(name.into()), state).await;
    }
}

pub async fn assert_output(node: &mut Talker, name: &str, output: &str) {
    assert_eq!(node.ask(Work::Output(name.into())).await.as_deref(), Ok(output), "{name}");
}

/// Replaces two nodes of a release by today's build, and rolls back.
pub async fn deploys(workers: Workers, Builds { old, today }: Builds) {
    const COUNTERS: [&str; 3] = ["count/1", "count/2", "count/3"];
    let mut first = workers.start("n1", &old, &[], &["--schedule"]).await;
    let second = workers.start("n2", &old, &[&first], &["--schedule"]).await;
    workers.fill(&mut first).await;
    for name in COUNTERS {
        first.ask(Work::Enqueue(name.into(), Script::Counting, Wait::default())).await.unwrap();
    }
    let schedule = first.ask(Work::RunId(SCHEDULE.into())).await.unwrap();

    let (mut next, mut other) = (first, second);
    for (id, build) in [("n1", &today), ("n2", &today), ("n1", &old), ("n2", &old)] {
        assert_eq!(next.stop().await, Some(0), "{}", workers.place.logged(id));
        let replaced = workers.start(id, build, &[&other], &["--schedule"]).await;
        (next, other) = (other, replaced);
        // The queue runs on the node that stayed, so requests cross the builds in both directions.
        for (node, in_transaction) in [(&mut next, false), (&mut other, true)] {
            let name = format!("{id}/{}/{in_transaction}", build.revision);
            let wait = Wait { in_transaction, ..Wait::default() };
            node.ask(Work::Enqueue(name.clone(), Script::Quick, wait)).await.unwrap();
            node.ask(Work::Output(name)).await.unwrap();
            workers.assert_filled(node).await;
        }
        for task in COUNTERS.into_iter().chain(["tick"]) {
            workers.next_effect(task).await;
        }
    }
    assert_eq!(next.ask(Work::RunId(SCHEDULE.into())).await, Ok(schedule));
    workers.finish(&mut next, &old, &old).await;
    // Lets the last ticks start, which need not do so in order.
    next.ask(Work::Pause(SCHEDULE.into())).await.unwrap();
    next.until(Work::State(SCHEDULE.into()), "paused").await;
    written().await;
    for task in COUNTERS.into_iter().chain(["tick"]) {
        workers.assert_consecutive(task);
    }
    for id in ["n1", "n2"] {
        assert_understood(&workers.place.logged(id));
    }
}

/// A node of one build is killed, and a node of the other build takes all its tasks over.
pub async fn takeover(workers: Workers, dies: Build, stays: Build) {
    let mut dying = workers.start("n1", &dies, &[], &["--schedule"]).await;
    workers.fill(&mut dying).await;
    let mut staying = workers.start("n2", &stays, &[&dying], &["--schedule"]).await;
    workers.assert_filled(&mut staying).await;
    dying.until(Work::OnlyHere, "0").await;
    written().await;
    dying.kill().await;

    until("the step is repeated", async || workers.effects_of("running").len() > 1).await;
    let keys = workers.effects_of("running");
    assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
    workers.assert_filled(&mut staying).await;
    workers.next_effect("tick").await;
    workers.finish(&mut staying, &dies, &stays).await;
    assert_understood(&workers.place.logged("n2"));
}
