//! A subscriber of saved events resumes on an owner that does not know yet that it was replaced.

use super::plug::Plug;
use super::*;
use crate::node::tests::with_store::connection::Connection;

/// The owner is cut off with the event 1. The hotel has taken the room over, and has saved the event 2.
struct Takeover {
    hotel: Hotel,
    owner: Node,
    plug: Plug,
    connection: Option<Connection>,
}

impl Takeover {
    async fn new(has_store: bool) -> Self {
        let (hotel, plug) = (Hotel::new(has_store).await, Plug::default());
        let connection = hotel.store.as_ref().map(Connection::to);
        let owner = Hotel::node("owner", Some(&hotel.web), None).task(Room);
        let owner = connection.clone().into_iter().fold(owner, NodeBuilder::store);
        let owner = ready(owner.network(Arc::new(plug.clone()))).await;
        let room = hotel.open_on(&owner).await;
        write(&room, Ask::Write(1)).await;
        plug.set_cut(true);
        connection.iter().for_each(|it| it.set_broken(true));
        sleep(Duration::from_secs(12)).await;
        write(&room, Ask::Write(2)).await;
        Self { hotel, owner, plug, connection }
    }

    /// Reads this many events from the successor, and resumes after them on the replaced owner.
    async fn resume_after(&self, count: usize) -> Subscription<u64> {
        let (room, outdated) = (self.hotel.room(), self.owner.get::<Room>("room"));
        let mut events = room.subscribe().saved_only().after(EventPosition::START).await.unwrap();
        let (_, last) = take(&mut events, count).await;
        assert!(runs_on(&outdated, &self.owner));
        outdated.subscribe().saved_only().after(last).await.unwrap()
    }

    /// Gossip tells the owner of its successor while the subscription opens. Its links stay broken.
    async fn resume_as_gossip_returns(&self, count: usize) -> Subscription<u64> {
        let heal = async {
            sleep(Duration::from_millis(100)).await;
            self.plug.datagrams.cut.store(false, Ordering::Relaxed);
        };
        tokio::join!(self.resume_after(count), heal).0
    }

    async fn assert_continues(&self, mut events: Subscription<u64>) {
        assert_quiet(&mut events).await;
        self.plug.set_cut(false);
        self.connection.iter().for_each(|it| it.set_broken(false));
        sleep(Duration::from_secs(10)).await;
        write(&self.hotel.room(), Ask::Write(9)).await;
        assert_eq!(take(&mut events, 1).await.0, [9]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_is_about_to_learn_of_its_successor_reports_no_rollback() {
    let takeover = Takeover::new(false).await;
    let events = takeover.resume_as_gossip_returns(2).await;
    takeover.assert_continues(events).await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_has_missed_two_eras_reports_no_lag() {
    let takeover = Takeover::new(false).await;
    let room = takeover.hotel.room();
    // The rollback of a failed step begins the second era.
    room.ask::<_, Vec<u64>>(Ask::Fail(0)).await.unwrap_err();
    write(&room, Ask::Write(3)).await;
    let events = takeover.resume_as_gossip_returns(3).await;
    takeover.assert_continues(events).await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_without_its_store_reports_no_rollback() {
    let takeover = Takeover::new(true).await;
    let events = takeover.resume_after(2).await;
    takeover.assert_continues(events).await;
}
