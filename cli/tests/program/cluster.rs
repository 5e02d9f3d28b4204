//! Real nodes in this process, each behind the real router.

use std::net::SocketAddr;
use std::time::Duration;

use handover::placement::Nodes;
use handover::tasks::TaskState;
use handover::{Node, NodeBuilder};
use handover_admin::Admin;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::running::{Call, handover, soon, until};
use super::work::{Does, Work, becomes, builder};

pub(crate) const READ: &str = "the-token-that-only-reads";
pub(crate) const CHANGE: &str = "the-token-that-changes-too";

pub(crate) struct Member {
    pub(crate) id: &'static str,
    pub(crate) node: Node,
    pub(crate) url: String,
    pub(crate) server: JoinHandle<()>,
}

/// The nodes `a`, `b` and so on.
pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
    pub(crate) work: Work,
}

impl Cluster {
    pub(crate) async fn of(nodes: usize) -> Self {
        Self::with(nodes, |node| node).await
    }

    pub(crate) async fn with(nodes: usize, change: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let (mut members, work) = (Vec::<Member>::new(), Work::default());
        for id in ["a", "b", "c"].into_iter().take(nodes) {
            let node = builder(&observer::cluster_name(), id, &work);
            let mut node = node.drain_budget(Duration::from_secs(80));
            if let Some(first) = members.first() {
                node = node.seeds(first.node.address());
            }
            let node = change(node).start().await.unwrap();
            let admin = Admin::new(&node).read_token(READ).change_token(CHANGE);
            let app = admin.router_at::<()>("/admin").unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("{}/admin/", listener.local_addr().unwrap());
            let serve =
                axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>());
            let server = tokio::spawn(async { serve.await.unwrap() });
            members.push(Member { id, node, url, server });
        }
        for member in &members {
            soon(member.node.wait_for(nodes)).await.unwrap();
        }
        let cluster = Self { members, work };
        until(async || {
            let overview = cluster.call(&["status", "--json"]).run().await.json();
            let answered = |all: &Vec<serde_json::Value>| {
                all.iter().filter(|it| it["report"]["ready"] == true).count()
            };
            overview["nodes"].as_array().map(answered) == Some(nodes)
        })
        .await;
        cluster
    }

    /// Asks the node `a`, with all rights.
    pub(crate) fn call(&self, args: &[&str]) -> Call {
        handover(args).at(&self.members[0].url).env("HANDOVER_TOKEN", CHANGE)
    }

    /// Starts a task that any node may run. Returns the member that runs it, and another one.
    pub(crate) async fn start(&self, name: &str, does: Does) -> (&Member, &Member) {
        self.members[0].node.run::<Work>(name, does).await.unwrap();
        self.becomes(name, TaskState::Running).await;
        let on = self.members[0].node.whereis(name).unwrap().node;
        let at = self.members.iter().position(|member| member.id == on.as_str()).unwrap();
        (&self.members[at], &self.members[(at + 1) % self.members.len()])
    }

    /// Starts a task that only this node may run.
    pub(crate) async fn pin(&self, name: &str, does: Does, on: &str) {
        let nodes = Nodes::all().only([on]).unwrap();
        self.members[0].node.run_on::<Work>(name, does, nodes).await.unwrap();
    }

    /// Runs a command until it says the text.
    pub(crate) async fn soon_says(&self, args: &[&str], text: &str) {
        let mut last = None;
        let said = async {
            while !last.insert(self.call(args).run().await).has(text) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(60), said).await;
        assert!(waited.is_ok(), "no {text:?} in {last:#?}");
    }

    pub(crate) async fn becomes(&self, name: &str, state: TaskState) {
        for member in &self.members {
            becomes(&member.node, name, state).await;
        }
    }
}
