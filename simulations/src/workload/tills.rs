//! Dead letters and deletion. A sale's clerk sends each bid on to a till, which refuses the odd ones. After the
//! sale's report, an operator repairs the till, retries the closed clerk, and deletes the till.

use std::collections::BTreeMap;
use std::sync::Arc;

use handover::Error;
use handover::actor::{Actor, ActorCx, Handler};
use handover::prelude::*;

use super::Workload;
use super::model::Model;
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant};

/// The repaired tills, by their sale.
#[derive(Debug, Default)]
pub(super) struct Tills(BTreeMap<usize, Facts>);

#[derive(Debug)]
struct Facts {
    /// What the clerk has sent, sorted.
    bids: Vec<u64>,
    stage: Stage,
    /// The process whose call is under way.
    operator: Option<Life>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Repaired,
    Complete,
    Deleted,
}

pub(super) struct Till(pub(super) Arc<Workload>);

impl Actor for Till {
    const KIND: &'static str = "till";
    type State = Vec<u64>;
    type Event = ();
    type Messages = (u64,);
}

impl Handler<u64> for Till {
    const NAME: &'static str = "bid";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, bids: &mut Vec<u64>, bid: u64) -> Result<()> {
        bids.push(bid);
        if bid % 2 == 1 && !self.0.model().tills.0.contains_key(&cx.id().parse()?) {
            return Err(Error::fatal("the till is broken"));
        }
        Ok(())
    }
}

/// An operator's next call for a till.
#[derive(Clone, Debug)]
pub(super) struct Errand {
    sale: usize,
    stage: Stage,
}

impl Errand {
    pub(super) async fn make(self, workload: &Workload, node: &Node) {
        let Self { sale, stage } = self;
        let till = node.actor::<Till>(sale);
        let called = match stage {
            // It is refused while the clerk has no dead letter.
            Stage::Repaired => node.task(format!("clerk/{sale}")).retry().await.or(Ok(())),
            Stage::Complete | Stage::Deleted => till.delete().await,
        };
        let state = till.state().await;
        let model = &mut *workload.model();
        let is_doubtful = model.sales.is_doubtful(sale);
        let Some(facts) = model.tills.0.get_mut(&sale) else { return };
        facts.operator = None;
        let (next, expected, mut state) = match (stage, called, state) {
            (Stage::Repaired, _, Ok(state)) if state.len() >= facts.bids.len() => {
                (Stage::Complete, &facts.bids[..], state)
            }
            (Stage::Complete, Ok(()), Ok(state)) => (Stage::Deleted, &[][..], state),
            _ => return,
        };
        state.sort_unstable();
        facts.stage = next;
        model.findings.check_unless(
            Excuse::DiscardedState.when(is_doubtful && state != expected),
            Invariant::W10,
            till.name(),
            state == expected,
            || format!("is {next:?}, and has the bids {state:?} instead of {expected:?}"),
        );
    }
}

impl Tills {
    pub(super) fn repair(&mut self, sale: usize, mut bids: Vec<u64>) {
        bids.sort_unstable();
        self.0.entry(sale).or_insert(Facts { bids, stage: Stage::Repaired, operator: None });
    }

    pub(super) fn is_deleted(&self, sale: usize) -> bool {
        self.0.get(&sale).is_some_and(|it| it.stage == Stage::Deleted)
    }
}

impl Model {
    /// Called once a second.
    pub(super) fn till_errands(&mut self, alive: &[Life]) -> Vec<(Life, Errand)> {
        let mut errands = Vec::new();
        for (&sale, facts) in &mut self.tills.0 {
            let is_due = facts.stage != Stage::Deleted
                && !facts.operator.as_ref().is_some_and(|it| alive.contains(it))
                && !self.sales.is_doubtful(sale);
            if let Some(by) = self.ready.iter().cycle().nth(sale).filter(|_| is_due) {
                facts.operator = Some(by.clone());
                errands.push((by.clone(), Errand { sale, stage: facts.stage }));
            }
        }
        errands
    }
}
