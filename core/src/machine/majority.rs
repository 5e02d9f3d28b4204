//! Whether this node hears a majority of the members, without which it confirms nothing (Rule 51).
//!
//! [`crate::roster`] says who the members are. This file gets a roster from the peers, and applies the verdict to new
//! runs. `run/confirmable.rs` applies it to saved answers and to the end of a run.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use super::activity::{Activity, Settling};
use super::local::Local;
use super::{Env, Machine};
use crate::compat::Feature;
use crate::ids::{Kind, NodeId, SessionId};
use crate::interface::{Action, CallError, Cause, Gone, Notice};
use crate::members::Peer;
use crate::message::Message;
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::record::NodeState;
use crate::roster::{Evidence, Roster, RosterReport};
use crate::time::Time;

#[derive(Clone, Debug, Default)]
pub(crate) struct Majority {
    /// `None` until a peer has sent its roster, or this node has founded one.
    roster: Option<Roster>,
    status: MajorityStatus,
    /// When this node last lacked a majority.
    pub lacked_at: Option<Time>,
    /// The peers that were asked for their rosters since `round_began_at`.
    asked: BTreeSet<SessionId>,
    round_began_at: Time,
    /// The peers that have no roster either.
    without_roster: BTreeSet<SessionId>,
    has_warned: bool,
}

impl Majority {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.roster.as_ref().map_or(0, Roster::len) + self.asked.len() + self.without_roster.len()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MajorityStatus {
    #[default]
    Joining,
    Majority,
    Minority {
        since: Time,
    },
    /// A majority is heard again, and may have taken tasks over. Gossip has until then to bring those claims.
    Returning {
        since: Time,
        until: Time,
    },
}

/// The reason why a node confirms nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Minority {
    pub here: NodeId,
    /// The number of members. Zero if no peer has told this node who they are.
    pub members: usize,
    pub unheard: Vec<NodeId>,
}

impl Minority {
    /// The cause, as words that follow the node's name.
    pub fn cause(&self) -> String {
        const SHOWN: usize = 8;
        if self.unheard.is_empty() {
            return "has not caught up with a majority of the cluster's members".to_owned();
        }
        let shown = Vec::from_iter(self.unheard.iter().take(SHOWN).map(NodeId::as_str)).join(", ");
        let more = if self.unheard.len() > SHOWN { " and others" } else { "" };
        let heard = self.members - self.unheard.len();
        format!("hears only {heard} of {} members, and nothing from {shown}{more}", self.members)
    }
}

impl fmt::Display for Minority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the node {here} {}, so it confirms nothing: use another node, or try again; if the \
             others are gone for good, run `handover stop-waiting {here}`",
            self.cause(),
            here = self.here,
        )
    }
}

impl Machine {
    /// Whether tasks of this kind are confirmed only with a majority.
    pub fn needs_majority(&self, kind: &Kind) -> bool {
        self.env.needs_majority(self.env.config.mode_of(kind))
    }

    /// Which members this node hears.
    pub fn minority(&self) -> Minority {
        self.env.minority()
    }

    /// Whether this node has lacked a majority for longer than a hiccup, and some of its tasks need one.
    pub const fn is_in_minority(&self) -> bool {
        self.env.majority.has_warned
    }

    /// Whether this node hears no majority at this moment, and some of its tasks need one.
    pub(crate) fn misses_majority(&self) -> bool {
        matches!(self.env.majority.status, MajorityStatus::Minority { .. })
            && self.env.has_use_for_majority()
    }

    /// Whether this node is a majority without any peer, or needs none.
    pub fn decides_alone(&self) -> bool {
        !self.env.needs_majority(self.env.config.mode)
            || self.env.majority.status == MajorityStatus::Joining
            || self.env.is_majority(|_| false)
    }

    /// `last` is the time of the last tick.
    pub(crate) fn tick_majority(&mut self, last: Time) {
        self.env.ask_for_rosters();
        self.update_majority_status(last);
        self.env.report_minority();
    }

    pub(crate) fn on_roster(&mut self, from: &SessionId, report: Option<RosterReport>) {
        let Env { majority, now, config, .. } = &mut self.env;
        let is_newer = |report: &RosterReport| {
            let age = majority.roster.as_ref().map(|own| own.age(now.at));
            is_newer(report.age, age, config.timing.gossip_interval)
        };
        match report {
            Some(report) if majority.status != MajorityStatus::Majority && is_newer(&report) => {
                majority.roster = Some(Roster::adopt(now.at, report));
            }
            None if majority.roster.is_none() && majority.asked.contains(from) => {
                majority.without_roster.insert(from.clone());
            }
            _ => return,
        }
        self.update_majority_status(self.env.now.at);
    }

    pub(crate) fn on_seeds_listed(&mut self, listed: &[SocketAddr]) {
        self.env.edit_roster(|roster, evidence| roster.on_seeds_listed(evidence, listed));
    }

