//! The data directory: who it belongs to, and what a node must remember of its last life.

mod import;
#[cfg(feature = "redb")]
pub(crate) mod peek;
#[cfg(test)]
mod tests;
mod token_mark;

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::frame::{Format, FrameError};
use crate::file_lock::FileLock;
use crate::mutex::Mutex;
use crate::rules::controls::Settings;
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::limits;
use crate::rules::restart::StopRecord;

const LOCK: &str = "lock";
const IDENTITY: &str = "identity";
const CHECKPOINTS: &str = "checkpoints.redb";

const FORMAT: Format = Format { magic: *b"HOID", version: 1, max_header: 0, max_body: 16 << 20 };

/// Why a data directory could not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// Another node has locked the directory.
    #[error(
        "the data directory {path:?} is in use{}: stop that process, or give each node its own directory",
        holder.map(|pid| format!(" by process {pid}")).unwrap_or_default()
    )]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The id of the process that holds the lock, if known.
        holder: Option<u32>,
    },
    /// The directory belongs to another node.
    #[error(
        "the data directory {path:?} belongs to node {found}, but this is node {expected}: give this node its own directory, or set no node id, so that it takes the directory's"
    )]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// The id of the node that owns the directory.
        found: NodeId,
        /// The id of this node.
        expected: NodeId,
    },
    /// The directory belongs to another cluster.
    #[error(
        "the data directory {path:?} belongs to cluster {found:?}, but this is cluster {expected:?}: use another directory, so that the other cluster's tasks do not start here"
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The name of the cluster that owns the directory.
        found: String,
        /// The name of this node's cluster.
        expected: String,
    },
    /// The directory cannot be created, read or written.
    #[error(
        "the data directory {path:?} cannot be used: {source}; check that it is a directory that this process may write to, on a disk with free space"
    )]
    Unusable {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The identity file is damaged, so the directory's owner is unknown.
    #[error(
        "the identity file in the data directory {path:?} is unreadable ({what}): restore it, or move the whole directory away to start with an empty one"
    )]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// A description of the damage.
        what: String,
    },
}

/// An entry of the address book: a session that neither left nor was superseded (Rule 3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The session.
    pub(crate) session: SessionId,
    pub(crate) address: SocketAddr,
    /// When the member was last seen, in Unix milliseconds.
    pub(crate) seen_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Identity {
    node: NodeId,
    cluster: String,
    /// The process that opened the directory last.
    nonce: Uuid,
    /// The highest generation of gossip in use so far.
    generation: u64,
    // Allocates only for the members that are present, whatever count a damaged file states.
    #[serde(deserialize_with = "limits::list::<_, _, { 1 << 20 }>")]
    members: Vec<Member>,
    /// The revision that opened the directory last.
    #[serde(default)]
    revision: Option<Revision>,
    /// That process has ended because it was told to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    ended: bool,
    /// That process would have said so. Builds before this field do not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    tells_end: bool,
    /// Processes in a row that began to open the checkpoints and did not get through. A build before this field drops
    /// the count when it starts, so that its own good start does not leave a stale one behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    opening: Option<u32>,
    /// The cluster's pauses and rates. A rollback to 466079c drops them.
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    settings: Settings,
    /// Which nodes continued after this one.
    #[serde(default, skip_serializing_if = "StopRecord::is_empty")]
    last_stop: StopRecord,
    /// Where the last process kept its records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    import: Option<crate::rules::import::ImportStage>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Revision {
    label: String,
    /// Since when it has been the one, Unix milliseconds.
    since_ms: u64,
}

/// What the previous process left.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Inheritance {
    /// Its nonce. Whoever holds the directory may publish it: the lock proves that it is gone
    /// (Rule 6).
    pub(crate) predecessor: Option<Uuid>,
    /// The highest generation it used; zero at first.
    pub(crate) generation: u64,
    /// Its address book.
    pub(crate) members: Vec<Member>,
    /// It has ended because it was told to: none of its tasks is to blame for that.
    pub(crate) ended: bool,
    /// It was killed, or its drain was not over when it was.
    pub(crate) killed: bool,
    /// Its last sign of life, Unix milliseconds.
    pub(crate) alive_ms: Option<u64>,
}

/// A data directory, held under an exclusive lock until it is dropped.
///
/// All methods block on the disk. The lock is `flock(2)`: on a network file system it is only as
/// good as that system's.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    identity: Mutex<Identity>,
    has_last_token_mark: Mutex<bool>,
    lock: FileLock,
}

