//! Tasks: starts, commands, the queue, declarations, calls and events.

use std::future::pending;
use std::time::Duration;

use futures_util::StreamExt;
use handover::Error;
use handover::errors::OutputError;
use handover::events::{EventPosition, Update};
use handover::inspect::TaskQuery;
use handover::prelude::*;
use handover::tasks::{Run, RunCx, Running, TaskState};
use handover::testing::Trial;

#[allow(unused_imports, reason = "a build may have the method")]
use crate::bridge::Answering;
use crate::{Double, SOON, alone, ready, soon};

#[tokio::test]
async fn a_name_has_one_run_until_it_is_rerun() {
    let node = ready(alone()).await;
    for _ in 0..2 {
        let task = node.run::<Double>("a", 1).await.unwrap();
        assert_eq!(soon(task.output()).await, Ok(2));
    }
    node.rerun::<Double>("a", 2).await.unwrap();
    assert_eq!(soon(node.get::<Double>("a").output()).await, Ok(4));
    soon(node.leave()).await.unwrap();
    assert!(node.drain().await.is_clean());
}

#[tokio::test]
async fn queued_task_waits_for_its_time_and_can_be_cancelled() {
    let node = ready(alone().queue()).await;
    let how = Enqueue::default().priority(1).limit("customer/7", 3).unwrap();
    let due = node.enqueue::<Double>("due", 1, how).await.unwrap();
    assert_eq!(soon(due.output()).await, Ok(2));
    let later = node.enqueue::<Double>("later", 1, Enqueue::default().after(10 * SOON));
    let later = later.await.unwrap();
    assert_eq!(node.task("later").info().await.unwrap().why.reason, "waits_for_time");
    later.cancel().await.unwrap();
    assert_eq!(soon(later.output()).await, Err(OutputError::Cancelled));
}

/// Waits for input that never comes.
struct Feed;

impl Run for Feed {
    const KIND: &'static str = "feed";
    type Args = u32;
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, _shard: &u32) -> Result<()> {
        let mut offset = cx.state()?;
        while let Some(line) = cx.idle(pending::<Option<String>>()).await {
            offset += line.ok_or_else(|| Error::retry("the feed has closed"))?.len() as u64;
            cx.checkpoint(&offset).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn declared_task_starts_by_itself_and_obeys_commands() {
    let node = ready(alone().declare(Running(Feed), [("feed/0", 0)])).await;
    let until = async |state| {
        while !node.task("feed/0").info().await.is_ok_and(|it| it.state == state) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    soon(until(TaskState::Running)).await;
    node.task("feed/0").pause().await.unwrap();
    soon(until(TaskState::Paused)).await;
    node.task("feed/0").resume().await.unwrap();
    soon(until(TaskState::Running)).await;
    let mut query = TaskQuery::default();
    query.prefix = "feed/".to_owned();
    assert_eq!(node.tasks(&query).await.unwrap().tasks.len(), 1);
}

/// Adds up its messages.
struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), sum: &mut u64) -> Result<Step<()>> {
        let Some(request) = cx.receive::<u64>().await else { return Ok(Step::More) };
        *sum += request.message;
        assert_eq!(cx.emit(&request.message)?, cx.event_position());
        request.answer_when_saved(*sum);
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(SOON)
    }
}

#[tokio::test]
async fn repeated_key_gets_its_first_answer_and_emits_no_event() {
    let node = ready(alone().task(Room)).await;
    let room = node.get::<Room>("room");
    for (key, number, sum) in [("a", 3_u64, 3), ("a", 3, 3), ("b", 4, 7)] {
        let asking = room.ask(number).key(key).or_start(()).timeout(SOON);
        assert_eq!(asking.await, Ok::<u64, _>(sum));
    }
    let subscribing = room.subscribe::<u64>().saved_only().after(EventPosition::START);
    let mut events = subscribing.await.unwrap();
    for due in [(1, 3), (2, 4)] {
        let Some(Update::Event { position, event }) = soon(events.next()).await else {
            panic!("no event");
        };
        assert_eq!((position.number(), event), due);
        assert_eq!(events.position(), position.to_string().parse().ok());
    }
    node.close().await;
}

#[test]
fn trial_reports_answers_and_events() {
    let trial = Trial::new(|_| Room, ()).ask_after(Duration::ZERO, 3).until_answered();
    let outcome = trial.assert_survives().undisturbed;
    assert_eq!([outcome.answers, outcome.events], [["3"], ["3"]]);
}

async fn _in_a_step(cx: &mut Cx) -> Result<Step<Vec<u64>>> {
    let _: (String, u64) = (cx.effect_key("charge", 1), cx.fence().epoch.0);
    cx.progress(1, 2);
    cx.checkpoint_now();
    let child = cx.child::<Double>("title", 0).await?;
    if cx.wait(&child).await? == 0 {
        return Ok(Step::Wait(SOON));
    }
    cx.spawn_process(&mut tokio::process::Command::new("true")).await?.wait().await?;
    Ok(Step::Done(cx.fan_out::<Double>("scene", 20, 1..2000).await?))
}
