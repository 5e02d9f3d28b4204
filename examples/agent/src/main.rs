//! The show: three nodes behind one address, a conversation, and a deploy or a crash now and then.
//! With the argument `node` the program is one of those nodes.

use std::env::{self, VarError, var};
use std::time::Duration;

use agent::cluster::{Cluster, Settings};
use agent::conversation::Goal;
use agent::model::Model;
use agent::{node, stand_in};
use anyhow::{Context, Result, bail, ensure};
use tokio::time::sleep;
use tracing_subscriber::filter::LevelFilter;

const USAGE: &str = "usage: [PORT=8080] [MODEL_URL=http://127.0.0.1:11434/v1 MODEL=NAME] agent";
/// The pause before each deploy and each crash.
const CALM: Duration = Duration::from_secs(15);

#[tokio::main]
async fn main() -> Result<()> {
    match env::args().nth(1).as_deref() {
        None => tokio::select! {
            failed = show() => failed,
            _ = handover::signal::term_or_int().into_future() => Ok(()),
        },
        Some("node") => {
            let log = tracing_subscriber::fmt().with_writer(std::io::stderr);
            log.with_max_level(LevelFilter::ERROR).init();
            let _ends_with_the_show = observer::stdio::commands::<()>();
            let code = node::serve(|addresses| observer::stdio::say(&addresses)).await?;
            std::process::exit(code.into())
        }
        Some(_) => bail!(USAGE),
    }
}

async fn show() -> Result<()> {
    let port = var("PORT").map_or(Ok(0), |port| port.parse()).context(USAGE)?;
    let (model_url, model) = match var("MODEL_URL") {
        Err(VarError::NotPresent) => {
            println!(
                "No MODEL_URL: a stand-in answers with random words. It is no language model."
            );
            (stand_in::start(Duration::from_millis(90)).await?, stand_in::NAME.to_owned())
        }
        url => (url.context(USAGE)?, var("MODEL").unwrap_or_else(|_| "default".into())),
    };
    Model::new(&model_url, &model)?; // refused here, rather than by the first node

    println!("Starting three nodes; the first waits 5 s for others.");
    let program = env::current_exe()?;
    let mut cluster = Cluster::start(Settings { program, port, model_url, model }).await?;
    // The stand-in takes an hour for so many answers.
    let goal = Goal { text: "Plan a walk from Lisbon to Tallinn.".into(), answers: 500 };
    let status = cluster.put("/chat/demo", &goal).await?;
    ensure!(status.is_success(), "the conversation was not begun: {status}");
    println!(
        "The conversation: {0}/\nThe cluster:      {0}/admin/\nCtrl-C ends it.",
        cluster.url()
    );
    loop {
        for _ in 0..2 {
            sleep(CALM).await;
            cluster.fill().await?;
            println!("Deployed r{}: all three nodes are new.", cluster.deploy().await?);
        }
        sleep(CALM).await;
        cluster.fill().await?;
        println!("Killed {} with SIGKILL, and replaced it.", cluster.crash("demo").await?);
    }
}
