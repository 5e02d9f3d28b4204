//! The Noise protocol: the handshake that authenticates a peer, and the two directions of an encrypted stream.

use std::sync::Arc;

use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver, RingResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};

use crate::key::Key;

/// Of the wire format, from the first byte on.
pub(super) const VERSION: u8 = 1;
/// The longest Noise message, which also bounds a frame's length field.
pub(super) const MAX_ENCRYPTED: usize = 65_535;
/// The bytes that encryption adds.
pub(super) const TAG: usize = 16;

const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

/// A frame could not be encrypted or decrypted. The link is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a frame failed authentication")]
pub(super) struct CipherError;

/// ring's cipher is several times faster; randomness stays with the default, which a simulation can
/// seed.
struct Resolver;

impl CryptoResolver for Resolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        DefaultResolver.resolve_rng()
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        RingResolver.resolve_cipher(choice)
    }
}

/// Which end of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Initiator,
    Responder,
}

/// Begins a handshake that only holders of `key` in the cluster of this name complete.
pub(super) fn handshake(
    role: Role,
    key: &Key,
    cluster: &str,
) -> Result<HandshakeState, snow::Error> {
    let psk = key.subkey(b"handover link psk v1");
    let mut prologue = b"handover link".to_vec();
    prologue.push(VERSION);
    prologue.extend(key.id());
    prologue.extend(cluster.as_bytes());
    let builder = Builder::with_resolver(PATTERN.parse()?, Box::new(Resolver))
        .psk(0, &psk)?
        .prologue(&prologue)?;
    match role {
        Role::Initiator => builder.build_initiator(),
        Role::Responder => builder.build_responder(),
    }
}

/// The two directions of a completed handshake.
pub(super) fn split(handshake: HandshakeState) -> Result<(Encryptor, Decryptor), snow::Error> {
    let transport = Arc::new(handshake.into_stateless_transport_mode()?);
    let encryptor = Encryptor { transport: transport.clone(), nonce: 0 };
    let decryptor = Decryptor { transport, nonce: 0, plain: vec![0; MAX_ENCRYPTED] };
    Ok((encryptor, decryptor))
}

/// Encrypts outgoing frames, in order.
pub(super) struct Encryptor {
    transport: Arc<StatelessTransportState>,
    nonce: u64,
}

impl Encryptor {
    /// Encrypts `plain`, and appends it to `out` with a length prefix.
    pub(super) fn encrypt(&mut self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), CipherError> {
        let len = u16::try_from(plain.len() + TAG).map_err(|_| CipherError)?;
        out.extend(len.to_be_bytes());
        let start = out.len();
        out.resize(start + usize::from(len), 0);
        let encrypted = out.get_mut(start..).ok_or(CipherError)?;
        self.transport.write_message(self.nonce, plain, encrypted).map_err(|_| CipherError)?;
        self.nonce += 1;
        Ok(())
    }
}

/// Opens what comes in, in order: a frame lost, repeated or moved does not open.
pub(super) struct Decryptor {
    transport: Arc<StatelessTransportState>,
    nonce: u64,
    plain: Vec<u8>,
}

impl Decryptor {
    /// Returns the content of an encrypted frame.
    pub(super) fn decrypt(&mut self, encrypted: &[u8]) -> Result<&[u8], CipherError> {
        let len = self
            .transport
            .read_message(self.nonce, encrypted, &mut self.plain)
            .map_err(|_| CipherError)?;
        self.nonce += 1;
        self.plain.get(..len).ok_or(CipherError)
    }
}
