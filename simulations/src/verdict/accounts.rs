//! The invariants M1 and M2, for the clients of `[accounts]`.

use std::collections::BTreeSet;

use super::{Circumstances, Invariant, Verdict, seconds};
use crate::fabric::{Nanos, nanos};
use crate::timeline::Happening;

pub(super) fn judge(verdict: &mut Verdict, around: &Circumstances<'_>) {
    let accounts = &around.told.accounts;
    for deposit in &accounts.confirmed {
        let statement = accounts.statements.get(&deposit.account);
        let times = statement.map(|all| all.iter().filter(|it| **it == deposit.number).count());
        if times == Some(0) && note_unnoticed(verdict, around, deposit.confirmed_at) {
            continue;
        }
        verdict.check(Invariant::M1, times == Some(1), || {
            let found =
                times.map_or("cannot be read".to_owned(), |it| format!("has it {it} times"));
            format!(
                "deposit {} was confirmed to {} at {}, and account {} {found}",
                deposit.number,
                deposit.client,
                seconds(deposit.confirmed_at),
                deposit.account,
            )
        });
    }
    for (order, keys) in &accounts.keys {
        let first = keys.values().min().copied().unwrap_or_default();
        if keys.len() > 1 && note_unnoticed(verdict, around, first) {
            continue;
        }
        verdict.check(Invariant::M2, keys.len() == 1, || {
            format!("{order} was charged under {} keys, first at {}", keys.len(), seconds(first))
        });
    }
}

/// Whether a split with two or more nodes on each side may have been unnoticed at this time. If so, measures it.
fn note_unnoticed(verdict: &mut Verdict, around: &Circumstances<'_>, at: Nanos) -> bool {
    let is_larger_split = |fault: &&Happening| {
        let (senders, receivers): (BTreeSet<_>, BTreeSet<_>) =
            fault.unheard.iter().map(|(from, to)| (from, to)).unzip();
        let is_in_every_pair =
            |host: &&String| fault.unheard.iter().all(|(from, to)| from == *host || to == *host);
        !fault.unheard.is_empty() && !senders.union(&receivers).any(is_in_every_pair)
    };
    let splits = around.timeline.happenings.iter().filter(is_larger_split);
    let since_split = splits.filter_map(|split| at.checked_sub(split.from)).min();
    let unnoticed = since_split.filter(|it| *it <= nanos(around.timing.split_noticed_within()));
    verdict.unnoticed.extend(unnoticed);
    unnoticed.is_some()
}
