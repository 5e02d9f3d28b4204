//! A data directory that the first release has written, with a task in each state.
//!
//! `RELEASES=all RECORD=1 cargo test --workspace --test releases record` has made it, after which its process was killed.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use handover::{
    Clock, Cx, Handle, MailError, OutputError, Result, Step, SystemClock, Task, TaskState, Time,
};

use crate::{alone_in, soon};

/// The length of a block in the files, which leave out those that are all zeros.
const BLOCK: usize = 512;

fn unpack(packed: &[u8], to: &Path) {
    let (len, mut rest) = packed.split_first_chunk().unwrap();
    let mut file = vec![0; u64::from_le_bytes(*len) as usize];
    while let Some((number, blocks)) = rest.split_first_chunk() {
        let at = u64::from_le_bytes(*number) as usize * BLOCK;
        let block = &mut file[at..];
        let len = block.len().min(BLOCK);
        block[..len].copy_from_slice(&blocks[..len]);
        rest = &blocks[len..];
    }
    fs::write(to, file).unwrap();
}

/// The time at which the directory was written: ends are forgotten after a while.
#[derive(Debug)]
struct Then;

impl Clock for Then {
    fn boot(&self) -> Time {
        SystemClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        include_str!("../../fixtures/v1/directory/unix_ms").parse().unwrap()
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

#[tokio::test]
async fn tasks_of_a_data_directory_go_on() {
    let directory = tempfile::tempdir().unwrap();
    let identity = include_bytes!("../../fixtures/v1/directory/identity");
    let checkpoints = include_bytes!("../../fixtures/v1/directory/checkpoints.redb");
    unpack(identity, &directory.path().join("identity"));
    unpack(checkpoints, &directory.path().join("checkpoints.redb"));

    let node =
        alone_in("talkers", "n1").clock(Arc::new(Then)).data_dir(directory.path()).task(Count);
    let node = soon(node.start()).await.unwrap();
    soon(node.wait_ready()).await.unwrap();
    let task = |name| node.get::<Count>(name);
    assert_eq!(soon(task("finished").output()).await, Ok(3));
    let failed = soon(task("failed").output()).await;
    assert_eq!(failed, Err(OutputError::Failed("it was told to fail".into())));
    until(&task("paused"), TaskState::Paused).await;
    soon(task("paused").resume()).await.unwrap();
    for name in ["running", "paused", "parked"] {
        until(&task(name), TaskState::Running).await;
        assert_eq!(soon(next(&task(name))).await, 3, "{name}");
    }
    soon(node.leave()).await.unwrap();
}

async fn until(task: &Handle<Count>, wanted: TaskState) {
    let mut states = task.state_changes();
    while soon(states.next()).await.expect("it should not end") != wanted {}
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
