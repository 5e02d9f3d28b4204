//! The cells of the tables in `docs/reference/guarantees.md`, as claims that a run can check.

use std::collections::BTreeMap;

use handover::Mode;
use serde::Deserialize;

/// The expected outcome of a scenario in some modes. The *affected* nodes are the faults' `node`s, and side `a` of a
/// partition. A pair of numbers is a lower and an upper bound, in seconds.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Promise {
    pub(crate) modes: Vec<Mode>,
    /// The text of each cell that this promise checks, by the title of its row.
    pub(crate) cells: BTreeMap<String, String>,
    /// The time from the first fault until other nodes run all tasks of the affected nodes.
    pub(crate) takeover_s: Option<[f64; 2]>,
    /// The longest time for which a task runs nowhere.
    pub(crate) pause_s: Option<[f64; 2]>,
    /// The longest time for which a task runs twice.
    pub(crate) duplicate_s: Option<[f64; 2]>,
    /// The tasks that the affected nodes run just before the first fault ends.
    pub(crate) affected_run: Option<Share>,
    /// The tasks that the other nodes run at that time.
    pub(crate) others_run: Option<Share>,
}

/// The tasks that a group of nodes runs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Share {
    Nothing,
    /// Exactly the tasks that the group ran before the fault.
    TheirOwn,
    Everything,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use crate::scenario::{Scenario, find};
    use crate::world;

    /// The row, mode and text of each cell in the tables that have a column for each mode.
    fn documented() -> BTreeSet<[String; 3]> {
        let columns = |line: &'static str| line.trim_matches('|').split('|').map(str::trim);
        let sections = include_str!("../../../docs/reference/guarantees.md").split("\n## ");
        // A promise measures where tasks run, and cannot state what happens to an answer.
        let sections = sections.filter(|it| !it.starts_with("What a saved answer means"));
        let blocks = sections.flat_map(|section| section.split("\n\n"));
        let mut cells = BTreeSet::new();
        for table in blocks.filter(|block| block.starts_with('|')) {
            let modes = columns(table.lines().next().unwrap()).map(|it| it.split('`').nth(1));
            for line in table.lines().skip(2) {
                let row = columns(line).next().unwrap();
                let texts = modes.clone().zip(columns(line));
                cells.extend(
                    texts.filter_map(|(mode, it)| Some([row, mode?, it].map(str::to_owned))),
                );
            }
        }
        cells
    }

    #[test]
    fn each_cell_of_the_guarantees_has_a_scenario_that_quotes_it() {
        let mut quoted = BTreeSet::new();
        for Scenario { mode, promises, .. } in find(&[]).unwrap() {
            let cells = promises.into_iter().flat_map(|promise| promise.cells);
            quoted.extend(cells.map(|(row, text)| [row, mode.to_string(), text]));
        }
        let documented = documented();
        let unchecked = Vec::from_iter(documented.difference(&quoted));
        assert!(unchecked.is_empty(), "add a `[[promise]]` for each of these: {unchecked:#?}");
        let outdated = Vec::from_iter(quoted.difference(&documented));
        assert!(outdated.is_empty(), "the guarantees no longer say: {outdated:#?}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: runs a simulation")]
    fn each_false_claim_is_a_violation() {
        let mut scenario = find(&["guarantee-isolated:available".to_owned()]).unwrap().remove(0);
        let claims = "modes = []\ncells = {}\ntakeover_s = [0, 1]\npause_s = [5, 9]\n\
            duplicate_s = [0, 0]\naffected_run = 'nothing'\nothers_run = 'their-own'";
        scenario.promises = vec![toml::from_str(claims).unwrap()];
        let violations = world::run(&scenario, 1).verdict.violations;
        assert_eq!(violations.len(), 5, "{violations:#?}");
    }
}
