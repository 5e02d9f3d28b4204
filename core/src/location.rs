//! Where a node runs, and which failures two nodes share.

use serde::{Deserialize, Serialize};

use crate::ids::{HostName, Zone};
use crate::record::NodeRecord;

/// A node's failure domains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
    /// The configured name of the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<HostName>,
    /// A hash of the kernel's boot id, which the containers of one machine share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<u64>,
}

impl Location {
    pub(crate) const fn is_unknown(&self) -> bool {
        self.zone.is_none() && self.host.is_none() && self.kernel.is_none()
    }
}

/// The greater the distance between two nodes, the less likely they fail together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    #[default]
    SameHost,
    SameZone,
    /// The hosts differ, and at least one node names no zone.
    UnknownZone,
    OtherZone,
}

impl NodeRecord {
    pub(crate) fn distance_to(&self, other: &Self) -> Distance {
        let (a, b) = (&self.location, &other.location);
        let shares_host = || {
            (known_equal(&a.host, &b.host).or_else(|| known_equal(&a.kernel, &b.kernel)))
                .unwrap_or_else(|| self.address.ip() == other.address.ip())
        };
        match known_equal(&a.zone, &b.zone) {
            Some(false) => Distance::OtherZone,
            _ if shares_host() => Distance::SameHost,
            Some(true) => Distance::SameZone,
            None => Distance::UnknownZone,
        }
    }
}

fn known_equal<T: PartialEq>(a: &Option<T>, b: &Option<T>) -> Option<bool> {
    Some(a.as_ref()? == b.as_ref()?)
}
