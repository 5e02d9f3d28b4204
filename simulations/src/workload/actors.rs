//! Actors. A sale takes bids until its alarm. For each bid it asks its clerk and sends the clerk a
//! copy. At the alarm it sends the clerk all bids, and the clerk starts a task that reports them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use handover::actor::{Actor, ActorCx, Handler};
use handover::errors::MailError;
use handover::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use uuid::Uuid;

use super::model::Model;
use super::tills::{Till, Tills};
use super::{SECOND, Workload};
use crate::fabric::{Nanos, nanos};
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant};

/// A new sale begins after this time. Its last bids come after its alarm.
const EVERY: Nanos = 60 * SECOND;
/// The time from a sale's first bid to its alarm.
const LENGTH: Duration = Duration::from_secs(45);
/// The seconds of each minute with a bid. With a store, the sale sleeps between them.
const BIDS: [u64; 5] = [0, 1, 20, 44, 50];
const IDLE: Duration = Duration::from_secs(6);
/// The time for which a handler continues after its `ask`, so that faults repeat it.
const WORK: Duration = Duration::from_millis(200);
/// Longer than any fault.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Sales {
    /// No bid is sent after this time.
    pub(super) end: Nanos,
    /// A sale's id is its index.
    all: Vec<Facts>,
    bids: u64,
}

