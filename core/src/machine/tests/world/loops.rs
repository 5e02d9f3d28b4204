//! Task loops that count: a step is a number, a checkpoint the number reached.

use std::time::Duration;

use bytes::Bytes;

use super::time::Due;
use super::{MS, Stretch, World, name};
use crate::branch::{Ancestor, Header, Position, Progress};
use crate::claim::Spec;
use crate::ids::{Name, SessionId};
use crate::interface::{Event, Origin, Outcome, Stop, Stuck};
use crate::lease::{Epoch, Lease};
use crate::machine::QUIET_PERIOD;
use crate::time::Time;
use crate::undo::UndoStage;

#[derive(Clone, Debug)]
pub(super) struct Loop {
    pub spec: Spec,
    pub lease: Lease,
    pub lineage: Vec<Ancestor>,
    pub seq: u64,
    pub goal: u64,
    pub step: Duration,
    pub stop: Option<Stop>,
    pub generation: u64,
    pub stretch: usize,
    pub stuck: bool,
    /// When a quiet run must have entered gossip.
    pub quiet_until: Option<Time>,
    pub resumed_at: u64,
    /// Until this time, every step commits.
    pub commit_all_until: Time,
    /// The first step after this time commits, to prove that the task has survived.
    pub proof_at: Time,
    /// `None` before the run's first commit.
    pub committed_at: Option<Time>,
    /// The last commit, as an interrupted step would leave it.
    pub committed: Option<(Header, Bytes)>,
}

impl Loop {
    /// Whether a real loop would commit now.
    fn is_due(&self, now: Time, interval: Duration) -> bool {
        let Some(last) = self.committed_at else { return true };
        let proves = last < self.proof_at && now >= self.proof_at;
        now < self.commit_all_until || proves || now.since(last) >= interval
    }
}

/// Packs a failed run's last state as a real loop does. The machine does not read it.
fn last_state(header: &Header, state: &Bytes) -> Bytes {
    rmp_serde::to_vec_named(&(header, state)).unwrap().into()
}

impl World {
    pub(super) fn start_loop(
        &mut self,
        session: &SessionId,
        spec: Spec,
        lease: Lease,
        from: Origin,
        lineage: Vec<Ancestor>,
        (seq, closely, proof): (u64, Duration, Duration),
    ) {
        if let Origin::Checkpoint { header, state } = &from {
            let before = header.position.epoch;
            let last = lease.epoch == Epoch(u64::MAX);
            assert!(before < lease.epoch || last, "L3: {lease:?} goes on from {before}");
            let state = state.get(..8);
            assert_eq!(
                state,
                Some(&seq.to_le_bytes()[..]),
                "the state is the one its header names"
            );
            let setup = &self.nodes[session].setup;
            let newest =
                setup.kinds.iter().find(|(kind, _)| *kind == spec.kind.as_str()).unwrap().1;
            let reads = setup.oldest..=newest;
            assert!(reads.contains(&header.state_version), "{session} reads {reads:?}: {header:?}");
        }
        let revision = self.nodes[session].setup.revision;
        let by_revision = self.unreadable_by.contains(&(spec.name.clone(), revision));
        if by_revision || self.unreadable.contains(&spec.name) {
            *self.refused.entry(spec.name.clone()).or_default() += 1;
            let why = Stuck::UnreadableState("it does not fit".to_owned());
            let checkpoint = match from {
                Origin::Initial => None,
                Origin::Checkpoint { header, state } => Some((header, state)),
            };
            let event = Event::Stuck {
                name: spec.name,
                epoch: lease.epoch,
                final_checkpoint: checkpoint,
                why,
            };
            return self.at(MS, Due::Deliver { to: session.clone(), event });
        }
        let started_before = self.stretches.iter().any(|s| {
            s.name == spec.name
                && s.run == spec.run
                && s.epoch == lease.epoch
                && s.session == *session
        });
        assert!(!started_before, "{} {} starts twice on {session}", spec.name, lease.epoch);
        let stretch = self.stretches.len();
        self.stretches.push(Stretch {
            name: spec.name.clone(),
            run: spec.run,
            epoch: lease.epoch,
            session: session.clone(),
            from_seq: seq,
            start: self.now,
            end: None,
            to_seq: seq,
        });
        let name = spec.name.clone();
        let generation = self.sequence;
        let is_published =
            self.claim_of(session, name.as_str()).is_some_and(|c| c.epoch == lease.epoch);
        assert!(
            is_published || self.short_runs.remove(&(session.clone(), spec.run.uuid)),
            "L6: {name}"
        );
        self.coverage.quiet_starts += usize::from(!is_published);
        let task = Loop {
            quiet_until: (!is_published).then(|| self.now + QUIET_PERIOD + MS * 2),
            stuck: self.stuck.contains(&name),
            spec,
            lease,
            lineage,
            seq,
            goal: self.goal,
            step: self.steps.get(&name).copied().unwrap_or(self.step),
            stop: None,
            generation,
            stretch,
            resumed_at: seq,
            commit_all_until: self.now + closely,
            proof_at: self.now + proof,
            committed_at: (seq > 0).then_some(self.now),
            committed: None,
        };
        if let Some(node) = self.nodes.get_mut(session) {
            let replaced = node.loops.insert(name.clone(), task);
            assert!(replaced.is_none(), "{name} runs twice on {session}");
        }
        let step = self.steps.get(&name).copied().unwrap_or(self.step);
        self.at(step, Due::Step { node: session.clone(), name, generation });
    }

