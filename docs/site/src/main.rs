//! Prepares the repository's Markdown for mdBook. `.ci/site` runs this from the repository's root.

mod api;
mod pages;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

fn main() -> Result<ExitCode> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [rustdoc, output] = &arguments[..] else { bail!("usage: site RUSTDOC OUTPUT") };
    let api = api::Api::read(rustdoc).with_context(|| format!("reading {}", rustdoc.display()))?;
    let staged = pages::stage(&api, |file| fs::read(file))?;
    for (file, content) in staged.files {
        let file = output.join(file);
        fs::create_dir_all(file.parent().unwrap_or(output))?;
        fs::write(&file, content).with_context(|| format!("writing {}", file.display()))?;
    }
    for error in &staged.errors {
        eprintln!("error: {error}");
    }
    Ok(if staged.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
