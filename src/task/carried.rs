//! The fields of a state that this build does not know, and writes back for the build that does.

use bytes::Bytes;

use super::dropped::{CARRIED_KEY, entries, name_of, offset_in};

/// The unknown fields of one struct, and of the structs in it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Carried {
    /// Each with its encoded value.
    pub(super) fields: Vec<(String, Bytes)>,
    pub(super) inner: Vec<(String, Self)>,
}

impl Carried {
    pub(crate) const fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.inner.is_empty()
    }

    /// Adds the fields to a value that this build has encoded.
    pub(crate) fn add_to(&mut self, encoded: Bytes) -> Bytes {
        if self.is_empty() { encoded } else { self.add_within(&encoded, &encoded) }
    }

    /// The same for a value that is a `part` of the `whole`. Forgets the fields of a struct that is
    /// gone, as after `skip_serializing_if`: they do not belong to its successor.
    pub(super) fn add_within(&mut self, whole: &Bytes, part: &[u8]) -> Bytes {
        if self.is_empty() {
            return whole.clone();
        }
        let (before, rest) = whole.split_at(offset_in(whole, part));
        let mut out = Vec::with_capacity(whole.len() + self.len());
        out.extend_from_slice(before);
        self.write(part, &mut out);
        out.extend_from_slice(&rest[part.len()..]);
        out.into()
    }

    /// The most bytes that the fields add.
    fn len(&self) -> usize {
        let own: usize = self.fields.iter().map(|(name, it)| 5 + name.len() + it.len()).sum();
        4 + own + self.inner.iter().map(|(_, inner)| inner.len()).sum::<usize>()
    }

    fn write(&mut self, value: &[u8], out: &mut Vec<u8>) {
        let Some(own) = entries(value) else {
            *self = Self::default();
            return out.extend_from_slice(value);
        };
        let is_written = |name: &str| own.iter().any(|(key, _)| name_of(key) == Some(name));
        self.fields.retain(|(name, _)| !is_written(name));
        // Writing to a vector cannot fail.
        let _ = rmp::encode::write_map_len(out, (own.len() + self.fields.len()) as u32);
        for (key, value) in &own {
            out.extend_from_slice(key);
            match self.inner.iter_mut().find(|(name, _)| name_of(key) == Some(name.as_str())) {
                Some((_, inner)) => inner.write(value, out),
                None => out.extend_from_slice(value),
            }
        }
        self.inner.retain(|(name, inner)| is_written(name) && !inner.is_empty());
        for (name, value) in &self.fields {
            out.push(CARRIED_KEY);
            out.extend_from_slice(&(name.len() as u32).to_be_bytes());
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(value);
        }
    }

    /// Gives up the fields with these names, and returns them.
    pub(super) fn remove(&mut self, names: &[String]) -> Vec<(String, Bytes)> {
        let mut removed = Vec::from_iter(self.fields.extract_if(.., |it| names.contains(&it.0)));
        removed.extend(self.inner.iter_mut().flat_map(|(_, inner)| inner.remove(names)));
        self.inner.retain(|(_, inner)| !inner.is_empty());
        removed
    }
}
