//! An actor's checkpoint and output. These are stored formats: see CONTRIBUTING.md.

use std::fmt;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::error::{Error, Result};
use crate::rules::ids::Name;

/// Begins an actor's last event, before its last state if that fits. No MessagePack has this byte.
pub(crate) const CLOSED: &[u8] = b"\xc1";
/// The bytes of an encoded [`Stored`] before each of its two values.
const BEFORE_ACTOR: &[u8] = b"\x82\xa5actor";
const BEFORE_STATE: &[u8] = b"\xa5state";
/// The bytes of an encoded [`Last`] between its first byte and the state.
const BEFORE_LAST_STATE: &[u8] = b"\xa5state\x91";

/// The state of an actor's task. Its version is that of the user's state.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Stored<S> {
    pub(super) actor: ActorMeta,
    pub(crate) state: S,
}

/// The work that an actor still has to do.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ActorMeta {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) alarm_unix_ms: Option<u64>,
    /// The number of alarms that have rung. It identifies the next one.
    pub(super) alarms: u64,
    /// The number of parcels so far.
    pub(super) posted: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) outbox: Vec<OutboxEntry>,
    /// The run ends when the outbox is empty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_closed: bool,
    /// Set until a message changes the actor: when it is deleted, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) blank_until_ms: Option<u64>,
    /// If the kind's unused actors are deleted: a time that is not before the last message or alarm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) used_ms: Option<u64>,
    /// Identifies the message or the alarm that runs next, if that may have crashed a process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) suspect: Option<u64>,
    /// The suspects that were running in a further crash.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) crashers: Vec<u64>,
}

/// A start or a message that has yet to be confirmed, or a dead letter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct OutboxEntry {
    pub(super) key: String,
    pub(super) action: Action,
    pub(super) to: Name,
    pub(super) kind: String,
    /// The encoded arguments or message.
    pub(super) body: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    Start,
    Send,
    SendOrReopen,
}

/// The output of a closed actor.
#[derive(Serialize, Deserialize)]
pub(crate) struct Last<S> {
    /// None if it is too large. In a tuple, because the state may itself be `None`.
    pub(super) state: Option<(S,)>,
    /// Encoded `Receipts`.
    pub(super) keys: Bytes,
    /// Of the state. Releases up to 0.4.0 do not write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<u32>,
}

/// The undecoded state in an encoded [`Last`], and its version. None if the state was not kept.
pub(super) fn last_state(output: &[u8]) -> Option<(&[u8], Option<u32>)> {
    let Last::<IgnoredAny> { version, .. } = codec::try_decode(output)?;
    let (state, _) = split_value(output.get(1..)?.strip_prefix(BEFORE_LAST_STATE)?)?;
    Some((state, version))
}

/// The event of a close. The format leaves version 1 out.
pub(super) fn closing_event(state: &[u8], version: u32) -> Bytes {
    let version =
        (version > 1 && !state.is_empty()).then(|| codec::encode(&version, 8).ok()).flatten();
    [CLOSED, state, &version.unwrap_or_default()].concat().into()
}

/// Undoes [`closing_event`].
pub(super) fn state_in_closing_event(event: &[u8]) -> Option<(&[u8], Option<u32>)> {
    let (state, version) = split_value(event.strip_prefix(CLOSED)?)?;
    Some((state, codec::try_decode(version)))
}

/// The first value of some MessagePack, and the rest.
fn split_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    rmp_serde::from_read::<_, IgnoredAny>(&mut rest).ok()?;
    bytes.split_at_checked(bytes.len() - rest.len())
}

/// A trial compares outputs. The states may differ, because faults change the times in them.
impl<S> PartialEq for Last<S> {
    fn eq(&self, other: &Self) -> bool {
        self.state.is_some() == other.state.is_some()
    }
}

impl<S> fmt::Debug for Last<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("closed")
    }
}

impl ActorMeta {
    /// Reads the agenda of an encoded [`Stored`], and returns the user's state undecoded.
    pub(super) fn split(stored: &[u8]) -> Result<(Self, &[u8])> {
        let foreign = || Error::fatal("the checkpoint is not that of an actor");
        let mut rest = stored.strip_prefix(BEFORE_ACTOR).ok_or_else(foreign)?;
        let meta = rmp_serde::from_read(&mut rest)?;
        Ok((meta, rest.strip_prefix(BEFORE_STATE).ok_or_else(foreign)?))
    }

    /// Undoes [`ActorMeta::split`].
    pub(super) fn join(&self, state: &[u8]) -> Result<Vec<u8>> {
        Ok([BEFORE_ACTOR, &crate::task::encode(self)?, BEFORE_STATE, state].concat())
    }

    /// The agenda of two copies whose states are merged.
    pub(super) fn merge(mut self, mut other: Self) -> Self {
        other.outbox.retain(|parcel| self.outbox.iter().all(|own| own.key != parcel.key));
        self.outbox.append(&mut other.outbox);
        let (alarms, is_closed) =
            (self.alarms.max(other.alarms), self.is_closed || other.is_closed);
        // The alarm of a copy that is behind has rung in the other copy.
        let due = [&self, &other].into_iter().filter(|it| it.alarms == alarms && !is_closed);
        let alarm_unix_ms = due.filter_map(|it| it.alarm_unix_ms).min();
        Self {
            alarm_unix_ms,
            alarms,
            posted: self.posted.max(other.posted),
            outbox: self.outbox,
            is_closed,
            used_ms: self.used_ms.max(other.used_ms),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn meta(alarms: u64, alarm_unix_ms: Option<u64>, keys: &[&str]) -> ActorMeta {
        let parcel = |key: &&str| OutboxEntry {
            key: (*key).to_owned(),
            action: Action::Send,
            to: Name::new("k/1").unwrap(),
            kind: "k".to_owned(),
            body: "b".into(),
        };
        ActorMeta {
            alarm_unix_ms,
            alarms,
            posted: 2,
            outbox: keys.iter().map(parcel).collect(),
            ..ActorMeta::default()
        }
    }

    #[test]
    fn the_stored_format_is_stable_and_splits_at_the_users_state() {
        let bytes =
            b"\x82\xa5actor\x85\xadalarm_unix_ms\x09\xa6alarms\x01\xa6posted\x02\xa6outbox\x91\x85\
            \xa3key\xa1x\xa6action\xa4send\xa2to\xa3k/1\xa4kind\xa1k\xa4body\xc4\x01b\
            \xa9is_closed\xc3\xa5state\x07";
        let actor = ActorMeta { is_closed: true, ..meta(1, Some(9), &["x"]) };
        assert_eq!(ActorMeta::split(bytes).unwrap(), (actor.clone(), &[7][..]));
        assert_eq!(actor.join(&[7]).unwrap(), bytes);
        assert_eq!(crate::task::encode(&Stored { actor, state: 7 }).unwrap(), bytes);
        assert!((0..bytes.len() - 1).all(|len| ActorMeta::split(&bytes[..len]).is_err()));
    }

    #[test]
    fn a_merge_keeps_each_parcel_once_and_no_alarm_that_has_rung() {
        let merged = meta(1, Some(9), &["a", "b"]).merge(meta(1, Some(5), &["a", "c"]));
        assert_eq!(merged, meta(1, Some(5), &["a", "b", "c"]));
        assert_eq!(meta(1, Some(5), &[]).merge(meta(2, None, &[])), meta(2, None, &[]));
    }
}
