//! What an end carries. Of a failed run that is its last state: a checkpoint at rest, or nothing where it had none yet.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::checkpoint::envelope;
use crate::messaging::attachment::own_state;
use crate::msgpack;
use crate::rules::branch::{Header, Progress};
use crate::rules::limits;
use crate::rules::timeline::FlowRecord;

/// Returns `None` if the state and its header together exceed the limit for a state, which also applies to an end.
pub(crate) fn pack(final_checkpoint: Option<&(Header, Bytes)>) -> Option<Bytes> {
    let Some((header, state)) = final_checkpoint else {
        return Some(Bytes::new());
    };
    let packed = envelope::encode(header, state).ok()?;
    (packed.len() <= limits::STATE).then(|| packed.into())
}

/// What was packed.
///
/// # Errors
/// The bytes are no checkpoint that this build reads; the text says why.
pub(crate) fn unpack(packed: &Bytes) -> Result<Option<(Header, Bytes)>, String> {
    if packed.is_empty() {
        return Ok(None);
    }
    envelope::decode(packed).map(Some).map_err(|error| error.to_string())
}

/// What a store keeps of a finished or cancelled run, in the place of its checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ending {
    #[serde(rename = "p", skip_serializing_if = "Option::is_none")]
    pub(crate) progress: Option<Progress>,
    #[serde(rename = "r", skip_serializing_if = "Option::is_none")]
    pub(crate) record: Option<Box<FlowRecord>>,
}

impl Ending {
    /// None if there is nothing to keep, as for most plain tasks.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        (self.progress.is_some() || self.record.is_some()).then(|| msgpack::encode(self).ok())?
    }

    /// Reads an encoded ending, or else the first bytes of a checkpoint. The store ends a cancelled
    /// run by itself, and has only that.
    pub(crate) fn read(prefix: &Bytes) -> Option<Self> {
        let Some(header) = envelope::peek(prefix) else { return msgpack::decode(prefix).ok() };
        let state = envelope::decode(prefix).ok().map(|(_, state)| own_state(&state));
        let record = FlowRecord::from_checkpoint(&header, state.as_ref()).map(Box::new);
        Some(Self { progress: Some(header.progress.unwrap_or_default()), record })
    }
}
