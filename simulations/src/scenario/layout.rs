//! How the machines of a cluster differ.

use serde::Deserialize;

/// Zones and roles, by the names of machines.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Layout {
    /// The machines of each zone.
    pub(crate) zones: Vec<Vec<String>>,
    /// Machines that start tasks, and run none.
    pub(crate) web: Vec<String>,
    /// Machines without a disk, in a scenario with `disks`.
    pub(crate) diskless: Vec<String>,
    /// The faults spare a well placed copy of each task, so no number of failed nodes excuses a lost state.
    pub(crate) loses_no_state: bool,
}

impl Layout {
    /// A machine's zone, or an empty name.
    pub(crate) fn zone_of(&self, host: &str) -> String {
        let zone = self.zones.iter().position(|zone| zone.iter().any(|member| member == host));
        zone.map(|number| format!("zone-{number}")).unwrap_or_default()
    }

    pub(crate) fn machines(&self) -> impl Iterator<Item = &String> {
        self.zones.iter().flatten().chain(&self.web).chain(&self.diskless)
    }
}