#[derive(Debug, Default)]
struct Facts {
    accepted: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    /// The bids whose handler has failed because the clerk had closed.
    late: BTreeSet<u64>,
    /// A fault in which saved answers can be lost has met the sale.
    is_doubtful: bool,
    /// Each with the run of its task, and its time.
    reports: Vec<(Uuid, Nanos, Books)>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Books {
    asked: Vec<u64>,
    sent: Vec<u64>,
    bids: Vec<u64>,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Entry {
    Asked(u64),
    Sent(u64),
    Last(Vec<u64>),
}

pub(super) struct Sale(pub(super) Arc<Workload>);

impl Actor for Sale {
    const KIND: &'static str = "sale";
    type State = Vec<u64>;
    type Event = ();
    type Messages = (u64,);

    async fn alarm(&self, cx: &mut ActorCx<Self>, bids: &mut Vec<u64>) -> Result<()> {
        cx.close();
        cx.send(&cx.node().actor::<Clerk>(cx.id()), Entry::Last(bids.clone()))
    }

    fn timeout(&self) -> Duration {
        TIMEOUT
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

impl Handler<u64> for Sale {
    const NAME: &'static str = "bid";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, bids: &mut Vec<u64>, bid: u64) -> Result<()> {
        let clerk = cx.node().actor::<Clerk>(cx.id());
        self.0.model().note_brief_work(SECOND);
        let asked = clerk.ask(Entry::Asked(bid)).timeout(TIMEOUT).await;
        if matches!(asked, Err(MailError::Closed { .. })) {
            self.0.model().sales.all[cx.id().parse::<usize>()?].late.insert(bid);
        }
        asked?;
        self.0.model().note_brief_work(SECOND / 2);
        sleep(WORK).await;
        bids.push(bid);
        cx.set_alarm(cx.alarm().unwrap_or(cx.now() + LENGTH));
        cx.send(&clerk, Entry::Sent(bid))
    }
}

pub(super) struct Clerk;

impl Actor for Clerk {
    const KIND: &'static str = "clerk";
    type State = Books;
    type Event = ();
    type Messages = (Entry,);

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

impl Handler<Entry> for Clerk {
    const NAME: &'static str = "entry";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, books: &mut Books, entry: Entry) -> Result<()> {
        match entry {
            Entry::Asked(bid) => books.asked.push(bid),
            Entry::Sent(bid) => {
                books.sent.push(bid);
                cx.send(&cx.node().actor::<Till>(cx.id()), bid)?;
            }
            Entry::Last(bids) => {
                cx.start::<Audit>((cx.id().parse()?, Books { bids, ..books.clone() }))?;
                cx.close();
            }
        }
        Ok(())
    }
}

pub(super) struct Audit(pub(super) Arc<Workload>);

impl Task for Audit {
    const KIND: &'static str = "audit";
    type Args = (usize, Books);
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (sale, books): &Self::Args, (): &mut ()) -> Result<Step<()>> {
        let mut model = self.0.model();
        let report = (cx.run().uuid, model.now(), books.clone());
        model.sales.all[*sale].reports.push(report);
        model.tills.repair(*sale, books.sent.clone());
        Ok(Step::Done(()))
    }
}

/// A bid that one process sends.
#[derive(Clone, Debug)]
pub(super) struct Errand {
    sale: usize,
    bid: u64,
    by: Life,
    at: Nanos,
}

impl Errand {
    pub(super) async fn make(self, workload: &Workload, node: &Node) {
        let Self { sale, bid, by, at } = self;
        let left = at.saturating_sub(workload.model().now());
        sleep(Duration::from_nanos(left)).await;
        let actor = node.actor::<Sale>(sale);
        let answer = actor.ask(bid).timeout(TIMEOUT).await;
        tracing::debug!(target: "simulations::workload", name = actor.name(), bid, ?answer, "bid");
        workload.model().judge_answer((sale, bid), &by, &answer);
    }
}

impl Sales {
    pub(super) fn are_settled(&self, tills: &Tills) -> bool {
        let mut all = self.all.iter().enumerate();
        all.all(|(sale, it)| it.accepted.is_empty() || tills.is_deleted(sale) || it.is_doubtful)
    }

    pub(super) fn is_doubtful(&self, sale: usize) -> bool {
        self.all[sale].is_doubtful
    }
}

impl Facts {
    fn is_right(&self, began: Nanos) -> bool {
        let Some((first, ..)) = self.reports.first() else { return self.accepted.is_empty() };
        self.reports.iter().all(|(run, at, books)| {
            let set = |list: &[u64]| BTreeSet::from_iter(list.iter().copied());
            let (bids, asked) = (set(&books.bids), set(&books.asked));
            run == first
                && *at >= began + nanos(LENGTH)
                && (bids.len(), asked.len()) == (books.bids.len(), books.asked.len())
                && books.sent == books.bids
                && asked.is_superset(&bids)
                && bids.is_superset(&self.accepted)
                && bids.is_disjoint(&self.refused)
        })
    }
}

impl Model {
    /// Called once a second. A further bid is in its handler when the next fault begins.
    pub(super) fn next_bid(&mut self, next_fault: Option<Nanos>) -> Option<(Life, Errand)> {
        let (now, is_lax, sales) = (self.now(), self.is_lax(), &mut self.sales);
        for (sale, facts) in sales.all.iter_mut().enumerate() {
            let is_open = facts.reports.last().is_none_or(|it| now < it.1 + super::GOSSIP);
            facts.is_doubtful |= is_lax && (is_open || !self.tills.is_deleted(sale));
        }
        let aimed = next_fault.map(|at| at.saturating_sub(nanos(WORK) / 2));
        let at = (aimed.filter(|at| (now..now + SECOND).contains(at)))
            .or(BIDS.contains(&(now % EVERY / SECOND)).then_some(now))
            .filter(|at| at + nanos(LENGTH) < sales.end)?;
        let by = self.ready.iter().cycle().nth(sales.bids as usize)?.clone();
        let sale = (now / EVERY) as usize;
        sales.all.resize_with(sale + 1, Facts::default);
        sales.bids += 1;
        Some((by.clone(), Errand { sale, bid: sales.bids, by, at }))
    }

    fn judge_answer(
        &mut self,
        (sale, bid): (usize, u64),
        by: &Life,
        answer: &Result<(), MailError>,
    ) {
        let (is_lax, is_calm) = (self.is_lax(), self.is_calm_for(0));
        let facts = &mut self.sales.all[sale];
        facts.is_doubtful |= is_lax;
        let is_right = match answer {
            Ok(()) => facts.accepted.insert(bid),
            Err(MailError::Closed { .. }) => facts.refused.insert(bid),
            Err(_) => false,
        };
        // Only a replaced copy still handles a bid after the sale has closed. The report must lack that bid.
        let is_late = matches!(answer, Err(MailError::Failed { .. })) && facts.late.contains(&bid);
        facts.refused.extend(is_late.then_some(bid));
        let excuse = (Excuse::NodeCloses.when(self.rooms.leaving.contains(by)))
            .or(Excuse::DiscardedState.when(facts.is_doubtful))
            .or(Excuse::StaleOwner.when(is_late && !is_calm));
        self.findings.check_unless(
            excuse.filter(|_| !is_right),
            Invariant::W10,
            &format!("sale/{sale}"),
            is_right,
            || format!("answers the bid {bid} of {by} with {answer:?}"),
        );
    }

    /// At the end of the run.
    pub(super) fn check_sales(&mut self) {
        for (sale, facts) in (0..).zip(&self.sales.all) {
            let (name, excuse) =
                (format!("sale/{sale}"), Excuse::DiscardedState.when(facts.is_doubtful));
            self.findings.check_unless(
                excuse,
                Invariant::W10,
                &name,
                facts.is_right(sale * EVERY),
                || format!("has not reported each accepted bid once, after its alarm: {facts:?}"),
            );
            // The operator leaves the till of a doubtful sale alone, so there is nothing to judge.
            if let Some(excuse) = excuse {
                self.findings.skip(excuse);
                continue;
            }
            let is_done = facts.reports.is_empty() || self.tills.is_deleted(sale as usize);
            self.findings.check(Invariant::W10, &name, is_done, || {
                format!("has a till that lacks a bid, or was not deleted: {:?}", self.tills)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::scenario::FaultKind;
    use crate::workload::tests::{History, node};

    #[test]
    fn a_bid_may_fail_only_in_a_fault_and_after_the_clerk_has_closed() {
        for (second, is_late, is_allowed) in
            [(120, true, true), (120, false, false), (90, true, false)]
        {
            let mut history = History::new(FaultKind::Cut, true);
            let model = &mut history.at(second).model;
            model.sales.all.push(Facts {
                late: BTreeSet::from_iter(is_late.then_some(7)),
                ..Facts::default()
            });
            let name = handover::tasks::Name::new("sale/0").unwrap();
            let failed = Err(MailError::Failed { name, why: String::new() });
            model.judge_answer((0, 7), &node(1), &failed);
            assert_eq!(model.sales.all[0].refused.contains(&7), is_late);
            history.assert_verdict(is_allowed, "answers the bid 7");
        }
    }
}
