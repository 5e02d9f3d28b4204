//! Finds the programs of Postgres and PgBouncer.

use std::env;
use std::path::PathBuf;

/// Looks in the folder `POSTGRES_BIN`, in the folders of Debian's packages, and on `PATH`.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let debian = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = env::var_os("PATH").unwrap_or_default();
    let chosen = env::var_os("POSTGRES_BIN").map(PathBuf::from).into_iter();
    let folders = chosen
        .chain(debian.map(|version| version.path().join("bin")))
        .chain(env::split_paths(&path));
    folders.chain(["/usr/sbin".into()]).map(|of| of.join(program)).find(|it| it.is_file())
}

/// Whether to ignore a test that needs these programs. With `POSTGRES=required`, no test is ignored.
#[allow(dead_code, reason = "most tests leave this question to the attributes of `needs`")]
pub(crate) fn should_ignore(programs: &[&str]) -> bool {
    env::var_os("POSTGRES").is_none_or(|it| it != "required")
        && programs.iter().any(|program| find(program).is_none())
}
