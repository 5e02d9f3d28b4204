//! A drain under way: its deadlines, and what its report will say.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::inspect::DrainProgress;
use crate::inspect::words::ms;
use crate::node::shared::drain::DrainReport;
use crate::node::shared::timings::{FORCED_RELEASE_TIMEOUT, RELEASE_TIMEOUT};
use crate::rules::claim::{Claim, Phase};
use crate::rules::ids::{Name, NodeId};
use crate::rules::interface::CutStep;
use crate::rules::time::Time;
use crate::signal::Signal;

/// What became of one task.
#[derive(Debug)]
enum Fate {
    Moved,
    Parked,
    Released { replicas: usize },
    Ended,
    Unstoppable,
}

/// Who keeps what a drained node had.
#[derive(Clone, Debug)]
pub(crate) struct Successors {
    /// The released names whose last state no other node has received.
    pub(crate) unsaved: BTreeSet<Name>,
    /// The names whose last commit its own disk has.
    pub(crate) stored: BTreeSet<Name>,
    /// The names that need no node to keep them, as those whose last commit an store has.
    pub(crate) in_store: BTreeSet<Name>,
    /// The nodes that there is a link to, and that stay.
    pub(crate) linked: BTreeSet<NodeId>,
    /// The names that other nodes have, and whether they only keep them.
    pub(crate) elsewhere: BTreeMap<Name, bool>,
    /// The names that no other node can run.
    pub(crate) unrunnable: BTreeSet<Name>,
    /// The failed runs that nothing keeps for a retry.
    pub(crate) failed: BTreeSet<Name>,
}

#[derive(Debug)]
pub(crate) struct Draining {
    begun: Time,
    /// When waiting for step boundaries ends.
    deadline: Time,
    /// When the report is given as things stand.
    give_up: Time,
    /// How many tasks were held at the beginning.
    tasks: usize,
    hurried: bool,
    forced: Option<Signal>,
    fates: BTreeMap<Name, Fate>,
    interrupted: BTreeMap<Name, CutStep>,
    /// How many protected steps the drain waits for.
    protected_steps: usize,
    cut_protected: BTreeSet<Name>,
    waiting: Vec<oneshot::Sender<DrainReport>>,
    report: Option<DrainReport>,
    /// The node has tried to leave, so only an unstoppable task can still change the report.
    is_closed: bool,
}

impl Draining {
    pub(crate) fn new(now: Time, budget: Duration) -> Self {
        Self {
            begun: now,
            deadline: now + budget,
            give_up: now + budget + RELEASE_TIMEOUT,
            tasks: 0,
            hurried: false,
            forced: None,
            fates: BTreeMap::new(),
            interrupted: BTreeMap::new(),
            protected_steps: 0,
            cut_protected: BTreeSet::new(),
            waiting: Vec::new(),
            report: None,
            is_closed: false,
        }
    }

    /// Notes how many tasks are held at the beginning.
    pub(crate) fn of(self, tasks: usize) -> Self {
        Self { tasks, ..self }
    }

    pub(crate) const fn lasts(&self, now: Time) -> Duration {
        now.since(self.begun)
    }

    pub(crate) fn progress(&self, now: Time) -> DrainProgress {
        let total = self.tasks.max(self.fates.len());
        let (done, elapsed) = match &self.report {
            Some(report) => {
                let left = report.unstoppable.len() + report.abandoned.len();
                (total.saturating_sub(left), report.elapsed)
            }
            None => {
                let done = self.fates.values().filter(|fate| !matches!(fate, Fate::Unstoppable));
                (done.count(), self.lasts(now))
            }
        };
        let (elapsed_ms, budget_ms) = (ms(elapsed), ms(self.deadline.since(self.begun)));
        let protected_steps = if self.hurried || self.is_over() { 0 } else { self.protected_steps };
        DrainProgress { total, done, elapsed_ms, budget_ms, over: self.is_over(), protected_steps }
    }

    pub(crate) const fn deadline(&self) -> Time {
        self.deadline
    }

    pub(crate) fn is_deadline_between(&self, after: Time, until: Time) -> bool {
        after < self.deadline && self.deadline <= until
    }

    /// Follows the machine's deadline, which moves with the protected steps.
    pub(crate) fn wait_for_steps(&mut self, deadline: Time, steps: usize) {
        if !self.hurried && !self.is_over() {
            (self.deadline, self.give_up) = (deadline, deadline + RELEASE_TIMEOUT);
            self.protected_steps = steps;
        }
    }

    /// Gives the report when there is one.
    pub(crate) fn wait(&mut self, reply: oneshot::Sender<DrainReport>) {
        match &self.report {
            // Whoever asked may have stopped waiting.
            Some(report) => drop(reply.send(report.clone())),
            None => self.waiting.push(reply),
        }
    }

