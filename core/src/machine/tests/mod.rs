//! Tests of the machine, rule by rule, in virtual time. Start with `main_paths.rs` for the main paths, and with
//! `world/mod.rs` for the simulated cluster that most tests use. Rule numbers, and labels such as L2 or H4, refer to
//! the protocol in `docs/internals`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod balancing;
mod churn;
mod concurrent_starts;
mod entry_points;
mod explorer;
mod frozen_owner;
mod full_stop;
mod handover;
mod hostile;
mod interleavings;
mod isolation;
mod main_paths;
mod many_names;
mod model;
mod model_check;
mod outdated_peers;
mod overload;
mod regressions;
mod reported_causes;
mod rules_checkpoints;
mod rules_children;
mod rules_claims;
mod rules_commands;
mod rules_conflict;
mod rules_dead_owners;
mod rules_departures;
mod rules_ends;
mod rules_evidence;
mod rules_fencing;
mod rules_floor;
mod rules_joining;
mod rules_kinds;
mod rules_liveness;
mod rules_majority;
mod rules_max_epoch;
mod rules_placement;
mod rules_quarantine;
mod rules_reconcile;
mod rules_refusals;
mod rules_relayed_headers;
mod rules_replace_copies;
mod rules_restart;
mod rules_retention;
mod rules_retiring;
mod rules_retry;
mod rules_runs;
mod rules_settling;
mod rules_undo;
mod rules_unreadable;
mod rules_unsettled_runs;
mod rules_versions;
mod rules_votes;
mod second_crash;
mod second_hand_sessions;
mod settling_exhaustive;
mod slow;
mod spread;
mod takeover_order;
mod unacknowledged;
mod unresponsive;
mod witnesses;
mod world;

use super::activity::Activity;
use super::local::Local;
use super::task::Task;
use super::{Machine, OwnTask, ParkedFor};
use crate::claim::{Claim, Spec};
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;

/// Accessors for tests.
impl Machine {
    fn at(&self, name: &str) -> &Task {
        self.tasks.get(&world::name(name)).unwrap()
    }

    fn local(&self, name: &str) -> Option<&Local> {
        self.tasks.local(&world::name(name))
    }

    /// Whether this node has a task's end together with its output.
    fn has_end_of(&self, name: &str) -> bool {
        let task = self.tasks.get(&world::name(name));
        task.is_some_and(|task| task.run_with_output(&self.env).is_some())
    }

    fn spec(&self, name: &Name) -> Option<&Spec> {
        self.tasks.get(name)?.spec.as_ref()
    }

    fn needs(&self, name: &Name) -> Option<ParkedFor> {
        self.own_task(name)?.needs()
    }

    fn is_on_disk(&self, name: &Name) -> bool {
        self.own_task(name).is_some_and(OwnTask::is_on_disk)
    }

    fn is_one_way(&self, name: &Name) -> bool {
        self.own_task(name).is_some_and(OwnTask::is_rollback_lossy)
    }

    /// Whether this node's claim waits only for the witnesses of the name.
    fn asks_witnesses(&self, name: &Name) -> bool {
        let local = self.tasks.local(name).map(|local| &local.activity);
        matches!(local, Some(Activity::Settling(settling)) if settling.ask_all_at.is_some())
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
        self.0.tasks.get(name)?.claims.highest_epoch()
    }

    fn names_of(&self, session: &SessionId) -> Vec<Name> {
        self.0.env.known.claims.names_of(session)
    }

    fn len(&self) -> usize {
        self.0.tasks.claimed_names().count()
    }
}
