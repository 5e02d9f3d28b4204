//! Handles the signs that a peer is alive or dead, and reacts when a peer is gone or returns (Rules 2 to 6).
//!
//! `Members` weighs the signs. Every verdict that a peer is gone leads to `Machine::on_gone`, which begins the
//! takeover.

use std::collections::{BTreeMap, BTreeSet};

use super::relayed_headers::HeaderRequests;
use crate::claim::Claim;
use crate::ids::{Name, SessionId};
use crate::interface::{Action, Gone, Notice};
use crate::machine::activity::Activity;
use crate::machine::conflict::PeerConflicts;
use crate::machine::fence::isolation::Isolation;
use crate::machine::task::Task;
use crate::machine::{Env, MAX_REVISIONS, Machine};
use crate::message::Message;
use crate::record::{NodeRecord, NodeState};
use crate::time::Time;

/// Observations about peers and connectivity that `Members` does not track.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerEvidence {
    /// The sessions whose ports have refused this node since their last sign of life. The peers were told of each.
    pub refused_ports: BTreeSet<SessionId>,
    /// A live process with this node's own id, about which a warning was logged.
    pub duplicate_node: Option<SessionId>,
    pub header_requests: HeaderRequests,
    pub isolation: Isolation,
    /// Since when this node has reached the same peers without a fault.
    pub stable_since: Time,
    /// The sessions with which a task here is in conflict.
    pub conflicts: BTreeMap<SessionId, PeerConflicts>,
}

impl Machine {
    /// Handles a peer's datagram. `echoed` is when this node sent the datagram that the peer acknowledges.
    pub(crate) fn on_datagram(
        &mut self,
        from: &SessionId,
        reported: (NodeState, u64),
        watermark: u64,
        released: &[u64],
        echoed: Option<Time>,
    ) {
        if self.env.forgotten.sessions.remove(from).is_some() {
            self.env.mark_claims_dirty(from);
        }
        self.env.evidence.refused_ports.remove(from);
        let before =
            self.env.members.get(from).filter(|peer| peer.has_sent_datagram).map(|peer| peer.state);
        let back = self.env.members.on_datagram(self.env.now.at, from, reported, echoed);
        if back {
            self.on_peer_back(from);
        }
        self.restore_record(from);
        self.env.report_peer_up(from);
        if echoed.is_some() && from.node == self.env.config.me.node {
            self.env.warn_of_duplicate_node(from);
        }
        self.on_releases(from, watermark, released);
        if self.env.members.get(from).map(|peer| peer.state) != before {
            self.env.on_peer_state(from);
        }
        self.recheck_conflicts(from);
    }

    /// Marks a session's claims as released: all up to `watermark`, and those in `listed` (Rule 2).
    pub(crate) fn on_releases(&mut self, session: &SessionId, watermark: u64, listed: &[u64]) {
        for name in self.env.known.claims.release(session, watermark, listed) {
            self.update(&name, |task, env| {
                if task.claims.mark_released(session) {
                    env.scheduler.dirty.insert(task.name.clone());
                }
            });
        }
    }

    fn restore_record(&mut self, session: &SessionId) {
        if !self.env.is_forgotten(session)
            && let Some(record) = self.env.forgotten.records.remove(session)
        {
            self.on_peer_record(session, record);
            // Suspicions of a forgotten session were ignored, so assume one until the failure detector reports.
            self.env.members.set_suspected(self.env.now.at, session, true);
        }
    }

    pub(crate) fn on_peer_record(&mut self, of: &SessionId, record: NodeRecord) {
        // `predecessor` names an earlier process of the same node, which the new process has proved to replace (Rule 6).
        if let Some(old) = record.predecessor {
            let old = SessionId::new(of.node.clone(), old);
            if old == self.env.config.me {
                self.fence_session("a newer process of this node holds its data directory");
                return;
            }
            // Mark even an unknown predecessor as gone, because its claims may arrive later by another path.
            if !self.env.is_forgotten(&old) {
                self.declare_gone(&old, Gone::Superseded);
            }
        }
        let record = self.env.backdate_revision(of, record);
        if let Some(peer) = self.env.members.entry_from_gossip(of, self.env.now.at) {
            peer.record = Some(record);
        }
        if of.node == self.env.config.me.node {
            self.env.backdate_own_revision();
        }
        self.env.evaluate_readers();
        self.env.schedule_review();
    }

    pub(crate) fn on_claims(&mut self, of: &SessionId, changes: Vec<(Name, Option<Claim>)>) {
        if *of == self.env.config.me {
            return;
        }
        // A forgotten session gets no entry in `members`.
        if !self.env.is_forgotten(of) {
            self.env.members.entry_from_gossip(of, self.env.now.at);
        }
        for (name, claim) in changes {
            match claim {
                Some(claim) => {
                    self.update(&claim.name.clone(), |task, env| task.learn_claim(env, claim));
                }
                None => self.update(&name, |task, env| task.drop_claim(env, of)),
            }
        }
    }

