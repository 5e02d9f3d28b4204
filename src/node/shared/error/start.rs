//! Why a node did not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::checkpoint::directory::DirectoryError;
use crate::gossip::OwnRecordTooLarge;
use crate::net::InvalidLimit;
use crate::rules::ids::{InvalidName, NodeId};
use crate::rules::mode::Mode;
use crate::rules::timing::InvalidTiming;
use crate::store::StoreError;
use crate::task::RegisterError;

/// The reason why a node did not start. Nothing is left running or listening.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The cluster name, a node id, a label, the zone or the host name is invalid.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The node has more labels than its peers accept.
    #[error("a node can have at most {limit} labels: remove the labels that no task requires")]
    TooManyLabels {
        /// The maximum number of labels.
        limit: usize,
    },
    /// The node registers too many kinds of tasks to announce them to its peers.
    #[error(transparent)]
    TooManyKinds(#[from] OwnRecordTooLarge),
    /// No node id was set, and the host name is not a valid node id.
    #[error("the host name is not a valid node id ({0}): set an id with `node_id`")]
    NoHostName(String),
    /// A task cannot be registered, because its kind is invalid or already registered.
    #[error(transparent)]
    Task(#[from] RegisterError),
    /// The [`Timing`](crate::Timing) is invalid.
    #[error("the timing is invalid: {0}")]
    Timing(#[from] InvalidTiming),
    /// The mode of the node, or of one kind of task, does not work with these settings.
    #[error("the mode `{mode}` cannot be used: {why}")]
    Mode {
        /// The mode that cannot be used.
        mode: Mode,
        /// The missing setting or other reason.
        why: &'static str,
    },
    /// The node has kinds of tasks, but no store, no data directory, and no
    /// [`in_memory`](crate::NodeBuilder::in_memory).
    #[error(
        "this node has nowhere to keep its tasks{}: give it a `store` or a `data_dir`, or call \
         `in_memory()` to accept that they are lost when all nodes stop; with `Node::from_env`, \
         set HANDOVER_DATABASE_URL, HANDOVER_DATA_DIR or HANDOVER_IN_MEMORY=1",
        why.as_ref().map(|why| format!(" ({why})")).unwrap_or_default()
    )]
    #[non_exhaustive]
    NoStorage {
        /// The reason why a lone node of [`Node::from_env`](crate::Node::from_env) has no default
        /// data directory.
        why: Option<String>,
    },
    /// A network limit is too low.
    #[error(transparent)]
    Limit(#[from] InvalidLimit),
    /// An entry of `advertised_within` is not a valid network.
    #[error("`advertised_within` cannot use {text:?} ({why}): write a network like 10.0.0.0/8")]
    InvalidNetwork {
        /// The rejected text.
        text: String,
        /// The reason why the text was rejected.
        why: String,
    },
    /// An address cannot be parsed.
    #[error(
        "`{what}` cannot use {text:?} ({why}): write the address as IP:PORT, like 10.0.0.7:7946"
    )]
    InvalidAddress {
        /// The name of the setting.
        what: &'static str,
        /// The rejected text.
        text: String,
        /// The reason why the text was rejected.
        why: String,
    },
    /// The advertised address does not identify a single host.
    #[error(
        "`advertise` cannot use {address}, which is {why}: set the IP:PORT at which other nodes \
         reach this node, like 10.0.0.7:7946"
    )]
    UnreachableAdvertised {
        /// The rejected address.
        address: SocketAddr,
        /// The kind of address that was given.
        why: &'static str,
    },
    /// The node has no key, but would be reachable from other machines.
    #[error(
        "refusing to listen on {0} without a key, because anyone who can reach the address could \
         join the cluster: give every node the same `key`, or listen on loopback"
    )]
    ListenWithoutKey(SocketAddr),
    /// The node listens on all interfaces and cannot determine which address to advertise. It has
    /// no seed, or no route to a seed.
    #[error(
        "the node listens on {0} and cannot determine the address at which other nodes reach it: \
         set `advertise`"
    )]
    NoAdvertisedAddress(SocketAddr),
    /// The listen address is already in use.
    #[error("the address {0} is in use: stop the process that uses it, or choose another port")]
    AddressInUse(SocketAddr),
    /// The node cannot listen on the address.
    #[error("cannot listen on {address} ({source}): {}", instead(.source))]
    CannotListen {
        /// The listen address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The environment variable `HANDOVER_ROLLOUT` is not a whole number.
    #[error(
        "HANDOVER_ROLLOUT is {0:?}, which is not a whole number: set it to a whole number, or \
         unset it"
    )]
    InvalidRollout(String),
    /// Another process holds this lock file of
    /// [`NodeBuilder::single_process`](crate::NodeBuilder::single_process).
    #[error(
        "another process runs as the `single_process` of this cluster, and holds the lock {0}: \
         stop that process, or give this one another `node_id`"
    )]
    AlreadyRunning(PathBuf),
    /// The lock file of [`NodeBuilder::single_process`](crate::NodeBuilder::single_process) cannot
    /// be used.
    #[error(
        "the lock file {path} cannot be used ({source}): remove it, or set TMPDIR to a writable directory"
    )]
    LockFile {
        /// The file, which is in the temporary directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDirectory(#[from] DirectoryError),
    /// The checkpoints in the data directory cannot be read.
    #[error("the checkpoints in {path} cannot be used: {why}")]
    Checkpoints {
        /// The file that holds the checkpoints.
        path: PathBuf,
        /// The reason, and what to do.
        why: String,
    },
    /// A seed is an unusable address or a malformed DNS name.
    #[error(
        "`seeds` cannot use {name:?} ({why}): give another node's IP:PORT, like 10.0.0.7:7946, \
         or a DNS name as HOST:PORT, like shop-headless:7946"
    )]
    InvalidSeed {
        /// The rejected seed.
        name: String,
        /// The reason why the seed was rejected.
        why: String,
    },
    /// The first seed that answered runs a release of handover before 0.5.0. A node that learns of
    /// such a peer only after `start` stays unready until that peer is gone.
    #[error(
        "the node {node} at {address} runs a release of handover before 0.5.0, which cannot share \
         a cluster with this one: upgrade all nodes to 0.5.0 first"
    )]
    #[non_exhaustive]
    OutdatedPeer {
        /// The peer's id.
        node: NodeId,
        /// The seed at which it answered.
        address: SocketAddr,
    },
    /// The store belongs to another cluster, or did not answer.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// `start` was called outside a tokio runtime.
    #[error(
        "a node must start inside a tokio runtime, where its tasks will run: call `start` from \
         async code"
    )]
    NoRuntime,
    /// The node's own thread could not be created, or ended during startup.
    #[error("the node's own thread did not start: {0}")]
    Thread(io::Error),
    /// The runtime's clock is paused, and the node has a store, a data directory or seeds.
    #[error(
        "the runtime's clock is paused, so each wait for a store, a data directory or a peer would \
         time out at once: remove `start_paused`, or start the node without them"
    )]
    PausedClock,
    /// A variable of [`Node::from_env`](crate::Node::from_env) is invalid or missing, or its value
    /// does not work. The error contains no key, token or database URL.
    #[error("{name} {problem}")]
    #[non_exhaustive]
    Variable {
        /// The variable's name.
        name: &'static str,
        /// The fault and the expected value, as the rest of a sentence.
        problem: String,
        /// The error that the same setting gives without the variable, if the value is well-formed.
        cause: Option<Box<Self>>,
    },
}

/// The advice for an address that cannot be listened on.
fn instead(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "this host has no such address: listen on one of its addresses, or on 0.0.0.0 or \
             [::], and set `advertise` to the address at which other nodes reach it"
        }
        io::ErrorKind::PermissionDenied => {
            "this process may not use the address: choose a port from 1024 up, or allow the \
             process to bind lower ports"
        }
        _ => "listen on another address or port of this host",
    }
}
