//! A worker's tasks. Their effects are lines in the file `effects` of the shared directory.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use handover::{Cx, Error, Result, Retry, Step, Task};
use handover_postgres::tokio_postgres::{self, Client, NoTls};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use crate::orders::Script;

pub const PAUSE: Duration = Duration::from_millis(50);
const HOUR: Duration = Duration::from_secs(3600);
pub const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The directory that all workers of a cluster share.
#[derive(Clone)]
pub struct Shared(pub PathBuf);

impl Shared {
    pub fn is_open(&self) -> bool {
        self.0.join("open").exists()
    }

    pub fn log(&self, task: &str, effect: impl Display) -> io::Result<()> {
        let mut file = File::options().create(true).append(true).open(self.0.join("effects"))?;
        file.write_all(format!("{task} {effect}\n").as_bytes())
    }
}

pub async fn connect(url: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// What `Cx::idempotency_key(label)` of 0.5.0 returned in the step with this number. The upgrade
/// page gives users this function, and the recorded effects of every release have its keys.
fn old_key(cx: &Cx, step: u64, label: &str) -> String {
    let hash = Sha256::new()
        .chain_update((cx.name().len() as u64).to_be_bytes())
        .chain_update(cx.name())
        .chain_update(cx.run().uuid)
        .chain_update(step.to_be_bytes())
        .chain_update(label);
    hash.finalize()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

pub struct Scripted {
    pub shared: Shared,
    pub revision: String,
    pub database: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct State {
    begun_by: Option<String>,
    count: u64,
}

impl Task for Scripted {
    const KIND: &'static str = "scripted";
    type Args = Script;
    type State = State;
    type Output = String;

    async fn step(&self, cx: &mut Cx, script: &Script, state: &mut State) -> Result<Step<String>> {
        let Some(begun_by) = &state.begun_by else {
            state.begun_by = Some(self.revision.clone());
            cx.checkpoint_now();
            return Ok(Step::More);
        };
        match script {
            Script::Gated => {
                cx.progress(1, 2);
                self.shared.log(cx.name(), old_key(cx, 1, "effect"))?;
                for polls in (2..).take_while(|_| !self.shared.is_open()) {
                    // Without progress, a slow test would see the step reported as hanging.
                    cx.progress(polls, polls + 1);
                    tokio::select! {
                        () = cx.leaving() => return Ok(Step::More),
                        () = sleep(PAUSE) => {}
                    }
                }
                self.pass_fence(cx).await?;
            }
            Script::Failing if !self.shared.is_open() => return Err(Error::fatal("closed gate")),
            Script::Retrying => return Err(Error::retry("not yet")),
            Script::Parent => {
                let child = cx.child::<Self>("child", Script::Gated).await?;
                return Ok(Step::Done(cx.wait(&child).await?));
            }
            Script::Counting if !self.shared.is_open() => {
                sleep(PAUSE).await;
                state.count += 1;
                self.shared.log(cx.name(), state.count)?;
                return Ok(Step::More);
            }
            Script::Quick | Script::Failing | Script::Counting | Script::Padded(_) => {}
        }
        Ok(Step::Done(format!("{begun_by} to {}", self.revision)))
    }

    fn retry(&self) -> Retry {
        Retry::default().delays(HOUR, HOUR)
    }

    /// Recorded results must not expire.
    fn retention(&self) -> Option<Duration> {
        Some(CENTURY)
    }
}

impl Scripted {
    async fn pass_fence(&self, cx: &Cx) -> Result<()> {
        if let Some(url) = &self.database {
            let mut client = connect(url).await?;
            let transaction = client.transaction().await?;
            handover_postgres::fence(&transaction, cx).await?;
            transaction.commit().await?;
        }
        Ok(())
    }
}

/// Logs the Unix second that its schedule started it for.
pub struct Tick(pub Shared);

impl Task for Tick {
    const KIND: &'static str = "tick";
    type Args = i64;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, second: &i64, (): &mut ()) -> Result<Step<()>> {
        self.0.log("tick", second)?;
        Ok(Step::Done(()))
    }
}
