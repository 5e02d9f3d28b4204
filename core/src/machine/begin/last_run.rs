//! Whether a call joins a run or starts one depends on the name's last run, and gossip about that run may be late. This
//! file chooses the peers that the caller's node asks first (Rule 8).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::claim::{Claim, Phase};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::lease::Epoch;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;
use crate::{limits, placement};

/// A name's last run, as one node knows it. Of two values, the greater is the more recent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastRun {
    /// The run's id.
    pub run: RunId,
    /// The epoch of the run's claim. A retry has a higher epoch than the failure before it.
    pub epoch: Epoch,
    /// The run has ended, or was cancelled and is about to end.
    pub is_over: bool,
    /// The run's retention has passed, so no call joins it.
    pub is_expired: bool,
    /// The task's kind.
    pub kind: Kind,
}

/// The operation that a caller is about to apply to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Intent {
    /// Claim the name. Settling the claim reveals a live run, but may miss a retired one.
    Claim,
    /// Enqueue a run, unless the name has a live or retained run.
    Enqueue,
    /// Join a live run, or start the next one if the last is over.
    RunAgain,
}

/// Signs that a peer knows of ended runs that this node has missed. Each entry has its expiry time.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissedEnds {
    /// Peers that have just become reachable, and have yet to offer their archives of ended runs.
    peers: BTreeMap<SessionId, Time>,
    /// Names whose last claim a peer has retracted before any tombstone arrived.
    names: BTreeMap<Name, (SessionId, Time)>,
}

impl Env {
    pub(crate) fn expect_archive_of(&mut self, peer: &SessionId) {
        if self.members.get(peer).is_some() {
            let until =
                self.now.at + self.config.timing.convergence() + self.members.extra_timeout(peer);
            self.retired.missed_ends.peers.insert(peer.clone(), until);
        }
    }

    pub(crate) fn expire_missed_ends(&mut self) {
        let (now, MissedEnds { peers, names }) = (self.now.at, &mut self.retired.missed_ends);
        peers.retain(|_, until| now < *until);
        names.retain(|_, (_, until)| now < *until);
    }
}

impl Task {
    /// Notes that the tombstone for a retracted claim may still be on its way. After a partition, gossip datagrams
    /// recover before links do, so the retraction can overtake the tombstone.
    pub(crate) fn expect_tombstone(&self, env: &mut Env, retracted: &Claim) {
        if self.claims.is_empty()
            && !retracted.output_expired
            && retracted.phase != Phase::Superseded
            && !self.is_in_store(env)
            && env.retired.missed_ends.names.len() < env.config.max_names
        {
            let until = env.now.at + env.config.timing.silence_floor * 2;
            env.retired
                .missed_ends
                .names
                .insert(self.name.clone(), (retracted.session.clone(), until));
        }
    }

    fn run_in_gossip(&self, env: &Env) -> Option<LastRun> {
        let holder = self.claims.addressee().filter(|claim| {
            claim.phase != Phase::Superseded && !env.is_forgotten(&claim.session)
        })?;
        // The owner and the replicas know of a run's end before gossip does.
        let Claim { run, epoch, phase, .. } = self.end_covering(env, holder).unwrap_or(holder);
        let is_cancelled = self.command_of(*run).is_some_and(|it| it.command.is_cancel());
        Some(LastRun {
            run: *run,
            epoch: *epoch,
            is_over: phase.is_terminal() || is_cancelled,
            is_expired: phase.is_terminal() && !self.is_retained(env),
            kind: self.spec_of(*run)?.kind.clone(),
        })
    }
}

impl Machine {
    /// The last run of a name, in gossip or in the archive.
    pub fn last_run(&self, name: &Name) -> Option<LastRun> {
        self.tasks.get(name).and_then(|task| task.run_in_gossip(&self.env)).or_else(|| {
            let retired = self.env.tombstone(name).filter(|it| !it.in_store)?;
            let (run, epoch, is_expired) = (retired.run, retired.epoch, retired.is_expired());
            Some(LastRun { run, epoch, is_over: true, is_expired, kind: retired.kind })
        })
    }

    /// The peers whose [last run](Self::last_run) of a name could change the outcome of a call.
    /// This includes peers that are still connecting, or whose node record has yet to arrive.
    pub fn peers_to_consult(&self, name: &Name, intent: Intent) -> BTreeSet<&SessionId> {
        let (env, last) = (&self.env, self.last_run(name));
        if intent != Intent::RunAgain && last.as_ref().is_some_and(|it| !it.is_expired) {
            return BTreeSet::new();
        }
        let responds = |peer: &&SessionId| !env.unresponsive.is_unresponsive(peer);
        let reachable = || env.members.live().filter(|it| env.is_linked(it)).filter(responds);
        let ahead =
            env.retired.missed_ends.peers.keys().chain(env.retired.exchange.peers_to_pull());
        let mut peers: BTreeSet<&SessionId> = ahead.filter(responds).collect();
        match self.tasks.get(name).and_then(|task| task.claims.addressee()) {
            Some(holder) if intent != Intent::RunAgain || holder.phase.is_terminal() => {}
            Some(holder) if holder.session == env.config.me => {}
            Some(holder) if reachable().any(|peer| *peer == holder.session) => {
                peers.insert(&holder.session);
            }
            // The owner is unreachable, but a replica may know that the run has ended.
            Some(_) => peers.extend(reachable()),
            None if last.is_some() => {}
            None => {
                peers.extend(env.retired.missed_ends.names.get(name).map(|(peer, _)| peer));
                // Ask two of the name's witnesses, because one may have joined after the run began (Rule 13).
                if intent != Intent::Claim && env.members.live().count() >= limits::ASK_ALL_UP_TO {
                    peers.extend(placement::rendezvous(name, reachable()).into_iter().take(2));
                }
            }
        }
        peers.retain(|peer| env.members.get(peer).is_some_and(|it| it.gone.is_none()));
        peers
    }
}
