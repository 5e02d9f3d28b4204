//! A registration, as lookups and streams return it.

use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::codec::{self, DecodeError};
use crate::error;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::lease::Epoch;
use crate::rules::names::{Reachability, Record};

/// A snapshot of a registered name, taken at the time of the lookup. Cheap to clone.
#[derive(Clone)]
pub struct Registered(pub(crate) Arc<Record>);

impl Registered {
    /// Returns the registered name.
    pub fn name(&self) -> &Name {
        &self.0.name
    }

    /// Returns the node that holds the name.
    pub fn node(&self) -> &NodeId {
        &self.0.holder.session.node
    }

    /// Returns the session that holds the name.
    pub fn session(&self) -> &SessionId {
        &self.0.holder.session
    }

    /// Returns the registration's epoch, which is higher than the epoch of every previous holder
    /// that this holder knew of. The epoch and the session form a fencing token; see
    /// [`Held::token`](crate::names::Held::token).
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// Decodes the metadata that the holder attached to the name.
    ///
    /// # Errors
    /// The metadata cannot be deserialized as `M`.
    pub fn meta<M: DeserializeOwned>(&self) -> error::Result<M> {
        codec::decode(self.0.meta.as_ref()).map_err(|error: DecodeError| error.into())
    }

    /// Returns whether this node is currently connected to the holder. If not, the snapshot dates
    /// from before the connection broke, or comes from other nodes. The name stays taken until its
    /// holder is declared dead.
    pub fn is_reachable(&self) -> bool {
        self.0.holder.reachability() == Reachability::Linked
    }
}

impl fmt::Debug for Registered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, {})", self.name(), self.session(), self.epoch())
    }
}
