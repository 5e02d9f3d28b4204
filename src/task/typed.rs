//! Methods of the store's types that are generic over a task. The store itself knows only bytes.

use bytes::Bytes;

use super::codec::{self, Limits};
use super::{EncodeError, Job};
use crate::codec::json;
use crate::rules::ids::InvalidName;
use crate::store::{Enqueue, MAX_PAYLOAD, Work};

impl Enqueue {
    /// Like [`Enqueue::limit`], with the key `kind:` followed by the name of the kind `T`.
    ///
    /// # Errors
    /// The resulting key is not valid as a task name.
    pub fn limit_kind<T: Job>(self, max: u32) -> Result<Self, InvalidName> {
        self.limit(format!("kind:{}", T::kind()), max)
    }
}

impl Work {
    /// Encodes the text of a `jsonb` with arguments or a signal's value, for `handover-postgres`.
    #[doc(hidden)]
    pub fn encode_jsonb(text: &str) -> Bytes {
        json::within(json::from_text(text), MAX_PAYLOAD)
    }

    /// Encodes a task's arguments as the library does.
    ///
    /// # Errors
    /// Serialization fails, or the encoded arguments cannot be decoded or exceed 1 MiB.
    pub fn encode_args<T: Job>(args: &T::Args) -> Result<Bytes, EncodeError> {
        codec::encode_args(args, &Limits { args: MAX_PAYLOAD, ..Limits::default() })
    }
}
