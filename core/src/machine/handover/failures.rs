//! The failed runs whose records would be lost with this process. They have no owner, so a drain does not move them,
//! but an operator may still want to retry them (Rule 18).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::archive::{BUCKETS, Failure};
use crate::claim::Phase;
use crate::ids::{Kind, Name};
use crate::machine::{Env, Machine};

impl Machine {
    /// The failed runs that are not dismissed, and that no remaining node, disk or store keeps.
    pub fn failures_only_in_memory(&self) -> BTreeSet<Name> {
        let env = &self.env;
        if env.config.durable || env.members.iter().any(|(_, peer)| env.may_hold_copies(peer)) {
            return BTreeSet::new();
        }
        let without_disk = env.time_since_disk_peer();
        let is_only_here = |kind: &Kind, age| age < without_disk && !env.config.is_in_store(kind);
        let in_gossip = self.tasks.iter().filter_map(|task| {
            let claim = task.claims.owner().filter(|claim| claim.phase == Phase::Failed)?;
            let end =
                task.end.as_deref().filter(|_| task.run_with_output(env) == Some(claim.run))?;
            is_only_here(&task.spec_of(claim.run)?.kind, env.now.at.since(end.ended_at))
                .then(|| (task.name.clone(), claim.run, claim.epoch))
        });
        let mut failures = Vec::from_iter(in_gossip);

        let archives = env.retired.archives.read();
        if archives.replicated.counts().any(|(_, phase, _)| phase == Phase::Failed) {
            let retired = archives.replicated.read_buckets(0..BUCKETS).filter(|it| {
                let is_replaced =
                    || self.tasks.get(&it.name).is_some_and(|it| it.claims.owner().is_some());
                it.phase == Phase::Failed
                    && !it.is_expired()
                    && is_only_here(&it.kind, it.age)
                    && !is_replaced()
            });
            failures.extend(retired.map(|it| (it.name, it.run, it.epoch)));
        }
        drop(archives);

        failures.retain(|&(ref name, run, epoch)| {
            !env.retired.archives.is_dismissed(Failure { name, run, epoch })
        });
        failures.into_iter().map(|(name, ..)| name).collect()
    }
}

impl Env {
    /// How long ago the last peer with a data directory went away. Its directory has the runs that ended before then.
    fn time_since_disk_peer(&self) -> Duration {
        let peers = self.members.iter().map(|(_, peer)| peer);
        let with_disk =
            peers.filter(|it| it.record.as_ref().is_some_and(|it| it.durable == Some(true)));
        let absences =
            with_disk.map(|it| it.gone.map_or(Duration::ZERO, |(_, at)| self.now.at.since(at)));
        absences.min().unwrap_or(Duration::MAX)
    }
}
