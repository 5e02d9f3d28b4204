//! Reading a data directory without taking it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::{FlockOperation, flock};
use uuid::Uuid;

use super::{CHECKPOINTS, FORMAT, IDENTITY, LOCK, parse};
use crate::checkpoint::durable::{self, OpenError};
use crate::checkpoint::{Damage, FrameError};
use crate::rules::ids::NodeId;
use crate::rules::stored::StoredRun;

/// All that the next process of a node would find.
#[derive(Debug)]
pub(crate) struct Peeked {
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    /// The last process.
    pub(crate) nonce: Uuid,
    pub(crate) revision: Option<String>,
    /// Whether it ended because it was told to; none if its build does not say.
    pub(crate) ended: Option<bool>,
    /// Processes in a row that died while they opened the checkpoints.
    pub(crate) died_opening: u32,
    pub(crate) alive_ms: Option<u64>,
    pub(crate) members: Vec<NodeId>,
    pub(crate) file_bytes: u64,
    pub(crate) runs: Vec<StoredRun>,
    pub(crate) damage: Vec<Damage>,
}

/// Holds no lock while it reads, for that would keep a node from starting. It looks afterwards whether one has.
pub(crate) fn peek(path: &Path) -> Result<Peeked, ReadDirectoryError> {
    if !fs::metadata(path).map_err(|source| unreadable(path, source))?.is_dir() {
        return Err(ReadDirectoryError::NotADataDirectory { path: path.to_owned() });
    }
    is_free(path)?;
    let before = changed(path, IDENTITY);
    let peeked = read(path);
    is_free(path)?;
    match changed(path, IDENTITY) == before {
        true => peeked,
        false => Err(ReadDirectoryError::InUse { path: path.to_owned(), holder: None }),
    }
}

fn read(path: &Path) -> Result<Peeked, ReadDirectoryError> {
    let Some(file) = open(path, IDENTITY)? else {
        return Err(match path.join(CHECKPOINTS).exists() {
            true => ReadDirectoryError::Damaged { path: path.into(), what: "it is missing".into() },
            false => ReadDirectoryError::NotADataDirectory { path: path.into() },
        });
    };
    let mut bytes = Vec::new();
    let mut file = file.take((FORMAT.max_body + 1024) as u64);
    file.read_to_end(&mut bytes).map_err(|source| unreadable(path, source))?;
    let identity = FORMAT.open(&bytes).and_then(|(_, body)| parse(body));
    let identity = identity.map_err(|error| match error {
        FrameError::NewerFormat { found, .. } => {
            ReadDirectoryError::OtherFormat { path: path.into(), found }
        }
        FrameError::Foreign if !path.join(CHECKPOINTS).exists() => {
            ReadDirectoryError::NotADataDirectory { path: path.into() }
        }
        error => ReadDirectoryError::Damaged { path: path.into(), what: error.to_string() },
    })?;
    let file = open(path, CHECKPOINTS)?;
    let file_bytes = file.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |of| of.len());
    let (runs, damage) = match file.map(durable::peek) {
        None => (Vec::new(), vec![Damage::Missing]),
        Some(Ok(found)) => found,
        Some(Err(OpenError::Format(found))) => {
            return Err(ReadDirectoryError::OtherFormat { path: path.into(), found: found.into() });
        }
        Some(Err(error)) => return Err(unreadable(path, io::Error::other(error))),
    };
    // A process with tasks touches the lock file; any process writes its identity when it starts and ends.
    let alive = [LOCK, IDENTITY].into_iter().filter_map(|name| changed(path, name)).max();
    let alive = alive.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    Ok(Peeked {
        cluster: identity.cluster,
        node: identity.node,
        nonce: identity.nonce,
        revision: identity.revision.map(|revision| revision.label),
        ended: (identity.ended || identity.tells_end).then_some(identity.ended),
        died_opening: identity.opening.unwrap_or(0),
        alive_ms: alive.and_then(|at| u64::try_from(at.as_millis()).ok()),
        members: identity.members.into_iter().map(|member| member.session.node).collect(),
        file_bytes,
        runs,
        damage,
    })
}

fn is_free(path: &Path) -> Result<(), ReadDirectoryError> {
    let Some(file) = open(path, LOCK)? else { return Ok(()) };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut holder = String::new();
            let _ = file.take(32).read_to_string(&mut holder);
            Err(ReadDirectoryError::InUse { path: path.into(), holder: holder.trim().parse().ok() })
        }
        // No node runs on a file system without locks.
        _ => {
            // Closing is not enough while a child that is being forked off has the file open too.
            let _ = flock(&file, FlockOperation::Unlock);
            Ok(())
        }
    }
}

/// Opens plain files alone: opening a pipe of that name would wait for ever.
fn open(path: &Path, name: &str) -> Result<Option<File>, ReadDirectoryError> {
    let file = path.join(name);
    match fs::metadata(&file).and_then(|it| it.is_file().then(|| File::open(&file)).transpose()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map_err(|source| unreadable(&file, source)),
    }
}

fn changed(path: &Path, name: &str) -> Option<SystemTime> {
    fs::metadata(path.join(name)).and_then(|of| of.modified()).ok()
}

fn unreadable(path: &Path, source: io::Error) -> ReadDirectoryError {
    ReadDirectoryError::Unreadable { path: path.to_owned(), source }
}

/// Why a data directory could not be read. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadDirectoryError {
    /// A node is using the directory, or started while the directory was being read.
    #[error(
        "a node is using the data directory {path:?}{}: query that node, or stop it first",
        holder.map(|pid| format!(" (process {pid})")).unwrap_or_default()
    )]
    #[non_exhaustive]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The id of the node's process, if known.
        holder: Option<u32>,
    },
    /// The path is not a node's data directory.
    #[error(
        "{path:?} is not a data directory: pass the directory that contains the files `identity` and `checkpoints.redb`"
    )]
    #[non_exhaustive]
    NotADataDirectory {
        /// The path.
        path: PathBuf,
    },
    /// The directory has a format that this release cannot read.
    #[error(
        "the data directory {path:?} has format version {found}, which this release cannot read: use the release that wrote it, or a later one"
    )]
    #[non_exhaustive]
    OtherFormat {
        /// The directory.
        path: PathBuf,
        /// The directory's format version.
        found: u16,
    },
    /// The directory's identity file is damaged or missing.
    #[error("the identity file in the data directory {path:?} is unreadable ({what}): restore it")]
    #[non_exhaustive]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// The path does not exist, or the operating system refused to read it.
    #[error(
        "{path:?} cannot be read: {source}; check the path, and read it as the user that the node runs as"
    )]
    #[non_exhaustive]
    Unreadable {
        /// The directory, or a file in it.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}