    pub(super) fn step_done(&mut self, session: &SessionId, name: &Name, generation: u64) {
        let (now, paused) = (self.now, self.is_paused(session));
        self.check_quiet_run(session, name);
        let revision = self.nodes[session].setup.revision;
        let poisoned = self.poison.contains(name) && self.poison_of.is_none_or(|of| of == revision);
        let failing = self.failing.contains(&(name.clone(), session.clone()));
        let from_now_on = self.steps.get(name).copied();
        let Some(node) = self.nodes.get_mut(session) else { return };
        let (permit, fences, own_now) = (node.permit, node.fences, now.back(node.clock_lag));
        let (setup, writes) = (&node.setup, &node.writes);
        let Some(task) = node.loops.get_mut(name).filter(|t| t.generation == generation) else {
            return;
        };
        let again = Due::Step { node: session.clone(), name: name.clone(), generation };
        let (step, kind) = (from_now_on.unwrap_or(task.step), &task.spec.kind);
        let newest = setup.kinds.iter().find(|(known, _)| *known == kind.as_str()).unwrap().1;
        let wanted = writes.get(kind).filter(|_| setup.downgrades);
        let state_version = wanted.copied().unwrap_or(newest);
        if paused || task.stuck {
            return self.at(step, again);
        }
        if poisoned && task.seq + 1 >= self.poison_step {
            let session = session.clone();
            return self.crash(&session);
        }
        // After the permit has lapsed, no step commits and none starts.
        let mut stopping = task.stop.is_some();
        // The loop takes a transfer slot at a step's boundary. If none is free, it runs another step.
        if task.stop == Some(Stop::WhenSlotFree) && !node.slots.contains(name) {
            stopping = node.slots.admits(name);
            if stopping {
                node.slots.charge(name, self.state_len);
            }
        }
        let own = setup.kind_mode.filter(|_| kind.as_str() == "count");
        let fence = fences.for_mode(own.unwrap_or(setup.mode));
        if (own_now > permit || own_now >= fence) && !stopping {
            return self.at(step, again);
        }
        if !stopping || task.seq == task.resumed_at {
            task.seq += 1;
            *self.steps_done.entry(name.clone()).or_default() += 1;
        }
        let mut state = task.seq.to_le_bytes().to_vec();
        state.resize(self.state_len, 0);
        let state = Bytes::from(state);
        let header = Header {
            name: name.clone(),
            run: task.spec.run,
            kind: task.spec.kind.clone(),
            position: Position { epoch: task.lease.epoch, seq: task.seq },
            writer: session.clone(),
            lineage: task.lineage.clone(),
            state_version,
            revision: node.setup.revision.to_owned(),
            wall_ms: 0,
            len: state.len() as u64,
            hash: Header::hash_of(&state),
            progress: Some(Progress { done: task.seq, total: task.goal, note: String::new() }),
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            trail: None,
            attachment: None,
            children: None,
            more_handled: None,
            declared: None,
            failure: (state_version == UndoStage::Begun.version())
                .then(|| "declined".to_owned().into()),
        };
        let commits = match self.throttle {
            Some(interval) => task.is_due(now, interval),
            None => task.seq.is_multiple_of(self.commit_every),
        };
        if commits {
            task.committed_at = Some(now);
            task.committed = Some((header.clone(), state.clone()));
        }
        let epoch = task.lease.epoch;
        let (done, seq, run) = (task.seq >= task.goal, task.seq, task.spec.run);
        let event = if failing {
            let outcome = Outcome::Failed("the database is away".to_owned());
            let last = Some(last_state(&header, &state));
            Event::Ended { name: name.clone(), epoch, outcome, last_state: last }
        } else if done {
            self.finished.entry(name.clone()).or_default().push((run, seq));
            Event::Ended {
                name: name.clone(),
                epoch,
                outcome: Outcome::Done(Bytes::from_static(b"out")),
                last_state: None,
            }
        } else if stopping {
            let checkpoint = Some((header, state));
            Event::Stopped {
                name: name.clone(),
                epoch,
                final_checkpoint: checkpoint,
                lost_work: None,
            }
        } else {
            self.at(step, again);
            let forced = self.forced;
            if commits {
                self.give(session, Event::Committed { header, state, is_forced: forced });
            }
            return;
        };
        if let Some(task) = self.nodes.get_mut(session).and_then(|n| n.loops.remove(name)) {
            self.stretches[task.stretch].end = Some(now);
            self.stretches[task.stretch].to_seq = task.seq;
        }
        if self.ends_late > Duration::ZERO {
            let late = self.ends_late;
            return self.at(late, Due::Deliver { to: session.clone(), event });
        }
        self.give(session, event);
    }

    /// Drops a step that has outlasted its grace period. The last commit stands.
    pub(super) fn grace_over(&mut self, session: &SessionId, name: &Name, generation: u64) {
        if self.is_paused(session) {
            let again = Due::Grace { node: session.clone(), name: name.clone(), generation };
            return self.at(MS * 50, again);
        }
        let Some(node) = self.nodes.get_mut(session) else { return };
        if node.loops.get(name).is_none_or(|task| task.generation != generation || task.stuck) {
            return;
        }
        let Some(task) = node.loops.remove(name) else { return };
        self.stretches[task.stretch].end = Some(self.now);
        self.stretches[task.stretch].to_seq = task.seq;
        let (name, epoch) = (name.clone(), task.lease.epoch);
        let lost = Some(task.step);
        self.give(
            session,
            Event::Stopped { name, epoch, final_checkpoint: task.committed, lost_work: lost },
        );
    }

    /// Drops a task's loop at once, as when its runtime shuts down.
    pub(in super::super) fn end_loop(&mut self, at: &SessionId, task: &str) {
        let node = self.nodes.get_mut(at).unwrap();
        let task = node.loops.remove(&name(task)).unwrap();
        self.stretches[task.stretch].end = Some(self.now);
        self.stretches[task.stretch].to_seq = task.seq;
    }
}
