//! What processes are started with.

use std::time::Duration;

use handover::Timing;
use serde::Deserialize;

use crate::consumers::Declares;
use crate::releases::Fields;

/// How processes differ from those of the start.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Setup {
    /// Takes part in another cluster, even if that has the same name: it is given no tasks, and none of this one's
    /// nodes may ever know it.
    pub(crate) cluster: Option<String>,
    /// Its node id, instead of the machine's name.
    pub(crate) id: Option<String>,
    /// Its keys, by number: it sends with the first one and takes all of them.
    pub(crate) keys: Option<Vec<u8>>,
    /// Its build.
    pub(crate) revision: Option<String>,
    /// The version of the tasks' state that it writes, 1 or 2; it reads all up to that.
    pub(crate) state_version: Option<u32>,
    /// The fields of the tasks' state.
    pub(crate) fields: Option<Fields>,
    /// The names and arguments of its consumers.
    pub(crate) declares: Option<Declares>,
    /// The seconds that its own readiness check takes.
    pub(crate) check_s: Option<u64>,
    /// Durations that differ from the scenario's.
    pub(crate) timing: Option<Symbols>,
}

impl Setup {
    /// What it is with a change.
    pub(crate) fn changed(&self, change: &Self) -> Self {
        fn or<T: Clone>(new: &Option<T>, old: &Option<T>) -> Option<T> {
            new.as_ref().or(old.as_ref()).cloned()
        }
        Self {
            cluster: or(&change.cluster, &self.cluster),
            id: or(&change.id, &self.id),
            keys: or(&change.keys, &self.keys),
            revision: or(&change.revision, &self.revision),
            state_version: or(&change.state_version, &self.state_version),
            fields: or(&change.fields, &self.fields),
            declares: or(&change.declares, &self.declares),
            check_s: or(&change.check_s, &self.check_s),
            timing: or(&change.timing, &self.timing),
        }
    }
}

/// Durations that differ from the mode's preset, in milliseconds.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Symbols {
    pub(crate) gossip_interval_ms: Option<u64>,
    pub(crate) silence_floor_ms: Option<u64>,
    pub(crate) takeover_delay_ms: Option<u64>,
    pub(crate) stop_grace_ms: Option<u64>,
    pub(crate) fence_after_ms: Option<u64>,
    pub(crate) alone_after_ms: Option<u64>,
    pub(crate) solo_after_ms: Option<u64>,
    pub(crate) boot_wait_ms: Option<u64>,
    pub(crate) state_wait_ms: Option<u64>,
    pub(crate) dead_node_grace_ms: Option<u64>,
    pub(crate) retention_ms: Option<u64>,
    pub(crate) tombstone_retention_ms: Option<u64>,
}

impl Symbols {
    /// What differs from that.
    pub(crate) fn changing(&self, mut timing: Timing) -> Timing {
        for (symbol, given) in [
            (&mut timing.gossip_interval, self.gossip_interval_ms),
            (&mut timing.silence_floor, self.silence_floor_ms),
            (&mut timing.takeover_delay, self.takeover_delay_ms),
            (&mut timing.stop_grace, self.stop_grace_ms),
            (&mut timing.fence_after, self.fence_after_ms),
            (&mut timing.alone_after, self.alone_after_ms),
            (&mut timing.solo_after, self.solo_after_ms),
            (&mut timing.boot_wait, self.boot_wait_ms),
            (&mut timing.state_wait, self.state_wait_ms),
            (&mut timing.dead_node_grace, self.dead_node_grace_ms),
            (&mut timing.retention, self.retention_ms),
            (&mut timing.tombstone_retention, self.tombstone_retention_ms),
        ] {
            if let Some(given) = given {
                *symbol = Duration::from_millis(given);
            }
        }
        timing
    }
}
