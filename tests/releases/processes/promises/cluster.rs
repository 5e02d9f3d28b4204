//! The node processes of a round, and the log of all that is said to them and by them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::Topology;
use super::dice::Dice;
use super::history::{Entry, What};
use super::protocol::{Answer, Call, Effect, Event, Request};
use crate::support::meter::now;
use crate::support::process::Process;
use crate::support::{Build, log_to, own_loopback};

/// How long anything may take that is bound to happen. The machine may be busy with other tests.
pub const PATIENCE: Duration = Duration::from_secs(60);
pub const HISTORY: &str = "history.jsonl";

enum Order {
    Ask(Request, oneshot::Sender<Answer>),
    Signal(Signal),
}

#[derive(Clone)]
pub struct Node {
    pub id: String,
    pub build: Build,
    pub is_web: bool,
    orders: mpsc::UnboundedSender<Order>,
    /// Its address, and whether it is ready. The channel closes when the process ends.
    status: watch::Receiver<(Option<SocketAddr>, bool)>,
}

impl Node {
    pub async fn ready(&self) {
        let mut status = self.status.clone();
        let is_ready =
            timeout(PATIENCE, status.wait_for(|it| it.1)).await.is_ok_and(|it| it.is_ok());
        assert!(is_ready, "{} does not become ready", self.id);
    }

    pub fn is_alive(&self) -> bool {
        !self.orders.is_closed()
    }
}

/// A task's effects so far, each with its node.
type Effects = watch::Sender<Vec<(String, Effect)>>;

pub struct Cluster {
    pub topology: Topology,
    folder: PathBuf,
    /// The URL that new nodes get.
    database: RefCell<Option<String>>,
    has_disks: bool,
    began: u64,
    file: RefCell<File>,
    requests: Cell<u64>,
    effects: RefCell<BTreeMap<String, Effects>>,
    /// The nodes that have not been told to stop, or are still draining.
    nodes: watch::Sender<Vec<Node>>,
}

impl Cluster {
    pub fn new(topology: Topology, folder: &Path, has_disks: bool) -> Rc<Self> {
        let file = RefCell::new(File::create(folder.join(HISTORY)).unwrap());
        let ((database, requests, effects, nodes), folder) =
            (Default::default(), folder.to_owned());
        Rc::new(Self {
            topology,
            folder,
            database,
            has_disks,
            began: now(),
            file,
            requests,
            effects,
            nodes,
        })
    }

    /// Gives all nodes that start from now on this store, and no queue.
    pub fn use_database(&self, url: String) {
        self.database.replace(Some(url));
    }

    pub fn has_database(&self) -> bool {
        self.database.borrow().is_some()
    }

    pub fn log(&self, what: What) {
        self.log_at(now(), what);
    }

    fn log_at(&self, at: u64, what: What) {
        let line = serde_json::to_string(&Entry { at: at - self.began, what }).unwrap() + "\n";
        self.file.borrow_mut().write_all(line.as_bytes()).unwrap();
    }

