//! [`NodeBuilder::single_process`](crate::NodeBuilder::single_process): short waits, and a lock that
//! proves that the previous process has ended.

use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use xxhash_rust::xxh3::xxh3_64;

use crate::file_lock::FileLock;
use crate::node::shared::error::StartError;
use crate::rules::ids::SessionId;
use crate::rules::timing::Timing;
use crate::store::client::session_text;

/// A restarted node listens for two gossip intervals before it resumes the tasks on its disk.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// The file lists several sessions, because a process may die before it has told the store.
const MAX_SESSIONS: usize = 16;
const MAX_BYTES: u64 = 4096;

/// Removes the waits for peers. No failure timeout changes.
pub(super) fn shorten(timing: &mut Timing) {
    timing.solo_after = Timing::SHORTEST;
    timing.gossip_interval = timing.gossip_interval.min(GOSSIP_INTERVAL);
}

/// Locks the file of this user, cluster and node id, and adds this session to it. Returns the lock,
/// and the sessions that held it before. They have all ended.
pub(super) fn lock(cluster: &str, me: &SessionId) -> Result<(FileLock, Vec<String>), StartError> {
    let path = path(cluster, me);
    match lock_file(&path, session_text(me)) {
        Ok(locked) => Ok(locked),
        Err(TryLockError::WouldBlock) => Err(StartError::AlreadyRunning(path)),
        Err(TryLockError::Error(source)) => Err(StartError::LockFile { path, source }),
    }
}

fn path(cluster: &str, me: &SessionId) -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    let id = xxh3_64(format!("{cluster}\n{}", me.node.as_str()).as_bytes());
    std::env::temp_dir().join(format!("handover-{user}-{id:016x}.lock"))
}

fn lock_file(path: &Path, me: String) -> Result<(FileLock, Vec<String>), TryLockError> {
    let mut file = open_own(path).map_err(TryLockError::Error)?;
    let lock = FileLock::exclusive(&file)?;
    let ended = add_session(&mut file, me).map_err(TryLockError::Error)?;
    Ok((lock, ended))
}

/// Other users can write to the temporary directory, so their files and links are refused.
fn open_own(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
    let found = file.metadata()?;
    match found.is_file() && found.uid() == rustix::process::geteuid().as_raw() {
        true => Ok(file),
        false => Err(io::Error::other("it is not a plain file of this user")),
    }
}

/// Returns the earlier sessions. A damaged file costs only the quick restart.
fn add_session(file: &mut File, me: String) -> io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    Read::by_ref(file).take(MAX_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let sessions = text.lines().filter(|line| !line.contains(char::is_control));
    let ended: Vec<String> = sessions.take(MAX_SESSIONS - 1).map(str::to_owned).collect();
    let text = [&[me][..], &ended[..]].concat().join("\n");
    file.rewind()?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    Ok(ended)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_file_names_the_last_holders_whatever_it_held_before() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        std::fs::write(&path, [0, 255].repeat(9000)).unwrap();
        assert_eq!(lock_file(&path, "0".into()).unwrap().1, [""; 0]);
        (1..40).for_each(|session| drop(lock_file(&path, session.to_string()).unwrap()));
        let (_lock, ended) = lock_file(&path, "40".into()).unwrap();
        assert_eq!((ended.len(), ended[0].as_str()), (MAX_SESSIONS - 1, "39"));
        assert!(matches!(lock_file(&path, "41".into()), Err(TryLockError::WouldBlock)));
    }

    #[test]
    fn a_child_that_has_the_file_open_does_not_keep_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let (lock, _) = lock_file(&path, "a".into()).unwrap();
        let _inherited = lock.file().try_clone().unwrap();
        drop(lock);
        assert_eq!(lock_file(&path, "b".into()).unwrap().1, ["a"]);
    }

    #[test]
    fn a_link_in_place_of_the_file_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let (path, other) = (directory.path().join("lock"), directory.path().join("other"));
        std::fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        assert!(matches!(lock_file(&path, "a".into()), Err(TryLockError::Error(_))));
        assert_eq!(std::fs::read(&other).unwrap(), b"kept");
    }
}
