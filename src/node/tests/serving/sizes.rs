use std::sync::atomic::AtomicU64;

use super::*;
use crate::node::tests::logging::log_of_this_thread;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn messages_answers_and_events_of_several_mib_reach_other_nodes() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let text = "x".repeat(5 << 20);
    assert_eq!(room.call::<_, String>(SOON, Ask::Echo(text.clone())).await.unwrap(), text);
    let mut events = room.subscribe::<String>().saved_only().await.unwrap();
    write(&room, Ask::Burst(3, 3 << 20)).await;
    hotel.crash().await;
    for _ in 0..3 {
        let event = next(&mut events).await;
        assert!(matches!(event, Some(Update::Event { event, .. }) if event.len() == 3 << 20));
    }

    let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
    let hear = move |text: String| std::future::ready(heard.send(text.len()).is_ok());
    let _member = hotel.other_web.names().join_process("group", &(), hear).await.unwrap();
    until("it has joined", || !hotel.web.names().members("group").is_empty()).await;
    assert_eq!(hotel.web.names().publish("group", text.clone()).await, 1);
    assert_eq!(hears.recv().await, Some(text.len()));
}

#[tokio::test(start_paused = true)]
async fn a_message_over_the_limit_is_refused_and_logged() {
    let (file, _listening) = log_of_this_thread();
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let refused = room.call::<_, String>(SOON, Ask::Echo("x".repeat(17 << 20))).await;
    assert!(matches!(refused, Err(MailError::Refused { .. })), "{refused:?}");
    let log = std::fs::read_to_string(file.path()).unwrap();
    assert!(log.lines().any(|it| it.contains("WARN") && it.contains("over the limit")), "{log}");
}

/// Adds members that count their messages.
async fn join_members(
    node: &Node,
    count: usize,
    heard: &Arc<AtomicU64>,
) -> Vec<impl Sized + use<>> {
    let mut members = Vec::new();
    for _ in 0..count {
        let heard = Arc::clone(heard);
        let hear = move |_: String| std::future::ready(heard.fetch_add(1, Ordering::Relaxed));
        members.push(node.names().join_process("group", &(), hear).await.unwrap());
    }
    members
}

#[tokio::test(start_paused = true)]
async fn a_large_message_reaches_many_members_of_one_node() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let (heard, message) = (Arc::default(), "x".repeat(1 << 20));
    let _members = join_members(&b, 400, &heard).await;
    until("all have joined", || a.names().members("group").len() == 400).await;
    assert_eq!(a.names().try_publish("group", &message), 400);
    // The future is `Send`, also for a message that is not `Sync`.
    let (names, message) = (a.names(), std::cell::RefCell::new(message));
    let publishing = tokio::spawn(async move { names.publish("group", message).await });
    assert_eq!(publishing.await.unwrap(), 400);
    until("all have both", || heard.load(Ordering::Relaxed) == 800).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_stuck_member_leaves_the_memory_of_its_node_to_the_other_members() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let (heard, message) = (Arc::default(), "x".repeat(4 << 20));
    let _healthy = join_members(&b, 1, &heard).await;
    let stuck = |_: String| std::future::pending::<()>();
    let _stuck = b.names().join_process("group", &(), stuck).await.unwrap();
    until("both have joined", || a.names().members("group").len() == 2).await;
    let mut counts = Vec::new();
    for sent in 1..=70 {
        counts.push(a.names().try_publish("group", &message));
        until("the healthy member has it", || heard.load(Ordering::Relaxed) == sent).await;
    }
    // One is being handled, and seven fit into 32 MiB.
    assert_eq!(counts.iter().filter(|count| **count == 2).count(), 8);
}