    pub fn history(&self) -> Vec<Entry> {
        let text = fs::read_to_string(self.folder.join(HISTORY)).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub fn nodes(&self) -> Vec<Node> {
        self.nodes.borrow().clone()
    }

    /// While all nodes are down, waits for the first that returns.
    pub async fn any_node(&self, dice: &mut Dice) -> Node {
        let mut nodes = self.nodes.subscribe();
        dice.pick(&nodes.wait_for(|nodes| !nodes.is_empty()).await.unwrap())
    }

    /// The tasks whose last effect was on a node. Digests are left out: a cancel would drop their signals.
    pub fn tasks_on(&self, node: &Node) -> Vec<String> {
        let is_there = |it: &Effects| {
            let last = it.borrow().last().cloned();
            last.is_some_and(|(on, it)| {
                on == node.id && !matches!(it, Effect::Mailed { .. } | Effect::Charged { .. })
            })
        };
        let effects = self.effects.borrow();
        effects.iter().filter(|(_, it)| is_there(it)).map(|(task, _)| task.clone()).collect()
    }

    /// Waits until a task has had an effect. Returns false after `patience`.
    pub async fn has_had(&self, task: &str, effect: Effect, patience: Duration) -> bool {
        let mut all = self.effects.borrow_mut().entry(task.into()).or_default().subscribe();
        timeout(patience, all.wait_for(|all| all.iter().any(|it| it.1 == effect))).await.is_ok()
    }

    /// A number that no other call of this method returns, and never 0.
    pub fn unique(&self) -> u64 {
        self.requests.set(self.requests.get() + 1);
        self.requests.get()
    }

    pub async fn ask(&self, node: &Node, target: &str, call: Call) -> Answer {
        let request = Request { id: self.unique(), target: target.to_owned(), call };
        let (id, (reply, answer)) = (request.id, oneshot::channel());
        self.log(What::Request(node.id.clone(), request.clone()));
        let _ = node.orders.send(Order::Ask(request, reply));
        let answer = match timeout(PATIENCE, answer).await {
            Ok(answer) => answer.unwrap_or(Answer::Unknown("the process has ended".into())),
            Err(_) => Answer::Unknown("no answer".into()),
        };
        self.log(What::Answer(id, answer.clone()));
        answer
    }

    /// Returns as soon as the node takes requests, which is before it is ready.
    pub async fn start(self: &Rc<Self>, id: &str, build: &Build, is_web: bool) -> Node {
        let mut command = tokio::process::Command::new(&build.program);
        command.args(["--id", id, "--revision", build.revision]);
        command.args(["--listen", &own_loopback(&self.folder)]);
        command.arg("--secret").arg(format!("that of {}", self.folder.display()));
        command.args(self.database.borrow().iter().flat_map(|url| ["--database", url]));
        if self.has_disks {
            command.arg("--data").arg(self.folder.join(format!("data-{id}")));
        }
        command.args(is_web.then_some("--web"));
        if self.topology != Topology::OnlyPostgres {
            for seed in self.nodes().iter().filter_map(|node| node.status.borrow().0) {
                command.args(["--seed", &seed.to_string()]);
            }
        }
        log_to(&self.folder.join(format!("{id}.log")), &mut command).unwrap();
        command.env("RUST_LOG", "handover=info");
        self.log(What::Note(format!("{id} starts, with {}", build.revision)));
        let ((orders, inbox), (report, mut status)) =
            (mpsc::unbounded_channel(), watch::channel((None, false)));
        tokio::task::spawn_local(self.clone().relay(
            Process::spawn(id, command).unwrap(),
            inbox,
            report,
        ));
        let listens = timeout(PATIENCE, status.wait_for(|it| it.0.is_some())).await;
        assert!(listens.is_ok_and(|it| it.is_ok()), "{id} does not start");
        let node = Node { id: id.to_owned(), build: build.clone(), is_web, orders, status };
        self.nodes.send_modify(|nodes| nodes.push(node.clone()));
        node
    }

    /// Sends a node `SIGTERM` or `SIGKILL`, and waits until its process has ended.
    pub async fn stop(&self, node: &Node, signal: Signal) {
        let name = if signal == Signal::KILL { "SIGKILL" } else { "SIGTERM" };
        self.log(What::Note(format!("{} gets {name}", node.id)));
        let _ = node.orders.send(Order::Signal(signal));
        let has_ended = timeout(PATIENCE, node.orders.closed()).await.is_ok();
        assert!(has_ended, "{} does not end after {name}", node.id);
        self.nodes.send_modify(|nodes| nodes.retain(|it| !it.orders.same_channel(&node.orders)));
        self.log(What::Note(format!("{} has ended", node.id)));
    }

    /// Passes orders to a process, and logs its events until the last.
    async fn relay(
        self: Rc<Self>,
        mut process: Process<Event>,
        mut orders: mpsc::UnboundedReceiver<Order>,
        status: watch::Sender<(Option<SocketAddr>, bool)>,
    ) {
        let mut waiting = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                event = process.event() => match event {
                    None => return,
                    Some(Event::Listening(address)) => status.send_modify(|it| it.0 = Some(address)),
                    Some(Event::Ready) => status.send_modify(|it| it.1 = true),
                    Some(Event::Answer(id, answer)) => {
                        waiting.remove(&id).map(|reply: oneshot::Sender<_>| reply.send(answer));
                    }
                    Some(Event::Effect { at, task, effect }) => {
                        let (node, mut effects) = (process.name().to_owned(), self.effects.borrow_mut());
                        let own = effects.entry(task.clone()).or_default();
                        own.send_modify(|all| all.push((node.clone(), effect)));
                        self.log_at(at, What::Effect { node, task, effect });
                    }
                },
                Some(order) = orders.recv() => match order {
                    Order::Ask(request, reply) => {
                        waiting.insert(request.id, reply);
                        // A process that has just ended leaves the outcome unknown.
                        let _ = process.send(&request).await;
                    }
                    Order::Signal(signal) => drop(process.signal(signal)),
                },
            }
        }
    }
}
