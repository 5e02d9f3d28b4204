//! The rules, one by one, in a world of virtual time.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod balancing;
mod churn;
mod concurrent_starts;
mod explorer;
mod full_stop;
mod handover;
mod hearsay_of_nobody;
mod hostile;
mod interleavings;
mod isolation;
mod many_names;
mod model;
mod model_check;
mod older_relay;
mod overload;
mod regressions;
mod rules_asked;
mod rules_checkpoints;
mod rules_children;
mod rules_claims;
mod rules_custody;
mod rules_desired;
mod rules_ends;
mod rules_evidence;
mod rules_fencing;
mod rules_floor;
mod rules_goodbyes;
mod rules_hearsay;
mod rules_joining;
mod rules_kinds;
mod rules_liveness;
mod rules_meeting;
mod rules_placement;
mod rules_reconcile;
mod rules_relief;
mod rules_restart;
mod rules_retention;
mod rules_retiring;
mod rules_retry;
mod rules_runs;
mod rules_saturation;
mod rules_settling;
mod rules_trials;
mod rules_undo;
mod rules_unread;
mod rules_versions;
mod rules_votes;
mod second_crash;
mod settling_exhaustive;
mod slow;
mod spine;
mod spread;
mod takeover_order;
mod true_causes;
mod unresponsive;
mod witnesses;
mod world;

use super::doing::Doing;
use super::local::Local;
use super::task::Task;
use super::{Machine, Needs, Own};
use crate::claim::{Claim, Spec};
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;

/// Looks that tests take inside.
impl Machine {
    fn at(&self, name: &str) -> &Task {
        self.tasks.get(&world::name(name)).unwrap()
    }

    fn local(&self, name: &str) -> Option<&Local> {
        self.tasks.local(&world::name(name))
    }

    /// Whether the end of a task is here with what it brought.
    fn has_end_of(&self, name: &str) -> bool {
        let task = self.tasks.get(&world::name(name));
        task.is_some_and(|task| task.copied_run(&self.env).is_some())
    }

    fn spec(&self, name: &Name) -> Option<&Spec> {
        self.tasks.get(name)?.spec.as_ref()
    }

    fn needs(&self, name: &Name) -> Option<Needs> {
        self.own(name)?.needs()
    }

    fn is_on_disk(&self, name: &Name) -> bool {
        self.own(name).is_some_and(Own::is_on_disk)
    }

    fn is_one_way(&self, name: &Name) -> bool {
        self.own(name).is_some_and(Own::is_one_way)
    }

    /// Whether this node's claim waits only for the witnesses of the name.
    fn asks_witnesses(&self, name: &Name) -> bool {
        let local = self.tasks.local(name).map(|local| &local.doing);
        matches!(local, Some(Doing::Settling(settling)) if settling.ask_all_at.is_some())
    }

    fn view(&self) -> Known<'_> {
        Known(self)
    }
}

/// The claims that a machine knows.
struct Known<'a>(&'a Machine);

impl<'a> Known<'a> {
    fn claims(&self, name: &Name) -> impl Iterator<Item = &'a Claim> + use<'a> {
        self.0.tasks.get(name).into_iter().flat_map(|task| &task.claims)
    }

    fn get(&self, name: &Name, session: &SessionId) -> Option<&'a Claim> {
        self.0.tasks.get(name)?.claims.get(session)
    }

    fn owner(&self, name: &Name) -> Option<&'a Claim> {
        self.0.tasks.get(name)?.claims.owner()
    }

    fn epoch(&self, name: &Name) -> Option<Epoch> {
        self.0.tasks.get(name)?.claims.epoch()
    }

    fn names_of(&self, session: &SessionId) -> Vec<Name> {
        self.0.env.known.claims.names_of(session)
    }

    fn len(&self) -> usize {
        self.0.tasks.claimed().count()
    }
}
