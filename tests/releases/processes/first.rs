//! A data directory that the first release, 97261d2, left when it was killed, with a task in each state.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use handover::clock::{Clock, SystemClock, Time};
use handover::errors::{MailError, OutputError};
use handover::prelude::*;
use handover::tasks::TaskState;

use crate::fixtures;

/// The time at which the directory was written: ends are forgotten after a while.
#[derive(Debug)]
struct Then(u64);

impl Clock for Then {
    fn boot(&self) -> Time {
        SystemClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        self.0
    }
}

/// The task of `talker`, which wrote the directory.
struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = ();
    type State = (u64, String);
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), state: &mut (u64, String)) -> Result<Step<u64>> {
        let Some(request) = cx.receive::<String>().await else { return Ok(Step::More) };
        state.0 += 1;
        request.answer(state.0);
        Ok(Step::More)
    }
}

pub async fn directory_opens() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("n1");
    let clock = Arc::new(Then(fixtures::unpack_directory("directory", &directory)));
    let node = Node::builder("talkers").node_id("n1").revision("1").clock(clock);
    let node = node.data_dir(directory).task(Count).start().await.unwrap();
    node.wait_ready().await.unwrap();
    let task = |name| node.get::<Count>(name);
    assert_eq!(task("finished").output().await, Ok(3));
    let failed = task("failed").output().await;
    assert_eq!(failed, Err(OutputError::Failed("it was told to fail".into())));
    until(&task("paused"), TaskState::Paused).await;
    task("paused").resume().await.unwrap();
    for name in ["running", "paused", "parked"] {
        until(&task(name), TaskState::Running).await;
        assert_eq!(next(&task(name)).await, 3, "{name}");
    }
    node.leave().await.unwrap();
}

async fn until(task: &Handle<Count>, wanted: TaskState) {
    let mut states = task.state_changes();
    while states.next().await.expect("it should not end") != wanted {}
}

/// Sends a message as soon as the task takes any.
async fn next(task: &Handle<Count>) -> u64 {
    loop {
        match task.call(Duration::from_secs(5), "count".to_owned()).await {
            Err(MailError::NotFound { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            answer => break answer.unwrap(),
        }
    }
}
