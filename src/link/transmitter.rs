//! The sending end of a connection, which packs queued messages into frames, and encrypts and writes those.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::connection::Broken;
use super::encryption::{CipherError, Encryptor};
use super::frame;
use super::outbox::Outbox;

/// The bytes that are encrypted for one write. A control message waits behind at most so many in this process.
const BATCH: usize = 128 * 1024;

/// Of the link's own task, which lends it to the outbox while nothing waits.
pub(super) struct Transmitter {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    encryptor: Encryptor,
    plain: Vec<u8>,
    /// Encrypted bytes that are not written yet.
    out: Vec<u8>,
    /// No frame was encrypted since the last call of `keep_alive`.
    idle: bool,
}

impl fmt::Debug for Transmitter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transmitter({} bytes)", self.out.len())
    }
}

impl Transmitter {
    pub(super) fn new(
        writer: impl AsyncWrite + Send + Unpin + 'static,
        encryptor: Encryptor,
    ) -> Self {
        let plain = Vec::with_capacity(frame::FRAME);
        Self { writer: Box::new(writer), encryptor, plain, out: Vec::new(), idle: true }
    }

    /// Writes everything that waits, however slowly the peer takes it, as long as it takes something.
    pub(super) async fn write(
        &mut self,
        outbox: &Outbox,
        stalled_after: Duration,
    ) -> Result<(), Broken> {
        while self.fill(outbox)? {
            let mut rest = self.out.as_slice();
            while !rest.is_empty() {
                let written = timeout(stalled_after, self.writer.write(rest)).await;
                match written.map_err(|_| Broken::Stalled)?? {
                    0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                    written => rest = rest.get(written..).unwrap_or_default(),
                }
            }
            self.out.clear();
        }
        Ok(())
    }

    /// Writes what waits, if the system takes it at once. Whether nothing is left for the link's task, which meets again
    /// whatever goes wrong here.
    pub(super) fn write_now(&mut self, outbox: &Outbox) -> bool {
        let is_all = self.fill(outbox).is_ok() && self.out.len() < BATCH;
        if self.out.is_empty() {
            return is_all;
        }
        let mut nobody = Context::from_waker(Waker::noop());
        if let Poll::Ready(Ok(written)) =
            Pin::new(&mut self.writer).poll_write(&mut nobody, &self.out)
        {
            self.out.drain(..written);
        }
        is_all && self.out.is_empty()
    }

    /// Adds a ping, unless another frame was encrypted since the last call.
    pub(super) fn keep_alive(&mut self) -> Result<(), CipherError> {
        if std::mem::replace(&mut self.idle, true) {
            frame::put_ping(&mut self.plain);
            self.encrypt()?;
        }
        Ok(())
    }

    /// Adds padding in place of a ping.
    pub(super) fn pad(&mut self) -> Result<(), CipherError> {
        self.idle = true;
        self.encryptor.encrypt(&frame::padding(None), &mut self.out)
    }

    /// Nothing follows.
    pub(super) async fn finish(&mut self) -> io::Result<()> {
        self.writer.shutdown().await
    }

    /// Encrypts queued messages, up to one batch. Returns whether there is anything to write.
    fn fill(&mut self, outbox: &Outbox) -> Result<bool, CipherError> {
        while self.out.len() < BATCH && outbox.pack(&mut self.plain) {
            self.encrypt()?;
            self.idle = false;
        }
        Ok(!self.out.is_empty())
    }

    fn encrypt(&mut self) -> Result<(), CipherError> {
        self.encryptor.encrypt(&self.plain, &mut self.out)?;
        self.plain.clear();
        Ok(())
    }
}
