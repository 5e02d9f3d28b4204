//! A checkpoint as its difference from one that the receiver holds (Rule 38).
//!
//! The delta is between the two checkpoints' envelopes. It therefore covers the header too, and the
//! envelope's checksum and the header's hash verify the result.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::checkpoint::envelope;
use crate::rules::branch::{Header, Position};
use crate::rules::claim::{Claim, Spec};
use crate::rules::delta::Delta;
use crate::rules::ids::SessionId;
use crate::rules::message::Message;

/// Stands for a [`Message::Checkpoint`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CheckpointDelta {
    /// As in the message.
    pub(crate) claim: Claim,
    /// As in the message.
    pub(crate) spec: Spec,
    /// As in the message.
    pub(crate) in_step: Duration,
    /// The position of the new checkpoint.
    pub(crate) position: Position,
    /// The position of the base, which is a checkpoint of the same run.
    pub(crate) base: Position,
    /// The writer of the base.
    pub(crate) base_writer: SessionId,
    /// From the base's envelope to the new one.
    pub(crate) delta: Delta,
}

impl CheckpointDelta {
    /// Returns the message, unless the delta does not give an intact checkpoint with this base.
    pub(crate) fn apply(self, header: &Header, state: &[u8]) -> Option<Message> {
        let Self { claim, spec, in_step, position, delta, .. } = self;
        let bytes = delta.apply(&envelope::encode(header, state).ok()?).ok()?;
        let (header, state) = envelope::decode(&bytes.into()).ok()?;
        (header.position == position).then_some(Message::Checkpoint {
            claim,
            spec,
            header,
            state,
            time_in_step: in_step,
        })
    }
}
