//! Leaves a share of the work to the workers to which this node has no link.
//!
//! No task can move to those workers later. The store wakes all of them at once, so each takes a
//! burst in small rounds. The rounds grow with the recent intake, so a steady load is not delayed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{BEAT, Feeder};
use crate::node::shared::unlinked::SILENT;
use crate::rules::ids::Kind;
use crate::rules::mode::Mode;
use crate::store::{Poll, Polled, Session};

pub(super) const ROUND: Duration = Duration::from_millis(50);
/// A round takes one run, and another for every so many that the node took within [`RECENT`].
const RECENT_PER_RUN: usize = 5;
const RECENT: Duration = Duration::from_secs(1);
/// Short runs do not matter for the balance, so the end of each allows this many more.
const PER_SHORT_END: usize = 4;
/// A node answers a notification this much later for each busy task, up to a round.
const DELAY_PER_TASK: Duration = Duration::from_millis(1);

pub(super) struct Sharing {
    /// The kinds for which a worker without a link has a free slot.
    shared: watch::Receiver<BTreeSet<Kind>>,
    /// The beginnings of each kind's recent rounds, with the numbers of runs taken.
    rounds: BTreeMap<Kind, VecDeque<(Instant, usize)>>,
    /// The kinds of which the poll asks for fewer runs than the node could take.
    limited: BTreeSet<Kind>,
}

impl Sharing {
    pub(super) const fn new(shared: watch::Receiver<BTreeSet<Kind>>) -> Self {
        Self { shared, rounds: BTreeMap::new(), limited: BTreeSet::new() }
    }

    /// Lowers a poll's numbers, but not to 0, which would say that the node is full.
    pub(super) fn limit(&mut self, poll: &mut Poll, short_ends: impl Fn(&Kind) -> usize) {
        self.limited.clear();
        // Such a poll returns the node's paused and parked runs, and has to get them back.
        if poll.again {
            return;
        }
        let shared = self.shared.borrow();
        for (kind, room) in poll.kinds.iter_mut().filter(|(kind, _)| shared.contains(kind)) {
            let within = |age| -> usize {
                let rounds = self.rounds.get(kind).into_iter().flatten();
                rounds.filter(|(began, _)| began.elapsed() < age).map(|(_, runs)| runs).sum()
            };
            let left = (within(RECENT) / RECENT_PER_RUN).saturating_sub(within(ROUND));
            let most = 1 + left + short_ends(kind) * PER_SHORT_END;
            if most < *room {
                *room = most;
                self.limited.insert(kind.clone());
            }
        }
    }

    pub(super) fn record(&mut self, polled: &Polled) {
        let now = Instant::now();
        for (.., work) in &polled.runs {
            let rounds = self.rounds.entry(work.kind.clone()).or_default();
            if let Some((_, runs)) = rounds.back_mut().filter(|(began, _)| now - *began < ROUND) {
                *runs += 1;
            } else {
                rounds.retain(|(began, _)| now - *began < RECENT);
                rounds.push_back((now, 1));
            }
        }
    }

    /// Whether further runs of the kind have to wait for the next round.
    pub(super) fn has_limited(&self, kind: &Kind) -> bool {
        self.limited.contains(kind)
    }
}

impl Feeder {
    /// Lets less busy workers answer a notification first.
    pub(super) async fn give_way(&self, sharing: &Sharing) -> Option<()> {
        if sharing.limited.is_empty() {
            return Some(());
        }
        let busy = self.read(|control| {
            let free = control.machine.room_in(Mode::External).0;
            control.machine.config().record.max_running.saturating_sub(free as u32)
        });
        let delay = DELAY_PER_TASK.saturating_mul(busy.await?).min(ROUND);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Some(())
    }

    /// Keeps the shared kinds current, for ever.
    pub(super) async fn find_shared_kinds(&self, shared: watch::Sender<BTreeSet<Kind>>) {
        let sights = self.client.sights();
        loop {
            sleep(BEAT).await;
            let sessions = match self.client.may_have_unlinked() && self.client.has_ledger() {
                true => self.client.sessions().await.unwrap_or_default(),
                false => Vec::new(),
            };
            let is_unlinked = |it: &Session| {
                it.silent_for < SILENT && !sights.borrow().present.contains(&it.name)
            };
            let kinds = sessions.into_iter().filter(is_unlinked).flat_map(|it| it.kinds);
            shared.send_replace(
                kinds.filter_map(|(kind, has_slot)| has_slot.then_some(kind)).collect(),
            );
        }
    }
}
