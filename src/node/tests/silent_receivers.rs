//! Messages to the processes of a host that has lost power.

use std::sync::Mutex;

use super::serving::plug::Plug;
use super::*;
use crate::errors::MailError;
use crate::names::{Names, Process};

type Received = Arc<Mutex<Vec<u32>>>;

/// Two nodes with the default timing, and the network of the second.
async fn two() -> (Node, Node, Plug) {
    let node = |id, seeds| builder(id, seeds, Arc::default()).timing(Timing::default());
    let (a, plug) = (ready(node("a", Seeds::None)).await, Plug::default());
    let b = ready(node("b", a.address().into()).network(Arc::new(plug.clone()))).await;
    (a, b, plug)
}

/// The peers notice nothing until their links time out, and cannot connect again.
fn power_off(plug: Plug) {
    plug.datagrams.cut.store(true, Ordering::Relaxed);
    plug.stall_streams();
    tokio::spawn(async move {
        sleep(Duration::from_millis(4900)).await;
        plug.set_cut(true);
    });
}

/// Adds a member that takes `delay` for its first message.
async fn join(names: &Names, delay: Duration) -> (Process, Received) {
    let received = Received::default();
    let notes = received.clone();
    let note = move |(number, _): (u32, String)| {
        notes.lock().unwrap().push(number);
        async move {
            if number == 0 {
                sleep(delay).await;
            }
        }
    };
    (names.join_process("lobby", &(), note).await.unwrap(), received)
}

/// Publishes beside a lost host, and checks that the calls wait for less than a second in all.
async fn publish_beside_lost(members: usize, count: u32, pause: Duration, size: usize) {
    let (a, b, plug) = two().await;
    let (names, mut lost) = (a.names(), Vec::new());
    let (_here, received) = join(&names, Duration::ZERO).await;
    for _ in 0..members {
        lost.push(join(&b.names(), Duration::ZERO).await);
    }
    until("all have joined", || names.members("lobby").len() == members + 1).await;
    power_off(plug);
    let mut waited = Duration::ZERO;
    for number in 0..count {
        let began = Instant::now();
        assert!(names.publish("lobby", (number, "x".repeat(size))).await >= 1);
        waited += began.elapsed();
        assert!(waited < Duration::from_secs(1), "{waited:?} until message {number}");
        sleep(pause).await;
    }
    assert!(!waited.is_zero(), "the messages have not filled a queue");
    until("all have arrived", || received.lock().unwrap().iter().copied().eq(0..count)).await;
}

#[tokio::test(start_paused = true)]
async fn publish_waits_once_for_a_lost_host_before_and_after_its_link_breaks() {
    publish_beside_lost(1, 2_000, Duration::from_millis(5), 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_publishes_waits_once_for_a_lost_host() {
    publish_beside_lost(1, 2_000, Duration::ZERO, 0).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn publish_waits_once_for_the_full_link_to_a_lost_host() {
    publish_beside_lost(100, 200, Duration::ZERO, 0).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_publish_of_large_messages_waits_once_for_a_lost_host() {
    publish_beside_lost(2, 40, Duration::ZERO, 1 << 20).await;
}

/// Without datagrams, the machine finds the peer unresponsive, but the peer still answers on its link.
#[tokio::test(start_paused = true)]
async fn publish_waits_for_a_slow_member_whose_node_answers() {
    for loses_datagrams in [false, true] {
        let (a, b, plug) = two().await;
        let (_slow, received) = join(&b.names(), Duration::from_secs(4)).await;
        b.names().visible_to(1).await.unwrap();
        plug.datagrams.cut.store(loses_datagrams, Ordering::Relaxed);
        let began = Instant::now();
        for number in 0..300u32 {
            assert_eq!(a.names().publish("lobby", (number, String::new())).await, 1);
        }
        assert!(began.elapsed() >= Duration::from_secs(4));
        until("all have arrived", || received.lock().unwrap().iter().copied().eq(0..300)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn casts_wait_once_for_a_lost_host_and_resume_when_it_returns() {
    let (a, b, plug) = two().await;
    let (member, received) = join(&b.names(), Duration::ZERO).await;
    b.names().visible_to(1).await.unwrap();
    let names = a.names();
    let cast = |number: u32| names.cast(member.name().as_str(), (number, String::new()));
    power_off(plug.clone());
    for number in 0..256 {
        cast(number).await.unwrap();
    }
    let began = Instant::now();
    for _ in 0..100 {
        let error = cast(256).await.unwrap_err();
        assert!(matches!(error, MailError::Unreachable { .. }), "{error}");
    }
    assert!(began.elapsed() <= Duration::from_secs(5), "{:?}", began.elapsed());

    sleep(Duration::from_secs(1)).await;
    plug.set_cut(false);
    sleep(Duration::from_secs(3)).await;
    cast(257).await.unwrap();
    until("it has arrived", || received.lock().unwrap().last() == Some(&257)).await;
}
