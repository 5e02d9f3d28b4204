//! A deploy brings a build that cannot go on with a task.

use super::desk::{Site, TASK};

/// Replaces the only node by one of `release`, hears `parts` about its task, and rolls back.
fn deploy(release: &str, parts: &[&str]) {
    let site = Site::new();
    let old = site.node("old", None, &[]);
    old.run(TASK, &[]);
    old.sees_progress_on(&old);
    let new = site.node("new", Some(&old), &["--release", release, "--revision", "r2"]);
    old.terminate();
    new.why(parts);
    new.status(&[parts, &["1 NEEDS YOU"]].concat());
    let back = site.node("back", Some(&new), &[]);
    new.sees_progress_on(&back);
    new.calms_down();
}

#[test]
fn a_careless_release() {
    deploy(
        "careless",
        &[
            "it cannot be read by revision r2: a state",
            "does not fit the type of this build",
            "revision r1 wrote its state",
            "roll back, or deploy a build that reads",
        ],
    );
}

#[test]
fn a_release_without_the_kind() {
    deploy("without", &["no node runs the kind import", "start a node that registers import"]);
}

#[test]
fn a_release_that_has_raised_the_version_of_the_state() {
    let cause = "no node reads version 1 of the state of import";
    deploy("second", &[cause, "roll back, or deploy a build that reads version 1"]);
}
