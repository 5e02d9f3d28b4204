//! An auction charges its highest acknowledged bid once. Only a higher bid with an unknown outcome
//! may take its place. An auction is an actor, and so no [`Task`](super::Task).

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Answer, Call, Cases, Effect, Entry, Fault, Promise, Round, Violation, What, operations,
};

#[derive(Default)]
struct Auction<'a> {
    bids: BTreeMap<u64, Option<&'a Answer>>,
    /// The amounts with their idempotency keys.
    charges: BTreeSet<(u64, u64)>,
}

pub(super) fn check(history: &[Entry], round: &Round, cases: &mut Cases) -> Vec<Violation> {
    let mut auctions = BTreeMap::<_, Auction<'_>>::new();
    for (request, operation) in operations(history) {
        if let Call::Bid(cents) = request.call {
            cases.count(Promise::BidIsHonoured, operation.excuse());
            auctions.entry(&request.target).or_default().bids.insert(cents, operation.answer);
        }
    }
    for Entry { what, .. } in history {
        if let What::Effect { task, effect: Effect::Charged { cents, key }, .. } = what {
            auctions.entry(task).or_default().charges.insert((*cents, *key));
        }
    }
    let judge = |(name, auction): (&String, Auction<'_>)| {
        let (fault, text) = auction.fault(round)?;
        Some(Violation { task: name.clone(), fault, text })
    };
    auctions.into_iter().filter_map(judge).collect()
}

impl Auction<'_> {
    fn fault(&self, round: &Round) -> Option<(Fault, String)> {
        if let Some(failed) = self.bids.iter().find(|(_, it)| matches!(it, Some(Answer::Failed(_))))
        {
            return Some((Fault::FailedCall, format!("a bid has failed: {failed:?}")));
        }
        let best = self.bids.iter().rfind(|(_, it)| **it == Some(&Answer::Accepted)).map(|it| it.0);
        let fault = match self.charges.first() {
            None => best.and(round.settled).map(|_| Fault::Stalled)?,
            Some(_) if self.charges.len() > 1 => Fault::RepeatedWrite,
            Some((cents, _)) if Some(cents) < best => Fault::LostWrite,
            Some((cents, _)) if Some(cents) == best || self.bids.get(cents) == Some(&None) => {
                return None;
            }
            Some(_) => Fault::Uncaused,
        };
        Some((fault, format!("the best bid is {best:?}, and the charges are {:?}", self.charges)))
    }
}
