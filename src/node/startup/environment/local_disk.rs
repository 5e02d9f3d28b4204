//! The data directory of a lone node that was given none, on a machine whose disk outlasts the process.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;

use super::values::Variables;

/// Variables of the platforms that give each deploy a new disk.
const PLATFORMS: [(&str, &str); 15] = [
    ("KUBERNETES_SERVICE_HOST", "on Kubernetes"),
    ("K_SERVICE", "on Cloud Run"),
    ("CLOUD_RUN_JOB", "on Cloud Run"),
    ("CLOUD_RUN_WORKER_POOL", "on Cloud Run"),
    ("GAE_INSTANCE", "on App Engine"),
    ("AWS_EXECUTION_ENV", "on ECS or Lambda"),
    ("CONTAINER_APP_NAME", "on Azure Container Apps"),
    ("WEBSITE_INSTANCE_ID", "on Azure App Service"),
    ("DYNO", "on Heroku"),
    ("FLY_MACHINE_ID", "on Fly.io"),
    ("RAILWAY_DEPLOYMENT_ID", "on Railway"),
    ("RENDER_INSTANCE_ID", "on Render"),
    ("NOMAD_ALLOC_ID", "on Nomad"),
    ("VCAP_APPLICATION", "on Cloud Foundry"),
    ("container", IN_CONTAINER),
];
/// Docker and Podman create these files.
const CONTAINER_FILES: [&str; 2] = [".dockerenv", "run/.containerenv"];
const IN_CONTAINER: &str = "in a container";
/// How much of the cluster's name the directory's name shows.
const SHOWN_CHARACTERS: usize = 32;

/// Whether this machine can keep a node's state, and where.
#[derive(Debug, Default, PartialEq)]
pub(super) enum LocalDisk {
    /// The process has no home folder or no working folder.
    #[default]
    Unknown,
    /// Files do not last in this place, such as "on Heroku".
    Vanishing(&'static str),
    Lasting {
        /// The user's folder for the state of programs.
        state: PathBuf,
        working: PathBuf,
    },
}

impl LocalDisk {
    /// `root` is the root of the file system.
    pub(super) fn detect(variables: Variables<'_>, root: &Path) -> Self {
        // These variables are not the node's own, so a bad value is no error.
        let text = |name| variables.text(name).ok().flatten();
        if let Some((_, place)) = PLATFORMS.into_iter().find(|(name, _)| text(name).is_some()) {
            return Self::Vanishing(place);
        }
        if CONTAINER_FILES.iter().any(|file| root.join(file).exists()) {
            return Self::Vanishing(IN_CONTAINER);
        }
        let folder = |name| text(name).map(PathBuf::from).filter(|path| path.is_absolute());
        // systemd sets no HOME for a service without a `User`.
        let home = || folder("HOME").or_else(std::env::home_dir).filter(|path| path.is_absolute());
        let state = folder("XDG_STATE_HOME").or_else(|| Some(home()?.join(".local/state")));
        let (Some(state), Ok(working)) = (state, std::env::current_dir()) else {
            return Self::Unknown;
        };
        vanishing_file_system(&state).map_or(Self::Lasting { state, working }, Self::Vanishing)
    }

    /// Returns the cluster's directory, or why there is none. A later release must find the same path.
    pub(super) fn directory(&self, cluster: &str) -> Result<PathBuf, String> {
        match self {
            _ if !cfg!(feature = "redb") => {
                Err("this build lacks the feature `redb`, for data directories".to_owned())
            }
            Self::Unknown => Err("the process has no home folder or working folder".to_owned()),
            Self::Vanishing(place) => Err(format!("its files would vanish {place}")),
            Self::Lasting { state, working } => {
                let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
                let shown: String = cluster.chars().take(SHOWN_CHARACTERS).map(plain).collect();
                let id = xxh3_64(&[cluster.as_bytes(), working.as_os_str().as_bytes()].join(&0));
                Ok(state.join("handover").join(format!("{shown}-{id:016x}")))
            }
        }
    }
}

/// Some runtimes, such as containerd, leave no sign but the file system.
#[cfg(target_os = "linux")]
fn vanishing_file_system(folder: &Path) -> Option<&'static str> {
    const OVERLAY: rustix::fs::FsWord = 0x794c_7630;
    const TMPFS: rustix::fs::FsWord = 0x0102_1994;
    match folder.ancestors().find_map(|path| rustix::fs::statfs(path).ok())?.f_type {
        OVERLAY => Some(IN_CONTAINER),
        TMPFS => Some("in a home folder that is only in memory"),
        _ => None,
    }
}

#[cfg(not(target_os = "linux"))]
const fn vanishing_file_system(_: &Path) -> Option<&'static str> {
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn detect(pairs: &[(&str, &str)], root: &Path) -> LocalDisk {
        let lookup = |name: &str| Some(pairs.iter().find(|(it, _)| *it == name)?.1.into());
        LocalDisk::detect(Variables(&lookup), root)
    }

    /// `/proc` is no container's file system, even where the tests run in one.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn a_plain_machine_keeps_state_in_the_users_folder() {
        let (root, home) = (tempfile::tempdir().unwrap(), ("HOME", "/proc/ann"));
        for (xdg, state) in [
            ("", "/proc/ann/.local/state"),
            ("relative", "/proc/ann/.local/state"),
            ("/proc/state", "/proc/state"),
        ] {
            let (state, working) = (state.into(), std::env::current_dir().unwrap());
            let found = detect(&[home, ("XDG_STATE_HOME", xdg), ("DYNO", "")], root.path());
            assert_eq!(found, LocalDisk::Lasting { state, working });
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc and /dev/shm")]
    fn containers_platforms_and_memory_keep_nothing() {
        let home = ("HOME", "/proc/ann");
        for file in [".dockerenv", "run/.containerenv"] {
            let root = tempfile::tempdir().unwrap();
            std::fs::create_dir(root.path().join("run")).unwrap();
            std::fs::write(root.path().join(file), "").unwrap();
            assert_eq!(detect(&[home], root.path()), LocalDisk::Vanishing(IN_CONTAINER));
        }
        let root = tempfile::tempdir().unwrap();
        for pair in [
            ("KUBERNETES_SERVICE_HOST", "10.96.0.1"),
            ("DYNO", "web.1"),
            ("AWS_EXECUTION_ENV", "AWS_ECS_EC2"),
            ("container", "systemd-nspawn"),
            ("XDG_STATE_HOME", "/dev/shm/not/yet"),
        ] {
            let found = detect(&[home, pair], root.path());
            assert!(matches!(found, LocalDisk::Vanishing(_)), "{pair:?}: {found:?}");
        }
    }

    #[cfg(feature = "redb")]
    #[test]
    fn each_cluster_and_working_folder_has_a_directory_that_never_changes() {
        let directory = |cluster, working: &str| {
            let disk = LocalDisk::Lasting { state: "/state".into(), working: working.into() };
            disk.directory(cluster).unwrap()
        };
        assert_eq!(directory("shop", "/srv/a"), Path::new("/state/handover/shop-779e61f9531343e8"));
        assert_ne!(directory("shop", "/srv/a"), directory("shop", "/srv/b"));
        assert_ne!(directory("a/b", "/srv/a"), directory("a.b", "/srv/a"));
        assert_eq!(directory("../../x", "/").parent(), Some(Path::new("/state/handover")));
    }
}
