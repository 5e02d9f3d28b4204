//! Checks the files in `postgres/sql`, without a server. With `GENERATE=1`, writes the functions of
//! the unreleased migration.

mod generate;
mod tests;

use std::{env, fs};

use handover_postgres::MIGRATIONS;
use sha2::{Digest, Sha256};

use self::generate::{BEGIN, END, generate};

/// The output of `sha256sum` for each released migration. Only ever add a line.
const RELEASED: &[&str] = &[
    "cd3fa2e0b96e315e10a495b08325c2224b595d69b10dcea7c8e34271956c1cd6",
    "357394590cdc91a635741c86fae95e2e200a2372392edeef8bb5e67a7d308ab4",
    "9068dbacea7a6ea9ed886656995767514922be2e60901027bf0bdaa67e5f37e7",
    "52125675227e3aff88949ee80d3a65055c16653c8a0f418fedbfc65980ea9011",
];
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/sql");
pub(crate) const HELP: &str = "see \"Changing the SQL\" in CONTRIBUTING.md";

/// The text of all files in `postgres/sql/functions`.
pub(crate) fn current_text() -> String {
    let files = fs::read_dir(format!("{FOLDER}/functions")).unwrap();
    files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|it| it == "sql"))
        .map(|path| fs::read_to_string(path).unwrap() + "\n")
        .collect()
}

#[test]
fn released_migrations_are_unchanged() {
    for (index, released) in RELEASED.iter().enumerate() {
        let digest: String =
            Sha256::digest(MIGRATIONS[index]).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(digest, *released, "{}.sql is released, and must not change: {HELP}", index + 1);
    }
}

#[test]
fn unreleased_migration_has_the_changed_functions() {
    let (released, unreleased) = MIGRATIONS.split_at(RELEASED.len());
    let path = format!("{FOLDER}/{}.sql", RELEASED.len() + 1);
    let generate_after = |before: &str| {
        generate(&(released.concat() + before), &current_text())
            .unwrap_or_else(|error| panic!("{error}: {HELP}"))
    };
    assert!(unreleased.len() <= 1, "only one migration may be unreleased: {HELP}");
    let Some(migration) = unreleased.first() else {
        assert!(generate_after("").is_empty(), "a function has changed, so add {path}: {HELP}");
        return;
    };
    let (before, (written, after)) = migration
        .split_once(BEGIN)
        .and_then(|(before, rest)| Some((before, rest.split_once(END)?)))
        .unwrap_or_else(|| panic!("{path} needs these lines:\n{BEGIN}{END}"));
    let generated = generate_after(before);
    if written != generated {
        let may_write = env::var_os("GENERATE").is_some_and(|it| it == "1");
        assert!(may_write, "{path} is out of date: run this test with GENERATE=1");
        fs::write(path, [before, BEGIN, &generated, END, after].concat()).unwrap();
    }
}
