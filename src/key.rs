//! The cluster's keys: who may speak at all.

use std::fmt;

use ring::hkdf::{HKDF_SHA256, Salt};
use sha2::{Digest, Sha256};

/// A 256-bit secret that all nodes of a cluster share, to authenticate and encrypt their traffic.
///
/// Any node with the key may join, and can claim or stop any task. Generate a secret for
/// [`Key::from_secret`] with `handover keygen` or `openssl rand -base64 32`.
///
/// Give each cluster its own key or name, also in parallel tests. Different seeds do not keep
/// clusters apart: nodes contact a crashed peer's address for a day, and another cluster may reuse
/// it. The clusters then merge, and of two tasks with one name only one survives.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl Key {
    /// Creates a key from 32 random bytes.
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The minimum length of a secret for [`Key::from_secret`], in bytes.
    pub const MIN_SECRET: usize = 16;

    /// Derives a key from a secret text. The text must have at least 128 bits of entropy, because
    /// the derivation is not a password hash.
    ///
    /// # Errors
    /// The text is shorter than [`Self::MIN_SECRET`] bytes, for example because a variable is
    /// empty.
    pub fn from_secret(text: &str) -> Result<Self, SecretTooShort> {
        let len = text.len();
        if len < Self::MIN_SECRET {
            return Err(SecretTooShort { len, least: Self::MIN_SECRET });
        }
        Ok(Self::derived(text))
    }

    /// Of any text, secret or not.
    pub(crate) fn derived(text: &str) -> Self {
        Self(Sha256::new().chain_update(b"handover key v1\0").chain_update(text).finalize().into())
    }

    /// The key for one protocol, so that a link's frame cannot be replayed as a datagram.
    pub(crate) fn subkey(&self, purpose: &[u8]) -> [u8; 32] {
        let mut subkey = [0; 32];
        let secret = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
        // Both calls fail only for an output of another length than the hash has.
        let filled = secret.expand(&[purpose], HKDF_SHA256).and_then(|it| it.fill(&mut subkey));
        debug_assert!(filled.is_ok());
        subkey
    }

    /// Names the key without giving it away.
    pub(crate) fn id(&self) -> [u8; 4] {
        let digest =
            Sha256::new().chain_update(b"handover key id v1\0").chain_update(self.0).finalize();
        [digest[0], digest[1], digest[2], digest[3]]
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:02x?})", self.id())
    }
}

/// The secret passed to [`Key::from_secret`] is too short to be safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the secret is {len} bytes long, under the minimum of {least}: generate a random key, for example with `openssl rand -base64 32`"
)]
#[non_exhaustive]
pub struct SecretTooShort {
    /// The secret's length, in bytes.
    pub len: usize,
    /// The minimum length, in bytes.
    pub least: usize,
}

/// The keys that a node accepts. The node sends with the first key, and receives with all of them.
///
/// To rotate a key, deploy three changes, each to all nodes: append the new key, move the new key
/// to the front, and remove the old key.
#[derive(Clone, Debug)]
pub struct Keyring {
    first: Key,
    others: Vec<Key>,
}

impl Keyring {
    /// Creates a keyring that sends with `first`, and receives with `first` and `others`.
    pub const fn new(first: Key, others: Vec<Key>) -> Self {
        Self { first, others }
    }

    pub(crate) const fn sending(&self) -> &Key {
        &self.first
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(crate) fn by_id(&self, id: [u8; 4]) -> Option<&Key> {
        self.all().find(|key| key.id() == id)
    }
}

impl From<Key> for Keyring {
    fn from(key: Key) -> Self {
        Self::new(key, Vec::new())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_secret_that_could_be_guessed_is_refused() {
        for secret in ["", "s", "fifteen bytes !"] {
            let error = Key::from_secret(secret).unwrap_err();
            assert_eq!(error, SecretTooShort { len: secret.len(), least: 16 });
            assert!(error.to_string().contains("minimum of 16"), "{error}");
        }
        let key = Key::from_secret("sixteen bytes: !").unwrap();
        assert_eq!(key, Key::derived("sixteen bytes: !"));
        assert_ne!(key, Key::from_secret("sixteen bytes: ?").unwrap());
    }
}
