//! Names that processes hold for a while, one after the other and in every way there is, under the observer's eyes.

use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

use handover::Node;
use handover::errors::LockError;
use handover::names::{Consent, Held, Names, Registered};
use rand::RngExt;
use serde::Deserialize;
use tokio::time::sleep;

use crate::calls;
use crate::host::Site;
use crate::observer::Life;
use crate::planted::Planted;

/// In what ways a name is held. The last one's is served (see [`calls`]).
const KINDS: [&str; 6] = ["name", "local", "group", "lock", REPLACING, "process"];
/// The kind whose registrations replace the present holder.
pub(crate) const REPLACING: &str = "replacing";

/// What processes do with names, in a scenario.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Holding {
    /// How many names of each kind there are for all.
    pub(crate) count: u32,
    /// How many of them a process holds at once, at most.
    pub(crate) each: u32,
    /// For how long, in seconds: drawn each time.
    pub(crate) hold_s: [f64; 2],
}

impl Default for Holding {
    fn default() -> Self {
        Self { count: 0, each: 5, hold_s: [1.0, 20.0] }
    }
}

/// Who holds which name, and with what token, as a node sees it.
pub(crate) type Seen = BTreeMap<String, (String, u64)>;

pub(crate) fn held(names: &Names) -> Seen {
    let members = names.groups().into_iter().flat_map(|group| names.members(&group));
    let all = names.list("").into_iter().filter(|it| !it.name().as_str().starts_with("group"));
    let who = |it: &Registered| it.meta().unwrap_or_else(|_| it.session().to_string());
    all.chain(members).map(|it| (it.name().to_string(), (who(&it), it.epoch().0))).collect()
}

/// The same without tokens.
pub(crate) fn holders(held: &Seen) -> Vec<(String, String)> {
    held.iter().map(|(name, (life, _))| (name.clone(), life.clone())).collect()
}

/// Takes one free name after the other. What is held once all is mended is held to the end.
pub(crate) async fn hold(site: Arc<Site>, node: Node, life: Life) {
    let Holding { count, hold_s: [least, most], .. } = site.holding;
    let names = node.names();
    loop {
        let (kind, number, secs) = {
            let mut rng = rand::rng();
            let kind = KINDS[rng.random_range(0..KINDS.len())];
            (kind, rng.random_range(0..count), rng.random_range(least..=most))
        };
        let name = format!("{kind}-{number:03}");
        let keep = |held| keep(&site, &life, held, Duration::from_secs_f64(secs));
        if take(&site, &names, kind, &name, keep).await.is_err() {
            // Somebody has it, or this node is not ready yet.
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn take<F: Future<Output = ()>>(
    site: &Arc<Site>,
    names: &Names,
    kind: &str,
    name: &str,
    keep: impl FnOnce(Held) -> F,
) -> Result<(), LockError> {
    let registration = match kind {
        "lock" => return names.with_lock(name, keep).await,
        "process" => {
            let process = calls::serve(site.clone(), names, name).await?;
            keep(process.clone()).await;
            process.stop().await;
            return Ok(());
        }
        "group" => names.join(name, &()).await?,
        "local" => names.register_as(name, &(), Consent::Local).await?,
        REPLACING => names.replacing().register(name, &()).await?,
        _ => names.register(name, &()).await?,
    };
    keep(registration.clone()).await;
    registration.release().await;
    Ok(())
}

async fn keep(site: &Site, life: &Life, held: Held, long: Duration) {
    let Some(token) = held.token() else { return };
    let _seen = site.holders.enter(held.name().as_str(), life, token.epoch.0);
    let over = async {
        // It fails if the name is lost, which ends this anyway.
        let _ = held.update(&life.to_string()).await;
        sleep(long).await;
        if site.told().mended {
            pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        _ = held.lost(), if site.planted != Some(Planted::LossIgnored) => {
            site.told().displaced.insert((held.name().to_string(), life.clone(), token.epoch.0));
        }
        () = over => {}
    }
}
