use super::*;
use crate::node::tests::logging::log_of_this_thread;

#[tokio::test(start_paused = true)]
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
    let refused = room.cast(Ask::Echo("x".repeat(17 << 20))).await;
    assert!(matches!(refused, Err(MailError::Refused { .. })), "{refused:?}");
    let log = std::fs::read_to_string(file.path()).unwrap();
    assert!(log.lines().any(|it| it.contains("WARN") && it.contains("over the limit")), "{log}");
}

/// Makes each node believe that it has a peer of 0.2.0, until its peers change.
fn pretend_older_peer(hotel: &Hotel, older: &SessionId) {
    let all = || hotel.hosts.iter().chain([&hotel.web, &hotel.other_web]);
    let peers = all().map(|node| (node.session().clone(), node.session() != older));
    let peers: std::collections::BTreeMap<_, _> = peers.collect();
    all().for_each(|node| node.local().board.offices.set_peers(peers.clone()));
}

#[tokio::test(start_paused = true)]
async fn an_older_node_gets_no_large_message_and_no_key() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    pretend_older_peer(&hotel, &room.entry().unwrap().session);
    let large = room.cast(Ask::Echo("x".repeat(70_000))).await;
    assert!(
        matches!(&large, Err(MailError::Refused { why, .. }) if why.contains("62 KiB")),
        "{large:?}"
    );
    let keyed = room.ask::<_, Vec<u64>>(Ask::Write(1)).key("k").await;
    assert!(matches!(keyed, Err(MailError::OlderNode { .. })), "{keyed:?}");
    assert_eq!(write(&room, Ask::Write(2)).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn beside_an_older_node_a_task_leaves_a_state_without_anything_behind_it() {
    let hotel = Hotel::new(true).await;
    let room = hotel.open(false).await;
    let stored = async || {
        let run = room.entry().unwrap().run.uuid;
        let name = Name::new("room").unwrap();
        hotel.web.backend().stored_checkpoint(&name, run).await.unwrap().unwrap()
    };
    write(&room, Ask::Burst(100, 1000)).await;
    assert!(crate::codec::decode::<Vec<u64>>(&stored().await.1).is_err());
    pretend_older_peer(&hotel, hotel.other_web.session());
    room.pause().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let (header, state) = stored().await;
    assert_eq!(crate::codec::decode::<Vec<u64>>(&state), Ok(Vec::new()));
    assert!(header.attachment.is_some());
}
