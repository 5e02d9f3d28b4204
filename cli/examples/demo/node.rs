//! One node of the demo: a service with tasks, schedules and the admin router.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use handover::names::Names;
use handover::{Node, Result, Seeds, Timing, signal};
use handover_admin::Admin;
use handover_postgres::Postgres;
use handover_schedule::{Missed, Schedules, Times};
use tokio::net::TcpListener;

use crate::work::{Email, Geocode, Import, Onboarding, Report, Transcode};
use crate::{Addresses, NODES, Role, Settings, database_url, feed};

pub(crate) const DRAIN_BUDGET: Duration = Duration::from_secs(3);

fn schedules() -> Result<Schedules> {
    let often = Times::new("*/2 * * * *", "UTC", Missed::Once)?;
    let nightly = Times::new("30 2 * * *", "Europe/Berlin", Missed::Once)?;
    Ok(Schedules::default()
        .add::<Report>("sales-report", often, |_| Default::default())?
        .add::<Report>("nightly-report", nightly, |_| Default::default())?)
}

async fn start(cluster: &str, role: &Role) -> Result<Node> {
    let (schedules, mut timing) = (schedules()?, Timing::default());
    if role.seeds.is_empty() {
        // The first node has no peer to wait for.
        timing.solo_after = Duration::from_millis(300);
    }
    let mut builder = Node::builder(cluster)
        .node_id(role.node_id())
        .revision("r1")
        .listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        .timing(timing)
        .drain_budget(DRAIN_BUDGET)
        .accept_delay(Duration::from_millis(500))
        .task(Import)
        .task(Email { bounces: role.folder.clone() })
        .task(Geocode)
        .task(Onboarding)
        .task(Report)
        .task(Transcode)
        .task(schedules.clone());
    if !role.seeds.is_empty() {
        builder = builder.seeds(Seeds::Addresses(role.seeds.clone()));
    }
    builder = match database_url() {
        Some(url) => builder.store(Postgres::connect(&url).await?),
        None => builder.queue().in_memory(),
    };
    let node = builder.start().await?;
    node.wait_ready().await?;
    schedules.start(&node).await?;
    Ok(node)
}

/// Gives the console names to show: a user in a room, and a lock that the nodes take in turn.
async fn use_names(names: Names, user: String) -> Result<()> {
    let _user = names.register(user, &()).await?;
    let _member = names.join("room/lobby", &()).await?;
    loop {
        let _turn = names.lock("leader/prices").await?;
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
}

pub(crate) async fn run(settings: &Settings, role: Role) -> Result<()> {
    // The parent holds the other end, so no node outlives it.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(0);
    });
    let (stop, metrics) = (signal::term_or_int(), handover_admin::record_metrics()?);
    let choices = [role.port, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let listener = TcpListener::bind(choices.as_slice()).await?;
    let node = start(&settings.cluster, &role).await?;
    let addresses = Addresses { http: listener.local_addr()?, gossip: node.address() };

    let admin = Admin::new(&node).metrics(metrics).show_data(|data| data.redact(&["api_key"]));
    let app = feed::routes().merge(admin.router()?).with_state(node.clone());
    tokio::spawn(handover_admin::serve(listener, app));
    tokio::spawn(use_names(node.names(), format!("user/{}", role.index)));
    // The last node feeds the cluster, so that the first tasks spread over all nodes.
    if role.index == NODES - 1 && !settings.idle {
        tokio::spawn(feed::run(node.clone()));
    }
    println!("{}", serde_json::to_string(&addresses)?);
    let report = node.drain_on(stop).await;
    node.leave().await.unwrap_or_else(|error| eprintln!("{error}"));
    std::process::exit(report.code().into())
}
