//! More nodes come and go than a digest can list.

use super::*;

#[tokio::test(start_paused = true)]
async fn nodes_that_come_and_go_leave_capacity_for_later_ones() {
    let node = async |number, seeds| {
        let mut config = config(session(number), seeds, Faulty::default());
        // Some 25 sessions, and each is told of for two seconds after its death.
        config.limits.max_digest_bytes = 2 << 10;
        config.timing.alone_after = Duration::from_secs(1);
        Node::with(config, Faulty::default()).await
    };
    let stays = node(0, Vec::new()).await;
    for number in 1..=60 {
        let guest = node(number, vec![stays.gossip.local_addr()]).await;
        guest.until_caught_up(&stays).await;
        stays.until_event("the guest's heart beats", beats_of(&guest.session)).await;
        guest.gossip.shutdown().await;
    }
    assert_eq!(stays.generations.lock().unwrap().len(), 1, "its engine has ended");
}
