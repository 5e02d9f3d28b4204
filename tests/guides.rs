//! The code in the guides to flows, signals, actors and testing is built, and does what the guides say.

#![cfg(feature = "testing")]
#![allow(clippy::unwrap_used, dead_code)]

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;
use std::time::SystemTime;

use handover::Retry;
use handover::prelude::*;
use handover::testing::{Effects, Trial};
use serde::{Deserialize, Serialize};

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

async fn start<MyShop: Shop>(shop: MyShop) -> Result<bool> {
    let node = Node::builder("shop").task(Order(shop)).start().await?;
    node.wait_ready().await?;
    let order = node.run::<Order<MyShop>>("order/42", 2500).await?;
    order.signal(APPROVED, true).await?;
    let is_delivered = order.output().await?;
    Ok(is_delivered)
}

async fn send<MyShop: Shop>(node: &Node, event_id: &str) -> Result<()> {
    node.get::<Order<MyShop>>("order/42").signal(APPROVED, true).key(event_id).await?;
    Ok(())
}

async fn first_of_two(f: &mut FlowCx) -> Result<bool> {
    const PAID: Signal<u64> = Signal::new("paid");
    const DECLINED: Signal<String> = Signal::new("declined");
    let payment = f.signal("payment", PAID.map(Ok).or(DECLINED.map(Err))).within(DAY).await?;
    Ok(payment.is_ok())
}

const EVENT: Signal<u64> = Signal::new("event");
const QUIET: Duration = Duration::from_secs(600);

struct Digest;

impl Flow for Digest {
    const KIND: &'static str = "digest";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let first = f.signal("first", EVENT).await?;
        let rounds = f.repeat("more", vec![first]).run(async |mut f, mut events| {
            let next = f.signal("next", EVENT).within(QUIET).or_none().await?;
            let Some(event) = next else { return Ok(Break(events)) };
            events.push(event);
            Ok(Continue(events))
        });
        let events = rounds.await?;
        f.step("mail", |s| mail(&events, s.key())).await
    }
}

async fn mail(_events: &[u64], _key: String) -> Result<()> {
    Ok(())
}

async fn send_event(node: &Node, event_id: &str) -> Result<()> {
    node.get::<Digest>("digest/ann").signal(EVENT, 7).key(event_id).or_follow_up(()).await?;
    Ok(())
}

async fn cart(f: &mut FlowCx) -> Result<Option<u64>> {
    const ADD: Signal<u64> = Signal::new("add");
    const CHECKOUT: Signal<()> = Signal::new("checkout");
    let change = f.signal("next", ADD.map(Some).or(CHECKOUT.map(|()| None))).await?;
    Ok(change)
}

async fn step(cx: &mut Cx, deadline: &mut Option<SystemTime>) -> Result<Step<bool>> {
    let deadline = *deadline.get_or_insert(cx.now() + DAY); // part of the task's state
    Ok(match (cx.try_signal(APPROVED).await?, deadline.duration_since(cx.now())) {
        (Some(answer), _) => Step::Done(answer),
        (None, Ok(left)) if !left.is_zero() => Step::Wait(left), // the signal ends this wait
        (None, _) => Step::Done(false),
    })
}

async fn copy_all(f: &mut FlowCx, copy_page: fn(u64) -> Page) -> Result<u64> {
    let pages = f.repeat("pages", 0).run(async |mut f, cursor| {
        match f.step("copy", |_| copy_page(cursor)).await? {
            Some(last) => Ok(Continue(last)),
            None => Ok(Break(cursor)),
        }
    });
    let last = pages.await?;
    Ok(last)
}

type Page = std::future::Ready<Result<Option<u64>>>;

async fn export(f: &mut FlowCx, copy_page: fn(u64) -> Page) -> Result<u64> {
    let export = f.step("export", |mut s| async move {
        let mut cursor = s.resumed().await.unwrap_or(0);
        while let Some(last) = copy_page(cursor).await? {
            cursor = last;
            s.checkpoint(&cursor).await; // the flow can move here
        }
        Ok(cursor)
    });
    let last = export.await?;
    Ok(last)
}

async fn check_out(f: &mut FlowCx, cart: u64) -> Result<(u64, String)> {
    const MINUTE: Duration = Duration::from_secs(60);
    let (quote, look_up) = (async |_| Ok(0), async |_| Ok(String::new()));
    let both = f.join(|f| {
        let price = f.step("price", |_| quote(cart));
        let address = f.step("address", |_| look_up(cart)).timeout(MINUTE);
        (price, address)
    });
    let (price, address) = both.await?;
    Ok((price, address))
}

async fn invite_all(
    f: &mut FlowCx,
    users: Vec<u64>,
    invite: fn(u64, String) -> Page,
) -> Result<usize> {
    let sent = f.all_results("invite", 8, users, |s, user| invite(user, s.key()));
    let results = sent.retry(Retry::default().attempts(3)).await?;
    let bounced = results.iter().filter(|result| result.is_err()).count();
    Ok(bounced)
}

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
                request.answer_when_saved(lines.len());
            }
            Call::Read => request.answer_when_saved((lines.clone(), cx.event_position())),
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

#[test]
fn guides_show_only_code_that_is_built() {
    let source: Vec<&str> = concat!(
        include_str!("guides.rs"),
        include_str!("auction.rs"),
        include_str!("../examples/auction/auction.rs"),
        include_str!("../examples/auction/web.rs")
    )
    .lines()
    .map(str::trim)
    .collect();
    for page in [
        include_str!("../docs/guides/concurrency.md"),
        include_str!("../docs/guides/flows.md"),
        include_str!("../docs/guides/following.md"),
        include_str!("../docs/guides/actors.md"),
        include_str!("../docs/guides/signals.md"),
        include_str!("../docs/guides/testing.md"),
    ] {
        for block in page.split("```rust\n").skip(1) {
            for part in block.split_once("\n```").unwrap().0.split("\n\n") {
                let shown: Vec<&str> = part.lines().map(str::trim).collect();
                assert!(source.windows(shown.len()).any(|lines| lines == shown), "{part}");
            }
        }
    }
}
