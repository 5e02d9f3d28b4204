//! Parked names (Rule 24): who keeps one offers it as soon as somebody can go on with it.

use super::local::{Doing, Purpose};
use super::recover::ASK_AGAIN;
use super::task::Task;
use super::{Env, Machine};
use crate::rules::branch::{Branches, Header};
use crate::rules::claim::Phase;
use crate::rules::ids::{Name, SessionId};
use crate::rules::io::{Cause, Notice};
use crate::rules::message::Message;

impl Task {
    /// Runs what is kept here, or has whoever can run it.
    pub(super) fn unpark(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        if self.may_take(env, &spec, version) {
            // Peers learn of the trial as they are asked: the task can end this process before gossip tells them.
            let held_back = local.claim.phase == Phase::Quarantined;
            let purpose = if held_back { Purpose::Trial } else { Purpose::Run };
            // Under a new epoch: one epoch never starts twice.
            return self.claim(env, spec, Cause::Unparked, purpose, Vec::new());
        }
        let why = self.why_kept(env, local);
        // Somebody has resumed it after builds could not read it, and another node has one of those.
        if local.claim.unread.is_some() && local.hand.is_none() && self.offer(env) {
            return self.heed();
        }
        if let Some(local) = self.local.as_deref_mut() {
            local.claim.lost = false;
        }
        self.park(env, false, &why);
    }

    /// Whether a name is kept for want of its state, and nobody else has it.
    fn is_lost(&self, env: &Env) -> bool {
        let mut others = self.claims.iter().filter(|claim| claim.session != env.config.me);
        let is_held = others.any(|claim| claim.phase.is_held() && !env.is_void(claim));
        !is_held
            && self.local.as_deref().is_some_and(|local| {
                local.claim.phase == (Phase::Parked { until_resumed: true })
                    && matches!(local.doing, Doing::Kept)
                    && (local.claim.lost || local.latest.is_none())
                    && local.hand.is_none()
            })
    }

    /// Who has the state that was not to be had may only have been out of reach, or without the right to speak: whoever
    /// is there is asked again, at once when somebody has come back.
    fn look_lost(&mut self, env: &mut Env) {
        let (now, every) = (env.now.at, env.config.timing.silence_floor);
        let Some(local) = self.local.as_deref_mut() else { return };
        let (run, floor) = (local.claim.run, local.claim.floor.as_ref());
        // Whoever has taken it into custody may have what the one before lacked.
        let held = self.held.get(&run);
        if held.is_some_and(|held| held.best_from(floor).is_some()) {
            return self.unpark(env);
        }
        let parking = local.parking.get_or_insert_default();
        if parking.asked.is_some_and(|asked| now.since(asked) < ASK_AGAIN) {
            return env.alarm_in(&self.name, ASK_AGAIN);
        }
        parking.asked = Some(now);
        let live: Vec<SessionId> = env.members.live().cloned().collect();
        for to in live {
            env.send(&to, Message::FindState { name: self.name.clone(), run });
        }
        env.alarm_in(&self.name, every);
    }

    /// Somebody has checkpoints of a name that is kept for want of one.
    pub(super) fn found_after_all(&mut self, env: &mut Env, headers: &[Header]) {
        if !self.is_lost(env) {
            return;
        }
        let floor = self.local.as_deref().and_then(|local| local.claim.floor.clone());
        let mut found = Branches::default();
        headers.iter().take(Branches::MAX).for_each(|header| drop(found.admit(header.clone())));
        if found.best_from(floor.as_ref()).is_some() {
            self.unpark(env);
        }
    }

    /// A parked name whose holder is not the one to run it: offered as soon as somebody can.
    pub(super) fn look_parked(&mut self, env: &mut Env) {
        if self.is_lost(env) {
            return self.look_lost(env);
        }
        let Some(local) = self.local.as_deref() else { return };
        if matches!(local.doing, Doing::Kept)
            && local.hand.is_none()
            && !local.claim.phase.is_kept()
        {
            // It had stopped for a move, and the offer was taken back.
            return self.unplaced(env);
        }
        if local.claim.phase != (Phase::Parked { until_resumed: false })
            || !matches!(local.doing, Doing::Kept)
            || local.hand.is_some()
        {
            return;
        }
        let version = self.state_version(local);
        let (spec, suspect) = (local.spec.clone(), self.is_suspect(env));
        if self.may_take(env, &spec, version) {
            return match suspect {
                true => env.await_trial(&self.name),
                false => self.claim(env, spec, Cause::Unparked, Purpose::Run, Vec::new()),
            };
        }
        if env.is_full_for(&spec) {
            env.agenda.passed_over.insert(self.name.clone());
        }
        if !self.offer(env) {
            self.look_older(env);
        }
    }

    /// Nobody who lives can go on from the newest state, and for long enough: the best one of an
    /// older version will do, if it is above the floor. What was done since is not forgotten: the
    /// newest state stays as a branch.
    fn look_older(&mut self, env: &mut Env) {
        let patience = env.config.timing.silence_floor;
        let Some(local) = self.local.as_deref() else { return };
        let Some(newest) = self.state_version(local) else { return };
        let parking = local.parking.as_deref();
        let since = parking.and_then(|parking| parking.since);
        let due = since.unwrap_or(env.now.at) + patience;
        if env.now.at < due {
            return env.alarm(&self.name, due);
        }
        if env.is_read(&local.spec.kind, newest) {
            return env.alarm_in(&self.name, patience);
        }
        let (spec, floor) = (local.spec.clone(), local.claim.floor.clone());
        let mut known = parking.map(|parking| parking.found.clone()).unwrap_or_default();
        let held = self.held.get(&spec.run);
        held.into_iter().flat_map(Branches::iter).for_each(|h| drop(known.admit(h.clone())));
        let read = |version: u32| version != newest && env.is_read(&spec.kind, version);
        let Some(older) = known.best_of(floor.as_ref(), read).cloned() else { return };
        if self.may_take(env, &spec, Some(older.state_version)) {
            return self.claim(env, spec, Cause::Unparked, Purpose::Older, Vec::new());
        }
        let here = held.is_some_and(|branches| branches.iter().any(|header| *header == older));
        env.tell_older(&self.name, newest, &older);
        if let Some(local) = self.local.as_deref_mut() {
            local.latest = here.then_some(older);
            local.bytes = None;
        }
        if !self.offer(env) {
            env.alarm_in(&self.name, patience);
        }
    }
}

impl Machine {
    /// Offers every kept name that waits for a node that can run it.
    pub(super) fn touch_kept(&mut self) {
        let kept: Vec<Name> = self
            .tasks
            .locals()
            .filter(|(_, task)| matches!(task.doing, Doing::Kept | Doing::Running))
            .map(|(name, _)| name.clone())
            .collect();
        self.env.agenda.later.extend(kept);
    }
}

impl Env {
    pub(super) fn tell_older(&mut self, name: &Name, newest: u32, older: &Header) {
        let what = format!(
            "continued from its last checkpoint of version {}: no live node reads version {newest}",
            older.state_version
        );
        self.tell(Notice::StateLost { name: name.clone(), what });
    }
}
