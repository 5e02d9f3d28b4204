//! A node that is told what to do with names, calls, locks and messages. `tests/releases` builds this program with today's
//! library and with that of the last release.

#![allow(unreachable_pub, reason = "a program has no callers")]

#[path = "../bridge.rs"]
mod bridge;
mod protocol;
mod rejected;
#[path = "../../../examples/ledger_node/timing.rs"]
mod timing;

use std::any::Any;
use std::collections::BTreeMap;
use std::future::ready;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Parser;
use handover::{Cx, Error, Key, Mode, Node, Seeds, Step, Task, signal};
use observer::stdio::{commands, say};

#[allow(unused_imports, reason = "a build may have the method")]
use self::bridge::Answering;
use self::bridge::Building;
use self::protocol::{Event, Order, What};

#[derive(Debug, Parser)]
struct Options {
    /// The node's id.
    #[arg(long)]
    id: String,
    /// The address for gossip and links.
    #[arg(long)]
    listen: String,
    /// The label of the program's revision.
    #[arg(long)]
    revision: String,
    /// The text from which the cluster's key is derived.
    #[arg(long)]
    secret: String,
    /// Where checkpoints are kept.
    #[arg(long)]
    data_dir: PathBuf,
    /// Addresses of nodes that are there already.
    #[arg(long)]
    seed: Vec<SocketAddr>,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    observer::log::to_stderr();
    metrics::set_global_recorder(rejected::Rejected)?;
    let node = Node::builder("talkers")
        .node_id(&options.id)
        .listen(&options.listen)
        .revision(&options.revision)
        .key(Key::from_secret(&options.secret)?)
        .data_dir(&options.data_dir)
        .seeds(Seeds::Addresses(options.seed))
        .timing(timing::timing(Mode::Available, None, None, None))
        .without_waits()
        .task(Count)
        .start()
        .await?;
    say(&Event::Listening(node.address()));
    let talker = Talker {
        node: node.clone(),
        id: options.id,
        heard: Arc::default(),
        held: Mutex::default(),
    };
    let talker = Arc::new(talker);
    tokio::spawn(async move {
        let mut orders = commands::<Order>();
        while let Some(Order { number, what }) = orders.recv().await {
            let talker = Arc::clone(&talker);
            tokio::spawn(async move {
                let result = talker.obey(what).await.map_err(|error| error.to_string());
                say(&Event::Answer { number, result });
            });
        }
    });
    node.wait_ready().await?;
    node.names().ready().await?;
    say(&Event::Ready);

    node.drain_on(signal::term_or_int()).await;
    bridge::leave(&node).await
}

/// A task that counts what it is told.
struct Count;

/// How much ballast the state has after the message `grow`: more than an output may have.
const BALLAST: usize = 100_000;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = ();
    type State = (u64, String);
    type Output = u64;

    async fn step(
        &self,
        cx: &mut Cx,
        (): &(),
        (count, ballast): &mut (u64, String),
    ) -> handover::Result<Step<u64>> {
        // None is there when the task is to stop.
        let Some(request) = cx.receive::<String>().await else {
            return Ok(Step::More);
        };
        if request.message == "fail" {
            return Err(Error::fatal("it was told to fail"));
        }
        if request.message == "grow" {
            *ballast = "x".repeat(BALLAST);
        }
        *count += 1;
        let ends = request.message == "end";
        request.answer_unsaved(*count);
        cx.checkpoint_now();
        Ok(if ends { Step::Done(*count) } else { Step::More })
    }
}

struct Talker {
    node: Node,
    id: String,
    heard: Arc<Mutex<Vec<String>>>,
    /// Names and locks, until they are released.
    held: Mutex<BTreeMap<String, Box<dyn Any + Send>>>,
}

impl Talker {
    async fn obey(&self, what: What) -> anyhow::Result<String> {
        let names = self.node.names();
        let task = |name: &str| self.node.get::<Count>(name);
        let done = String::new();
        Ok(match what {
            What::Serve(name) => {
                let process = names.process(&name, &self.id, self.clerk()).await?;
                self.keep(name, process)
            }
            What::Join(group) => {
                let process = names.join_process(&group, &self.id, self.clerk()).await?;
                self.keep(group, process)
            }
            What::Heard => self.heard.lock().unwrap_or_else(PoisonError::into_inner).join(" "),
            What::Find(name) => names.whereis(&name).map_or(done, |node| node.to_string()),
            What::Call(name, text) => names.call(&name, text).await?,
            What::Cast(name, text) => {
                names.cast(&name, text).await?;
                done
            }
            What::Members(group) => names.members(&group).len().to_string(),
            What::Publish(group, text) => names.publish(&group, text).await.to_string(),
            What::Lock(name) => {
                let lock = names.lock(&name).await?;
                let token = lock.token().map_or(0, |token| token.epoch.0);
                self.keep(name, lock);
                token.to_string()
            }
            What::Replace(name) => {
                let registration = names.replacing().register(&name, &self.id).await?;
                self.keep(name, registration)
            }
            What::Release(name) => {
                drop(self.held.lock().unwrap_or_else(PoisonError::into_inner).remove(&name));
                done
            }
            What::Run(name) => {
                self.node.run::<Count>(&name, ()).await?;
                done
            }
            What::Tell(name, text) => {
                let count: u64 = task(&name).call(Duration::from_secs(5), text).await?;
                count.to_string()
            }
            What::Pause(name) => {
                task(&name).pause().await?;
                done
            }
            What::Resume(name) => {
                task(&name).resume().await?;
                done
            }
            What::State(name) => task(&name).state().map_or(done, |state| state.to_string()),
            What::Output(name) => task(&name).output().await?.to_string(),
        })
    }

    /// Keeps each message, and answers it.
    fn clerk(&self) -> impl FnMut(String) -> std::future::Ready<String> + Send + 'static {
        let (id, heard) = (self.id.clone(), Arc::clone(&self.heard));
        move |text| {
            let answer = format!("{id}: {text}");
            heard.lock().unwrap_or_else(PoisonError::into_inner).push(text);
            ready(answer)
        }
    }

    fn keep(&self, name: String, what: impl Any + Send) -> String {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).insert(name, Box::new(what));
        String::new()
    }
}
