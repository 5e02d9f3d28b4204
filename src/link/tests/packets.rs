//! Networks that lose large packets without an error.

use tokio::time::{Instant, sleep};

use super::*;
use crate::test_support::Tunnel;

const WIDE: usize = usize::MAX;

async fn behind(tunnel: &Tunnel) -> (Node, Node) {
    let through = |config: &mut LinkConfig| config.network = Arc::new(tunnel.clone());
    (Node::with("a", through).await, Node::with("b", through).await)
}

async fn expect_large_exchange(a: &mut Node, b: &mut Node) {
    let large = Bytes::from(vec![7; 20_000]);
    a.links.send(&b.session, Class::Bulk, large.clone()).unwrap();
    assert!(b.expect_frame(&a.session).await == large);
    b.links.send(&a.session, Class::Bulk, large.clone()).unwrap();
    assert!(a.expect_frame(&b.session).await == large);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_loses_large_packets_comes_up_with_small_ones() {
    for (widths, segment) in
        [([1360, 1360], 1200), ([1360, WIDE], 1200), ([WIDE, 1360], 1200), ([900, 900], 536)]
    {
        let tunnel = Tunnel::new(MemoryNetwork, widths);
        let (mut a, mut b) = behind(&tunnel).await;
        linked(&mut a, &mut b).await;
        expect_large_exchange(&mut a, &mut b).await;
        assert_eq!(b.links.smallest_segment(), Some(segment), "{widths:?}");
        assert_eq!(a.links.state(&b.session), LinkState::Up, "one stall proves nothing");
        sleep(Duration::from_secs(6)).await;
        assert_eq!(a.links.state(&b.session), LinkState::Limited(segment), "{widths:?}");

        tunnel.set_width(WIDE);
        a.expect_nothing_for(Duration::from_secs(18)).await;
        b.expect_nothing_for(Duration::ZERO).await;
        assert_eq!(a.links.state(&b.session), LinkState::Up, "the repair is noticed");
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_only_shakes_hands_is_not_up_at_either_end() {
    for widths in [[400, 400], [400, WIDE], [WIDE, 400]] {
        let tunnel = Tunnel::new(MemoryNetwork, widths);
        let (mut a, mut b) = behind(&tunnel).await;
        a.want(&b);
        b.want(&a);
        a.expect_nothing_for(LONG).await;
        b.expect_nothing_for(Duration::ZERO).await;
        let states = [a.links.state(&b.session), b.links.state(&a.session)];
        assert!(states.contains(&LinkState::LosesLargePackets), "{widths:?}: {states:?}");

        tunnel.set_width(WIDE);
        let repaired = Instant::now();
        a.expect_up(&b.session).await;
        b.expect_up(&a.session).await;
        assert!(repaired.elapsed() < Duration::from_secs(5), "{:?}", repaired.elapsed());
        sleep(Duration::from_secs(10)).await;
        let states = [a.links.state(&b.session), b.links.state(&a.session)];
        assert_eq!(states, [LinkState::Up; 2], "a limit that is not needed is not reported");
    }
}

#[tokio::test(start_paused = true)]
async fn pings_do_not_hide_a_loss_of_large_packets_from_an_idle_link() {
    let tunnel = Tunnel::new(MemoryNetwork, [WIDE; 2]);
    let (mut a, mut b) = behind(&tunnel).await;
    linked(&mut a, &mut b).await;
    a.expect_nothing_for(Duration::from_secs(62)).await;
    tunnel.set_width(1360);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(a.links.smallest_segment(), Some(1200));
    for (node, peer) in [(&mut a.events, &b.session), (&mut b.events, &a.session)] {
        assert_eq!(node.try_recv(), Ok(LinkEvent::Down { session: peer.clone(), refused: false }));
        assert!(matches!(node.try_recv(), Ok(LinkEvent::Up { .. })));
    }
    expect_large_exchange(&mut a, &mut b).await;
}