    /// Whether a member with this id is unheard, so that an operator may declare it lost.
    pub fn misses_member(&self, node: &NodeId) -> bool {
        self.env.minority().unheard.contains(node)
    }

    /// Stops counting the unheard members that pass `is_lost`, on an operator's assurance that they run nothing.
    pub(crate) fn stop_counting(&mut self, is_lost: impl Fn(&NodeId) -> bool) {
        let lost = self.env.edit_roster(|roster, evidence| roster.remove_lost(evidence, is_lost));
        let Some(lost) = lost.filter(|it| !it.is_empty() && self.misses_majority()) else { return };
        let text = "this node stops waiting for members that it does not hear, as an operator has \
                    ordered: if they are running, confirmed work can be lost";
        self.env.notify(Notice::Warning(text.to_owned()));
        // Otherwise their tasks, and the answers that wait for them as replicas, would wait for `alone_after`.
        for session in lost {
            if self.env.members.declare_lost(self.env.now.at, &session) {
                self.on_gone(&session, Gone::Silent);
            }
        }
    }

    fn update_majority_status(&mut self, last: Time) {
        let env = &mut self.env;
        let Some(up_since) = env.boot.up_since() else { return };
        if env.majority.roster.is_none() && !env.awaits_roster(up_since) {
            env.majority.roster = Some(Roster::found(env.roster_evidence()));
        }
        let is_heard = env.edit_roster(|roster, evidence| {
            roster.remove_stopped(evidence);
            roster.hears_majority(evidence)
        });
        let (now, timing, before) = (env.now.at, &env.config.timing, env.majority.status);
        let status = match (before, is_heard == Some(true)) {
            (MajorityStatus::Joining, false) => MajorityStatus::Minority { since: now },
            // Counting from the last tick includes a stall of this process.
            (MajorityStatus::Majority, false) => MajorityStatus::Minority { since: last },
            (
                MajorityStatus::Minority { since } | MajorityStatus::Returning { since, .. },
                false,
            ) => MajorityStatus::Minority { since },
            // A split is noticed after half a failure timeout, so no peer has begun a takeover after another quarter.
            (MajorityStatus::Minority { since }, true)
                if now.since(since) > timing.silence_floor / 4 =>
            {
                MajorityStatus::Returning {
                    since,
                    until: now + timing.convergence() + env.members.lag(),
                }
            }
            (MajorityStatus::Returning { until, .. }, true) if now < until => before,
            (_, true) => MajorityStatus::Majority,
        };
        env.majority.status = status;
        match status {
            MajorityStatus::Majority => {
                env.majority.without_roster.clear();
                env.edit_roster(Roster::update_as_majority);
            }
            _ => env.majority.lacked_at = Some(now),
        }
        let lacked = !matches!(before, MajorityStatus::Joining | MajorityStatus::Majority);
        if lacked == (status == MajorityStatus::Majority) && env.config.requires_majority {
            env.push(Action::SetMajority(env.has_majority()));
            if lacked {
                self.resume_confirmations();
            }
        }
    }

    fn resume_confirmations(&mut self) {
        self.tasks.update_matching(
            &mut self.env,
            |task| task.local.as_deref().is_some_and(Local::awaits_majority),
            |task, env| {
                task.ask_again_about_new_run(env);
                env.scheduler.deferred.insert(task.name.clone());
            },
        );
    }
}

impl Local {
    fn awaits_majority(&self) -> bool {
        self.is_settling() || (self.runs() && self.confirmations.is_waiting())
    }
}

impl super::task::Task {
    /// Repeats the questions about a new run, because the peers that have returned may know another run of the name.
    fn ask_again_about_new_run(&mut self, env: &mut Env) {
        let local = self.local.as_deref_mut().filter(|it| it.arrival.cause == Cause::Start);
        let local = local.filter(|it| env.needs_majority(it.draft.terms.mode));
        let Some(Activity::Settling(settling)) = local.map(|it| &mut it.activity) else { return };
        settling.asked.clear();
        settling.awaited.clear();
        settling.ask_all_at = Some(env.now.at);
        self.ask_all_peers(env);
    }
}

/// Whether a roster of this age replaces one of the age `own`. The margin covers the time on the network.
fn is_newer(age: Duration, own: Option<Duration>, margin: Duration) -> bool {
    own.is_none_or(|own| age.saturating_add(margin) < own)
}

impl Env {
    pub(crate) const fn needs_majority(&self, mode: Mode) -> bool {
        self.config.requires_majority && matches!(mode, Mode::Available | Mode::Lonely)
    }

    fn has_use_for_majority(&self) -> bool {
        self.config.modes().into_iter().any(|mode| self.needs_majority(mode))
    }

    pub(crate) fn has_majority(&self) -> bool {
        matches!(self.majority.status, MajorityStatus::Joining | MajorityStatus::Majority)
            || planted(Bug::MinorityConfirms)
    }