impl DataDirectory {
    /// Takes the directory for this process, making it if there is none. A later process finds the one before this
    /// in it until [`Self::is_of`].
    ///
    /// # Errors
    /// See [`DirectoryError`]. Nothing has changed then.
    pub(crate) fn open(
        path: &Path,
        node: &NodeId,
        cluster: &str,
        nonce: Uuid,
    ) -> Result<(Self, Inheritance), DirectoryError> {
        let unusable = |source| DirectoryError::Unusable { path: path.to_owned(), source };
        if path.as_os_str().is_empty() {
            return Err(unusable(io::Error::new(io::ErrorKind::InvalidInput, "its path is empty")));
        }
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(unusable)?;
        let (lock, alive_ms) = lock(path)?;
        let known = read(path)?;
        let revision = known.as_ref().and_then(|known| known.revision.clone());
        let opening = known.as_ref().and_then(|known| known.opening);
        let settings = known.as_ref().map(|known| known.settings.clone()).unwrap_or_default();
        let last_stop = known.as_ref().map(|known| known.last_stop.clone()).unwrap_or_default();
        let import = known.as_ref().and_then(|known| known.import);
        let last = known.as_ref().map_or(nonce, |known| known.nonce);
        if let Some(known) = &known {
            if known.node != *node {
                return Err(DirectoryError::OtherNode {
                    path: path.to_owned(),
                    found: known.node.clone(),
                    expected: node.clone(),
                });
            }
            if known.cluster != cluster {
                return Err(DirectoryError::OtherCluster {
                    path: path.to_owned(),
                    found: known.cluster.clone(),
                    expected: cluster.to_owned(),
                });
            }
        }
        let inheritance = known.map_or_else(Inheritance::default, |known| Inheritance {
            predecessor: Some(known.nonce),
            generation: known.generation,
            members: known.members,
            ended: known.ended,
            killed: known.tells_end && !known.ended,
            alive_ms,
        });
        let identity = Identity {
            node: node.clone(),
            cluster: cluster.to_owned(),
            nonce: last,
            generation: inheritance.generation,
            members: inheritance.members.clone(),
            revision,
            ended: inheritance.ended,
            tells_end: inheritance.ended || inheritance.killed,
            opening,
            settings,
            last_stop,
            import,
        };
        write(path, &identity).map_err(unusable)?;
        let directory = Self {
            path: path.to_owned(),
            identity: Mutex::new(identity),
            has_last_token_mark: Mutex::new(false),
            lock,
        };
        Ok((directory, inheritance))
    }

    /// Where the checkpoints are.
    pub(crate) fn checkpoints(&self) -> PathBuf {
        self.path.join(CHECKPOINTS)
    }

    /// Has the checkpoints opened, and tells `open` how many processes in a row have died doing that.
    ///
    /// # Errors
    /// As the system says.
    pub(crate) fn opening<T>(&self, open: impl FnOnce(u32) -> T) -> Result<T, DirectoryError> {
        let mut died = 0;
        self.save(|identity| {
            died = identity.opening.unwrap_or(0);
            identity.opening = Some(died.saturating_add(1));
        })?;
        let opened = open(died);
        self.save(|identity| identity.opening = None)?;
        Ok(opened)
    }

    /// From now on a later process finds this session.
    ///
    /// # Errors
    /// As the system says. It finds the one before, then.
    pub(crate) fn is_of(&self, nonce: Uuid) -> Result<(), DirectoryError> {
        self.save(|identity| {
            identity.nonce = nonce;
            (identity.ended, identity.tells_end) = (false, true);
        })
    }

    /// This process lives at `now_ms`: the lock file has that as the time of its last change.
    ///
    /// # Errors
    /// As the system says. A later process finds the sign before, then.
    pub(crate) fn is_alive(&self, now_ms: u64) -> io::Result<()> {
        self.lock.file().set_modified(UNIX_EPOCH + Duration::from_millis(now_ms))
    }

    /// This process ends because it was told to.
    ///
    /// # Errors
    /// As the system says. A later process takes this one for one that was killed, then.
    pub(crate) fn has_ended(&self, record: StopRecord) -> Result<(), DirectoryError> {
        self.save(|identity| (identity.ended, identity.last_stop) = (true, record))
    }

    /// Remembers a generation before it is used; a lower one than is known changes nothing.
    ///
    /// # Errors
    /// As the system says. The generation must not be used then.
    pub(crate) fn save_generation(&self, generation: u64) -> Result<(), DirectoryError> {
        self.save(|identity| identity.generation = identity.generation.max(generation))
    }

    /// Remembers the address book.
    ///
    /// # Errors
    /// As the system says. What was remembered before still is.
    pub(crate) fn save_members(&self, members: Vec<Member>) -> Result<(), DirectoryError> {
        self.save(|identity| identity.members = members)
    }

