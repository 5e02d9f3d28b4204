//! The trace context that travels with a run or a signal.

use serde::{Deserialize, Serialize};

use crate::limits;

const PARENT_BYTES: usize = 55;
const MAX_STATE_BYTES: usize = 512;

/// A W3C trace context: the headers `traceparent` and `tracestate`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
#[non_exhaustive]
pub struct TraceContext(
    /// Both headers without a separator.
    #[serde(deserialize_with = "limits::text::<_, { PARENT_BYTES + MAX_STATE_BYTES }>")]
    String,
);

impl TraceContext {
    /// Returns `None` unless `traceparent` is a valid header of version 00. Drops a `tracestate`
    /// that exceeds 512 bytes, or is not printable ASCII.
    pub fn new(traceparent: &str, tracestate: &str) -> Option<Self> {
        let (parent, state) = (traceparent.trim().to_ascii_lowercase(), tracestate.trim());
        let fits =
            state.len() <= MAX_STATE_BYTES && state.bytes().all(|it| matches!(it, b' '..=b'~'));
        let context = Self(format!("{parent}{}", if fits { state } else { "" }));
        (parent.len() == PARENT_BYTES && context.ids().is_some()).then_some(context)
    }

    /// Returns the header `traceparent`.
    pub fn traceparent(&self) -> &str {
        self.0.get(..PARENT_BYTES).unwrap_or_default()
    }

    /// Returns the header `tracestate`, which may be empty.
    pub fn tracestate(&self) -> &str {
        self.0.get(PARENT_BYTES..).unwrap_or_default()
    }

    /// Returns the trace id, the span id and the flags, or `None` for a damaged context.
    pub fn ids(&self) -> Option<(u128, u64, u8)> {
        let mut fields = self.traceparent().strip_prefix("00-")?.split('-');
        let mut hex = |digits: usize| {
            let is_hex =
                |it: &&str| it.len() == digits && it.bytes().all(|it| it.is_ascii_hexdigit());
            u128::from_str_radix(fields.next().filter(is_hex)?, 16).ok()
        };
        Some((hex(32)?, hex(16)? as u64, hex(2)? as u8)).filter(|ids| ids.0 != 0 && ids.1 != 0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keeps_valid_headers(trace in 1u128.., span in 1u64.., flags: u8, state in "[a-z=,]{0,600}") {
            let context = TraceContext::new(&format!(" 00-{trace:032X}-{span:016x}-{flags:02x}\n"), &state);
            let kept = if state.len() <= MAX_STATE_BYTES { &*state } else { "" };
            prop_assert_eq!(context.as_ref().map(|it| (it.ids(), it.tracestate())), Some((Some((trace, span, flags)), kept)));
        }

        #[test]
        fn refuses_a_header_with_a_foreign_character(at in 0..PARENT_BYTES, other in "[^0-9a-fA-F-]") {
            let mut parent = format!("00-{:032x}-{:016x}-01", 7, 9);
            parent.replace_range(at..=at, &other);
            prop_assert_eq!(TraceContext::new(&parent, "1"), None);
        }
    }
}
