//! The identifiers of nodes, sessions, tasks, kinds and runs.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde::de::{self, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

/// The reason why a string is not a valid identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidName {
    /// The string is empty.
    #[error("a {what} must not be empty: give it at least one character")]
    Empty {
        /// The type of identifier, such as "node id".
        what: &'static str,
    },
    /// The string is too long.
    #[error(
        "a {what} of {len} bytes is over the limit of {limit} bytes: shorten it, or hash the variable part"
    )]
    TooLong {
        /// The type of identifier, such as "node id".
        what: &'static str,
        /// The string's length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The string contains a control character, which would corrupt logs and terminals.
    #[error(
        "a {what} must not contain control characters (found at byte {at}): remove or escape \
         them"
    )]
    Control {
        /// The type of identifier, such as "node id".
        what: &'static str,
        /// The byte offset of the first control character.
        at: usize,
    },
}

fn validated(text: &str, what: &'static str, limit: usize) -> Result<SmolStr, InvalidName> {
    if text.is_empty() {
        return Err(InvalidName::Empty { what });
    }
    if text.len() > limit {
        return Err(InvalidName::TooLong { what, len: text.len(), limit });
    }
    // Fast path: nearly all names are printable ASCII.
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Ok(text.into());
    }
    match text.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, _)) => Err(InvalidName::Control { what, at }),
        None => Ok(text.into()),
    }
}

/// Checks the name of a cluster by the rules for a node id.
pub fn check_cluster(cluster: &str) -> Result<(), InvalidName> {
    validated(cluster, "cluster", NodeId::MAX_LEN).map(drop)
}

/// Implements the methods and traits of a string identifier, which must have a field `text`.
macro_rules! text_id {
    ($name:ident, $what:literal, $limit:literal) => {
        impl $name {
            /// The maximum length in bytes.
            pub const MAX_LEN: usize = $limit;

            /// Validates `text` and creates the identifier.
            ///
            /// # Errors
            /// The text is empty, is longer than [`Self::MAX_LEN`], or contains a control
            /// character.
            pub fn new(text: impl AsRef<str>) -> Result<Self, InvalidName> {
                validated(text.as_ref(), $what, $limit).map(Self::of)
            }

            /// Returns the identifier as a string.
            #[inline]
            pub fn as_str(&self) -> &str {
                &self.text
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;
            fn try_from(text: String) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().into()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.text)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                /// Borrows the text from the input, so that nothing is copied before it is validated.
                struct Text;
                impl Visitor<'_> for Text {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str(concat!("a ", $what))
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        $name::new(text).map_err(E::custom)
                    }
                }
                deserializer.deserialize_str(Text)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.text)
            }
        }

        /// Escapes the text for logs.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&escaped(&self.text))
            }
        }
    };
}

/// The name of a task, unique in the cluster.
///
/// `Ord` compares a hash of the text, which is the same on every node. This speeds up map lookups,
/// because names often share a prefix. For alphabetical order, sort by [`Name::as_str`].
#[derive(Clone)]
pub struct Name {
    digest: u64,
    text: SmolStr,
}

text_id!(Name, "name", 255);

impl Name {
    fn of(text: SmolStr) -> Self {
        Self { digest: xxh3_64(text.as_bytes()), text }
    }

    /// The 64-bit XXH3 of the text. The hash has no secret key, so an attacker can construct collisions.
    #[doc(hidden)]
    pub const fn digest(&self) -> u64 {
        self.digest
    }
}

impl PartialEq for Name {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest && self.text == other.text
    }
}

impl Eq for Name {}

impl Ord for Name {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.digest.cmp(&other.digest).then_with(|| self.text.cmp(&other.text))
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

macro_rules! short_id {
    ($(#[$doc:meta])* $name:ident, $what:literal, $limit:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash)]
        pub struct $name {
            text: SmolStr,
        }

        text_id!($name, $what, $limit);

        impl $name {
            const fn of(text: SmolStr) -> Self {
                Self { text }
            }
        }

        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                self.text.cmp(&other.text)
            }
        }
    };
}

short_id!(
    /// A group of machines that can fail together.
    Zone,
    "zone",
    255
);
short_id!(
    /// The name of a machine.
    HostName,
    "host name",
    255
);
short_id! {
    /// The id of a node, which stays the same across restarts. Examples are a host name and the
    /// name of a StatefulSet's pod.
    NodeId, "node id", 64
}
short_id! {
    /// The kind of a task, which identifies the code that runs the task.
    Kind, "task kind", 64
}
short_id! {
    /// A property by which tasks can select nodes, such as a zone or a type of hardware.
    Label, "label", 64
}

