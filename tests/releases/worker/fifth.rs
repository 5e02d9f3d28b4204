//! A worker's actors, its feed, and a flow that finishes after its undos. These came with 62782459.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use anyhow::bail;
use futures_util::StreamExt;
use handover::Error;
use handover::actor::{Actor, ActorCx, Handler};
use handover::events::{EventPosition, Update};
use handover::flow::StepCx;
use handover::inspect::TaskQuery;
use handover::prelude::*;

use crate::Worker;
#[allow(unused_imports, reason = "a build may have the method")]
use crate::bridge::Answering;
use crate::orders::{FifthWork, Then};
use crate::tasks::{CENTURY, PAUSE, Shared};

const FEED: &str = "feed";
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// Collects notes, and answers with all of them.
pub struct Account(pub Shared);

impl Account {
    fn log_key(&self, cx: &ActorCx<Self>) -> Result<()> {
        Ok(self.0.log(&format!("account/{}", cx.id()), cx.effect_key("effect"))?)
    }
}

impl Actor for Account {
    const KIND: &'static str = "account";
    type State = Vec<String>;
    type Event = String;
    type Messages = ((String, Then),);

    async fn alarm(&self, cx: &mut ActorCx<Self>, notes: &mut Vec<String>) -> Result<()> {
        self.log_key(cx)?;
        if !self.0.is_open() {
            return Err(Error::retry_after(Duration::from_secs(1)));
        }
        notes.push("rung".into());
        Ok(())
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE_AFTER)
    }

    fn retention(&self) -> Duration {
        CENTURY
    }
}

impl Handler<(String, Then)> for Account {
    const NAME: &'static str = "tell";
    type Answer = String;

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        notes: &mut Vec<String>,
        (note, then): (String, Then),
    ) -> Result<String> {
        cx.emit(&note)?;
        notes.push(note);
        match then {
            Then::Nothing => {}
            Then::SetLateAlarm => cx.set_alarm(cx.now() + CENTURY),
            Then::RequireAlarm => drop(cx.alarm().ok_or_else(|| Error::fatal("no alarm"))?),
            Then::Ring => cx.set_alarm(cx.now()),
            Then::RequireGate => {
                self.log_key(cx)?;
                if !self.0.is_open() {
                    return Err(Error::retry("closed gate"));
                }
            }
            Then::Send => {
                let receiver = cx.node().actor::<Self>("receiver");
                cx.send(&receiver, ("first".to_owned(), Then::RequireGate))?;
                cx.send(&receiver.or_reopen(), ("second".to_owned(), Then::Nothing))?;
            }
            Then::SendToGone => {
                let receiver = cx.node().actor::<Self>("gone");
                cx.send(&receiver, ("letter".to_owned(), Then::Nothing))?;
            }
            Then::Close => cx.close(),
        }
        Ok(notes.join(" "))
    }
}

/// Emits long events from a short state. A data directory then has its last checkpoint as a patch,
/// and the events in no other current row.
pub struct Feed;

impl Task for Feed {
    const KIND: &'static str = "feed";
    type Args = ();
    type State = usize;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), emitted: &mut usize) -> Result<Step<()>> {
        let Some(request) = cx.receive::<usize>().await else { return Ok(Step::More) };
        for number in *emitted..*emitted + request.message {
            cx.emit(&Vec::from_iter((0..400).map(|it| number + 1000 * it)))?;
        }
        *emitted += request.message;
        request.answer_when_saved(*emitted);
        Ok(Step::More)
    }
}

/// Reserves an item in each of two rounds, undoes both, and returns the revision that reserved them.
pub struct Checkout {
    pub shared: Shared,
    pub revision: String,
}

impl Flow for Checkout {
    const KIND: &'static str = "checkout";
    type Args = ();
    type Output = String;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<String> {
        let reserved = f.repeat("items", 1_u32).run(async |mut f, item| {
            let reserve = f.step("reserve", async |_| Ok(self.revision.clone()));
            let revision = reserve.undo(move |s, _| self.release(s, item)).await?;
            Ok(if item == 2 { Break(revision) } else { Continue(item + 1) })
        });
        let output = format!("declined by {}", reserved.await?);
        f.undo_and_finish(output).await
    }

    fn retention(&self) -> Option<Duration> {
        Some(CENTURY)
    }
}

impl Checkout {
    /// The last item's undo logs its idempotency key, and needs the open gate.
    async fn release(&self, mut s: StepCx, item: u32) -> Result<()> {
        if item == 2 {
            self.shared.log(s.name(), s.key())?;
        }
        while !self.shared.is_open() {
            tokio::time::sleep(PAUSE).await;
            s.checkpoint(&()).await;
        }
        Ok(self.shared.log(&format!("undone/{}", s.name()), item)?)
    }
}

impl Worker {
    pub async fn obey_fifth(&self, work: FifthWork) -> anyhow::Result<String> {
        let node = &self.node;
        Ok(match work {
            FifthWork::Tell { id, note, then, reopens } => {
                let account = node.actor::<Account>(id);
                let account = if reopens { account.or_reopen() } else { account };
                account.ask((note.clone(), then)).key(note).await?
            }
            FifthWork::Notes(id) => node.actor::<Account>(id).state().await?.join(" "),
            FifthWork::Publish(count) => {
                let feed = node.get::<Feed>(FEED);
                let emitted: usize = feed.ask(count).key(count.to_string()).or_start(()).await?;
                emitted.to_string()
            }
            FifthWork::Published(count) => {
                let events = node.get::<Feed>(FEED).subscribe::<Vec<usize>>().saved_only();
                let mut updates = events.after(EventPosition::START).await?.take(count);
                let mut numbers = Vec::new();
                while let Some(update) = updates.next().await {
                    let Update::Event { event, .. } = update else { bail!("{update:?}") };
                    numbers.push(event[0]);
                }
                format!("{numbers:?}")
            }
            FifthWork::CheckOut(name) => {
                node.run::<Checkout>(name, ()).await?;
                String::new()
            }
            FifthWork::Output(name) => node.get::<Checkout>(&name).output().await?,
            FifthWork::Find(prefix) => {
                let mut query = TaskQuery::default();
                query.prefix = prefix;
                let tasks = node.tasks(&query).await?.tasks;
                Vec::from_iter(tasks.iter().map(|task| task.name.as_str())).join(" ")
            }
        })
    }
}
