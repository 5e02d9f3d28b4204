//! Casts to the members of a group, and the casts that a node of 0.5.0 sends to tasks.

use super::*;
use crate::link::Receive;
use crate::messaging::{Body, Purpose, WireMessage};
use crate::node::tests::logging::log_of_this_thread;
use crate::rules::names::Scope;

#[tokio::test(start_paused = true)]
async fn a_stuck_member_delays_neither_the_publisher_nor_the_other_members() {
    let (file, _listening) = log_of_this_thread();
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
    let hear = move |number: u64| std::future::ready(heard.send(number).is_ok());
    let _healthy = b.names().join_process("group", &(), hear).await.unwrap();
    let stuck = |_: u64| std::future::pending::<()>();
    let _near = a.names().join_process("group", &(), stuck).await.unwrap();
    let _far = b.names().join_process("group", &(), stuck).await.unwrap();
    until("all have joined", || a.names().members("group").len() == 3).await;
    let mut last = 0;
    for number in 0..3000_u64 {
        last = a.names().try_publish("group", &number);
        assert_eq!(hears.recv().await, Some(number));
    }
    assert_eq!(last, 1);
    let log = std::fs::read_to_string(file.path()).unwrap();
    assert!(log.contains("too many messages wait"), "{log}");
}

/// Sends the message of `Handle::cast` in 0.5.0, which is that of a cast to a process.
async fn cast(from: &Node, to: &Node, message: impl crate::messaging::Message) {
    let (router, room) = (&from.local().shared_state.tasks, Name::new("room").unwrap());
    assert!(router.cast(to.session(), &room, Body::new(message)).await.is_ok());
}

/// Delivers the letter with which 0.5.0 sends an unread cast after its task.
fn forward(hotel: &Hotel, to: &Node, ask: Ask) {
    let letter = WireMessage::Post {
        to: Name::new("room").unwrap(),
        body: Body::new(ask).encoded().unwrap(),
        call: None,
        number: None,
        from: Some(hotel.web.session().clone()),
        purpose: Some(Purpose::Forwarded),
        left_ms: None,
    };
    let letter = crate::msgpack::encode(&(Scope::Tasks, letter)).unwrap();
    to.local().shared_state.routers.receive(hotel.other_web.session(), letter);
}

/// For each warning with this cause, the number of lost messages.
fn reported(log: &std::path::Path, cause: &str) -> Vec<usize> {
    let log = std::fs::read_to_string(log).unwrap();
    let count = |line: &str| line.split_once("messages=")?.1.split(' ').next()?.parse().ok();
    log.lines().filter(|it| it.contains("WARN") && it.contains(cause)).filter_map(count).collect()
}

#[tokio::test(start_paused = true)]
async fn a_running_task_reads_the_casts_of_the_last_release_in_order() {
    let hotel = Hotel::new(false).await;
    let host = &hotel.hosts[0];
    let room = hotel.open_on(host).await;
    hotel.read().await;
    forward(&hotel, host, Ask::Unsaved(0));
    // More than a sender may have unacknowledged.
    for number in 1..600 {
        cast(&hotel.web, host, Ask::Unsaved(number)).await;
    }
    assert_eq!(hotel.read().await, Vec::from_iter(0..600));

    let router = &hotel.web.local().shared_state.tasks;
    let holds_casts = router.request(host.session(), &room.name().unwrap(), Purpose::Flush).await;
    assert_eq!(holds_casts.ok().map(Body::open), Some(Ok(false)));
}

#[tokio::test(start_paused = true)]
async fn each_cast_of_the_last_release_that_a_task_does_not_keep_is_logged() {
    const UNREAD: &str = "the task has not read it here";
    let (file, _listening) = log_of_this_thread();
    let hotel = Hotel::new(false).await;
    let (host, other) = (&hotel.hosts[0], &hotel.hosts[1]);
    let room = hotel.open_on(host).await;
    hotel.read().await;
    // Each kind of loss is logged once a second.
    let pause = || sleep(Duration::from_secs(2));

    cast(&hotel.web, other, Ask::Unsaved(1)).await;
    pause().await;
    forward(&hotel, other, Ask::Unsaved(2));
    pause().await;
    assert_eq!(reported(file.path(), UNREAD), [1, 1]);

    cast(&hotel.web, host, true).await;
    cast(&hotel.web, host, Ask::Fail(3)).await;
    pause().await;
    assert_eq!(reported(file.path(), "expects a different type"), [1]);
    assert_eq!(reported(file.path(), "the step that read it was rolled back"), [1]);

    for ask in [Ask::Slow(4, 100), Ask::Last(5), Ask::Write(6), Ask::Write(7)] {
        cast(&hotel.web, host, ask).await;
    }
    room.output().await.unwrap();
    pause().await;
    assert_eq!(reported(file.path(), UNREAD), [1, 1, 2]);
}
