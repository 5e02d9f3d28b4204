//! Actors, their followers, and their trials.

use std::fmt::Debug;
use std::future::IntoFuture;
use std::time::{Duration, SystemTime};

use futures_util::{Stream, StreamExt};
use handover::actor::{
    Actor, ActorCx, ActorRef, Ask, Change, Contains, Following, Handler, Messages,
};
use handover::errors::MailError;
use handover::events::EventPosition;
use handover::prelude::*;
use handover::tasks::{Branch, Fence, Reconciled};
use handover::testing::{ActorTrial, Effects, Failure, Fault, Outcome, Report, TestActor, Trial};
use handover::{Error, Mode, Name, Retry};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Double, SOON, alone, ready, soon, yields};

type Item = Change<u64, u64>;

implement! {
    ActorRef<Counter>: Clone, Debug;
    Ask<Counter, u64>: Debug, IntoFuture<Output = Result<u64, MailError>>;
    Item: Clone, Debug, Eq, Serialize;
}

enums_with! {
    Item {
        Snapshot { position: EventPosition, state: u64 },
        Event { position: EventPosition, event: u64 }, Closed {}
    }
    MailError { Failed { name: Name, why: String }, Closed { name: Name } }
}

#[derive(Serialize, Deserialize)]
struct Add(u64);

#[derive(Serialize, Deserialize)]
struct Close;

/// Has the items that 62782459 asks of an actor, and no others.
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

/// Has every item of an actor. It mails its sum some time after the last message.
struct Reminder(Effects);

impl Actor for Reminder {
    const KIND: &'static str = "reminder";
    const STATE_VERSION: u32 = 2;
    const OLDEST_STATE_VERSION: u32 = 2;
    type State = u64;
    type Event = u64;
    type Messages = (Add,);

    async fn alarm(&self, cx: &mut ActorCx<Self>, sum: &mut u64) -> Result<()> {
        self.0.keyed(cx.effect_key("mail"), format!("mail {sum}")).await
    }

    fn retry(&self) -> Retry {
        Retry::default()
    }

    fn timeout(&self) -> Duration {
        SOON
    }

    fn idle_after(&self) -> Option<Duration> {
        None
    }

    fn retention(&self) -> Duration {
        SOON
    }

    fn mode(&self) -> Option<Mode> {
        None
    }

    fn upgrade(&self, _: u32, _: &[u8]) -> Result<u64> {
        Ok(0)
    }

    fn downgrade(&self, _: u32, _: &u64) -> Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn reconcile(&self, _: Branch<u64>, _: Branch<u64>) -> Result<Reconciled<u64>> {
        Ok(Reconciled::MoreProgress)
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
    assert_eq!(counter.or_reopen().ask(Add(1)).await.unwrap(), 1);
}

#[tokio::test]
async fn follower_gets_a_snapshot_then_events_and_the_end() {
    let node = ready(alone().actor(Counter)).await;
    let counter = node.actor::<Counter>("a");
    counter.ask(Add(2)).await.unwrap();
    let mut changes: Following<Counter> = counter.follow(None::<EventPosition>);
    let snapshot = soon(changes.next()).await.unwrap();
    let position: EventPosition = snapshot.position();
    assert_eq!(json!(snapshot), json!({"type": "snapshot", "position": position, "state": 2}));

    counter.ask(Add(3)).await.unwrap();
    let event = soon(changes.next()).await.unwrap();
    assert_eq!(json!(event), json!({"type": "event", "position": event.position(), "event": 3}));

    counter.ask(Close).await.unwrap();
    let rest: Vec<Item> = soon(changes.collect()).await;
    assert_eq!(json!(rest.last()), json!({"type": "closed"}));
}

#[test]
fn alarm_survives_a_deploy_and_rings_once() {
    let mut actor: TestActor<Reminder> = ActorTrial::new(Reminder, "a").start();
    assert_eq!(actor.ask(Add(2)).unwrap(), 2);
    actor.deploy();
    actor.advance(2 * SOON);
    assert_eq!((actor.state(), actor.events()), (2, vec![2]));
    assert_eq!(actor.effects(), ["mail 2"]);
}

fn _bounds(counter: &ActorRef<Counter>) -> impl Stream<Item = Item> + Debug + Send + Unpin + use<> {
    fn lists<L: Messages<Counter> + Contains<Add, 0> + Contains<Close, 1>>() {}
    lists::<(Add, Close)>();
    yields::<Result<u64, MailError>>(counter.state());
    counter.follow(Some(EventPosition::START))
}

fn _context(cx: &mut ActorCx<Reminder>) -> Result<String> {
    let _: (&str, SystemTime, Fence, Option<SystemTime>) =
        (cx.id(), cx.now(), cx.fence(), cx.alarm());
    let _: &dyn Debug = cx;
    cx.clear_alarm();
    let node: &Node = cx.node();
    let counter = node.actor::<Counter>("a");
    cx.send(&counter, Add(1))?;
    cx.start::<Double>(1)
}

fn _trials(trial: Trial<Double>, actor: &mut TestActor<Reminder>) -> Result<Report<()>, Failure> {
    let _: Trial<Double> = trial.with_actor(Reminder);
    actor.crash();
    actor.roll_back();
    let counter: ActorRef<Counter> = actor.actor("a");
    let _: Result<u64, MailError> = actor.wait_for(counter.ask(Add(1)));

    let trial: ActorTrial<Reminder> = ActorTrial::new(Reminder, 7)
        .ask_after(SOON, Add(1))
        .then_wait(SOON)
        .with(|_| Double)
        .with_actor(|_| Counter)
        .then_deploy(Reminder)
        .with_store()
        .judge(|outcome: &Outcome<()>| outcome.effects.is_empty())
        .skip(|fault| matches!(fault, Fault::Cancel))
        .only(1_usize, Fault::Cancel)
        .max_runs(1_usize);
    let _: Report<()> = trial.assert_survives();
    trial.check()
}
