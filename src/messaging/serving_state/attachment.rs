//! How a checkpoint carries its task's keys and events.
//!
//! A small attachment is a field of the header. A header is bounded, so a larger one follows the
//! state: its bytes, their length (4 bytes), their xxh3-64, and [`MAGIC`].

use std::cmp::Ordering;

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::keys::Record;
use super::older_keys::Chunk;
use crate::checkpoint::Reduced;
use crate::messaging::log::Page;
use crate::msgpack;
use crate::rules::branch::Header;
use crate::rules::limits;

const MAGIC: [u8; 4] = *b"HOA1";
/// The bytes that follow an attachment behind a state.
pub(super) const FOOTER: usize = 4 + 8 + MAGIC.len();
/// A header at rest has at most 64 KiB. This leaves a margin for the fields that change later.
const MAX_HEADER: usize = 56 << 10;
/// The checkpoint's size bounds its lists. They use `limits::list`, which does not trust a stated length.
const ANY_LEN: usize = usize::MAX;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Contents {
    /// First, because they change least.
    #[serde(rename = "o", skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, ANY_LEN>")]
    pub(super) older_keys: Vec<Chunk>,
    #[serde(rename = "k", skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, ANY_LEN>")]
    pub(super) keys: Vec<Record>,
    #[serde(rename = "e")]
    pub(super) events: Page,
    /// The number of the last event that was known to be saved.
    #[serde(rename = "s")]
    pub(super) saved: u64,
    /// The last step with an event or a saved answer.
    #[serde(rename = "p")]
    pub(super) promised: u64,
    /// The last such step that was known to be saved.
    #[serde(rename = "c")]
    pub(super) confirmed: u64,
    /// The numbers of the events whose concurrent steps have not finished, in order.
    #[serde(rename = "t", skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, ANY_LEN>")]
    pub(super) tentative: Vec<u64>,
}

/// Encoded [`Contents`], and their place in a checkpoint.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Attachment {
    #[default]
    None,
    InHeader(Bytes),
    BehindState(Bytes),
}

impl Attachment {
    /// Takes the attachment out of a checkpoint, which then has the task's own state.
    pub(crate) fn take(header: &mut Header, state: &mut Bytes) -> Self {
        let in_header = header.attachment.take();
        let Some((own, behind)) = split(state) else {
            return in_header.map_or(Self::None, Self::InHeader);
        };
        // A slice would keep the attachment in memory for as long as the state.
        *state = Bytes::copy_from_slice(&own);
        (header.len, header.hash) = (state.len() as u64, Header::hash_of(state));
        Self::BehindState(Bytes::copy_from_slice(&behind))
    }

    /// Undoes [`Attachment::take`].
    pub(crate) fn attach(&self, header: &mut Header, state: &mut Bytes) {
        let behind = match self {
            Self::BehindState(bytes) => bytes,
            // A state that ends like an attachment must not be taken for one.
            _ if split(state).is_some() => self.bytes(),
            Self::InHeader(bytes) => return header.attachment = Some(bytes.clone()),
            Self::None => return,
        };
        let mut whole = Vec::with_capacity(state.len() + behind.len() + FOOTER);
        whole.put_slice(state);
        whole.put_slice(behind);
        // An attachment is shorter than the longest state.
        whole.put_u32(behind.len() as u32);
        whole.put_u64(xxh3_64(behind));
        whole.put_slice(&MAGIC);
        *state = whole.into();
        (header.len, header.hash) = (state.len() as u64, Header::hash_of(state));
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::None => &[],
            Self::InHeader(bytes) | Self::BehindState(bytes) => bytes,
        }
    }

    /// None without an attachment, or if this build cannot read it.
    pub(super) fn contents(&self) -> Option<Contents> {
        msgpack::decode(self.bytes()).ok()
    }
}

/// The most bytes that this header can carry as its attachment.
pub(super) fn space_in(header: &Header) -> usize {
    let may_be_long =
        header.trail.is_some() || header.signals.is_some() || header.children.is_some();
    let used = may_be_long.then(|| msgpack::encode(header).map_or(MAX_HEADER, |it| it.len()));
    MAX_HEADER.saturating_sub(used.unwrap_or(0)).min(Header::MAX_ATTACHMENT)
}

/// The task's own state, and the attachment behind it.
fn split(whole: &Bytes) -> Option<(Bytes, Bytes)> {
    let (rest, hash) = whole.strip_suffix(&MAGIC)?.split_last_chunk()?;
    let (rest, len) = rest.split_last_chunk()?;
    let start = rest.len().checked_sub(usize::try_from(u32::from_be_bytes(*len)).ok()?)?;
    let behind = whole.slice(start..rest.len());
    (xxh3_64(&behind) == u64::from_be_bytes(*hash)).then(|| (whole.slice(..start), behind))
}

/// The task's own state in the bytes of a checkpoint's state.
pub(crate) fn own_state(whole: &Bytes) -> Bytes {
    split(whole).map_or_else(|| whole.clone(), |(own, _)| own)
}

