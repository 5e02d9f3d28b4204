//! A message between the link and the mailbox.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::messaging::timings::MAX_CALL_RESEND_TIME;
use crate::messaging::wire_message::{CallId, Purpose, WireMessage};
use crate::rules::ids::{Name, SessionId};

/// A [`WireMessage::Post`] without its writer.
pub(super) struct Delivery {
    pub(super) to: Name,
    pub(super) body: Bytes,
    pub(super) call: Option<u64>,
    pub(super) number: Option<u64>,
    pub(super) purpose: Option<Purpose>,
    pub(super) left_ms: Option<u32>,
}

impl Delivery {
    pub(super) fn new(to: &Name, body: Bytes, purpose: Option<Purpose>) -> Self {
        Self { to: to.clone(), body, call: None, number: None, purpose, left_ms: None }
    }

    pub(super) fn cast(to: Name, number: u64, body: &Bytes) -> Self {
        Self {
            to,
            body: body.clone(),
            call: None,
            number: Some(number),
            purpose: None,
            left_ms: None,
        }
    }

    /// Asks for an answer with this number.
    pub(super) fn into_call(self, number: u64, deadline: Option<Instant>) -> Self {
        let left = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        let left_ms = left.and_then(|it| u32::try_from(it.as_micros().div_ceil(1000)).ok());
        Self { call: Some(number), left_ms, ..self }
    }

    /// The latest time at which the caller of a message that has just arrived may still wait.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let max_ms = MAX_CALL_RESEND_TIME.as_millis() as u32;
        let patience = || Some(call_id_of(self.purpose)?.patience_ms).filter(|it| *it < max_ms);
        Instant::now().checked_add(Duration::from_millis(self.left_ms.or_else(patience)?.into()))
    }

    pub(super) fn wire_message(self, from: Option<SessionId>) -> WireMessage {
        let Self { to, body, call, number, purpose, left_ms } = self;
        WireMessage::Post { to, body, call, number, from, purpose, left_ms }
    }
}

pub(super) fn call_id_of(purpose: Option<Purpose>) -> Option<Box<CallId>> {
    if let Some(Purpose::Keyed(call_id)) = purpose { Some(Box::new(call_id)) } else { None }
}
