//! Finds the node's zone and host: from the builder, the environment and the kernel.

use std::{env, fs};

use xxhash_rust::xxh3::xxh3_64;

use super::settings::Settings;
use crate::node::shared::executor::Executor;
use crate::rules::ids::{HostName, InvalidName, Zone};
use crate::rules::location::Location;

/// Linux draws this id at boot. Containers share it, unlike their host names and addresses.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub(super) fn detect(settings: &Settings) -> Result<Location, InvalidName> {
    // A simulated node does not run on this machine.
    if matches!(settings.executor, Executor::Simulated(_)) {
        return configured(settings, |_| None);
    }
    let kernel = fs::read(BOOT_ID).ok().filter(|id| !id.is_empty()).map(|id| xxh3_64(&id));
    let variable = |name: &str| Some(env::var_os(name)?.to_string_lossy().into_owned());
    Ok(Location { kernel, ..configured(settings, variable)? })
}

fn configured(
    settings: &Settings,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Location, InvalidName> {
    // Kubernetes passes a missing label as an empty value, and a file's value ends with a newline.
    let value = |setting: &Option<String>, name: &str| {
        let given = setting.clone().into_iter().chain(variable(name));
        given.map(|text| text.trim().to_owned()).find(|text| !text.is_empty())
    };
    Ok(Location {
        zone: value(&settings.zone, "HANDOVER_ZONE").map(Zone::new).transpose()?,
        host: value(&settings.host, "HANDOVER_HOST").map(HostName::new).transpose()?,
        kernel: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;

    #[test]
    fn the_builder_overrides_the_environment_and_blank_values_are_unset() {
        for (setting, variable, expected) in [
            ("a", "b", Ok(Zone::new("a").ok())),
            ("", " b\n", Ok(Zone::new("b").ok())),
            (" ", "", Ok(None)),
            ("", "a\nb", Err(InvalidName::Control { what: "zone", at: 1 })),
        ] {
            let variable = |name: &str| (name == "HANDOVER_ZONE").then(|| variable.to_owned());
            let found = configured(&Node::builder("c").zone(setting).0, variable);
            assert_eq!(found.map(|location| location.zone), expected);
        }
    }
}
