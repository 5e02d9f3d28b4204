//! Black holes, which silently drop large packets or the packets of one protocol.

use std::net::Ipv4Addr;

use super::{Fabric, State};
use crate::scenario::Dropped;

impl Fabric {
    pub(crate) fn open_hole(&self, from: Ipv4Addr, to: Ipv4Addr, drops: Dropped) {
        self.lock().holes.push((from, to, drops));
    }

    /// Ends one black hole. Streams continue, unless they have lost a large write.
    pub(crate) fn close_hole(&self, from: Ipv4Addr, to: Ipv4Addr, drops: Dropped) {
        let mut state = self.lock();
        if let Some(index) = state.holes.iter().position(|hole| *hole == (from, to, drops)) {
            state.holes.remove(index);
        }
        if drops == Dropped::Streams {
            state.resume(from, to);
        }
    }
}

impl State {
    /// Whether a datagram of `len` bytes that is sent now would arrive.
    pub(super) fn carries_datagram(&self, from: Ipv4Addr, to: Ipv4Addr, len: usize) -> bool {
        let is_dropped = self.holes.contains(&(from, to, Dropped::Datagrams));
        self.passes(from, to) && !is_dropped && !self.drops_size(from, to, len)
    }

    pub(super) fn drops_streams(&self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        self.holes.contains(&(from, to, Dropped::Streams))
    }

    pub(super) fn drops_size(&self, from: Ipv4Addr, to: Ipv4Addr, len: usize) -> bool {
        let mut holes = self.holes.iter().filter(|hole| (hole.0, hole.1) == (from, to));
        holes.any(|hole| matches!(hole.2, Dropped::Over(most) if len > most))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::SocketAddr;
    use std::sync::Arc;

    use futures_util::FutureExt;
    use handover::net::{Datagrams, Listener};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::datagrams::Socket;
    use super::super::streams::{Acceptor, Dialled};
    use super::*;
    use crate::scenario::Weather;

    const A: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const B: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

    /// Sends 10, 2000 and 10 bytes from A to B by each protocol. Returns the bytes that arrive as datagrams and on the
    /// stream, and the bytes that the stream has delivered once the hole is closed.
    async fn arrived(from: Ipv4Addr, to: Ipv4Addr, drops: Dropped) -> [usize; 3] {
        let fabric = Arc::new(Fabric::new(1, Weather::default(), Arc::default()));
        let [a, b] = [A, B].map(|host| SocketAddr::from((host, 7946)));
        let [sender, receiver] = [a, b].map(|address| Socket::bind(&fabric, address).unwrap());
        let mut listener = Acceptor::listen(&fabric, b).unwrap();
        let Dialled::Connected(mut writer) = fabric.dial(A, b) else { panic!("B listens") };
        let (mut reader, _) = listener.accept().await.unwrap();
        fabric.open_hole(from, to, drops);
        for len in [10, 2000, 10] {
            sender.send_to(&vec![0; len], b).await.unwrap();
            writer.write_all(&vec![0; len]).await.unwrap();
        }
        fabric.set_now(1_000_000_000);
        let (mut buffer, mut datagrams) = ([0; 4096], 0);
        while let Some(received) = receiver.recv_from(&mut buffer).now_or_never() {
            datagrams += received.unwrap().0;
        }
        let mut read = || reader.read(&mut buffer).now_or_never().map_or(0, Result::unwrap);
        let during = read();
        fabric.close_hole(from, to, drops);
        fabric.set_now(3_000_000_000);
        [datagrams, during, during + read()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_black_hole_drops_only_its_own_traffic() {
        assert_eq!(arrived(A, B, Dropped::Over(1280)).await, [20, 10, 10]);
        assert_eq!(arrived(B, A, Dropped::Over(1280)).await, [2020, 2020, 2020]);
        assert_eq!(arrived(A, B, Dropped::Datagrams).await, [0, 2020, 2020]);
        assert_eq!(arrived(A, B, Dropped::Streams).await, [2020, 0, 2020]);
        assert_eq!(arrived(B, A, Dropped::Streams).await, [2020, 0, 2020], "no acknowledgements");
    }
}
