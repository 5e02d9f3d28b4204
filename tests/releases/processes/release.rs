//! The programs of the releases, built from the history of this repository.

use std::env::consts::EXE_SUFFIX;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};

use crate::fixtures::{FIFTH, FOURTH, SECOND, THIRD};
use crate::support::{Build, example};

/// All releases, the oldest first.
pub static RELEASES: [Release; 5] = [
    Release::new("97261d2", false),
    Release::new(SECOND, true),
    Release::new(THIRD, true),
    Release::new(FOURTH, true),
    Release::new(FIFTH, true),
];

pub struct Release {
    pub commit: &'static str,
    /// It has the crates for the admin router, the program `handover`, Postgres and schedules.
    pub has_all_crates: bool,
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
    const fn new(commit: &'static str, has_all_crates: bool) -> Self {
        Self { commit, has_all_crates, built: OnceLock::new() }
    }

    /// Whether the variable `RELEASES` names this release: `newest`, `older`, `all`, or commits
    /// with commas between them.
    pub fn is_selected(&self) -> Result<bool> {
        let is_newest = RELEASES.last().is_some_and(|newest| newest.commit == self.commit);
        match std::env::var("RELEASES").unwrap_or_default().as_str() {
            "" => Ok(false),
            "newest" => Ok(is_newest),
            "older" => Ok(!is_newest),
            "all" => Ok(true),
            commits => commits.split(',').try_fold(false, |is_named, commit| {
                ensure!(
                    RELEASES.iter().any(|release| release.commit == commit),
                    "RELEASES has {commit:?}: give newest, older, all, or a list of commits"
                );
                Ok(is_named || commit == self.commit)
            }),
        }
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

    /// Runs the programs that are written against the API of this release, and of those before it.
    pub fn test_api(&self) -> Result<()> {
        self.build()?;
        self.cargo(&["test", "--quiet", "--test", "*_api"])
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
        cargo.args(what).arg("--all-features");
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
        let mut manifest = include_str!("programs.toml").to_owned();
        let own = format!("tests/releases/processes/{}.toml", self.commit);
        manifest += &fs::read_to_string(checkout().join(own))?;
        let checkout_text = checkout().to_str().context("a path in UTF-8")?;
        manifest = manifest.replace("COMMIT", self.commit).replace("CHECKOUT", checkout_text);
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