/// The id of a session, which is one lifetime of a node's process. A task's lease is held by a
/// session.
/// See Rule 1 in `docs/internals/protocol.md`.
#[derive(Clone, Eq, Deserialize)]
pub struct SessionId {
    /// The node's id.
    #[serde(rename = "n", alias = "node")]
    pub node: NodeId,
    /// A value generated once per process. It stays the same if gossip restarts within the process.
    #[serde(rename = "p", alias = "nonce")]
    pub nonce: Uuid,
}

impl Serialize for SessionId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_pair(serializer, ("n", "node", &self.node), ("p", "nonce", &self.nonce))
    }
}

/// Serializes two fields. Binary formats get the short field names, because every claim carries these ids.
fn serialize_pair<S: Serializer>(
    serializer: S,
    (short, long, first): (&'static str, &'static str, &impl Serialize),
    (second_short, second_long, second): (&'static str, &'static str, &impl Serialize),
) -> Result<S::Ok, S::Error> {
    let named = serializer.is_human_readable();
    let mut fields = serializer.serialize_struct("", 2)?;
    fields.serialize_field(if named { long } else { short }, first)?;
    fields.serialize_field(if named { second_long } else { second_short }, second)?;
    fields.end()
}

impl SessionId {
    #[doc(hidden)]
    pub const fn new(node: NodeId, nonce: Uuid) -> Self {
        Self { node, nonce }
    }
}

impl PartialEq for SessionId {
    /// Compares the nonce first, because it distinguishes nearly all sessions.
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.nonce == other.nonce && self.node == other.node
    }
}

impl Ord for SessionId {
    /// Any order works if all nodes share it (Rule 9). Comparing the nonce first avoids most string comparisons.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.nonce.as_u128().cmp(&other.nonce.as_u128()).then_with(|| self.node.cmp(&other.node))
    }
}

impl PartialOrd for SessionId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for SessionId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.nonce.hash(state);
        self.node.hash(state);
    }
}

/// Whether a character can steer a terminal, break a line, or reorder the text around it.
fn needs_escaping(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the characters that could make a line of a log look like another.
pub fn escaped(text: &str) -> std::borrow::Cow<'_, str> {
    if !text.contains(needs_escaping) {
        return text.into();
    }
    let escape =
        |c: char| if needs_escaping(c) { c.escape_default().to_string() } else { c.into() };
    text.chars().map(escape).collect()
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print the random tail of the v7 uuid. Its head is a timestamp, which sessions of similar age share.
        let low = self.nonce.as_u128() as u32;
        write!(f, "{}#{low:08x}", self.node)
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The id of one run of a named task. The `uuid` identifies the run, while the `number` can rise
/// during the run.
/// See Rule 8 in `docs/internals/protocol.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize)]
pub struct RunId {
    /// A number that increases with each run of the same name.
    #[serde(rename = "n", alias = "number")]
    pub number: u64,
    /// A version 7 UUID, so an older run has a lower value.
    #[serde(rename = "u", alias = "uuid")]
    pub uuid: Uuid,
}

impl RunId {
    /// When the run was requested, in Unix milliseconds, read from its version 7 uuid.
    #[doc(hidden)]
    pub fn started_unix_ms(self) -> Option<u64> {
        let (seconds, nanos) = self.uuid.get_timestamp()?.to_unix();
        Some(seconds * 1000 + u64::from(nanos) / 1_000_000)
    }

    /// Whether `now` is a higher run with another uuid. With the same uuid, it is this run after renumbering.
    #[doc(hidden)]
    pub fn is_replaced_by(self, now: Self) -> bool {
        self < now && self.uuid != now.uuid
    }
}

impl Serialize for RunId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_pair(serializer, ("n", "number", &self.number), ("u", "uuid", &self.uuid))
    }
}

impl Ord for RunId {
    /// The higher number wins, then the lower (older) uuid (Rule 9).
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.number.cmp(&other.number).then_with(|| other.uuid.cmp(&self.uuid))
    }
}

impl PartialOrd for RunId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.number, self.uuid)
    }
}
