//! Three node processes behind one address, and what happens to them: deploys and crashes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use observer::process::Process;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::watch;

use crate::{front, sse};

const NODES: usize = 3;
/// How long a process may take to start or to stop.
const PATIENCE: Duration = Duration::from_secs(90);

/// A node process prints these once it is ready.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Addresses {
    pub http: SocketAddr,
    pub gossip: SocketAddr,
}

#[derive(Debug)]
pub struct Settings {
    /// The program `agent`.
    pub program: PathBuf,
    /// The port of loopback for the browser; 0 for any.
    pub port: u16,
    pub model_url: String,
    pub model: String,
}

/// Its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    settings: Settings,
    address: SocketAddr,
    /// Keeps this cluster apart from others of the same name, such as that of a second show.
    secret: String,
    /// The oldest comes first.
    members: Vec<(Process<Addresses>, Addresses)>,
    front: watch::Sender<Vec<SocketAddr>>,
    revision: u32,
    started: u32,
}

impl Cluster {
    pub async fn start(settings: Settings) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", settings.port)).await;
        let listener = listener.with_context(|| format!("port {}: set PORT", settings.port))?;
        let (address, (front, nodes)) = (listener.local_addr()?, watch::channel(Vec::new()));
        tokio::spawn(front::serve(listener, nodes));
        let secret = format!("{:032x}", rand::random::<u128>());
        let mut cluster =
            Self { settings, address, secret, members: Vec::new(), front, revision: 1, started: 0 };
        cluster.fill().await?;
        Ok(cluster)
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The addresses at which the nodes gossip, the oldest node first.
    pub fn gossip(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|(_, at)| at.gossip).collect()
    }

    /// Replaces every node by one of the next revision, the new one first. Returns that revision.
    pub async fn deploy(&mut self) -> Result<u32> {
        self.revision += 1;
        for _ in 0..NODES {
            self.add().await?;
            let mut old = self.remove(0);
            let (_, status) = old.stop(PATIENCE).await?;
            ensure!(status.success(), "{} has ended with {status}", old.name());
        }
        Ok(self.revision)
    }

    /// Sends SIGKILL to the node that runs a conversation, and replaces it. Returns its name.
    pub async fn crash(&mut self, chat: &str) -> Result<String> {
        let task = self.get(&format!("/admin/api/task?name=chat/{chat}")).await?;
        // Somebody may have cancelled the conversation: then any node will do.
        let owner = self.members.iter().position(|(process, _)| task["node"] == process.name());
        let mut victim = self.remove(owner.unwrap_or(0));
        victim.kill().await?;
        self.fill().await?;
        Ok(victim.name().to_owned())
    }

    /// Fetches JSON from a path of the service.
    pub async fn get(&self, path: &str) -> Result<serde_json::Value> {
        let request = Request::get(format!("{}{path}", self.url()));
        let response = sse::send(request.body(Body::empty())?).await?;
        Ok(serde_json::from_slice(&to_bytes(response.into_body(), 1 << 16).await?)?)
    }

    /// Sends JSON to a path of the service, as the page does.
    pub async fn put(&self, path: &str, body: &impl Serialize) -> Result<StatusCode> {
        let request = Request::put(format!("{}{path}", self.url()))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(serde_json::to_vec(body)?))?;
        Ok(sse::send(request).await?.status())
    }

    /// Starts nodes until there are enough, also for those that somebody has drained or killed.
    pub async fn fill(&mut self) -> Result<()> {
        self.members.retain_mut(|(process, _)| matches!(process.try_exited(), Ok(None)));
        while self.members.len() < NODES {
            self.add().await?;
        }
        Ok(())
    }

    async fn add(&mut self) -> Result<()> {
        self.started += 1;
        let name = format!("node-{}", self.started);
        let mut command = Command::new(&self.settings.program);
        command.arg("node").env("NODE", &name).env_remove("SEED");
        command.env("CLUSTER_KEY", &self.secret);
        command.env("HANDOVER_REVISION", format!("r{}", self.revision));
        command.env("MODEL_URL", &self.settings.model_url).env("MODEL", &self.settings.model);
        let seeds: Vec<String> = self.gossip().iter().map(ToString::to_string).collect();
        if !seeds.is_empty() {
            command.env("SEED", seeds.join(","));
        }
        let mut process = Process::spawn(&name, command)?;
        let addresses = process.expect(PATIENCE, "that it is ready", Some).await?;
        self.members.push((process, addresses));
        self.tell_front();
        Ok(())
    }

    fn remove(&mut self, member: usize) -> Process<Addresses> {
        let (process, _) = self.members.remove(member);
        self.tell_front();
        process
    }

    fn tell_front(&self) {
        self.front.send_replace(self.members.iter().map(|(_, at)| at.http).collect());
    }
}