/// Drops a checkpoint's backlog of events. None if its task does not serve.
pub(crate) fn reduce(mut header: Header, mut state: Bytes) -> Option<Reduced> {
    let mut contents = Attachment::take(&mut header, &mut state).contents()?;
    contents.events = contents.events.without_events();
    let mut timeless = header.clone();
    // A wait counts from its header's time.
    (timeless.position.seq, timeless.wall_ms) = (0, header.wait.map_or(0, |_| header.wall_ms));
    let named = contents.keys.iter().filter(|(_, is_named, ..)| *is_named);
    let answers = Vec::from_iter(named.map(|(key, .., outcome)| (key, outcome)));
    let digest = xxh3_128(&msgpack::encode(&(timeless, answers, &contents.events)).ok()?);
    let bytes = msgpack::encode(&contents).ok()?;
    match bytes.len() <= space_in(&header) {
        true => Attachment::InHeader(bytes).attach(&mut header, &mut state),
        false => Attachment::BehindState(bytes).attach(&mut header, &mut state),
    }
    Some(Reduced { header, state, digest })
}

/// Compares two branches of a run by the saved answers and events that the other branch lacks.
///
/// The branch from the side of the majority wins if it may have released some, or has read a signal that the other has not.
/// `had_majority` says whether that is `a`.
/// Otherwise a branch wins if it alone is known to have. If neither is, the later owner wins if it may have: an earlier
/// owner that has stalled gets no acknowledgement any more.
pub(crate) fn by_promises(
    a: (&Header, &Attachment),
    b: (&Header, &Attachment),
    had_majority: Option<bool>,
) -> Ordering {
    let theirs = b.0.next_lineage();
    let shared = a.0.next_lineage().into_iter().filter_map(|mine| {
        let same = theirs.iter().find(|it| (it.epoch, &it.writer) == (mine.epoch, &mine.writer))?;
        Some(same.seq.min(mine.seq))
    });
    let fork = shared.max().unwrap_or(0);
    let rank = |(header, attachment): (&Header, &Attachment), other: &Header, is_majority: bool| {
        let Contents { promised, confirmed, .. } = attachment.contents().unwrap_or_default();
        let is_later = header.position.epoch > other.position.epoch;
        let has_read = |of: &Header, id| of.signals.as_ref().is_some_and(|it| it.read.contains(id));
        let last_read = header.signals.as_ref().and_then(|it| it.read.last());
        (
            is_majority && (promised > fork || last_read.is_some_and(|id| !has_read(other, id))),
            confirmed > fork,
            promised > fork && is_later && confirmed <= fork,
        )
    };
    rank(a, b.0, had_majority == Some(true)).cmp(&rank(b, a.0, had_majority == Some(false)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;
    use crate::checkpoint::testing::{header, session};
    use crate::rules::branch::Ancestor;
    use crate::rules::lease::Epoch;

    fn attached(attachment: &Attachment, state: &[u8]) -> (Header, Bytes) {
        let mut state = Bytes::copy_from_slice(state);
        let mut header = header("t", 1, 1, "a", &state);
        attachment.attach(&mut header, &mut state);
        assert!(header.matches_state(&state));
        (header, state)
    }

    proptest! {
        /// Also if the state ends with bytes that a user has made to look like an attachment.
        #[test]
        fn a_state_and_its_attachment_come_apart_again(
            state: Vec<u8>, bytes: Vec<u8>, place in 0..3, is_forged: bool,
        ) {
            let forged = attached(&Attachment::BehindState(Bytes::from_static(b"x")), &state).1;
            let state = if is_forged { forged.to_vec() } else { state };
            let attachment = match place {
                0 => Attachment::None,
                1 => Attachment::InHeader(bytes.into()),
                _ => Attachment::BehindState(bytes.into()),
            };
            let (mut header, mut whole) = attached(&attachment, &state);
            prop_assert_eq!(&own_state(&whole), &state);
            let taken = Attachment::take(&mut header, &mut whole);
            prop_assert_eq!(taken.bytes(), attachment.bytes());
            prop_assert!(header.matches_state(&state) && whole == state);
            taken.contents();
        }
    }

    #[test]
    fn the_branch_with_promises_of_its_own_wins() {
        let branch = |epoch, seq, writer, promised, confirmed| {
            let contents = Contents { promised, confirmed, ..Contents::default() };
            let mut header = header("t", epoch, seq, writer, &Bytes::new());
            let fork = Ancestor { epoch: Epoch(1), writer: session("old"), seq: 10 };
            header.lineage = Vec::from_iter((epoch > 1).then_some(fork));
            (header, Attachment::InHeader(msgpack::encode(&contents).unwrap()))
        };
        let compare = |old: (u64, u64), new: (u64, u64)| {
            let (old, new) =
                (branch(1, 70, "old", old.0, old.1), branch(2, 12, "new", new.0, new.1));
            by_promises((&new.0, &new.1), (&old.0, &old.1), None)
        };
        // The old owner has woken from a stall, and has run sixty steps that nobody has saved.
        assert_eq!(compare((70, 10), (11, 10)), Ordering::Greater);
        assert_eq!(compare((70, 10), (10, 10)), Ordering::Equal);
        // Both sides of a partition have saved answers, or only the old side.
        assert_eq!(compare((70, 69), (12, 11)), Ordering::Equal);
        assert_eq!(compare((70, 69), (10, 10)), Ordering::Less);
    }
}
