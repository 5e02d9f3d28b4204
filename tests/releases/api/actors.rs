//! Actors, their followers, and their trials.

use futures_util::StreamExt;
use handover::Error;
use handover::actor::{Actor, ActorCx, ActorRef, Handler};
use handover::errors::MailError;
use handover::prelude::*;
use handover::testing::{ActorTrial, Effects};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{SOON, alone, ready, soon};

#[derive(Serialize, Deserialize)]
struct Add(u64);

#[derive(Serialize, Deserialize)]
struct Close;

struct Counter;

impl Actor for Counter {
    const KIND: &'static str = "counter";
    type State = u64;
    type Event = u64;
    type Messages = (Add, Close);
}

impl Handler<Add> for Counter {
    const NAME: &'static str = "add";
    type Answer = u64;

    async fn handle(&self, cx: &mut ActorCx<Self>, sum: &mut u64, add: Add) -> Result<u64> {
        *sum += add.0;
        cx.emit(&add.0)?;
        if add.0 == 13 { Err(Error::fatal("unlucky")) } else { Ok(*sum) }
    }
}

impl Handler<Close> for Counter {
    const NAME: &'static str = "close";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, _: &mut u64, _: Close) -> Result<()> {
        cx.close();
        Ok(())
    }
}

/// Mails its sum some time after the last message.
struct Reminder(Effects);

impl Actor for Reminder {
    const KIND: &'static str = "reminder";
    type State = u64;
    type Event = u64;
    type Messages = (Add,);

    async fn alarm(&self, cx: &mut ActorCx<Self>, sum: &mut u64) -> Result<()> {
        self.0.keyed(cx.effect_key("mail"), format!("mail {sum}")).await
    }
}

impl Handler<Add> for Reminder {
    const NAME: &'static str = "add";
    type Answer = u64;

    async fn handle(&self, cx: &mut ActorCx<Self>, sum: &mut u64, add: Add) -> Result<u64> {
        *sum += add.0;
        cx.emit(sum)?;
        cx.set_alarm(cx.now() + SOON);
        Ok(*sum)
    }
}

#[tokio::test]
async fn actor_handles_each_key_once_and_keeps_nothing_of_a_failed_message() {
    let node = ready(alone().actor(Counter)).await;
    let counter: ActorRef<Counter> = node.actor(7);
    assert_eq!(counter.name(), "counter/7");
    for _ in 0..2 {
        let ask = counter.ask(Add(2)).key("first").timeout(SOON);
        assert_eq!(ask.await.unwrap(), 2);
    }
    assert!(matches!(counter.ask(Add(13)).await, Err(MailError::Failed { .. })));
    assert_eq!(counter.state().await.unwrap(), 2);

    counter.ask(Close).await.unwrap();
    assert!(matches!(counter.ask(Add(1)).await, Err(MailError::Closed { .. })));
    assert_eq!(counter.clone().or_reopen().ask(Add(1)).await.unwrap(), 1);

    soon(counter.delete()).await.unwrap();
    assert_eq!(counter.state().await.unwrap(), 0);
}

#[tokio::test]
async fn follower_gets_a_snapshot_then_events_and_the_end() {
    let node = ready(alone().actor(Counter)).await;
    let counter = node.actor::<Counter>("a");
    counter.ask(Add(2)).await.unwrap();
    let mut changes = counter.follow(None);
    let snapshot = soon(changes.next()).await.unwrap();
    let position = snapshot.position();
    assert_eq!(json!(snapshot), json!({"type": "snapshot", "position": position, "state": 2}));

    counter.ask(Add(3)).await.unwrap();
    let event = soon(changes.next()).await.unwrap();
    assert_eq!(json!(event), json!({"type": "event", "position": event.position(), "event": 3}));

    counter.ask(Close).await.unwrap();
    let rest: Vec<_> = soon(changes.collect()).await;
    assert_eq!(json!(rest.last()), json!({"type": "closed"}));
}

#[test]
fn alarm_survives_a_deploy_and_rings_once() {
    let mut actor = ActorTrial::new(Reminder, "a").start();
    assert_eq!(actor.ask(Add(2)).unwrap(), 2);
    actor.deploy();
    actor.advance(2 * SOON);
    assert_eq!((actor.state(), actor.events()), (2, vec![2]));
    assert_eq!(actor.effects(), ["mail 2"]);
}
