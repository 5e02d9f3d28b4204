//! Notes which failures of its children a task has handled, so that its retry leaves those alone.

use std::collections::BTreeSet;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::Cx;
use crate::rules::branch::Header;
use crate::rules::family::{self, HandledKeys};
use crate::rules::ids::Name;

/// The failures that a task has been given, beyond those in the header of its kept state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailedChildren {
    /// From `Cx::wait`. They count as handled once their step has succeeded.
    pub(super) awaited: ChildKeys,
    /// From `Cx::fan_out_results`, and all that the run's headers have had.
    pub(super) handled: ChildKeys,
}

/// A set of children. Each item is a child's key, or the key of a fan-out with a closing slash.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChildKeys {
    /// The first items, which a header keeps by name.
    first: Vec<Name>,
    hashes: BTreeSet<[u8; 4]>,
    /// Items are missing, so any child may belong to the set.
    is_incomplete: bool,
}

impl ChildKeys {
    /// The handled failures in a header. `None` if it tells of no children.
    pub(crate) fn of(header: &Header) -> Option<Self> {
        let first = header.children.as_ref()?.0.clone();
        let is_incomplete = first.len() >= HandledKeys::MAX && header.more_handled.is_none();
        let more = header.more_handled.as_deref().unwrap_or_default();
        let hashes = more.as_chunks().0.iter().copied().collect();
        Some(Self { first, hashes, is_incomplete })
    }

    pub(super) fn write_to(self, header: &mut Header) {
        let more = Vec::from_iter(self.hashes.into_iter().flatten());
        let has_more = self.first.len() >= HandledKeys::MAX && !self.is_incomplete;
        header.more_handled = has_more.then(|| more.into());
        header.children = Some(Arc::new(HandledKeys(self.first)));
    }

    /// Whether the child with this key may belong to the set.
    pub(crate) fn covers(&self, key: &str) -> bool {
        let mut fan_outs = key.match_indices('/').map(|(at, _)| &key[..=at]);
        self.has(key) || fan_outs.any(|it| self.has(it))
    }

    fn has(&self, item: &str) -> bool {
        self.is_incomplete
            || self.first.iter().any(|it| it.as_str() == item)
            || self.hashes.contains(&hash(item))
    }

    fn add(&mut self, item: &str) {
        match self.first.len() {
            _ if self.has(item) => {}
            ..HandledKeys::MAX => self.first.extend(Name::new(item).ok()),
            _ => self.add_hashes([hash(item)]),
        }
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        other.first.iter().for_each(|item| self.add(item.as_str()));
        self.add_hashes(other.hashes.iter().copied());
        self.is_incomplete |= other.is_incomplete;
    }

    fn add_hashes(&mut self, hashes: impl IntoIterator<Item = [u8; 4]>) {
        self.hashes.extend(hashes);
        if self.hashes.len() * 4 > HandledKeys::MAX_MORE_BYTES {
            (self.is_incomplete, self.hashes) = (true, BTreeSet::new());
        }
    }
}

fn hash(item: &str) -> [u8; 4] {
    (xxh3_64(item.as_bytes()) as u32).to_be_bytes()
}

impl Cx {
    /// The step gets the failure of a task, which may be a child of this run.
    pub(crate) fn note_failed_child(&self, child: &Name) {
        if let Some(key) = family::key_of(child, self.task(), self.run()) {
            self.shared().account.lock().failed_children.get_or_insert_default().awaited.add(key);
        }
    }

    /// The step gets failures of a fan-out as values.
    pub(crate) fn note_failed_fan_out(&self, key: &str) {
        let mut account = self.shared().account.lock();
        account.failed_children.get_or_insert_default().handled.add(&format!("{key}/"));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::checkpoint::{envelope, testing};

    #[test]
    fn no_handled_failure_is_forgotten_beyond_the_limit_or_in_a_header_without_hashes() {
        for (count, is_dropped, is_exact) in [
            (15, true, true),
            (16, false, true),
            (17, true, false),
            (4112, false, true),
            (4113, false, false),
        ] {
            let (mut keys, mut header) =
                (ChildKeys::default(), testing::header("t", 1, 1, "a", b""));
            (0..count).for_each(|it| keys.add(&format!("page/{it}/")));
            keys.write_to(&mut header);
            header.more_handled.take_if(|_| is_dropped);
            let stored = bytes::Bytes::from(envelope::encode(&header, b"").unwrap());
            let keys = ChildKeys::of(&envelope::peek(&stored).unwrap()).unwrap();
            assert!((0..count).all(|it| keys.covers(&format!("page/{it}/7"))), "{count}");
            assert_eq!(keys.covers("other"), !is_exact, "{count}");
        }
    }
}
