use super::plug::Plug;
use super::*;
use crate::node::tests::logging::log_of_this_thread;

async fn casts_arrive_in_order_through_deploys(has_store: bool, sleeps: bool) {
    let mut hotel = Hotel::new(has_store).await;
    let room = hotel.open(sleeps).await;
    // Faster than the room, so its mailbox is never empty.
    let writers = Writers::start(1, move |number| {
        let room = room.clone();
        async move {
            room.cast(Ask::Slow(number, 4)).await.unwrap();
            sleep(Duration::from_millis(2)).await;
        }
    });
    for _ in 0..3 {
        hotel.deploy().await;
    }
    let written = writers.stop().await;
    assert_eq!(hotel.read().await, written);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn casts_follow_their_task_in_order() {
    casts_arrive_in_order_through_deploys(false, false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn casts_follow_a_task_that_idles_in_a_wait() {
    casts_arrive_in_order_through_deploys(false, true).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn casts_follow_their_task_with_a_store() {
    casts_arrive_in_order_through_deploys(true, true).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn casts_from_the_tasks_own_node_follow_it() {
    let mut hotel = Hotel::new(false).await;
    hotel.open(false).await;
    let owner = hotel.replace_owner().await;
    for number in 0..500 {
        owner.get::<Room>("room").cast(Ask::Slow(number, 20)).await.unwrap();
    }
    owner.leave().await.unwrap();
    let read = hotel.room().ask::<_, Vec<u64>>(Ask::Read).timeout(HOUR).await;
    assert_eq!(read.unwrap(), Vec::from_iter(0..500));
}

#[tokio::test(start_paused = true)]
async fn a_cast_ends_a_long_wait() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(true).await;
    let mut events = room.subscribe().await.unwrap();
    room.cast(Ask::Write(1)).await.unwrap();
    assert_eq!(take(&mut events, 1).await.0, [1]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn casts_wait_through_a_pause_and_a_deploy() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    for number in 0..50 {
        room.cast(Ask::Slow(number, 100)).await.unwrap();
    }
    room.pause().await.unwrap();
    sleep(Duration::from_secs(5)).await;
    hotel
        .hosts
        .iter()
        .find(|it| *it.session() == room.entry().unwrap().session)
        .unwrap()
        .leave()
        .await
        .unwrap();
    room.resume().await.unwrap();
    until("it runs", || room.state() == Some(TaskState::Running)).await;
    assert_eq!(hotel.read().await, Vec::from_iter(0..50));
}

#[tokio::test(start_paused = true)]
async fn casts_that_a_task_leaves_unread_at_its_end_are_logged() {
    let (file, _listening) = log_of_this_thread();
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    for ask in [Ask::Slow(1, 100), Ask::Last(2), Ask::Write(3), Ask::Write(4)] {
        room.cast(ask).await.unwrap();
    }
    room.output().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let log = std::fs::read_to_string(file.path()).unwrap();
    let line = log.lines().find(|line| line.contains("the task has ended without reading it"));
    assert!(line.is_some_and(|it| it.contains("WARN") && it.contains("messages=2")), "{log}");
}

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

/// Adds each number after a child has run for so many milliseconds.
struct Delegator;

impl Task for Delegator {
    const KIND: &'static str = "delegator";
    type Args = ();
    type State = Vec<u64>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), numbers: &mut Vec<u64>) -> Result<Step<()>> {
        let Some(request) = cx.receive::<Option<u64>>().await else { return Ok(Step::More) };
        if let Some(pause_ms) = request.message {
            let child = cx.child::<Count>("slow", CountTo { end: 1, pause_ms }).await?;
            cx.wait(&child).await?;
            numbers.push(pause_ms);
        }
        request.answer_unsaved(numbers.clone());
        Ok(Step::More)
    }
}

/// Moves the task while a cast waits for its child. Returns the task's numbers, and the log.
async fn move_during_a_cast(pause_ms: u64) -> (Vec<u64>, String) {
    let (file, _listening) = log_of_this_thread();
    let may_end = || Arc::new(AtomicBool::new(true));
    let node = |id, seed| ready(builder(id, seeds_of(seed), may_end()).task(Delegator));
    let a = node("a", None).await;
    let task = a.run::<Delegator>("delegator", ()).await.unwrap();
    let _b = node("b", Some(&a)).await;
    task.cast(Some(pause_ms)).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    task.move_to("b").await.unwrap();
    let numbers = task.ask(None::<u64>).await.unwrap();
    (numbers, std::fs::read_to_string(file.path()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_read_a_cast_does_not_yield_its_wait_to_a_move() {
    let (numbers, log) = move_during_a_cast(700).await;
    assert_eq!(numbers, [700]);
    assert!(!log.contains("not delivered"), "{log}");
}

#[tokio::test(start_paused = true)]
async fn a_cast_whose_step_outlasts_the_grace_is_logged() {
    let (numbers, log) = move_during_a_cast(3_600_000).await;
    assert!(numbers.is_empty());
    assert!(log.contains("the step that read it was rolled back"), "{log}");
}

#[tokio::test(start_paused = true)]
async fn a_cast_whose_step_fails_is_logged() {
    let (file, _listening) = log_of_this_thread();
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    room.cast(Ask::Unsaved(1)).await.unwrap();
    room.cast(Ask::Fail(2)).await.unwrap();
    assert_eq!(hotel.read().await, [1]);
    let log = std::fs::read_to_string(file.path()).unwrap();
    let line = log.lines().find(|line| line.contains("the step that read it was rolled back"));
    assert!(line.is_some_and(|it| it.contains("WARN") && it.contains("messages=1")), "{log}");
}

#[tokio::test(start_paused = true)]
async fn the_sender_of_recent_casts_logs_a_crash_and_not_a_deploy() {
    let (file, _listening) = log_of_this_thread();
    let doubts = || {
        let log = std::fs::read_to_string(file.path()).unwrap();
        log.lines().filter(|it| it.contains("may be lost")).map(str::to_owned).collect::<Vec<_>>()
    };
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    room.cast(Ask::Write(1)).await.unwrap();
    hotel.deploy().await;
    hotel.read().await;
    assert_eq!(doubts(), [""; 0]);

    for number in 2..5 {
        room.cast(Ask::Slow(number, 60_000)).await.unwrap();
    }
    hotel.crash().await;
    assert_eq!(hotel.read().await, [1]);
    assert!(matches!(&doubts()[..], [line] if line.contains("messages=3")), "{:?}", doubts());
}

#[tokio::test(start_paused = true)]
async fn a_cast_that_has_waited_for_earlier_casts_goes_to_the_present_owner() {
    let (hotel, plug) = (Hotel::new(false).await, Plug::default());
    let first = Hotel::node("first", Some(&hotel.web), None).task(Room);
    let first = ready(first.network(Arc::new(plug.clone()))).await;
    let room = hotel.open_on(&first).await;
    room.cast(Ask::Write(1)).await.unwrap();
    move_room(&room, &hotel.hosts[0]).await;

    // The next cast waits in vain for the first node to say that it holds no earlier one.
    plug.stall_streams();
    let sender = room.clone();
    let cast = tokio::spawn(async move { sender.cast(Ask::Write(2)).await });
    move_room(&room, &hotel.hosts[1]).await;
    hotel.hosts[0].close().await;
    assert!(!cast.is_finished());
    cast.await.unwrap().unwrap();
    assert_eq!(hotel.read().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_cast_does_not_overtake_those_that_have_moved_twice() {
    assert_order_through_two_moves(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_cast_does_not_overtake_those_on_a_node_that_its_sender_never_wrote_to() {
    assert_order_through_two_moves(false).await;
}

async fn assert_order_through_two_moves(calls_between: bool) {
    let hotel = Hotel::new(false).await;
    let last = ready(Hotel::node("last", Some(&hotel.web), None).task(Room)).await;
    hotel.open_on(&hotel.hosts[0]).await;
    let room = last.get::<Room>("room");
    until("the sender knows the room", || runs_on(&room, &hotel.hosts[0])).await;
    for number in 0..20 {
        room.cast(Ask::Slow(number, 300)).await.unwrap();
    }
    move_room(&room, &hotel.hosts[1]).await;
    let wait = Duration::from_millis(200);
    if calls_between {
        // This call waits until the casts have left the first node, and then behind them.
        room.ask::<_, Vec<u64>>(Ask::Read).timeout(wait).await.unwrap_err();
    } else {
        hotel.hosts[0].leave().await.unwrap();
        sleep(wait).await;
    }

    let cast_on_arrival = async {
        let mut changes = last.registry().changes_of(&room.name().unwrap());
        while !runs_on(&room, &last) {
            changes.next().await.unwrap();
        }
        room.cast(Ask::Write(20)).await.unwrap();
    };
    tokio::join!(move_room(&room, &last), cast_on_arrival);
    assert_eq!(hotel.read().await, Vec::from_iter(0..=20));
}
