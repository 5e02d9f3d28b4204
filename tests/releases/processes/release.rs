//! The programs of the last release, built from the history of this repository.

use std::env::consts::EXE_SUFFIX;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};

use crate::fixtures::SIXTH;
use crate::support::{Build, example};

/// The only release whose programs run beside today's.
pub static NEWEST: Release = Release { commit: SIXTH, built: OnceLock::new() };

pub struct Release {
    pub commit: &'static str,
    built: OnceLock<Result<(), String>>,
}

/// The same program of a release and of today's build.
#[derive(Clone, Debug)]
pub struct Builds {
    pub old: Build,
    pub today: Build,
}

/// A program of today's build.
pub fn today(name: &str) -> Build {
    let program = match name {
        "talker" => env!("CARGO_BIN_EXE_talker").into(),
        "subject" => env!("CARGO_BIN_EXE_subject").into(),
        "worker" => env!("CARGO_BIN_EXE_worker").into(),
        "handover" => {
            let worker = Path::new(env!("CARGO_BIN_EXE_worker"));
            let program = worker.with_file_name(format!("handover{EXE_SUFFIX}"));
            assert!(program.exists(), "`cargo test --workspace --no-run` must run first");
            program
        }
        _ => example(name),
    };
    Build { program, revision: "today" }
}

impl Release {
    /// Whether the variable `RELEASES` asks for the build of this release.
    pub fn is_selected(&self) -> Result<bool> {
        let value = std::env::var("RELEASES").unwrap_or_default();
        ensure!(
            ["", "newest", self.commit].contains(&value.as_str()),
            "RELEASES is {value:?}: give newest, or its commit {}",
            self.commit
        );
        Ok(!value.is_empty())
    }

    /// A program of this release.
    pub fn program(&self, name: &str) -> Result<Build> {
        self.build()?;
        let program = target()?.join("debug").join(format!("{name}-{}{EXE_SUFFIX}", self.commit));
        Ok(Build { program, revision: self.commit })
    }

    pub fn and_today(&self, name: &str) -> Result<Builds> {
        Ok(Builds { old: self.program(name)?, today: today(name) })
    }

    /// Runs the program that is written against the API of this release.
    pub fn test_api(&self) -> Result<()> {
        self.build()?;
        self.cargo(&["test", "--quiet", "--test", "api"])
    }

    /// Takes a minute the first time, and later as long as `cargo` needs to find no change.
    pub fn build(&self) -> Result<()> {
        let build = || {
            self.unpack()?;
            self.write_manifest()?;
            self.cargo(&["build", "--quiet", "--profile", "test"])
        };
        let built = self.built.get_or_init(|| build().map_err(|error| format!("{error:#}")));
        built.clone().map_err(|error| anyhow!("{} cannot be built: {error}", self.commit))
    }

    fn folder(&self) -> Result<PathBuf> {
        Ok(target()?.join("releases").join(self.commit))
    }

    /// Runs cargo in the package that [`Self::write_manifest`] makes.
    fn cargo(&self, what: &[&str]) -> Result<()> {
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        // Build scripts look at what `cargo test` sets for this test, and would run again each time.
        for (name, _) in std::env::vars_os() {
            let of_test = |name: &str| {
                ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|of| name.starts_with(of))
            };
            if name.to_str().is_some_and(of_test) {
                cargo.env_remove(name);
            }
        }
        cargo.env("CARGO_INCREMENTAL", "0").current_dir(checkout());
        cargo.args(what);
        cargo.arg("--manifest-path").arg(self.folder()?.join("programs/Cargo.toml"));
        run(cargo.arg("--target-dir").arg(target()?))
    }

    fn unpack(&self) -> Result<()> {
        let source = self.folder()?.join("source");
        if source.exists() {
            return Ok(());
        }
        // Renamed once it is whole.
        let part = source.with_extension(std::process::id().to_string());
        fs::create_dir_all(&part)?;
        let archive = part.join("archive.tar");
        let mut git = Command::new("git");
        git.arg("-C").arg(checkout()).args(["archive", "--format=tar", "--output"]);
        run(git.arg(&archive).arg(self.commit))
            .context("the history of the repository is needed")?;
        run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&part))?;
        fs::remove_file(archive)?;
        fs::rename(&part, &source).with_context(|| format!("{} cannot be made", source.display()))
    }

    /// With the release's versions of dependencies, and today's optimisation of them.
    fn write_manifest(&self) -> Result<()> {
        let checkout_text = checkout().to_str().context("a path in UTF-8")?;
        let mut manifest = include_str!("programs.toml")
            .replace("COMMIT", self.commit)
            .replace("CHECKOUT", checkout_text);
        let today = fs::read_to_string(checkout().join("Cargo.toml"))?;
        for section in today.split("\n[").filter(|section| section.starts_with("profile.")) {
            manifest += &format!("\n[{section}");
        }
        let folder = self.folder()?;
        let path = folder.join("programs/Cargo.toml");
        if fs::read_to_string(&path).is_ok_and(|known| known == manifest) {
            return Ok(());
        }
        fs::create_dir_all(folder.join("programs"))?;
        fs::copy(folder.join("source/Cargo.lock"), folder.join("programs/Cargo.lock"))?;
        Ok(fs::write(path, manifest)?)
    }
}

fn target() -> Result<PathBuf> {
    Ok(observer::child::profile_folder().parent().context("no target folder")?.to_owned())
}

pub fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?} cannot be started"))?;
    // Tests say on the first why they fail, and all else on the second.
    let said = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&said).trim());
    Ok(())
}
