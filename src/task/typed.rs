//! Methods of the store's types that are generic over a task. The store itself knows only bytes.

use bytes::Bytes;

use super::{EncodeError, Job, Kinds};
use crate::rules::ids::InvalidName;
use crate::store::{Enqueue, Work};

impl Enqueue {
    /// As [`Enqueue::limit`], with the key `kind:` and the kind's name.
    ///
    /// # Errors
    /// The kind's name breaks the rules of names.
    pub fn limit_kind<T: Job>(self, max: u32) -> Result<Self, InvalidName> {
        self.limit(format!("kind:{}", T::kind()), max)
    }
}

impl Work {
    /// The args of a task as the library encodes them.
    ///
    /// # Errors
    /// They cannot be encoded, or are over their limit.
    pub fn encode_args<T: Job>(args: &T::Args) -> Result<Bytes, EncodeError> {
        Kinds::default().encode_args(args)
    }
}
