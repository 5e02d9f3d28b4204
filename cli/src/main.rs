//! The program `handover`: see and steer a cluster from a terminal, through the router of `handover-admin`.

mod args;
mod commands;
mod failure;
mod out;
mod page;
mod remote;
mod text;

use std::process::ExitCode;

use clap::Parser;

use self::args::Args;
use self::failure::{Code, Failure};
use self::out::Out;

fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => return wrong_usage(&error),
    };
    let mut out = Out::new(args.common.json);
    let code = commands::run(args.command, &args.common, &mut out).unwrap_or_else(|failure| {
        out.failure(&failure);
        failure.code
    });
    out.finish(code).into()
}

/// A script that asks for JSON gets JSON, also for a command line that cannot be read.
fn wrong_usage(error: &clap::Error) -> ExitCode {
    let mut options = std::env::args_os().take_while(|arg| arg != "--");
    if !error.use_stderr() || !options.any(|arg| arg == "--json") {
        error.exit();
    }
    let text = error.to_string();
    let mut out = Out::new(true);
    out.failure(&Failure::usage(text.trim_start_matches("error: ").trim_end()));
    out.finish(Code::Usage).into()
}
