//! The library's integration tests, in one program so that they compile and link once.
//!
//! Run one file with a filter: `cargo test --test integration layers::`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auction;
mod blocks;
mod chat;
mod documents;
mod guides;
mod layers;
mod lookups;
mod metrics;
mod peers;
mod readme;
mod tutorial;

/// The files in `tests` that Cargo.toml names.
const PROGRAMS: [&str; 2] = ["main", "processes"];

#[test]
fn every_file_in_tests_is_part_of_a_program() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");
    for file in std::fs::read_dir(folder).unwrap() {
        let file = file.unwrap().file_name().into_string().unwrap();
        let Some(module) = file.strip_suffix(".rs").filter(|it| !PROGRAMS.contains(it)) else {
            continue;
        };
        assert!(
            include_str!("main.rs").contains(&format!("\nmod {module};")),
            "add `mod {module};`"
        );
    }
}