    pub(crate) fn on_claim_overruled(&mut self, claim: &Claim) {
        let Claim { session, name, .. } = claim;
        if *session != self.env.config.me && self.claim_of(session, name) == Some(claim) {
            self.update(name, |task, env| task.drop_claim(env, session));
        }
    }

    /// Publishes a new version of the claim, because gossip gives a peer each version only once.
    pub(crate) fn on_claim_requested(&mut self, name: &Name) {
        self.update(name, |task, env| {
            if task.active_local().is_some_and(|local| !local.is_quiet()) {
                task.publish(env);
            }
        });
        self.reveal_quiet_runs(Some(name));
    }

    pub(crate) fn on_link_up(&mut self, with: &SessionId) {
        self.env.note_instability();
        // A handshake proves that the session is alive, so it no longer counts as forgotten.
        if self.env.forgotten.sessions.remove(with).is_some() {
            self.env.mark_claims_dirty(with);
        }
        self.env.evidence.refused_ports.remove(with);
        if self.env.members.on_link_up(self.env.now.at, with) {
            self.on_peer_back(with);
        }
        self.restore_record(with);
        if self.env.status.state != NodeState::Joining {
            self.announce_state_to(with.clone());
        }
        self.env.send_departures(with);
        self.send_found_runs(with);
        self.env.restart.informed_peers.remove(with);
        self.env.tick_restart();
        self.env.resend_goodbye(with);
        self.env.retired.exchange.offer_again(with);
        self.env.expect_archive_of(with);
        self.env.retired.relay.resend_all_to(with);
        self.repeat_questions_to(with);
        self.env.backpressure.forget(with);
        self.update_all(|task, env| {
            task.resend_checkpoints(env, with);
            task.resend_transferred(env, with);
        });
    }

    pub(crate) fn on_link_down(&mut self, with: &SessionId, refused: bool) {
        let mut dead = self.env.members.on_link_broke(self.env.now.at, with);
        if !refused {
            if dead {
                self.on_gone(with, Gone::Dead);
            }
            return;
        }
        // A leaving peer has stopped all its tasks, so a refused connection only means that its `Leave` was lost.
        if self.env.members.get(with).is_some_and(|peer| peer.state == NodeState::Leaving) {
            return self.declare_gone(with, Gone::Left);
        }
        dead |=
            self.env.members.on_death_observed(self.env.now.at, with, &self.env.config.me.clone());
        // Report only the first refusal, because every redial is refused again.
        if self.env.members.trusts_refusal(with)
            && self.env.evidence.refused_ports.insert(with.clone())
        {
            // Tell joining peers too: they also need two observers to declare a death, and this is sent only once.
            let others: Vec<SessionId> = self
                .env
                .members
                .peers_to_ask()
                .filter(|session| *session != with)
                .cloned()
                .collect();
            self.env.send_all(&others, &Message::Dead { session: with.clone() });
        }
        if dead {
            self.on_gone(with, Gone::Dead);
        }
        self.retry_starts_sent_to(with);
    }

    /// Probes the peers that refuse connections. Unanswered probes count like a refused datagram (Rule 5).
    pub(crate) fn probe_refusing(&mut self) {
        let round = self.env.members.probe_refusing(self.env.now.at);
        for session in round.to_probe {
            self.env.push(Action::ProbeRefusing(session));
        }
        for session in round.unanswered {
            self.on_link_down(&session, true);
        }
    }

    pub(crate) fn dial_newcomers(&mut self) {
        for session in self.env.members.newcomers_to_dial(self.env.now.at) {
            self.env.push(Action::Dial(session));
        }
    }

    pub(crate) fn declare_gone(&mut self, session: &SessionId, why: Gone) {
        if self.env.members.mark_gone(self.env.now.at, session, why) {
            self.on_gone(session, why);
        }
    }

    /// Schedules the takeover of a gone session's tasks, and stops waiting for its answers.
    pub(crate) fn on_gone(&mut self, session: &SessionId, why: Gone) {
        let announced = self.env.members.get(session).is_some_and(|peer| peer.is_announced);
        self.env.notify(Notice::PeerGone {
            session: session.clone(),
            why,
            was_announced: announced,
        });
        self.env.evidence.conflicts.remove(session);
        self.env.note_instability();
        self.env.backpressure.forget(session);
        self.schedule_vacant(session);
        self.tasks.update_matching(&mut self.env, Task::depends_on_peers, |task, env| {
            task.on_peer_gone(env, session);
        });
        self.retry_starts_sent_to(session);
        self.env.schedule_review();
        if why == Gone::Dead
            && let Some(next) = self.env.members.mark_next_dead(self.env.now.at)
        {
            self.on_gone(&next, Gone::Dead);
        }
    }