    /// Waiting for step boundaries ends now. False if it had ended already.
    pub(crate) fn hurry(&mut self, now: Time, signal: Option<Signal>) -> bool {
        if self.hurried || self.report.is_some() {
            return false;
        }
        self.hurried = true;
        self.forced = signal;
        self.give_up = now + FORCED_RELEASE_TIMEOUT;
        true
    }

    /// The budget is spent, for the first time.
    pub(crate) fn is_overdue(&mut self, now: Time) -> bool {
        if self.hurried || self.report.is_some() || now < self.deadline {
            return false;
        }
        self.hurried = true;
        true
    }

    /// Nothing more is waited for.
    pub(crate) fn is_hopeless(&self, now: Time) -> bool {
        self.report.is_none() && now >= self.give_up
    }

    pub(crate) fn is_over(&self) -> bool {
        self.report.is_some()
    }

    pub(crate) fn moved(&mut self, name: &Name) {
        self.fates.insert(name.clone(), Fate::Moved);
    }

    pub(crate) fn parked(&mut self, name: &Name) {
        self.fates.insert(name.clone(), Fate::Parked);
    }

    pub(crate) fn released(&mut self, name: &Name, replicas: usize) {
        self.fates.insert(name.clone(), Fate::Released { replicas });
    }

    pub(crate) fn ended(&mut self, name: &Name) {
        self.fates.insert(name.clone(), Fate::Ended);
    }

    pub(crate) fn unstoppable(&mut self, name: &Name) {
        self.fates.insert(name.clone(), Fate::Unstoppable);
    }

    pub(crate) fn interrupted(&mut self, step: CutStep, was_protected: bool) {
        self.cut_protected.extend(was_protected.then(|| step.name.clone()));
        self.interrupted.insert(step.name.clone(), step);
    }

    /// Gives the report to those who wait for it.
    pub(crate) fn tell(&mut self) {
        if let Some(report) = &self.report {
            for waiting in self.waiting.drain(..) {
                // Whoever asked may have stopped waiting.
                let _ = waiting.send(report.clone());
            }
        }
    }

    /// Ends the drain. `own` are the claims that this node publishes.
    pub(crate) fn finish(
        &mut self,
        now: Time,
        own: &BTreeMap<Name, Claim>,
        whereabouts: &Successors,
        abort: Option<Signal>,
    ) -> &DrainReport {
        self.report.insert(DrainReport {
            elapsed: now.since(self.begun),
            forced: abort.or(self.forced),
            cut: self.interrupted.values().cloned().collect(),
            cut_protected: self.cut_protected.iter().cloned().collect(),
            ..self.count_fates(own, whereabouts)
        })
    }

    /// Removes the tasks that were saved after the drain's end from the abandoned ones. Adds only
    /// those that could not be stopped before, because a peer that has taken a task answers for it.
    /// None if the report is missing, or was closed before and has not changed.
    pub(crate) fn close(
        &mut self,
        own: &BTreeMap<Name, Claim>,
        whereabouts: &Successors,
    ) -> Option<&DrainReport> {
        let still_abandoned = self.count_fates(own, whereabouts).abandoned;
        let is_abandoned = |name: &Name| still_abandoned.binary_search(name).is_ok();
        let report = self.report.as_mut()?;
        let late: Vec<Name> = report.unstoppable.extract_if(.., |it| is_abandoned(it)).collect();
        if std::mem::replace(&mut self.is_closed, true) && late.is_empty() {
            return None;
        }
        let before = report.abandoned.len();
        report.abandoned.retain(is_abandoned);
        report.released += before - report.abandoned.len();
        report.abandoned.extend(late);
        report.abandoned.sort_unstable();
        Some(report)
    }

