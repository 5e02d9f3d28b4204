//! Each payment that an actor has sent is handled once, or is among its dead letters.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, Call, Cases, Entry, Fault, Promise, Violation, operations};

#[derive(Default)]
struct Payer<'a> {
    payments: BTreeMap<u64, Option<&'a Answer>>,
    /// The answer to the last audit, once there has been one.
    audit: Option<Option<&'a Answer>>,
}

pub(super) fn check(history: &[Entry], cases: &mut Cases) -> Vec<Violation> {
    let mut payers = BTreeMap::<_, Payer<'_>>::new();
    for (request, operation) in operations(history) {
        let name = &request.target;
        match request.call {
            Call::Pay(Some(payment)) => {
                cases.count(Promise::PaymentIsKept, operation.excuse());
                payers.entry(name).or_default().payments.insert(payment, operation.answer);
            }
            Call::Audit => payers.entry(name).or_default().audit = Some(operation.answer),
            _ => {}
        }
    }
    let judge = |(name, payer): (&String, Payer<'_>)| {
        let (fault, text) = payer.fault()?;
        Some(Violation { task: name.clone(), fault, text })
    };
    payers.into_iter().filter_map(judge).collect()
}

impl Payer<'_> {
    fn fault(&self) -> Option<(Fault, String)> {
        if let Some(failed) =
            self.payments.iter().find(|it| matches!(it.1, Some(Answer::Failed(_))))
        {
            return Some((Fault::FailedCall, format!("a payment has failed: {failed:?}")));
        }
        let Some(Answer::Audited { sent, handled, dead_letters }) = self.audit? else {
            return Some((Fault::FailedCall, "the actors cannot be read".to_owned()));
        };
        let (all, once) = (BTreeSet::from_iter(sent), BTreeSet::from_iter(handled));
        let is_lost = |(payment, answer): (&u64, &Option<&Answer>)| {
            *answer == Some(&Answer::Accepted) && !all.contains(payment)
        };
        let found = handled.len() + dead_letters;
        let fault =
            if !once.is_subset(&all) || sent.iter().any(|it| !self.payments.contains_key(it)) {
                Fault::Uncaused
            } else if all.len() < sent.len() || once.len() < handled.len() || found > sent.len() {
                Fault::RepeatedWrite
            } else if found < sent.len() || self.payments.iter().any(is_lost) {
                Fault::LostWrite
            } else {
                return None;
            };
        Some((
            fault,
            format!("sent {sent:?}, handled {handled:?}, and {dead_letters} dead letters"),
        ))
    }
}