    pub(crate) fn on_peer_back(&mut self, session: &SessionId) {
        self.env.expect_archive_of(session);
        self.repeat_questions_to(session);
        if let Some(peer) = self.env.members.entry(session, self.env.now.at) {
            peer.is_announced = false;
        }
        self.env.report_peer_up(session);
        self.env.mark_claims_dirty(session);
        self.env.schedule_review();
    }
}

impl Task {
    /// Whether [`Task::on_peer_gone`] can change anything.
    fn depends_on_peers(&self) -> bool {
        self.local.is_some() || self.end.is_some() || !self.rare.askers.is_empty()
    }

    pub(super) fn on_peer_gone(&mut self, env: &mut Env, session: &SessionId) {
        self.ask_all_peers(env);
        let mut is_awaited = self.rare.askers.remove(session);
        if self
            .end
            .as_mut()
            .and_then(|end| end.copies.as_mut())
            .is_some_and(|of| of.forget_ack(session))
        {
            env.scheduler.end_copies_due.insert(self.name.clone());
        }
        if let Some(local) = &mut self.local {
            is_awaited |= local.awaited_peers().is_some_and(|waiting| waiting.remove(session));
            if let Activity::Ending { copies, .. } = &mut local.activity {
                is_awaited |= copies.awaited_peers().any(|silent| silent == session);
                copies.to.retain(|to| to != session);
            }
            local.replicas.forget(session);
            // A task that is leaving this node needs another replica, or another target.
            let leaves =
                local.handover.is_some() || matches!(local.activity, Activity::Releasing { .. });
            is_awaited |= leaves && local.replicas.copies.to.contains(session);
            is_awaited |= local.is_offered_to(session);
        }
        if is_awaited {
            env.scheduler.dirty.insert(self.name.clone());
        }
    }
}

impl Env {
    /// Warns once about a live process with this node's id. Operators and replica lists cannot tell the two apart.
    fn warn_of_duplicate_node(&mut self, session: &SessionId) {
        if self.evidence.duplicate_node.as_ref() != Some(session) && !self.members.is_gone(session)
        {
            self.evidence.duplicate_node = Some(session.clone());
            self.notify(Notice::Warning(format!(
                "another live process, {session}, is also node {}: give every node a unique id, \
                 or stop one of the two processes",
                session.node
            )));
        }
    }

    /// Backdates this node's `since_ms` to that of its previous process, if both have the same revision.
    fn backdate_own_revision(&mut self) {
        let me = &self.config.me;
        let before = self.members.iter().filter(|(s, _)| s.node == me.node && *s < me);
        let last = before.filter_map(|(_, peer)| peer.record.as_ref()).last();
        let same = last.filter(|last| last.revision == self.config.record.revision);
        let since = same.map_or(self.status.revision_since_ms, |last| {
            last.since_ms.min(self.status.revision_since_ms)
        });
        self.config.record.since_ms = since;
    }

    /// Backdates `record` to when its node first had that revision, so that a mere restart is not a newer build.
    fn backdate_revision(&mut self, of: &SessionId, mut record: NodeRecord) -> NodeRecord {
        // Compare only with the node's latest session, so that a rollback to an earlier revision counts as new.
        let before = self
            .members
            .iter()
            .filter(|(session, _)| session.node == of.node && *session <= of)
            .filter_map(|(_, peer)| peer.record.as_ref());
        let last = before.last().filter(|before| before.revision == record.revision);
        let first = last.map(|before| before.since_ms);
        record.since_ms = first.map_or(record.since_ms, |first| first.min(record.since_ms));
        if let Some(first) = self.versions.first_seen.get_mut(&record.revision) {
            *first = (*first).min(record.since_ms);
        } else if self.versions.first_seen.len() < MAX_REVISIONS {
            self.versions.first_seen.insert(record.revision.clone(), record.since_ms);
        }
        record
    }

    /// Whether `revision` appeared before this node's revision. Moving a task to such a node would undo a deploy.
    pub(crate) fn is_older_revision(&self, revision: &str) -> bool {
        let own = &self.config.record;
        let first = |revision: &str| self.versions.first_seen.get(revision).copied();
        let mine = first(&own.revision).map_or(own.since_ms, |first| first.min(own.since_ms));
        revision != own.revision && first(revision).is_some_and(|first| first < mine)
    }

    /// Reports once that a peer is up. A gone session is not reported, because its datagrams may be late or replayed.
    pub(super) fn report_peer_up(&mut self, session: &SessionId) {
        if let Some(peer) = self.members.entry(session, self.now.at)
            && peer.gone.is_none()
            && !std::mem::replace(&mut peer.is_announced, true)
        {
            self.notify(Notice::PeerUp(session.clone()));
        }
    }
}
