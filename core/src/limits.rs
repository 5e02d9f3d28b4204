//! Size limits for data from peers (Rule 26), and deserializers that enforce them before they allocate.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

use super::forward_compat::GrowingTuple;

/// The maximum size of a task's args, in bytes.
pub const ARGS: usize = 4 << 10;
/// The maximum size of a task's state, in bytes.
pub const STATE: usize = 64 << 20;
/// The maximum size of a task's output, in bytes.
pub const OUTPUT: usize = 64 << 10;
/// The maximum length of a human-readable line or a label, in bytes.
pub const TEXT: usize = 1 << 10;
/// The most names or sessions in one message.
pub const PER_MESSAGE: usize = 256;
pub const FOUND_RUNS: usize = 1000;
/// The most tombstones in one `Message::ArchivePage`.
pub const ARCHIVE_PAGE: usize = 1 << 16;
/// The most entries in a message's list about one name or session, such as its claims or replicas.
pub const PER_NAME: usize = 64;
/// With up to this many peers, a node asks all of them before it starts a task (Rule 13).
pub const ASK_ALL_UP_TO: usize = 6;

/// The highest time or epoch that is accepted from a peer, so that counting up from it never overflows.
pub const MAX_COUNTER: u64 = 1 << 62;
/// The most labels or node ids in a placement filter.
pub const FILTER_ITEMS: usize = 16;

/// The prefix of every error that a limit causes.
pub const ERROR_PREFIX: &str = "over the limit: ";

pub fn list<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct List<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for List<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX}")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            if let Some(count) = items.size_hint().filter(|count| *count > MAX) {
                return Err(over_limit(count, MAX));
            }
            // Every task keeps some short lists, so they get no spare capacity. A larger size hint is not trusted.
            let mut list = Vec::with_capacity(items.size_hint().unwrap_or(0).min(4));
            while let Some(item) = items.next_element()? {
                if list.len() >= MAX {
                    return Err(over_limit(list.len() + 1, MAX));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(List::<T, MAX>(PhantomData))
}

/// Deserializes a list of at most `MAX` tuples, to which later builds may add elements.
pub fn rows<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(list::<D, GrowingTuple<T>, MAX>(deserializer)?
        .into_iter()
        .map(|GrowingTuple(row)| row)
        .collect())
}

pub fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let count = u64::deserialize(deserializer)?;
    if count > MAX_COUNTER {
        Err(D::Error::custom(format!("{ERROR_PREFIX}{count}")))
    } else {
        Ok(count)
    }
}

pub fn text<'de, D: Deserializer<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<String, D::Error> {
    struct Text<const MAX: usize>;

    impl<const MAX: usize> Visitor<'_> for Text<MAX> {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a text of at most {MAX} bytes")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
            if text.len() > MAX { Err(over_limit(text.len(), MAX)) } else { Ok(text.to_owned()) }
        }
    }

    deserializer.deserialize_str(Text::<MAX>)
}

pub fn bytes<'de, D: Deserializer<'de>, B: Copied, const MAX: usize>(
    deserializer: D,
) -> Result<B, D::Error> {
    BoundedBytes::<B, MAX>::deserialize(deserializer).map(|short| short.0)
}

pub fn optional_bytes<'de, D: Deserializer<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Option<Bytes>, D::Error> {
    Ok(Option::<BoundedBytes<Bytes, MAX>>::deserialize(deserializer)?.map(|short| short.0))
}

/// A buffer into which bytes are copied after their length is checked.
pub trait Copied {
    fn copied(bytes: &[u8]) -> Self;
}

impl Copied for Bytes {
    fn copied(bytes: &[u8]) -> Self {
        Self::copy_from_slice(bytes)
    }
}

struct BoundedBytes<B, const MAX: usize>(B);

impl<'de, B: Copied, const MAX: usize> Deserialize<'de> for BoundedBytes<B, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesVisitor<B, const MAX: usize>(PhantomData<B>);

        impl<'de, B: Copied, const MAX: usize> Visitor<'de> for BytesVisitor<B, MAX> {
            type Value = B;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "at most {MAX} bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<B, E> {
                if bytes.len() > MAX {
                    return Err(over_limit(bytes.len(), MAX));
                }
                Ok(B::copied(bytes))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<B, A::Error> {
                let mut bytes = Vec::new();
                while let Some(byte) = items.next_element()? {
                    if bytes.len() >= MAX {
                        return Err(over_limit(bytes.len() + 1, MAX));
                    }
                    bytes.push(byte);
                }
                Ok(B::copied(&bytes))
            }
        }

        deserializer.deserialize_bytes(BytesVisitor::<B, MAX>(PhantomData)).map(Self)
    }
}

fn over_limit<E: Error>(found: usize, most: usize) -> E {
    E::custom(format_args!("{ERROR_PREFIX}{found} where {most} are allowed"))
}

/// Truncates a text to at most `most` bytes, at a character boundary.
pub fn clipped(mut text: String, most: usize) -> String {
    let mut end = text.len().min(most);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text
}
