//! A node that is cut off while a room starts, or wakes and falls asleep.

use super::plug::Plug;
use super::*;
use crate::node::tests::with_store::connection::Connection;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_node_that_has_missed_a_sleep_gets_the_later_events_and_drops_the_claim() {
    let (hotel, plug) = (Hotel::new(true).await, Plug::default());
    let node = Hotel::node("cut-off", Some(&hotel.web), hotel.store.as_ref());
    let node = ready(node.network(Arc::new(plug.clone()))).await;
    let mut events = node.get::<Room>("room").subscribe().saved_only().await.unwrap();
    let room = hotel.open(false).await;
    sleep(IDLE * 2).await;

    // The claim of this wake arrives only over a link.
    plug.datagrams.cut.store(true, Ordering::Relaxed);
    write(&room, Ask::Write(1)).await;
    assert_eq!(take(&mut events, 1).await.0, [1]);
    let first_host = room.entry().unwrap().session;
    plug.has_no_streams.send_replace(true);
    sleep(IDLE * 2).await;
    let first_host = hotel.hosts.iter().find(|host| *host.session() == first_host);
    first_host.unwrap().cordon().await.unwrap();
    write(&room, Ask::Write(2)).await;
    sleep(IDLE * 2).await;

    plug.set_cut(false);
    assert_eq!(take(&mut events, 1).await.0, [2]);
    sleep(Duration::from_secs(15)).await;
    assert_ne!(node.get::<Room>("room").state(), Some(TaskState::Running));
}

