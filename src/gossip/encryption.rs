//! Authenticated encryption of datagrams with the cluster's keys.
//!
//! On the wire: version (1 byte), key id (4), nonce (24), ciphertext, tag (16). The nonce is 192 random
//! bits from the kernel, because what this process could draw or count repeats where its machine is
//! cloned. Version, key id and cluster id are associated data, so a datagram of another cluster opens
//! under no key.

use chacha20::{R20, hchacha};
use rand::TryRng;
use rand::rngs::SysRng;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::error::Unspecified;

use crate::key::{Key, Keyring};

use super::rejected::Rejected;

const VERSION: u8 = 1;
const KEY_ID: usize = 4;
const NONCE: usize = 24;
const TAG: usize = 16;
const CLEAR: usize = 1 + KEY_ID + NONCE;

/// The bytes that encryption adds.
pub(super) const OVERHEAD: usize = CLEAR + TAG;

/// Encrypts with the keyring's first key, and decrypts with any of its keys.
pub(super) struct Cipher {
    sending: Lane,
    receiving: Vec<Lane>,
}

struct Lane {
    id: [u8; KEY_ID],
    key: chacha20::Key,
    associated: Vec<u8>,
}

impl Lane {
    fn new(key: &Key, cluster: &str) -> Self {
        let derived = key.subkey(b"handover gossip v1");
        let id = key.id();
        let mut associated = Vec::with_capacity(1 + KEY_ID + cluster.len());
        associated.push(VERSION);
        associated.extend_from_slice(&id);
        associated.extend_from_slice(cluster.as_bytes());
        Self { id, key: derived.into(), associated }
    }

    /// XChaCha20-Poly1305 by its definition: a key of its own for each nonce's first part. The crate for the whole of it
    /// takes three to eight times as long, and hundreds of times where nothing is optimised.
    fn cipher(&self, nonce: &[u8; NONCE]) -> Result<(LessSafeKey, Nonce), Unspecified> {
        let (first, rest) = nonce.split_first_chunk::<16>().ok_or(Unspecified)?;
        let key = hchacha::<R20>(&self.key, first.into());
        let mut short = [0; 12];
        short[4..].copy_from_slice(rest);
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key)?;
        Ok((LessSafeKey::new(key), Nonce::assume_unique_for_key(short)))
    }
}

impl Cipher {
    pub(super) fn new(keyring: &Keyring, cluster: &str) -> Self {
        Self {
            sending: Lane::new(keyring.sending(), cluster),
            receiving: keyring.all().map(|key| Lane::new(key, cluster)).collect(),
        }
    }

    /// Replaces the content of `out` with the encrypted datagram.
    pub(super) fn encrypt(&self, plaintext: &[u8], out: &mut Vec<u8>) -> Result<(), Unspecified> {
        let mut nonce = [0; NONCE];
        SysRng.try_fill_bytes(&mut nonce).map_err(|_| Unspecified)?;
        let (cipher, rest) = self.sending.cipher(&nonce)?;
        out.clear();
        out.reserve(plaintext.len() + OVERHEAD);
        out.push(VERSION);
        out.extend_from_slice(&self.sending.id);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(plaintext);
        let tag = cipher.seal_in_place_separate_tag(
            rest,
            Aad::from(&self.sending.associated),
            out.get_mut(CLEAR..).unwrap_or_default(),
        )?;
        out.extend_from_slice(tag.as_ref());
        Ok(())
    }

