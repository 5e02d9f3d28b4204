//! A client beside every node deposits into accounts, and places the same orders as all other clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use handover::actor::{Actor, ActorCx, Handler};
use handover::flow::StepCx;
use handover::prelude::*;
use handover::{Node, NodeBuilder};
use rand::RngExt;
use serde::Deserialize;
use tokio::time::sleep;

use crate::fabric::{Nanos, nanos};
use crate::host::Site;
use crate::observer::Life;

/// The average time between two deposits of a client, and the time for which all clients repeat one order.
const INTERVAL: Duration = Duration::from_secs(1);
/// The accounts are read this long after the faults, when all calls have ended and all copies are reconciled.
const SETTLING_TIME: Duration = Duration::from_secs(45);

/// The table `[accounts]` of a scenario.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Banking {
    /// The number of accounts. The first get most deposits, and the last hardly any.
    pub(crate) count: usize,
}

/// The observations of all clients.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    deposits: u64,
    pub(crate) confirmed: Vec<Deposit>,
    /// For each order, its idempotency keys, each with the time of its first use.
    pub(crate) keys: BTreeMap<String, BTreeMap<String, Nanos>>,
    /// The deposits in each account after the faults.
    pub(crate) statements: BTreeMap<usize, Vec<u64>>,
}

#[derive(Debug)]
pub(crate) struct Deposit {
    pub(crate) account: usize,
    pub(crate) number: u64,
    pub(crate) client: Life,
    pub(crate) confirmed_at: Nanos,
}

struct Account;

impl Actor for Account {
    const KIND: &'static str = "account";
    type State = Vec<u64>;
    type Event = ();
    type Messages = (Option<u64>,);
}

/// Adds a deposit, or without one returns all.
impl Handler<Option<u64>> for Account {
    const NAME: &'static str = "deposit";
    type Answer = Vec<u64>;

    async fn handle(
        &self,
        _: &mut ActorCx<Self>,
        deposits: &mut Vec<u64>,
        deposit: Option<u64>,
    ) -> Result<Vec<u64>> {
        deposits.extend(deposit);
        Ok(if deposit.is_none() { deposits.clone() } else { Vec::new() })
    }
}

struct Pay(Arc<Site>);

impl Flow for Pay {
    const KIND: &'static str = "pay";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        f.step("charge", |s| self.charge(s)).await
    }
}

impl Pay {
    async fn charge(&self, s: StepCx) -> Result<()> {
        let (order, key, now) = (s.name().to_owned(), s.key().to_string(), self.0.fabric.now());
        self.0.told().accounts.keys.entry(order).or_default().entry(key).or_insert(now);
        sleep(INTERVAL / 4).await;
        Ok(())
    }
}

pub(crate) fn register(node: NodeBuilder, site: &Arc<Site>) -> NodeBuilder {
    match site.banking.count {
        0 => node,
        _ => node.actor(Account).task(Pay(site.clone())),
    }
}

/// Makes calls until the faults are over, and then reads the accounts.
pub(crate) async fn serve_client(site: Arc<Site>, node: Node, life: Life) {
    if node.wait_ready().await.is_err() {
        return;
    }
    while !site.told().mended {
        let [first, second] = [(); 2].map(|()| rand::rng().random_range(0..site.banking.count));
        tokio::spawn(deposit(site.clone(), node.clone(), life.clone(), first.min(second)));
        let (node, order) = (node.clone(), site.fabric.now() / nanos(INTERVAL));
        tokio::spawn(async move { node.run::<Pay>(format!("order/{order}"), ()).await });
        let pause = INTERVAL.mul_f64(rand::rng().random_range(0.5..1.5));
        sleep(pause).await;
    }
    sleep(SETTLING_TIME).await;
    let mut unread = BTreeSet::from_iter(0..site.banking.count);
    while let Some(account) = unread.first().copied() {
        match node.actor::<Account>(account.to_string()).ask(None::<u64>).await {
            Ok(deposits) => {
                site.told().accounts.statements.insert(account, deposits);
                unread.remove(&account);
            }
            Err(_) => sleep(INTERVAL).await,
        }
    }
}

async fn deposit(site: Arc<Site>, node: Node, client: Life, account: usize) {
    let number = {
        let mut told = site.told();
        told.accounts.deposits += 1;
        told.accounts.deposits
    };
    if node.actor::<Account>(account.to_string()).ask(Some(number)).await.is_ok() {
        let confirmed_at = site.fabric.now();
        site.told().accounts.confirmed.push(Deposit { account, number, client, confirmed_at });
    }
}