    /// Since when this node has had this revision: since `now_ms` if it is another than the last
    /// process had. A process that is only restarted is no newer than the one before it.
    ///
    /// # Errors
    /// As the system says.
    pub(crate) fn has_had(&self, label: &str, now_ms: u64) -> Result<u64, DirectoryError> {
        let known = {
            let identity = self.identity.lock();
            identity.revision.clone().filter(|known| known.label == label)
        };
        if let Some(known) = known {
            return Ok(known.since_ms);
        }
        let revision = Revision { label: label.to_owned(), since_ms: now_ms };
        self.save(|identity| identity.revision = Some(revision))?;
        Ok(now_ms)
    }

    pub(crate) fn settings(&self) -> Settings {
        self.identity.lock().settings.clone()
    }

    /// Merges the settings into the saved ones, so that the order of two calls does not matter.
    pub(crate) fn save_settings(&self, settings: Settings) -> Result<(), DirectoryError> {
        self.save(|identity| _ = identity.settings.merge(settings))
    }

    pub(crate) fn last_stop(&self) -> StopRecord {
        self.identity.lock().last_stop.clone()
    }

    /// Does nothing after [`Self::has_ended`], so that a delayed write cannot replace the final record.
    pub(crate) fn save_stop(&self, record: StopRecord) -> Result<(), DirectoryError> {
        self.save(|identity| {
            if !identity.ended {
                identity.last_stop = record;
            }
        })
    }

    fn save(&self, change: impl FnOnce(&mut Identity)) -> Result<(), DirectoryError> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed);
        if changed == *identity {
            return Ok(());
        }
        write(&self.path, &changed)
            .map_err(|source| DirectoryError::Unusable { path: self.path.clone(), source })?;
        *identity = changed;
        Ok(())
    }
}

/// Returns the node that the directory belongs to. [`DataDirectory::open`] checks that again under the lock, and
/// reports any error.
pub(crate) fn owner(path: &Path) -> Option<NodeId> {
    Some(read(path).ok()??.node)
}

/// The lock file is never deleted: another process might just have opened it. With it comes when it was last changed, in
/// Unix milliseconds.
fn lock(path: &Path) -> Result<(FileLock, Option<u64>), DirectoryError> {
    let unusable = |source| DirectoryError::Unusable { path: path.to_owned(), source };
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path.join(LOCK))
        .map_err(unusable)?;
    let lock = match FileLock::exclusive(&file) {
        Ok(lock) => lock,
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let _ = (&file).take(32).read_to_string(&mut holder);
            return Err(DirectoryError::Locked {
                path: path.to_owned(),
                holder: holder.trim().parse().ok(),
            });
        }
        Err(TryLockError::Error(error)) => return Err(unusable(error)),
    };
    let changed = file.metadata().and_then(|known| known.modified()).ok();
    // For the text of somebody else's error; the lock holds without it.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    // Restores the modification time. If this process ends before any peer has seen it, the next one must still find
    // the time that the previous process left.
    let _ = changed.map(|at| file.set_modified(at));
    let changed = changed.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    Ok((lock, changed.and_then(|at| u64::try_from(at.as_millis()).ok())))
}

fn read(path: &Path) -> Result<Option<Identity>, DirectoryError> {
    let damaged = |error: FrameError| DirectoryError::Damaged {
        path: path.to_owned(),
        what: error.to_string(),
    };
    let mut bytes = Vec::new();
    match File::open(path.join(IDENTITY)) {
        Ok(file) => file
            // One byte more than is valid, so that a longer file is noticed.
            .take((FORMAT.max_body + 1024) as u64)
            .read_to_end(&mut bytes)
            .map_err(|source| DirectoryError::Unusable {
                path: path.to_owned(),
                source,
            })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(DirectoryError::Unusable { path: path.to_owned(), source });
        }
    };
    let (_, body) = FORMAT.open(&bytes).map_err(damaged)?;
    parse(body).map(Some).map_err(damaged)
}

fn parse(body: &[u8]) -> Result<Identity, FrameError> {
    rmp_serde::from_slice(body).map_err(|_| FrameError::Corrupt("its content cannot be decoded"))
}

/// Replaces the identity file in one step: after a crash it is the old or the new one.
fn write(path: &Path, identity: &Identity) -> io::Result<()> {
    let body = rmp_serde::to_vec_named(identity).map_err(io::Error::other)?;
    let bytes = FORMAT.encode(&[], &body).map_err(io::Error::other)?;
    let new = path.join("identity.new");
    let mut file = File::create(&new)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    fs::rename(&new, path.join(IDENTITY))?;
    File::open(path)?.sync_all()
}