    fn count_fates(
        &self,
        own: &BTreeMap<Name, Claim>,
        Successors { unsaved, stored, in_store, linked, elsewhere, unrunnable, failed }: &Successors,
    ) -> DrainReport {
        let mut report = DrainReport::default();
        let mut abandoned = failed.clone();
        for (name, fate) in &self.fates {
            // A claim that still holds the name is more than what was once reported of it.
            if own.get(name).is_some_and(|claim| claim.phase.holds_name())
                && !matches!(fate, Fate::Unstoppable)
            {
                continue;
            }
            match fate {
                Fate::Moved if elsewhere.get(name) == Some(&true) => report.parked += 1,
                Fate::Moved => report.moved += 1,
                Fate::Parked => report.parked += 1,
                Fate::Released { replicas: 1.. } if unrunnable.contains(name) => report.parked += 1,
                Fate::Released { replicas: 1.. } => report.released += 1,
                // Taken by now, or never checkpointed: then its spec, which peers have, is all of it.
                Fate::Released { .. }
                    if !unsaved.contains(name)
                        && own
                            .get(name)
                            .is_none_or(|claim| !linked.is_empty() && !claim.checkpointed) =>
                {
                    report.released += 1;
                }
                Fate::Released { .. } if in_store.contains(name) => report.parked += 1,
                // The peers did not get the state in time, and resume without this node's disk.
                Fate::Released { .. }
                    if self.hurried && !linked.is_empty() && unsaved.contains(name) =>
                {
                    abandoned.insert(name.clone());
                }
                Fate::Released { .. } if stored.contains(name) => {
                    report.parked += 1;
                    report.only_on_disk += 1;
                }
                // The node that has it had its state from here.
                Fate::Released { .. }
                    if elsewhere.contains_key(name) && !unsaved.contains(name) =>
                {
                    report.released += 1;
                }
                Fate::Released { .. } => drop(abandoned.insert(name.clone())),
                Fate::Ended => report.ended += 1,
                Fate::Unstoppable => report.unstoppable.push(name.clone()),
            }
        }
        for (name, claim) in own {
            let fate = self.fates.get(name);
            // The target has the state, but has not confirmed the transfer in time.
            report.moved +=
                usize::from(fate.is_none() && matches!(claim.phase, Phase::Transferred { .. }));
            let unstoppable = matches!(fate, Some(Fate::Unstoppable));
            if !claim.phase.holds_name() || unstoppable {
                continue;
            }
            // Not handed over, yet somebody or something else keeps its state.
            let replicated = claim.replicas.iter().any(|node| linked.contains(node));
            match claim.phase {
                _ if in_store.contains(name) => report.parked += 1,
                Phase::Parked { .. } | Phase::Quarantined | Phase::Paused
                    // What was never committed is its spec alone, which peers have.
                    if stored.contains(name)
                        || replicated
                        || (!claim.checkpointed && !linked.is_empty()) =>
                {
                    report.parked += 1;
                    report.only_on_disk += usize::from(stored.contains(name) && !replicated);
                }
                _ => drop(abandoned.insert(name.clone())),
            }
        }
        report.abandoned = abandoned.into_iter().collect();
        report
    }
}