    /// Opens in place and returns the plaintext. Allocates nothing.
    pub(super) fn decrypt<'a>(&self, datagram: &'a mut [u8]) -> Result<&'a [u8], Rejected> {
        // Whoever sees whether a port refuses sends less, and is no stranger.
        if datagram.len() < OVERHEAD {
            return Err(Rejected::Short);
        }
        let (version, rest) = datagram.split_first_mut().ok_or(Rejected::Short)?;
        if *version != VERSION {
            return Err(Rejected::Version);
        }
        let (id, rest) = rest.split_first_chunk_mut::<KEY_ID>().ok_or(Rejected::Short)?;
        let (nonce, encrypted) = rest.split_first_chunk_mut::<NONCE>().ok_or(Rejected::Short)?;
        let lane = self.receiving.iter().find(|lane| lane.id == *id).ok_or(Rejected::Key)?;
        let opened = lane.cipher(nonce).and_then(|(cipher, rest)| {
            cipher.open_in_place(rest, Aad::from(&lane.associated), encrypted)
        });
        opened.map(|plaintext| &*plaintext).map_err(|_| Rejected::NotAuthentic)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use proptest::prelude::*;

    use super::*;

    fn key(byte: u8) -> Key {
        Key::new([byte; 32])
    }

    fn encrypted(cipher: &Cipher, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        cipher.encrypt(text, &mut out).unwrap();
        out
    }

    #[test]
    fn an_encrypted_datagram_decrypts_and_hides_its_text() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        let mut datagram = encrypted(&cipher, b"the quick brown fox");
        assert_eq!(datagram.len(), 19 + OVERHEAD);
        assert!(!datagram.windows(5).any(|window| window == b"quick"));
        assert_eq!(cipher.decrypt(&mut datagram).unwrap(), b"the quick brown fox");
    }

    #[test]
    fn a_datagram_of_the_first_release_decrypts() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        let write = || vec![("text".to_owned(), encrypted(&cipher, b"text"))];
        for (text, mut datagram) in crate::released::recorded("sealed_datagrams", write) {
            assert_eq!(cipher.decrypt(&mut datagram).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn it_is_the_xchacha20_poly1305_that_others_know() {
        use chacha20poly1305::aead::{Aead, KeyInit, Payload};

        let cipher = Cipher::new(&key(1).into(), "blue");
        for text in [&b""[..], b"text", &[7; 1300]] {
            let datagram = encrypted(&cipher, text);
            let (nonce, encrypted) = datagram[1 + KEY_ID..].split_at(NONCE);
            let other = chacha20poly1305::XChaCha20Poly1305::new(&cipher.sending.key);
            let payload = Payload { msg: encrypted, aad: &cipher.sending.associated };
            assert_eq!(other.decrypt(nonce.try_into().unwrap(), payload).unwrap(), text);
        }
    }

    #[test]
    fn the_same_text_never_looks_the_same_twice() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        assert_ne!(encrypted(&cipher, b"text"), encrypted(&cipher, b"text"));
    }

    #[test]
    fn another_cluster_cannot_open_it() {
        let mut datagram = encrypted(&Cipher::new(&key(1).into(), "blue"), b"text");
        let other = Cipher::new(&key(1).into(), "green");
        assert_eq!(other.decrypt(&mut datagram), Err(Rejected::NotAuthentic));
    }

    #[test]
    fn another_key_cannot_open_it() {
        let mut datagram = encrypted(&Cipher::new(&key(1).into(), "blue"), b"text");
        let other = Cipher::new(&key(2).into(), "blue");
        assert_eq!(other.decrypt(&mut datagram), Err(Rejected::Key));
    }

    #[test]
    fn a_rotated_keyring_still_receives_the_old_key_and_sends_the_new() {
        let old = Cipher::new(&key(1).into(), "blue");
        let both = Cipher::new(&Keyring::new(key(2), vec![key(1)]), "blue");
        let new = Cipher::new(&key(2).into(), "blue");
        assert_eq!(both.decrypt(&mut encrypted(&old, b"text")).unwrap(), b"text");
        assert_eq!(new.decrypt(&mut encrypted(&both, b"text")).unwrap(), b"text");
        assert_eq!(old.decrypt(&mut encrypted(&both, b"text")), Err(Rejected::Key));
    }

    #[test]
    fn every_truncation_is_rejected() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        let datagram = encrypted(&cipher, b"some text of moderate length");
        for len in 0..datagram.len() {
            assert!(cipher.decrypt(&mut datagram[..len].to_vec()).is_err(), "{len}");
        }
    }

    #[test]
    fn a_too_short_datagram_is_not_taken_for_another_format() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        for len in 0..OVERHEAD {
            assert_eq!(cipher.decrypt(&mut vec![0; len]), Err(Rejected::Short));
        }
        assert_eq!(cipher.decrypt(&mut [0; OVERHEAD]), Err(Rejected::Version));
    }

    #[test]
    fn every_flipped_bit_is_rejected() {
        let cipher = Cipher::new(&key(1).into(), "blue");
        let datagram = encrypted(&cipher, b"some text");
        for bit in 0..datagram.len() * 8 {
            let mut flipped = datagram.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(cipher.decrypt(&mut flipped).is_err(), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected(mut bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            prop_assert!(Cipher::new(&key(1).into(), "blue").decrypt(&mut bytes).is_err());
        }

        #[test]
        fn any_text_survives(text in proptest::collection::vec(any::<u8>(), 0..2000)) {
            let cipher = Cipher::new(&key(1).into(), "blue");
            let mut datagram = encrypted(&cipher, &text);
            prop_assert_eq!(cipher.decrypt(&mut datagram).unwrap(), &text[..]);
        }
    }
}
