//! The code of the guides to flows and testing, and trials of a task that answers calls.

#![cfg(feature = "testing")]
#![allow(clippy::unwrap_used, dead_code)]

use serde::{Deserialize, Serialize};

// ANCHOR: order
use handover::prelude::*;
use std::time::Duration;

const APPROVED: Signal<bool> = Signal::new("approved");
const DAY: Duration = Duration::from_secs(24 * 3600);

trait Shop: Send + Sync + 'static {
    fn charge(&self, cents: u64, key: String) -> impl Future<Output = Result<()>> + Send;
    fn mail(&self, key: String) -> impl Future<Output = Result<()>> + Send;
}

struct Order<S>(S);

impl<S: Shop> Flow for Order<S> {
    const KIND: &'static str = "order";
    type Args = u64;
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, cents: &u64) -> Result<bool> {
        if f.signal("approval", APPROVED).within(3 * DAY).or_none().await? != Some(true) {
            return Ok(false);
        }
        f.step("charge", |s| self.0.charge(*cents, s.key())).await?;
        f.sleep("delivery", DAY).await?;
        f.step("mail", |s| self.0.mail(s.key())).await?;
        Ok(true)
    }
}
// ANCHOR_END: order

async fn start<MyShop: Shop>(shop: MyShop) -> Result<bool> {
    // ANCHOR: start
    let node = Node::builder("shop").in_memory().task(Order(shop)).start().await?;
    node.wait_ready().await?;
    let order = node.run::<Order<MyShop>>("order/42", 2500).await?;
    order.signal(APPROVED, true).await?;
    let is_delivered = order.output().await?;
    // ANCHOR_END: start
    Ok(is_delivered)
}

async fn send<MyShop: Shop>(node: &Node, event_id: &str) -> Result<()> {
    // ANCHOR: signal
    node.get::<Order<MyShop>>("order/42").signal(APPROVED, true).key(event_id).await?;
    // ANCHOR_END: signal
    Ok(())
}

async fn copy_all(f: &mut FlowCx, copy_page: fn(u64) -> Page) -> Result<u64> {
    // ANCHOR: repeat
    use std::ops::ControlFlow::{Break, Continue};

    let pages = f.repeat("pages", 0).run(async |mut f, cursor| {
        match f.step("copy", |_| copy_page(cursor)).await? {
            Some(last) => Ok(Continue(last)),
            None => Ok(Break(cursor)),
        }
    });
    let last = pages.await?;
    // ANCHOR_END: repeat
    Ok(last)
}

type Page = std::future::Ready<Result<Option<u64>>>;

async fn invite_all(
    f: &mut FlowCx,
    users: Vec<u64>,
    invite: fn(u64, String) -> Page,
) -> Result<()> {
    // ANCHOR: all
    f.all("invite", 8, users, |s, user| invite(user, s.key())).await?; // eight at a time
    // ANCHOR_END: all
    Ok(())
}

// ANCHOR: trial
use handover::testing::{Effects, Trial};

struct Fake(Effects);

impl Shop for Fake {
    async fn charge(&self, cents: u64, key: String) -> Result<()> {
        self.0.keyed(key, format!("charge {cents}")).await
    }

    async fn mail(&self, key: String) -> Result<()> {
        self.0.keyed(key, "mail").await
    }
}

#[test]
fn order_survives_every_fault() {
    let trial = Trial::new(|effects| Order(Fake(effects)), 2500);
    let report = trial.signal_after(DAY, APPROVED, true).assert_survives();
    assert_eq!(report.undisturbed.effects, ["charge 2500", "mail"]);
}
// ANCHOR_END: trial

// ANCHOR: steps
#[test]
fn mail_follows_a_day_after_the_charge() {
    let mut run = Trial::new(|effects| Order(Fake(effects)), 2500).start();
    run.signal(APPROVED, true);
    run.run_to("delivery");
    run.crash();
    run.advance(DAY / 2);
    assert_eq!(run.effects(), ["charge 2500"]);
    assert_eq!(run.finish(), Ok(true));
    assert_eq!(run.elapsed().as_secs() / 3600, 24);
}
// ANCHOR_END: steps

#[derive(Serialize, Deserialize)]
enum Call {
    Say(String),
    Read,
}

struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = Vec<String>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), lines: &mut Vec<String>) -> Result<Step<()>> {
        let Some(request) = cx.receive::<Call>().await else { return Ok(Step::More) };
        match &request.message {
            Call::Say(line) => {
                lines.push(line.clone());
                cx.emit(line)?;
                request.answer(lines.len());
            }
            Call::Read => request.answer((lines.clone(), cx.event_position())),
        }
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_secs(60)) // with a store, an idle room becomes a row
    }
}

#[test]
fn room_loses_no_line() {
    let trial = Trial::new(|_| Room, ())
        .ask_after(Duration::ZERO, Call::Say("hello".into()))
        .ask_after(Duration::from_millis(100), Call::Say("again".into()))
        .until_answered();
    let report = trial.assert_survives();
    assert_eq!(report.undisturbed.answers, ["1", "2"]);
    assert_eq!(report.undisturbed.events, [r#""hello""#, r#""again""#]);
}

#[tokio::test(start_paused = true)]
async fn room_answers_on_a_real_node() -> Result<()> {
    let node = Node::builder("test").single_process().task(Room).start().await?;
    let room = node.run::<Room>("lobby", ()).await?;
    assert_eq!(room.ask(Call::Say("hello".into())).await, Ok(1));
    Ok(())
}

#[test]
fn repeated_key_adds_one_line() {
    let mut run = Trial::new(|_| Room, ()).start();
    let mut lines = run.subscribe_saved::<String>();
    assert_eq!(run.ask_with_key("id-7", Call::Say("hello".into())), Ok(1));
    run.crash();
    assert_eq!(run.ask_with_key("id-7", Call::Say("hello".into())), Ok(1));
    assert_eq!(run.updates(&mut lines).len(), 1);
}
