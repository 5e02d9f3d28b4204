//! Compares each regular heartbeat's answer with gossip, to decide which sessions to evict and what to check again.

use std::collections::BTreeSet;
use std::mem::{replace, take};

use super::absence::HeartbeatCounters;
use super::{BEAT_INTERVAL, Beat, ClusterSurvey, Liveness, Output};
use crate::ids::SessionId;
use crate::time::Time;

/// The heartbeats between two *reviews*, which refetch the node's unclaimed runs in case gossip has dropped one.
const REVIEW_BEATS: u32 = 60;
/// The heartbeats until an extra refetch, which follows each of these:
///
/// - A task has lost to another claim. The winner may have fallen asleep since, and its node then never claims the row.
/// - A poll or write has failed. It may still reach the store, and assign runs that this node never learns of.
/// - A link has come back. Without it, outdated gossip may have shown an assigned run as taken.
const EXTRA_REVIEW_BEATS: u32 = 4;
/// The heartbeats between two checks of whether nodes without a link to this node have taken its tasks.
const GRANT_CHECK_BEATS: u32 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Beats {
    counters: HeartbeatCounters,
    /// When the last answered heartbeat was sent (boot clock), and the store's generation in its answer.
    last_beat: Option<(Time, u64)>,
    review_countdown: u32,
    /// For each recent failed write, lost task or restored link, the heartbeats until this node refetches its unclaimed runs.
    extra_countdowns: Vec<u32>,
    /// A poll has failed, and may still reach the store.
    may_have_late_poll: bool,
    write_failed_at: Option<Time>,
    /// Peers would declare this node dead if a firewall refused connections to its port.
    may_seem_dead: bool,
    pub(super) has_tasks: bool,
    /// A pause in gossip may have been lifted in its row since the last review of the pauses.
    pub(super) must_review_pauses: bool,
    /// The answer to a poll was lost since the last heartbeat. The store reports a cancelled run only once.
    pub(super) may_have_missed_cancel: bool,
    /// The number of heartbeats since all runs on this node's disk were claimed or dropped.
    settled_beats: u32,
    /// The peers whose links have come back, and whose claims have yet to be compared with their rows.
    relinked: BTreeSet<SessionId>,
}

pub(super) struct NextPoll {
    pub(super) to_evict: Vec<String>,
    pub(super) must_refetch: bool,
}

impl Beats {
    /// Whether the node needs extra heartbeats, to prove that it is alive if a firewall refuses connections to it.
    pub(super) const fn needs_quick_beats(&self) -> bool {
        self.may_seem_dead && self.has_tasks
    }

    /// Schedules a refetch after a failed poll, because that poll may still reach the store and assign runs.
    pub(super) const fn expect_late_poll(&mut self) {
        (self.review_countdown, self.may_have_late_poll) = (EXTRA_REVIEW_BEATS, true);
    }

    /// Returns true once after a failed poll, when enough heartbeats have passed that it can no longer reach the store.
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
        // Predecessors count as ended, and are evicted again: an eviction skips locked rows, so it may have left runs.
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
        // A draining node that reaches no peer can pass its tasks on only through the store, so return them at once.
        let drains_to_unlinked = cluster.is_draining && reachable.len() == 1 && has_unlinked;

        self.begin_reviews(&mut cluster, out);
        // A resume goes only to the session to which the run is assigned, and this node may have no link to it.
        self.must_review_pauses |= has_unlinked;
        // Nodes that have never met this node take its tasks only after `timeout_beats` polls without its heartbeat.
        let may_be_replaced = has_unlinked
            && (self.review_countdown.is_multiple_of(GRANT_CHECK_BEATS)
                || reachable.len() < sessions.len());
        out.extend(has_failed_over.then_some(Output::RevealQuietRuns));
        let may_be_cancelled = take(&mut self.may_have_missed_cancel);
        if has_failed_over || was_absent || may_be_replaced || may_be_cancelled {
            // A task in a long step writes nothing, so it would not notice that it has lost its row.
            out.push(Output::CheckGrants);
        }
        out.push(Output::AnnounceBeat { sent_at, reachable });
        NextPoll {
            to_evict: findings.to_evict,
            must_refetch: has_failed_over || is_review_due || drains_to_unlinked,
        }
    }

    /// Counts one heartbeat, and returns whether it is time to refetch the runs whose rows this node has not claimed.
    fn count_down(&mut self, cluster: &ClusterSurvey) -> bool {
        self.review_countdown = self.review_countdown.checked_sub(1).unwrap_or(REVIEW_BEATS - 1);
        self.extra_countdowns.iter_mut().for_each(|beats| *beats -= 1);
        let is_due = self.review_countdown == 0 || self.extra_countdowns.contains(&0);
        self.extra_countdowns.retain(|beats| *beats > 0);
        let failed_at = cluster.write_failed_at;
        let has_write_failed = replace(&mut self.write_failed_at, failed_at) != failed_at;
        if has_write_failed || cluster.has_lost_task || !cluster.relinked.is_empty() {
            self.extra_countdowns.push(EXTRA_REVIEW_BEATS);
        }
        is_due
    }

    fn begin_reviews(&mut self, cluster: &mut ClusterSurvey, out: &mut Vec<Output>) {
        if cluster.has_settled_disk {
            self.settled_beats = self.settled_beats.saturating_add(1);
            // A task that was paused according to the disk may have been resumed in the store since.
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
