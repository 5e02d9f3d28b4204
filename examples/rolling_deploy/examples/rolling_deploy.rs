//! Keeps `cargo run --example rolling_deploy` working. `cargo run -p rolling_deploy` builds less.

use std::process::ExitCode;

fn main() -> anyhow::Result<ExitCode> {
    rolling_deploy::main()
}
