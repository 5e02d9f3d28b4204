//! Stands in for the listener of a release before 0.5.0.

#![allow(clippy::unwrap_used)]

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::encryption::{self, Role};
use crate::key::Key;
use crate::net::Stream;

/// Answers the first message of a handshake with the recorded introduction of such a node, whose id is `a`.
pub(crate) async fn answer(mut stream: Box<dyn Stream>, cluster: &str, key: &Key) {
    stream.read_exact(&mut [0; 5]).await.unwrap();
    let mut first = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut first).await.unwrap();
    let mut noise = encryption::handshake(Role::Responder, key, cluster).unwrap();
    let mut buffer = [0; 1024];
    noise.read_message(&first, &mut buffer).unwrap();
    let (_, introduction) =
        crate::released::recorded("introductions_with_later_fields", Vec::new).remove(0);
    let len = noise.write_message(&introduction, &mut buffer).unwrap();
    stream.write_u16(len.try_into().unwrap()).await.unwrap();
    stream.write_all(&buffer[..len]).await.unwrap();
    stream.flush().await.unwrap();
}
