//! Compares each regular heartbeat's answer with gossip, to decide which sessions to evict and what to check again.

use std::collections::BTreeSet;
use std::mem::{replace, take};

use super::absence::HeartbeatCounters;
use super::{BEAT_INTERVAL, Beat, ClusterSurvey, Liveness, Output};
use crate::ids::SessionId;
use crate::time::Time;

/// The beats between two reviews, in which a node fetches its ungranted runs again, in case gossip has dropped one.
const REVIEW_BEATS: u32 = 60;
/// The beats until an extra review, after a task has lost to another claim, or a poll or write has failed. The other
/// claim's task may have fallen asleep since, and its node then never claims the row. A failed request may still reach
/// the store, and assign runs that the node never learns of.
const EXTRA_REVIEW_BEATS: u32 = 4;
/// The beats between two checks of whether nodes without a link to this node have taken its tasks.
const GRANT_CHECK_BEATS: u32 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Beats {
    counters: HeartbeatCounters,
    /// The send time of the last answered beat on the boot clock, and the store's generation in its answer.
    last_beat: Option<(Time, u64)>,
    review_countdown: u32,
    /// For each recent failed write or lost task, the beats until its extra review.
    extra_countdowns: Vec<u32>,
    /// A poll has failed since the last regular review.
    may_have_late_poll: bool,
    write_failed_at: Option<Time>,
    /// Peers would declare this node dead if a firewall refused connections to its port.
    may_seem_dead: bool,
    pub(super) has_tasks: bool,
    /// A pause in gossip may have been lifted in its row since the last review of the pauses.
    pub(super) must_review_pauses: bool,
    /// The number of beats since the runs on this node's disk were claimed or dropped.
    settled_beats: u32,
    /// The peers whose claims await a review.
    relinked: BTreeSet<SessionId>,
}

pub(super) struct NextPoll {
    pub(super) to_evict: Vec<String>,
    pub(super) must_refetch: bool,
}

impl Beats {
    /// Whether the node needs extra beats, to prove that it is alive if a firewall refuses connections to it.
    pub(super) const fn needs_quick_beats(&self) -> bool {
        self.may_seem_dead && self.has_tasks
    }

    /// Schedules a review after a failed poll, which may reach the store at any time until that review.
    pub(super) const fn expect_late_poll(&mut self) {
        (self.review_countdown, self.may_have_late_poll) = (EXTRA_REVIEW_BEATS, true);
    }

    /// Returns true once after a failed poll, at the first review by which that poll must have reached the store.
    pub(super) fn take_late_poll(&mut self) -> bool {
        self.review_countdown == 0 && take(&mut self.may_have_late_poll)
    }

    pub(super) fn evaluate(
        &mut self,
        Beat { sent_at, generation, counters }: Beat,
        mut cluster: ClusterSurvey,
        predecessors: &[String],
        out: &mut Vec<Output>,
    ) -> NextPoll {
        let sessions = take(&mut cluster.sessions);
        self.may_seem_dead = cluster.trusts_refusals && sessions.len() > 1;
        self.has_tasks = cluster.has_tasks;

        let timeout_beats =
            u32::try_from(cluster.silence_floor.as_secs()).unwrap_or(u32::MAX).max(2);
        // The predecessors count as ended. An eviction skips locked rows, so their first eviction may have left runs.
        let liveness = |session: &str| match predecessors.iter().any(|it| it == session) {
            true => Liveness::Ended,
            false => sessions.get(session).copied().unwrap_or(Liveness::Silent),
        };
        let findings = self.counters.evaluate(counters, timeout_beats, liveness);
        out.extend(findings.to_evict.iter().cloned().map(Output::LogEviction));
        let has_unlinked = findings.is_partitioned;
        let reachable = sessions.iter().filter(|(_, liveness)| **liveness == Liveness::Reachable);
        let reachable: BTreeSet<_> = reachable.map(|(session, _)| session.clone()).collect();

        let last = self.last_beat.replace((sent_at, generation));
        let has_failed_over = last.is_some_and(|(_, before)| before != generation);
        let was_absent = last.is_some_and(|(before, _)| sent_at.since(before) >= BEAT_INTERVAL * 2);
        let is_review_due = self.count_down(&cluster);
        // Only the store can pass a draining node's tasks to nodes without a link, so return the tasks to it at once.
        let drains_to_unlinked = cluster.is_draining && reachable.len() == 1 && has_unlinked;

        self.begin_reviews(&mut cluster, out);
        // A resume goes only to the session to which the run is assigned, and this node may have no link to it.
        self.must_review_pauses |= has_unlinked;
        // Nodes that have never met this node take its tasks only after `timeout_beats` polls without a beat.
        let may_be_replaced = has_unlinked
            && (self.review_countdown.is_multiple_of(GRANT_CHECK_BEATS)
                || reachable.len() < sessions.len());
        if has_failed_over || was_absent || may_be_replaced {
            // A task in a long step writes nothing, and would not learn that it has lost its grant.
            out.push(Output::CheckGrants);
        }
        out.push(Output::AnnounceBeat { sent_at, reachable, older_node: cluster.older_node });
        NextPoll {
            to_evict: findings.to_evict,
            must_refetch: has_failed_over || is_review_due || drains_to_unlinked,
        }
    }

    /// Counts one beat, and returns whether a review of the runs without a grant is due.
    fn count_down(&mut self, cluster: &ClusterSurvey) -> bool {
        self.review_countdown = self.review_countdown.checked_sub(1).unwrap_or(REVIEW_BEATS - 1);
        self.extra_countdowns.iter_mut().for_each(|beats| *beats -= 1);
        let is_due = self.review_countdown == 0 || self.extra_countdowns.contains(&0);
        self.extra_countdowns.retain(|beats| *beats > 0);
        let failed_at = cluster.write_failed_at;
        if replace(&mut self.write_failed_at, failed_at) != failed_at || cluster.has_lost_task {
            self.extra_countdowns.push(EXTRA_REVIEW_BEATS);
        }
        is_due
    }

    fn begin_reviews(&mut self, cluster: &mut ClusterSurvey, out: &mut Vec<Output>) {
        if cluster.has_settled_disk {
            self.settled_beats = self.settled_beats.saturating_add(1);
            // The store may have lifted a pause that the disk still had.
            self.must_review_pauses |= self.settled_beats == EXTRA_REVIEW_BEATS;
        }
        if !cluster.is_reviewing_pauses && take(&mut self.must_review_pauses) {
            out.push(Output::ReviewPauses);
        }
        self.relinked.append(&mut cluster.relinked);
        if !cluster.is_reviewing_claims && !self.relinked.is_empty() {
            out.push(Output::ReviewClaims(take(&mut self.relinked)));
        }
    }
}
