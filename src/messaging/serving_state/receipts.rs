//! The newest keys of a run with their answers, for callers that repeat a call after the run's end.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ServingState;
use super::keys::{OVERHEAD, Outcome, Record};
use crate::messaging::wire_message::Undelivered;
use crate::msgpack;

/// This is a stored format, in the output and the arguments of an actor.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Receipts {
    /// The newest first.
    #[serde(rename = "k")]
    records: Vec<Record>,
    /// No call is missing whose node may still repeat it.
    #[serde(rename = "c")]
    is_complete: bool,
}

impl Receipts {
    /// Unreadable bytes know no call.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        msgpack::decode(bytes).unwrap_or_default()
    }

    /// Encodes the newest receipts in at most `space` bytes.
    pub(crate) fn encode(mut self, space: usize) -> Bytes {
        let mut space = space.saturating_sub(OVERHEAD);
        self.records.retain_mut(|(.., repeater, outcome)| {
            let Some(rest) = space.checked_sub(OVERHEAD) else {
                self.is_complete &= repeater.is_none();
                return false;
            };
            if outcome.len() > rest / 2 {
                *outcome = Outcome::Forgotten;
            }
            space = rest - outcome.len();
            true
        });
        msgpack::encode(&self).unwrap_or_default()
    }

    /// `Unknown` says that the run has not handled the call, and `Ended` that it may have.
    pub(crate) fn answer(&self, key: u128) -> Result<Bytes, Undelivered> {
        match self.records.iter().find(|record| record.0 == key) {
            Some((.., outcome)) => outcome.answer(),
            None if self.is_complete => Err(Undelivered::Unknown),
            None => Err(Undelivered::Ended),
        }
    }
}

impl ServingState {
    pub(crate) fn receipts(&self) -> Receipts {
        let records = self.state.lock().parts.as_ref().map(|parts| parts.keys.newest_first());
        Receipts { records: records.unwrap_or_default(), is_complete: true }
    }

    /// Adds the keys of the name's previous run. Call it in the run's first step.
    pub(crate) fn inherit(&self, receipts: Receipts) {
        let mut state = self.state.lock();
        for record in receipts.records.into_iter().rev() {
            self.parts(&mut state).keys.insert(record, 0);
        }
    }
}
