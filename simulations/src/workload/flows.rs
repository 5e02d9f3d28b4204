//! Flows and signals. Each account is a flow that books deposits, which the client sends as keyed
//! signals, each twice. Its steps take no time, so the model need not count their slots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use handover::flow::StepCx;
use handover::prelude::*;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::model::Model;
use super::{PATIENCE, SECOND, Workload};
use crate::fabric::{Nanos, nanos};
use crate::planted::Planted;
use crate::verdict::{Excuse, Invariant, seconds};

const ACCOUNTS: usize = 2;
const DEPOSIT: Signal<usize> = Signal::new("deposit");
/// The deadline of each wait, which is long enough for a sleep in the store.
const IDLE: Duration = Duration::from_secs(45);
/// The sleep between a deposit's two steps.
const CLEARING: Duration = Duration::from_secs(2);

/// The accounts, by the names of their flows.
#[derive(Debug, Default)]
pub(super) struct Accounts(BTreeMap<String, Account>);

#[derive(Debug, Default)]
struct Account {
    deposits: usize,
    /// The sends that have not been acknowledged: when each is due, and its deposit.
    sends: BTreeSet<(Nanos, usize)>,
    acknowledged: BTreeSet<usize>,
    /// The deposits in the state of the last step.
    booked: BTreeSet<usize>,
    /// The step of each key: its round, and its place in the round.
    keys: BTreeMap<String, (u32, u32)>,
    /// The last step that has begun, unless a fault since may have discarded its copy.
    reached: Option<(u32, u32)>,
    /// Since when nothing has kept the flow from its next step.
    owed: Option<Nanos>,
}

impl Accounts {
    pub(super) fn draw(rng: &mut SmallRng, end: Nanos) -> Self {
        let deposits = end.div_ceil(30 * SECOND) as usize;
        let mut account = |number| {
            let mut sends = BTreeSet::new();
            for deposit in 0..deposits {
                let at = rng.random_range(0..end);
                sends.extend([(at, deposit), (at + rng.random_range(1..=30) * SECOND, deposit)]);
            }
            (format!("account-{number}"), Account { deposits, sends, ..Account::default() })
        };
        Self((0..ACCOUNTS).map(&mut account).collect())
    }

    /// The accounts for which the client has to send.
    pub(super) fn due(&self, now: Nanos) -> impl Iterator<Item = &String> {
        let is_due = move |it: &Account| it.sends.first().is_some_and(|(at, _)| *at <= now);
        self.0.iter().filter(move |(_, it)| is_due(it) && !it.is_complete()).map(|(name, _)| name)
    }

    pub(super) fn are_complete(&self) -> bool {
        self.0.values().all(Account::is_complete)
    }
}

impl Account {
    fn is_complete(&self) -> bool {
        self.booked.len() == self.deposits
    }
}

/// Ends when it has booked as many deposits as its args say.
pub(super) struct Book(pub(super) Arc<Workload>);

impl Flow for Book {
    const KIND: &'static str = "book";
    type Args = usize;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, deposits: &usize) -> Result<()> {
        let rounds = f.repeat("rounds", (0, Vec::new())).run(async |mut f, (last, mut booked)| {
            let round = last + 1;
            let Some(deposit) = f.signal("deposit", DEPOSIT).within(IDLE).or_none().await? else {
                return Ok(Continue((round, booked)));
            };
            f.step("hold", |s| self.report(s, (round, 0), &booked)).await?;
            f.sleep("clearing", CLEARING).await?;
            booked.push(deposit);
            f.step("book", |s| self.report(s, (round, 1), &booked)).await?;
            Ok(if booked.len() == *deposits { Break(()) } else { Continue((round, booked)) })
        });
        rounds.await
    }
}

impl Book {
    async fn report(&self, s: StepCx, step: (u32, u32), booked: &[usize]) -> Result<()> {
        tracing::debug!(target: "simulations::workload", name = s.name(), ?step, ?booked, "books");
        let model = &mut *self.0.model();
        let (name, is_lax) = (s.name(), model.is_lax());
        let Some(account) = model.accounts.0.get_mut(name) else { return Ok(()) };
        if !account.is_complete() {
            account.booked = booked.iter().copied().collect();
        }
        let is_once = BTreeSet::from_iter(booked).len() == booked.len();
        model
            .findings
            .check(Invariant::W8, name, is_once, || format!("has read a signal twice: {booked:?}"));
        let reached = std::mem::replace(&mut account.reached, (!is_lax).then_some(step));
        let excuse = Excuse::DiscardedState.when(is_lax);
        model.findings.check_unless(excuse, Invariant::W1, name, reached <= Some(step), || {
            format!("repeats the finished step {step:?} after {reached:?} has begun")
        });
        let of_key = *account.keys.entry(s.key()).or_insert(step);
        let has_one_key = account.keys.values().filter(|other| **other == step).count() == 1;
        model.findings.check(Invariant::W4, name, of_key == step && has_one_key, || {
            format!("has no key of its own for the step {step:?}")
        });
        account.owed = None;
        Ok(())
    }
}

/// Makes the client's next send. The first send starts the flow.
pub(super) async fn send(workload: &Workload, node: &Node, name: &str) {
    let (send, starts, forgot) = {
        let model = workload.model();
        let Some(account) = model.accounts.0.get(name) else { return };
        let starts = account.acknowledged.is_empty().then_some(account.deposits);
        // A start in a partition may make two runs, of which one loses its signals.
        let next = account.sends.first().filter(|_| starts.is_none() || !model.is_lax());
        let Some(send) = next else { return };
        (*send, starts, model.health.store_forgets)
    };
    let mut sending = node.get::<Book>(name).signal(DEPOSIT, send.1);
    if !workload.plants(Planted::SignalKeysDropped) {
        sending = sending.key(send.1.to_string());
    }
    let answer = starts.into_iter().fold(sending, |it, deposits| it.or_start(deposits)).await;
    tracing::debug!(target: "simulations::workload", name, deposit = send.1, ?answer, "signalled");
    let mut model = workload.model();
    let is_kept = answer.is_ok() && !forgot && !model.health.store_forgets;
    if answer.is_ok() && !is_kept {
        model.findings.skip(Excuse::AcceptedInFault);
    }
    if let Some(account) = model.accounts.0.get_mut(name).filter(|_| is_kept) {
        account.sends.remove(&send);
        account.acknowledged.insert(send.1);
    }
}

impl Model {
    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(super) fn check_signals(&mut self, is_free: bool) {
        let (now, is_lax) = (self.now(), self.is_lax());
        for (name, account) in &mut self.accounts.0 {
            account.reached.take_if(|_| is_lax);
            // After a conflict, the last step may have been that of the discarded copy.
            let has_unread =
                !account.acknowledged.is_subset(&account.booked) && account.reached.is_some();
            account.owed = (is_free && has_unread).then(|| account.owed.unwrap_or(now));
            let Some(since) = account.owed else { continue };
            self.findings.check(
                Invariant::W2,
                name,
                now < since + nanos(CLEARING) + PATIENCE,
                || format!("has had an unread signal since {}", seconds(since)),
            );
        }
    }

    /// At the end of the run.
    pub(super) fn check_accounts_complete(&mut self) {
        for (name, account) in &self.accounts.0 {
            self.findings.check(Invariant::W1, name, account.is_complete(), || {
                let missing = (0..account.deposits).filter(|it| !account.booked.contains(it));
                format!("has not booked the deposits {:?}", Vec::from_iter(missing))
            });
        }
    }
}
