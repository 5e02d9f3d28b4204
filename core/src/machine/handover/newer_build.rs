//! Chooses a newer build for a task that cannot read a message (Rule 41).

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Name, SessionId};
use crate::machine::activity::Activity;
use crate::machine::{Env, Machine};
use crate::placement::Candidate;

/// The answer of [`Machine::newer_build`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NewerBuild {
    /// The task should move to the given session.
    On(SessionId),
    /// The task is leaving this node already.
    Leaving,
    /// Each node of a newer build is full, is still joining, or has been tried.
    Busy,
    /// The sender has only just joined, so this node does not know its build yet, or whether it takes tasks.
    Unknown,
    /// The task stays, and the message is refused.
    None,
}

impl Env {
    /// Ranks the live builds by rollout number, and then by the start time of their oldest node, so that a node of an
    /// old build that starts late does not make that build look new.
    fn build_ranks(&self) -> BTreeMap<&str, (Option<u64>, u64)> {
        let peers = self.members.iter().filter(|(_, peer)| peer.gone.is_none());
        let mut ranks = BTreeMap::new();
        for record in peers.filter_map(|(_, it)| it.record.as_ref()).chain([&self.config.record]) {
            let rank = ranks.entry(record.revision.as_str()).or_insert((None, u64::MAX));
            *rank = (rank.0.max(record.rollout), rank.1.min(record.since_ms));
        }
        ranks
    }
}

impl Machine {
    /// The live peers that are known to run this node's build, or an older one.
    pub fn peers_without_newer_build(&self) -> BTreeSet<SessionId> {
        let (env, ranks) = (&self.env, self.env.build_ranks());
        let own = ranks.get(&*env.config.record.revision);
        let known = env.members.iter().filter(|(_, peer)| {
            peer.record.as_ref().is_some_and(|record| ranks.get(&*record.revision) <= own)
        });
        known.map(|(session, _)| session.clone()).collect()
    }

    /// Chooses a node for a task that cannot read a message from `sender` on this build. Each such move leads to a
    /// newer build, so a task moves at most once for each build.
    pub fn newer_build(
        &self,
        name: &Name,
        sender: &SessionId,
        tried: &BTreeSet<SessionId>,
    ) -> NewerBuild {
        let env = &self.env;
        let own = self.tasks.get(name).and_then(|task| Some((task, task.local.as_deref()?)));
        let Some((task, local)) = own else { return NewerBuild::Leaving };
        let spec = &local.spec;
        let is_pinned = env.config.finish_on_drain.contains(&spec.kind);
        if is_pinned || spec.kind.is_internal() || *sender == env.config.me {
            return NewerBuild::None;
        }
        let known = env.members.get(sender).and_then(|peer| Some((peer, peer.record.as_ref()?)));
        let Some((peer, record)) = known else { return NewerBuild::Unknown };
        let ranks = env.build_ranks();
        let is_newer = |build: &str| ranks.get(build) > ranks.get(&*env.config.record.revision);
        if !is_newer(&record.revision) {
            return NewerBuild::None;
        }
        if local.handover.is_some()
            || env.drain.is_some()
            || !matches!(local.activity, Activity::Running)
        {
            return NewerBuild::Leaving;
        }
        let version = task.state_version(local);
        let mut able = task.candidates(env, spec, version, tried);
        able.retain(|it| is_newer(it.revision()));
        // The sender may be another program, whose build runs no tasks.
        let has_senders_build = |it: &Candidate<'_>| it.revision() == record.revision;
        if able.iter().any(has_senders_build) {
            able.retain(has_senders_build);
        }
        let staying = env.members.iter().filter(|(_, it)| it.is_up() || it.is_joining());
        let has_host = staying
            .filter_map(|(session, it)| {
                Some(Candidate { session, record: it.record.as_ref()?, load: it.load })
            })
            .any(|it| is_newer(it.revision()) && task.can_run_on(&it, spec, version));
        match env.config.strategy.choose(spec, &able) {
            Some(node) => NewerBuild::On(node.clone()),
            None if has_host => NewerBuild::Busy,
            None if peer.is_joining() => NewerBuild::Unknown,
            None => NewerBuild::None,
        }
    }
}