/// The first names, because log collectors split or drop very long lines.
pub(crate) fn names_for_log(names: &[Name]) -> String {
    const MAX_NAMES: usize = 200;
    let named: Vec<&str> = names.iter().take(MAX_NAMES).map(Name::as_str).collect();
    match names.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use crate::checkpoint::testing::{end, name};
    use crate::rules::lease::Epoch;

    fn nodes(of: &[&str]) -> impl Iterator<Item = NodeId> {
        of.iter().map(|node| NodeId::new(node).unwrap())
    }

    fn kept(on_disk: bool, linked: &[&str]) -> Successors {
        let stored = on_disk.then(|| name("t")).into_iter().collect();
        let (elsewhere, unrunnable) = (BTreeMap::new(), BTreeSet::new());
        Successors {
            unsaved: BTreeSet::new(),
            stored,
            in_store: BTreeSet::new(),
            linked: nodes(linked).collect(),
            elsewhere,
            unrunnable,
            failed: BTreeSet::new(),
        }
    }

    fn own(phase: Phase, replicas: &[&str]) -> BTreeMap<Name, Claim> {
        let claim = Claim {
            phase,
            checkpointed: true,
            replicas: nodes(replicas).collect(),
            ..end("t", 1, Phase::Finished).claim
        };
        BTreeMap::from([(name("t"), claim)])
    }

    fn report(
        draining: &mut Draining,
        own: &BTreeMap<Name, Claim>,
        by: &Successors,
    ) -> DrainReport {
        draining.finish(Time::from_micros(1), own, by, None).clone()
    }

    fn draining() -> Draining {
        Draining::new(Time::ZERO, Duration::from_secs(25))
    }

    /// It moved, came back, and stayed.
    #[test]
    fn a_claim_that_holds_the_name_outweighs_what_was_reported_before() {
        let mut draining = draining();
        draining.moved(&name("t"));
        let report = report(&mut draining, &own(Phase::Running, &["b"]), &kept(false, &["b"]));
        assert_eq!((report.moved, report.abandoned), (0, vec![name("t")]));
    }

    #[test]
    fn what_its_new_node_cannot_run_counts_as_parked() {
        for (parked, expected) in [(false, (1, 0)), (true, (0, 1))] {
            let elsewhere = BTreeMap::from([(name("t"), parked)]);
            let whereabouts = Successors { elsewhere, ..kept(false, &["b"]) };
            let mut draining = draining();
            draining.moved(&name("t"));
            let report = report(&mut draining, &BTreeMap::new(), &whereabouts);
            assert_eq!((report.moved, report.parked), expected);
        }
    }

    #[test]
    fn what_waits_is_kept_where_a_replica_can_be_reached_or_a_disk_has_it() {
        let parked = own(Phase::Parked { until_resumed: true }, &["b"]);
        for (on_disk, linked, expected) in [
            (false, &["b", "c"][..], (1, 0, 0)),
            (false, &["c"], (0, 0, 1)),
            (false, &[], (0, 0, 1)),
            (true, &["b"], (1, 0, 0)),
            (true, &["c"], (1, 1, 0)),
            (true, &[], (1, 1, 0)),
        ] {
            let report = report(&mut draining(), &parked, &kept(on_disk, linked));
            let found = (report.parked, report.only_on_disk, report.abandoned.len());
            assert_eq!(found, expected, "{on_disk} {linked:?}");
        }
        let bare = own(Phase::Parked { until_resumed: true }, &[]);
        assert_eq!(report(&mut draining(), &bare, &kept(false, &["b"])).abandoned, [name("t")]);
    }

    /// Its peers were back before it had ended, took the task, and said that it need not keep its copy.
    #[test]
    fn what_was_released_and_no_other_node_can_run_counts_as_parked() {
        let whereabouts =
            Successors { unrunnable: BTreeSet::from([name("t")]), ..kept(false, &["b"]) };
        let mut draining = draining();
        draining.released(&name("t"), 2);
        let report = report(&mut draining, &own(Phase::Released, &["b"]), &whereabouts);
        assert_eq!((report.released, report.parked), (0, 1));
    }

    #[test]
    fn what_was_released_and_has_been_taken_is_not_abandoned() {
        let elsewhere = BTreeMap::from([(name("t"), false)]);
        let whereabouts = Successors { elsewhere, ..kept(false, &[]) };
        let mut draining = draining();
        draining.released(&name("t"), 0);
        let report = report(&mut draining, &own(Phase::Released, &[]), &whereabouts);
        assert_eq!((report.released, report.abandoned.len()), (1, 0));
    }

    #[test]
    fn released_task_whose_last_state_no_peer_has_is_abandoned() {
        let unsaved = Successors { unsaved: BTreeSet::from([name("t")]), ..kept(false, &["b"]) };
        let taken =
            Successors { elsewhere: BTreeMap::from([(name("t"), false)]), ..unsaved.clone() };
        let mut unacknowledged = own(Phase::Released, &[]);
        unacknowledged.values_mut().for_each(|claim| claim.checkpointed = false);
        for (own, whereabouts) in [
            (unacknowledged, &unsaved),
            (own(Phase::Released, &["b"]), &taken),
            (BTreeMap::new(), &taken),
        ] {
            let mut draining = draining();
            draining.released(&name("t"), 0);
            assert_eq!(report(&mut draining, &own, whereabouts).abandoned, [name("t")], "{own:?}");
        }
    }

    #[test]
    fn transfer_that_its_target_has_not_confirmed_counts_as_moved() {
        let to = end("t", 1, Phase::Finished).claim.session;
        let own = own(Phase::Transferred { to, epoch: Epoch(2) }, &["b"]);
        let report = report(&mut draining(), &own, &kept(false, &["b"]));
        assert_eq!((report.moved, report.is_clean()), (1, true));
    }

    #[test]
    fn disk_does_not_save_a_state_that_remaining_peers_have_missed() {
        for (peers, code) in [(&["b"][..], 75), (&[], 0)] {
            let whereabouts =
                Successors { unsaved: BTreeSet::from([name("t")]), ..kept(true, peers) };
            let mut draining = draining();
            assert!(draining.is_overdue(draining.deadline()));
            draining.released(&name("t"), 0);
            assert_eq!(
                report(&mut draining, &own(Phase::Released, &[]), &whereabouts).code(),
                code
            );
        }
    }

    #[test]
    fn what_was_released_counts_by_who_holds_it() {
        for (replicas, by, released, parked) in [
            (1, kept(false, &["b"]), 1, 0),
            (0, kept(false, &["b"]), 0, 0),
            (0, kept(true, &[]), 0, 1),
        ] {
            let mut draining = draining();
            draining.released(&name("t"), replicas);
            let report = report(&mut draining, &own(Phase::Released, &[]), &by);
            assert_eq!((report.released, report.parked), (released, parked), "{by:?}");
            assert_eq!(report.only_on_disk, parked, "{by:?}");
            assert_eq!(report.abandoned.len(), 1 - released - parked);
        }
    }
}
