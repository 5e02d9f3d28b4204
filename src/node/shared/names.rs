//! The commands about registered names, and their results.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::messaging::Router;
use crate::registry::Directory;
use crate::rules::ids::{Name, NodeId};
use crate::rules::names::{Consent, Meta, Refusal, Resolver};

/// What handles ask of a scope.
#[derive(Debug)]
pub(crate) enum NameRequest {
    Register {
        names: Vec<(Name, Meta)>,
        consent: Consent,
        reply: oneshot::Sender<Result<Granted, NotGranted>>,
    },
    /// Take the names from their holders.
    Replace {
        names: Vec<(Name, Meta)>,
        reply: oneshot::Sender<Result<Granted, NotGranted>>,
    },
    Lock {
        name: Name,
        reply: oneshot::Sender<Result<Granted, NotGranted>>,
    },
    /// Wait until the peers that the mode requires for a lock have this node's table.
    Witness {
        reply: oneshot::Sender<()>,
    },
    /// Wait until a peer has said whether another node has acquired the lock.
    Confirm {
        name: Name,
        reply: oneshot::Sender<()>,
    },
    Update {
        name: Name,
        born: u64,
        meta: Meta,
        reply: oneshot::Sender<()>,
    },
    /// Wait until so many peers have this node's names; without a number, all that are linked.
    Reach {
        peers: Option<usize>,
        reply: oneshot::Sender<()>,
    },
    /// Wait until this node knows what the others hold.
    Know {
        reply: oneshot::Sender<()>,
    },
    Resolve {
        by: Resolver,
    },
    /// Take part in it, if this node does not yet.
    Join {
        reply: oneshot::Sender<(Arc<Directory>, Arc<Router>)>,
    },
    /// Take part in it no longer.
    Quit {
        /// In this life of it.
        of: Arc<Directory>,
        reply: oneshot::Sender<()>,
    },
    /// Which nodes do.
    Nodes {
        reply: oneshot::Sender<Vec<NodeId>>,
    },
}

/// Why a whole call was refused.
#[derive(Debug)]
pub(crate) enum NotGranted {
    /// This node does not know yet which names its peers hold.
    Joining,
}

/// What has become of the names of one call. Whoever has stopped waiting for it, however late, holds nothing.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(crate) directory: Arc<Directory>,
    /// Those that are held, since `born`.
    pub(crate) names: Vec<Name>,
    pub(crate) born: u64,
    pub(crate) refused: Vec<(Name, Refusal)>,
}

impl Granted {
    /// Whether that is where they are held.
    pub(crate) fn is_in(&self, directory: &Arc<Directory>) -> bool {
        Arc::ptr_eq(&self.directory, directory)
    }

    /// The names are the caller's from now on: it releases them.
    pub(crate) fn take(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.names)
    }
}

impl Drop for Granted {
    fn drop(&mut self) {
        self.take().into_iter().for_each(|name| self.directory.release(name, self.born));
    }
}
