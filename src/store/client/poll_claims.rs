//! The claims that polls have made, until a task takes them or they go back to the store.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::oneshot;
use uuid::Uuid;

use super::Client;
use crate::mutex::Mutex;
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::rows::{POLL_GRANT_TIMEOUT, SHORT_RUN};
use crate::rules::time::Time;
use crate::store::{Change, Held, Write};

const RECENT_END_WINDOW: Duration = Duration::from_millis(250);
/// As many runs as one poll fetches at most.
const MAX_RECENT: usize = 256;

#[derive(Default)]
pub(super) struct PollClaims(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each with its epoch, and the time at which its poll was sent.
    unused: BTreeMap<(Name, Uuid), (Epoch, Time)>,
    /// The times of the last ends of short runs, oldest first.
    short_ends: BTreeMap<Kind, VecDeque<Time>>,
}

/// A poll's claim has the lease 0, so any claim of a task replaces it.
pub(crate) const fn held_by_poll(epoch: Epoch) -> Held {
    Held { lease: 0, epoch }
}

impl Client {
    /// Keeps a claim of the poll that was `sent` then. The caller must see to it that the claim is
    /// [taken](Client::take_poll_claim) or [returned](Client::return_poll_claim).
    pub(crate) fn keep_poll_claim(&self, run: (Name, Uuid), kind: &Kind, epoch: Epoch, sent: Time) {
        let mut state = self.poll_claims.0.lock();
        state.unused.insert(run, (epoch, sent));
        state.short_ends.get_mut(kind).and_then(VecDeque::pop_front);
    }

    pub(crate) fn has_poll_claim(&self, name: &Name, run: Uuid) -> bool {
        self.poll_claims.0.lock().unused.contains_key(&(name.clone(), run))
    }

    /// The epoch for a task that starts. The claim goes back to the store instead if it is outdated,
    /// or if the cluster already knew the run.
    pub(crate) fn take_poll_claim(&self, name: &Name, run: Uuid, is_new: bool) -> Option<Epoch> {
        let (epoch, sent) = self.poll_claims.0.lock().unused.remove(&(name.clone(), run))?;
        if is_new && self.clock.boot().since(sent) < POLL_GRANT_TIMEOUT {
            return Some(epoch);
        }
        drop(self.release_poll_claim(name.clone(), run, epoch));
        None
    }

    /// Releases a claim that no task has taken. The run stays assigned to this session, and its task
    /// makes a claim of its own. The write is sent even if the future is dropped.
    pub(crate) fn return_poll_claim(
        &self,
        name: &Name,
        run: Uuid,
    ) -> impl Future<Output = ()> + use<> {
        let unused = self.poll_claims.0.lock().unused.remove(&(name.clone(), run));
        let release = unused.map(|(epoch, _)| self.release_poll_claim(name.clone(), run, epoch));
        async {
            if let Some(release) = release {
                release.await;
            }
        }
    }

    /// Releases a poll's claim in the store. The write is sent even if the future is dropped.
    pub(crate) fn release_poll_claim(
        &self,
        name: Name,
        run: Uuid,
        epoch: Epoch,
    ) -> impl Future<Output = ()> + use<> {
        let (reply, answer) = oneshot::channel();
        let change = Change::Keep { held: held_by_poll(epoch), checkpoint: None, release: true };
        self.send(Write { name, run, change }, move |_| _ = reply.send(()));
        async { _ = answer.await }
    }

    /// Notes the end of a run whose first step `began` on this node.
    pub(crate) fn note_end(&self, kind: &Kind, began: Time) {
        let now = self.clock.boot();
        if now.since(began) < SHORT_RUN {
            let mut state = self.poll_claims.0.lock();
            let ends = state.short_ends.entry(kind.clone()).or_default();
            ends.drain(..(ends.len() + 1).saturating_sub(MAX_RECENT));
            ends.push_back(now);
        }
    }

    /// The number of a kind's short runs that have just ended, and that no claimed run has replaced.
    pub(crate) fn short_ends(&self, kind: &Kind) -> usize {
        let (now, mut state) = (self.clock.boot(), self.poll_claims.0.lock());
        let Some(ends) = state.short_ends.get_mut(kind) else { return 0 };
        ends.drain(..ends.partition_point(|at| now.since(*at) >= RECENT_END_WINDOW));
        ends.len()
    }
}