    pub(crate) fn lacks_majority(&self, mode: Mode) -> bool {
        self.needs_majority(mode) && !self.has_majority()
    }

    /// Whether this node and the peers that pass `counts` are a majority of the members.
    pub(crate) fn is_majority(&self, counts: impl Fn(&SessionId) -> bool) -> bool {
        let counts = |session: &SessionId| *session == self.config.me || counts(session);
        self.majority.roster.as_ref().is_some_and(|roster| roster.is_majority(counts))
    }

    /// Whether a claim is of a new run that must wait. A split is noticed late, so if some peers are silent, those that
    /// have answered must be a majority.
    pub(crate) fn delays_start(&self, local: &Local, settling: &Settling) -> bool {
        let has_answered = |peer: &SessionId| {
            settling.asked.contains(peer)
                && !settling.awaited.contains(peer)
                && !self.members.is_gone(peer)
        };
        let is_answered = || {
            settling.awaited.is_empty()
                || self.is_majority(has_answered)
                || planted(Bug::StartUnanswered)
        };
        local.arrival.cause == Cause::Start
            && self.needs_majority(local.draft.terms.mode)
            && !(self.has_majority() && is_answered())
    }

    pub(crate) fn no_majority_error(&self) -> CallError {
        CallError::NoMajority(self.minority().to_string())
    }

    /// Sends this node's roster to a peer, if it is newer than the peer's. `age` is `None` if the peer has none.
    pub(crate) fn on_roster_request(&mut self, from: &SessionId, age: Option<Duration>) {
        let (now, margin) = (self.now.at, self.config.timing.gossip_interval);
        match &self.majority.roster {
            Some(own) if is_newer(own.age(now), age, margin) => {
                self.send(from, Message::Roster { roster: Some(own.report(now)) });
            }
            None if age.is_none() => self.send(from, Message::Roster { roster: None }),
            _ => {}
        }
    }

    fn minority(&self) -> Minority {
        let roster = self.majority.roster.as_ref();
        Minority {
            here: self.config.me.node.clone(),
            members: roster.map_or(0, Roster::len),
            unheard: roster.map(|it| it.unheard(self.roster_evidence())).unwrap_or_default(),
        }
    }

    fn roster_evidence(&self) -> Evidence<'_> {
        Evidence {
            now: self.now.at,
            timing: &self.config.timing,
            peers: &self.members,
            me: &self.config.me,
            own_record: &self.config.record,
            is_draining: matches!(self.status.state, NodeState::Draining | NodeState::Leaving),
        }
    }

    fn edit_roster<R>(&mut self, edit: impl FnOnce(&mut Roster, Evidence<'_>) -> R) -> Option<R> {
        let mut roster = self.majority.roster.take()?;
        let result = edit(&mut roster, self.roster_evidence());
        self.majority.roster = Some(roster);
        Some(result)
    }

    /// Whether a running peer may have a roster. It may be in a minority, which a new roster would turn into a majority.
    fn awaits_roster(&self, up_since: Time) -> bool {
        let may_have_one = |(session, peer): (&SessionId, &Peer)| {
            peer.is_live()
                && peer.record.as_ref().is_none_or(|it| it.supports(Feature::Rosters))
                && !self.majority.without_roster.contains(session)
        };
        self.now.at.since(up_since) < self.config.timing.silence_floor
            && self.members.iter().any(may_have_one)
    }

    /// Asks for a newer roster while this node lacks a majority. A majority needs none, and so sends nothing.
    fn ask_for_rosters(&mut self) {
        let (now, majority) = (self.now.at, &mut self.majority);
        let age = majority.roster.as_ref().map(|it| it.age(now));
        let is_content =
            matches!(majority.status, MajorityStatus::Joining | MajorityStatus::Majority);
        if is_content && age.is_some() {
            return majority.asked.clear();
        }
        if now.since(majority.round_began_at) >= self.config.timing.gossip_interval * 2 {
            majority.asked.clear();
            majority.round_began_at = now;
        }
        let is_due = |peer: &&SessionId| {
            self.members.supports(peer, Feature::Rosters)
                && (self.is_linked(peer) || self.relay_to(peer).is_some())
                && !self.majority.asked.contains(peer)
        };
        for peer in Vec::from_iter(self.members.live().filter(is_due).cloned()) {
            self.send(&peer, Message::AskRoster { age });
            self.majority.asked.insert(peer);
        }
    }

    fn report_minority(&mut self) {
        let is_lasting = match self.majority.status {
            MajorityStatus::Minority { since } => {
                self.now.at.since(since) >= self.config.timing.convergence()
            }
            _ => false,
        };
        let warns = is_lasting && self.has_use_for_majority();
        if !std::mem::replace(&mut self.majority.has_warned, warns) && warns {
            self.notify(Notice::Warning(self.minority().to_string()));
        }
    }
}
