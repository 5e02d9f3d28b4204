//! The README's first command: `cargo run -p rolling_deploy`. The library beside this file does the work.

use std::process::ExitCode;

fn main() -> anyhow::Result<ExitCode> {
    rolling_deploy::main()
}
