//! Whether a running task may release its saved answers and events, or end its run (Rule 51).
//!
//! A commit counts as replicated without a majority too, so that the task continues. Only its confirmation waits.

use crate::branch::Position;
use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::interface::Action;
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::time::Time;

/// What a task's present loop waits to have confirmed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmations {
    /// The newest commit that was reported as replicated, and could not be confirmed.
    unconfirmed: Option<Position>,
    /// When a commit that the task waited for was last confirmed.
    confirmed_at: Time,
    other_copy: OtherCopy,
    end: EndRequest,
}

/// Another copy of a run that has been in a minority. That copy may have given answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OtherCopy {
    #[default]
    None,
    Running,
    /// Its last checkpoint may still be on its way.
    StoppedAt(Time),
}

/// The loop's request to end its run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum EndRequest {
    #[default]
    None,
    /// No peer has answered since the request. The peers are asked again at this time.
    Unanswered(Time),
    Answered,
}

impl Confirmations {
    pub(crate) fn is_waiting(&self) -> bool {
        self.unconfirmed.is_some() || self.end != EndRequest::None
    }
}

impl Local {
    /// Whether the task has run without a majority, and has confirmed nothing since.
    pub(crate) fn has_been_in_minority(&self, env: &Env) -> bool {
        let trusted_at = self.loop_state.started_at.max(self.confirmations.confirmed_at);
        env.needs_majority(self.draft.terms.mode) && env.majority.lacked_at >= Some(trusted_at)
    }
}

impl Task {
    /// Decides whether a commit that is reported as replicated is also confirmed, and otherwise remembers it.
    pub(super) fn confirm_commit(&mut self, env: &mut Env, position: Position) -> bool {
        let is_confirmed = self.may_confirm(env);
        let Some(local) = &mut self.local else { return false };
        let Confirmations { unconfirmed, confirmed_at, .. } = &mut local.confirmations;
        if !is_confirmed {
            *unconfirmed = (*unconfirmed).max(Some(position));
            return false;
        }
        unconfirmed.take_if(|it| *it <= position);
        if local.replicas.forced_commit.is_some_and(|forced| forced <= position) {
            *confirmed_at = env.now.at;
        }
        true
    }

    /// A task that takes calls or signals has finished its last step. An end replaces every other copy of the run, with
    /// what that has accepted. So the end waits for a majority, and for a peer's answer, since a split is noticed late.
    pub(crate) fn on_end_requested(&mut self, env: &mut Env, epoch: Epoch) {
        if let Some(local) = self.local.as_deref_mut().filter(|it| it.is_loop_epoch(epoch)) {
            local.confirmations.end = EndRequest::Unanswered(env.now.at);
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    pub(crate) fn on_end_request_answered(&mut self, env: &mut Env) {
        if let Some(local) = &mut self.local
            && matches!(local.confirmations.end, EndRequest::Unanswered(_))
        {
            local.confirmations.end = EndRequest::Answered;
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    pub(crate) fn evaluate_confirmations(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|it| it.runs()) else { return };
        if !local.confirmations.is_waiting() && !local.has_been_in_minority(env) {
            return;
        }
        let unconfirmed = local.confirmations.unconfirmed;
        let may_confirm = self.may_confirm(env);
        if let Some(position) = unconfirmed.filter(|_| may_confirm) {
            self.on_replicated(env, position);
        }
        self.evaluate_end_request(env, may_confirm);
    }

    fn evaluate_end_request(&mut self, env: &mut Env, may_confirm: bool) {
        let is_outranked = self.is_outranked(env);
        let Some(local) = self.local.as_deref() else { return };
        let ask_at = match local.confirmations.end {
            EndRequest::None => return,
            EndRequest::Unanswered(at) if !env.is_majority(|_| false) => Some(at),
            _ => None,
        };
        // The last step is given up, and the state that continues decides anew whether the run ends.
        let is_refused = matches!(
            local.activity,
            Activity::Stopping(StopReason::Yield { .. } | StopReason::Lost | StopReason::Reconcile)
        );
        let may_end = may_confirm && !is_outranked;
        let next = match ask_at {
            _ if is_refused => EndRequest::None,
            _ if !may_end => return,
            Some(at) if env.now.at < at => return env.set_alarm(&self.name, at),
            Some(_) => {
                let mut peers: Vec<SessionId> = self.replica_targets(env);
                if peers.is_empty() {
                    peers.extend(env.members.live().cloned());
                }
                let at = env.now.at + env.config.timing.gossip_interval;
                let next =
                    if peers.is_empty() { EndRequest::None } else { EndRequest::Unanswered(at) };
                peers.into_iter().for_each(|peer| env.out.ask(peer, local));
                env.set_alarm(&self.name, at);
                next
            }
            None => EndRequest::None,
        };
        self.edit_local(|local| local.confirmations.end = next);
        if next == EndRequest::None {
            env.push(Action::PermitEnd { name: self.name.clone(), is_granted: !is_refused });
        }
    }

    /// Whether a majority is heard. After a split, also waits until the other side's copy is reconciled with this one.
    fn may_confirm(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        if !local.has_been_in_minority(env) {
            return !env.lacks_majority(local.draft.terms.mode);
        }
        let is_other_copy = |other: &Claim| {
            other.run == local.draft.run
                && other.session != env.config.me
                && other.phase == Phase::Running
                && !env.is_void(other)
        };
        let other_copy = match local.confirmations.other_copy {
            _ if self.claims.iter().any(is_other_copy) => OtherCopy::Running,
            OtherCopy::Running => OtherCopy::StoppedAt(env.now.at),
            unchanged => unchanged,
        };
        let is_awaited = match other_copy {
            OtherCopy::None => false,
            OtherCopy::Running => true,
            OtherCopy::StoppedAt(at) => {
                let until = at + transfer_timeout(local.latest.as_deref().map_or(0, |it| it.len));
                if env.now.at < until {
                    env.set_alarm(&self.name, until);
                }
                env.now.at < until
            }
        };
        let must_reconcile =
            self.rare.reconcile_at.is_some() && !self.foreign_branches().is_empty();
        self.edit_local(|local| local.confirmations.other_copy = other_copy);
        env.has_majority() && !is_awaited && !must_reconcile
    }
}