/// A replaced owner gets its links back long before its store, while the room sleeps in the store.
async fn assert_no_rollback_by_a_replaced_owner(reconnects: bool) {
    let (store, plug) = (MemoryStore::with_clock(Arc::new(TokioClock)), Plug::default());
    let connection = Connection::to(&store);
    let web = ready(Hotel::node("web", None, Some(&store))).await;
    let owner = Hotel::node("owner", Some(&web), None).store(connection.clone()).task(Room);
    let owner = ready(owner.network(Arc::new(plug.clone()))).await;
    let own = owner.run::<Room>("room", false).await.unwrap();
    write(&own, Ask::Write(1)).await;
    sleep(IDLE * 2).await;
    let heir = ready(Hotel::node("heir", Some(&web), Some(&store)).task(Room)).await;
    heir.cordon().await.unwrap();
    sleep(IDLE).await;

    // The other nodes learn of this wake only after the partition.
    plug.set_cut(true);
    write(&own, Ask::Read).await;
    connection.set_broken(true);
    heir.uncordon().await.unwrap();
    sleep(Duration::from_secs(12)).await;
    write(&web.get::<Room>("room"), Ask::Write(2)).await;
    sleep(IDLE * 2).await;

    // A new node has no tombstone of that sleep.
    let new = ready(Hotel::node("new", Some(&web), Some(&store))).await;
    let room = new.get::<Room>("room");
    let mut events = room.subscribe().saved_only().after(EventPosition::START).await.unwrap();
    let (numbers, last) = take(&mut events, 2).await;
    assert_eq!(numbers, [1, 2]);

    plug.set_cut(false);
    let replaced = Some((owner.session().clone(), TaskState::Running));
    until("gossip shows it", || room.entry().map(|it| (it.session, it.state)) == replaced).await;
    if reconnects {
        drop(events);
        events = room.subscribe().saved_only().after(last).await.unwrap();
    }
    for _ in 0..10 {
        assert_quiet(&mut events).await;
    }
    connection.set_broken(false);
    sleep(Duration::from_secs(15)).await;
    write(&room, Ask::Write(3)).await;
    assert_eq!(take(&mut events, 1).await.0, [3]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_replaced_owner_rolls_back_no_saved_event() {
    assert_no_rollback_by_a_replaced_owner(false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_replaced_owner_rolls_back_no_saved_event_of_a_subscriber_that_reconnects() {
    assert_no_rollback_by_a_replaced_owner(true).await;
}

async fn enqueue_in(node: &Node, delay: Duration) {
    let not_before_ms = Some(crate::clock::Clock::wall_ms(&TokioClock) + delay.as_secs() * 1000);
    let how = crate::store::Enqueue { not_before_ms, ..Default::default() };
    node.enqueue::<Room>("room", false, how).await.unwrap();
}

/// Two nodes that have each declared the other dead, and both start runs.
async fn partition() -> ([Node; 2], Plug) {
    let node = |id, seed| Hotel::node(id, seed, None).task(Room).queue().require_majority(false);
    let (a, plug) = (ready(node("a", None)).await, Plug::default());
    let b = ready(node("b", Some(&a)).network(Arc::new(plug.clone()))).await;
    sleep(Duration::from_secs(1)).await;
    plug.set_cut(true);
    sleep(Duration::from_secs(15)).await;
    ([a, b], plug)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_subscriber_by_name_follows_the_winner_when_both_sides_have_started_the_room() {
    for has_subscribed_first in [false, true] {
        let (nodes, plug) = partition().await;
        let mut sides = Vec::new();
        for (node, number) in nodes.iter().zip(1..) {
            let by_name = node.get::<Room>("room");
            let subscribe = || by_name.subscribe().after(EventPosition::START);
            let early = if has_subscribed_first { subscribe().await.ok() } else { None };
            let run = node.run::<Room>("room", false).await.unwrap();
            let mut of_run = run.subscribe().await.unwrap();
            let mut of_name = early.unwrap_or(subscribe().await.unwrap());
            write(&run, Ask::Write(number)).await;
            assert_eq!(take(&mut of_name, 1).await.0, [number]);
            assert_eq!(take(&mut of_run, 1).await.0, [number]);
            sides.push((of_name, of_run));
        }
        plug.set_cut(false);
        sleep(Duration::from_secs(15)).await;

        let kept = write(&nodes[0].get::<Room>("room"), Ask::Last(3)).await;
        for ((mut of_name, mut of_run), number) in sides.into_iter().zip(1..) {
            if kept[0] == number {
                assert_eq!(take(&mut of_name, 1).await.0, [3]);
                assert_eq!(take(&mut of_run, 1).await.0, [3]);
            } else {
                assert_eq!(next(&mut of_name).await, Some(Update::Lagged { missed: None }));
                assert_eq!(take(&mut of_name, 2).await.0, kept);
                assert_eq!(next(&mut of_run).await, Some(Update::Lagged { missed: None }));
            }
            assert_eq!((next(&mut of_name).await, next(&mut of_run).await), (None, None));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_by_name_follows_the_other_side_when_its_own_run_has_only_been_queued() {
    for is_queued_first in [false, true] {
        let ([a, b], plug) = partition().await;
        if is_queued_first {
            enqueue_in(&b, HOUR).await;
        }
        sleep(Duration::from_secs(1)).await;
        let room = a.run::<Room>("room", false).await.unwrap();
        write(&room, Ask::Write(1)).await;
        if !is_queued_first {
            enqueue_in(&b, HOUR).await;
        }
        let mut events = b.get::<Room>("room").subscribe().await.unwrap();
        plug.set_cut(false);
        assert_eq!(next(&mut events).await, Some(Update::Lagged { missed: None }));
        assert_eq!(take(&mut events, 1).await.0, [1]);
        write(&room, Ask::Last(2)).await;
        assert_eq!(take(&mut events, 1).await.0, [2]);
        assert_eq!(next(&mut events).await, None);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn subscribers_by_name_follow_the_room_that_both_sides_have_queued() {
    for delay in [20, 100].map(Duration::from_secs) {
        let (nodes, plug) = partition().await;
        let mut streams = Vec::new();
        for node in &nodes {
            enqueue_in(node, delay).await;
            streams.push(node.get::<Room>("room").subscribe::<u64>().await.unwrap());
        }
        plug.set_cut(false);
        sleep(delay + Duration::from_secs(5)).await;
        write(&nodes[0].get::<Room>("room"), Ask::Last(1)).await;
        for mut events in streams {
            let mut first = next(&mut events).await;
            if first == Some(Update::Lagged { missed: None }) {
                first = next(&mut events).await;
            }
            assert!(matches!(first, Some(Update::Event { event: 1, .. })), "{delay:?}: {first:?}");
            assert_eq!(next(&mut events).await, None);
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_subscriber_that_began_in_a_partition_gets_the_events_from_before_a_takeover() {
    let (mut hotel, plug) = (Hotel::new(false).await, Plug::default());
    let room = hotel.open(false).await;
    let node = Hotel::node("cut-off", Some(&hotel.web), None);
    let node = ready(node.network(Arc::new(plug.clone()))).await;
    until("it knows the room", || node.get::<Room>("room").state().is_some()).await;
    plug.has_no_streams.send_replace(true);
    sleep(Duration::from_millis(100)).await;
    let mut events = node.get::<Room>("room").subscribe().await.unwrap();
    assert_eq!(events.position(), None);
    write(&room, Ask::Write(1)).await;
    hotel.crash().await;
    write(&room, Ask::Write(2)).await;
    plug.set_cut(false);
    assert_eq!(take(&mut events, 2).await.0, [1, 2]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_last_step_answers_when_its_end_wins_over_a_takeover() {
    for heals_after in [0, 50, 150].map(Duration::from_millis) {
        let (mut patient, plug) = (timing(), Plug::default());
        (patient.silence_floor, patient.alone_after) =
            (Duration::from_secs(15), Duration::from_secs(15));
        patient.dead_node_grace = Duration::from_secs(60);
        patient.address_book = Duration::from_secs(120);
        let owner = Hotel::node("owner", None, None).task(Room).timing(patient);
        let owner = ready(owner.network(Arc::new(plug.clone()))).await;
        let room = owner.run::<Room>("room", false).await.unwrap();
        let heir = ready(Hotel::node("heir", Some(&owner), None).task(Room)).await;
        write(&room, Ask::Write(1)).await;
        let mut events = room.subscribe().saved_only().await.unwrap();
        plug.set_cut(true);
        let host = || heir.get::<Room>("room").entry().map(|it| (it.session, it.state));
        let taken_over = Some((heir.session().clone(), TaskState::Running));
        until("the heir has it", || host() == taken_over).await;

        // Without a link, the end waits for its replica while gossip brings the heir's claim.
        let heal = async {
            sleep(heals_after).await;
            plug.datagrams.cut.store(false, Ordering::Relaxed);
            sleep(Duration::from_secs(3)).await;
            plug.set_cut(false);
        };
        let (answer, ()) = tokio::join!(write(&room, Ask::Last(2)), heal);
        assert_eq!((answer, take(&mut events, 1).await.0), (vec![1, 2], vec![2]));
        until("it has finished", || host().is_some_and(|it| it.1 == TaskState::Finished)).await;
    }
}
