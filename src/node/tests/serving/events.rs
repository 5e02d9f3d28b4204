use super::*;
use crate::flow::{Flow, FlowCx};

#[tokio::test(start_paused = true)]
async fn a_subscription_begins_at_the_present_and_ends_with_the_run() {
    for has_store in [false, true] {
        let hotel = Hotel::new(has_store).await;
        let room = hotel.open(false).await;
        write(&room, Ask::Unsaved(1)).await;
        let mut at_once = room.subscribe().await.unwrap();
        let mut saved = hotel.other_web.get::<Room>("room").subscribe().saved_only().await.unwrap();
        write(&room, Ask::Unsaved(2)).await;
        assert_eq!(take(&mut saved, 1).await.0, [2]);
        write(&room, Ask::Last(3)).await;
        assert_eq!(take(&mut at_once, 2).await.0, [2, 3]);
        assert_eq!(take(&mut saved, 1).await.0, [3]);
        assert_eq!((next(&mut at_once).await, next(&mut saved).await), (None, None));

        let mut late = room.subscribe::<u64>().await.unwrap();
        assert_eq!(next(&mut late).await, None);
        let mut resumed = room.subscribe().after(EventPosition::START).await.unwrap();
        assert_eq!(take(&mut resumed, 3).await.0, [1, 2, 3]);
        assert_eq!(next(&mut resumed).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscription_ends_with_a_cancel() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let mut events = room.subscribe::<u64>().await.unwrap();
    room.cancel().await.unwrap();
    assert_eq!(next(&mut events).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_resumes_on_another_node_after_moves_and_crashes() {
    let mut hotel = Hotel::new(false).await;
    let mut events = hotel.room().subscribe().await.unwrap();
    let room = hotel.open(false).await;
    write(&room, Ask::Write(1)).await;
    let last = take(&mut events, 1).await.1.to_string();
    drop(events);
    write(&room, Ask::Unsaved(2)).await;
    hotel.deploy().await;
    write(&room, Ask::Write(3)).await;
    hotel.crash().await;
    let last: EventPosition = last.parse().unwrap();
    let mut events = hotel.other_web.get::<Room>("room").subscribe().after(last).await.unwrap();
    assert_eq!(take(&mut events, 2).await.0, [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_learns_of_the_events_that_a_crash_has_rolled_back() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let mut events = room.subscribe().await.unwrap();
    write(&room, Ask::Write(1)).await;
    let to = take(&mut events, 1).await.1;
    write(&room, Ask::Unsaved(2)).await;
    let lost = take(&mut events, 1).await.1;
    hotel.crash().await;
    assert_eq!(next(&mut events).await, Some(Update::RolledBack { to }));
    write(&room, Ask::Write(3)).await;
    assert_eq!(take(&mut events, 1).await.0, [3]);

    // Its number stands for another event by now.
    let mut resumed = hotel.other_web.get::<Room>("room").subscribe().after(lost).await.unwrap();
    assert_eq!(next(&mut resumed).await, Some(Update::RolledBack { to }));
    assert_eq!(take(&mut resumed, 1).await.0, [3]);
}

#[tokio::test(start_paused = true)]
async fn the_events_of_a_failed_step_are_rolled_back_and_never_saved() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let mut at_once = room.subscribe().await.unwrap();
    let mut saved = room.subscribe().saved_only().await.unwrap();
    spawn_call(&room, Ask::Fail(1));
    assert_eq!(take(&mut at_once, 1).await.0, [1]);
    assert_eq!(next(&mut at_once).await, Some(Update::RolledBack { to: EventPosition::START }));
    write(&room, Ask::Write(2)).await;
    assert_eq!(take(&mut at_once, 1).await.0, [2]);
    assert_eq!(take(&mut saved, 1).await.0, [2]);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_of_saved_events_is_given_no_position_that_can_be_rolled_back() {
    // The subscriber asks for its position during the step that fails, after it, or after the next one.
    for (has_store, asks_after) in
        [false, true].into_iter().flat_map(|it| [0, 1, 2].map(|n| (it, n)))
    {
        let hotel = Hotel::new(has_store).await;
        let room = hotel.open(false).await;
        let mut at_once = room.subscribe().await.unwrap();
        write(&room, Ask::Write(1)).await;
        let last_saved = take(&mut at_once, 1).await.1;
        spawn_call(&room, Ask::Fail(2));
        assert_eq!(take(&mut at_once, 1).await.0, [2]);
        let mut saved = room.subscribe().saved_only().await.unwrap();
        let check = |steps| {
            if steps == asks_after {
                assert_eq!(saved.position(), Some(last_saved));
            }
        };
        check(0);
        assert_eq!(next(&mut at_once).await, Some(Update::RolledBack { to: last_saved }));
        check(1);
        write(&room, Ask::Write(3)).await;
        assert_eq!(take(&mut at_once, 1).await.0, [3]);
        check(2);
        assert_eq!(take(&mut saved, 1).await.0, [3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_subscriber_is_told_that_it_lags_and_delays_nobody() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let mut slow = room.subscribe::<String>().await.unwrap();
    let mut quick = room.subscribe::<String>().await.unwrap();
    for _ in 0..10 {
        write(&room, Ask::Burst(2000, 1)).await;
        for _ in 0..2000 {
            assert!(matches!(next(&mut quick).await, Some(Update::Event { .. })));
        }
    }
    assert_eq!(next(&mut slow).await, Some(Update::Lagged { missed: Some(20_000 - 16_384) }));
    assert!(matches!(next(&mut slow).await, Some(Update::Event { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_position_before_the_backlog_lags() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    write(&room, Ask::Burst(1100, 1)).await;
    hotel.deploy().await;
    let mut events = room.subscribe::<String>().after(EventPosition::START).await.unwrap();
    assert_eq!(next(&mut events).await, Some(Update::Lagged { missed: Some(76) }));
}

#[tokio::test(start_paused = true)]
async fn an_event_of_another_type_is_reported() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let mut events = room.subscribe::<u64>().await.unwrap();
    write(&room, Ask::Burst(1, 1)).await;
    write(&room, Ask::Write(1)).await;
    assert!(matches!(next(&mut events).await, Some(Update::Unreadable { .. })));
    assert_eq!(take(&mut events, 1).await.0, [1]);
}

const NIGHT: Duration = Duration::from_secs(30);

/// Emits 1, sleeps, and emits 2. Its second step fails once, after an event.
struct Report;

impl Flow for Report {
    const KIND: &'static str = "report";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        f.step("first", async |s| s.emit(&1).map(drop)).await?;
        f.sleep("night", NIGHT).await?;
        f.step("second", async |s| {
            s.emit(&(s.attempt() * 2 - 2))?;
            if s.attempt() == 1 { Err(Error::retry("once")) } else { Ok(()) }
        })
        .await
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_steps_of_a_flow_emit_events_also_around_a_sleep_in_the_store() {
    for has_store in [false, true] {
        let store = has_store.then(|| MemoryStore::with_clock(Arc::new(TokioClock)));
        let a = ready(Hotel::node("a", None, store.as_ref()).task(Report)).await;
        let web = ready(Hotel::node("web", Some(&a), store.as_ref())).await;
        let flow = web.get::<Report>("report");
        let mut early = flow.subscribe().saved_only().await.unwrap();
        web.run::<Report>("report", ()).await.unwrap();
        assert_eq!(take(&mut early, 1).await.0, [1]);
        sleep(NIGHT / 2).await;
        let mut present = a.get::<Report>("report").subscribe().saved_only().await.unwrap();
        let resumed = a.get::<Report>("report").subscribe().after(EventPosition::START);
        assert_eq!(take(&mut resumed.await.unwrap(), 1).await.0, [1]);
        sleep(NIGHT / 2).await;
        for events in [&mut early, &mut present] {
            assert_eq!(take(events, 1).await.0, [2]);
            assert_eq!(next(events).await, None);
        }
    }
}

/// Emits its argument, and then fails the run if that is 0.
struct Brief;

impl Task for Brief {
    const KIND: &'static str = "brief";
    type Args = u64;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, number: &u64, (): &mut ()) -> Result<Step<()>> {
        cx.emit(number)?;
        if *number > 0 {
            return Ok(Step::Done(()));
        }
        sleep(Duration::from_secs(1)).await;
        cx.emit(number)?;
        Err(Error::fatal("a bug"))
    }
}

#[tokio::test(start_paused = true)]
async fn the_events_of_the_step_that_fails_the_run_are_rolled_back() {
    let a = ready(Hotel::node("a", None, None).task(Brief)).await;
    let web = ready(Hotel::node("web", Some(&a), None)).await;
    let task = web.get::<Brief>("brief");
    let mut at_once = task.subscribe::<u64>().await.unwrap();
    let mut saved = task.subscribe::<u64>().saved_only().await.unwrap();
    web.run::<Brief>("brief", 0).await.unwrap();
    take(&mut at_once, 1).await;
    let rest: Vec<_> = timeout(SOON, at_once.collect()).await.unwrap();
    assert_eq!(rest.last(), Some(&Update::RolledBack { to: EventPosition::START }));
    assert_eq!(next(&mut saved).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_by_name_follows_the_queued_run_and_not_the_one_before() {
    let store = MemoryStore::with_clock(Arc::new(TokioClock));
    let a = ready(Hotel::node("a", None, Some(&store)).task(Brief)).await;
    let web = ready(Hotel::node("web", Some(&a), Some(&store))).await;
    for number in 1..4 {
        let mut how = crate::store::Enqueue::default().again();
        how.not_before_ms = Some(crate::clock::Clock::wall_ms(&TokioClock) + 2000);
        let task = web.enqueue::<Brief>("brief", number, how).await.unwrap();
        let mut events = web.get::<Brief>("brief").subscribe().await.unwrap();
        assert_eq!(take(&mut events, 1).await.0, [number]);
        assert_eq!(next(&mut events).await, None);
        task.output().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_follow_the_run_that_wins_when_several_nodes_start_it() {
    let mut hosts: Vec<Node> = Vec::new();
    for id in ["a", "b", "c"] {
        // Nodes that agree on a place would leave the start to that node.
        let host = Hotel::node(id, hosts.first(), None)
            .strategy(crate::rules::placement::Strategy::Random);
        hosts.push(ready(host.task(Room)).await);
    }
    sleep(Duration::from_secs(1)).await;
    for number in 0..10 {
        let name = format!("room/{number}");
        let rooms: Vec<_> = hosts.iter().map(|host| host.get::<Room>(&name)).collect();
        let mut streams = Vec::new();
        for room in &rooms {
            streams.push(room.subscribe().await.unwrap());
        }
        let write = async |(at, room): (u64, &Handle<Room>)| {
            sleep(Duration::from_millis(at * number % 4)).await;
            room.ask::<_, Vec<u64>>(Ask::Write(1)).or_start(false).await
        };
        futures_util::future::try_join_all((0..).zip(&rooms).map(write)).await.unwrap();
        for events in &mut streams {
            assert_eq!(take(events, 3).await.0, [1; 3]);
        }
    }
}

/// Emits 0, and sleeps for a night. Then it emits 1 to its argument, and ends.
/// With `true`, it does so after each night instead.
struct Digest;

impl Task for Digest {
    const KIND: &'static str = "digest";
    type Args = (u64, bool);
    type State = bool;
    type Output = ();

    async fn step(&self, cx: &mut Cx, args: &(u64, bool), slept: &mut bool) -> Result<Step<()>> {
        if !std::mem::replace(slept, true) {
            cx.emit(&0)?;
            sleep(Duration::from_secs(1)).await;
            return Ok(Step::Wait(NIGHT));
        }
        let (last, repeats) = *args;
        (1..=last).try_for_each(|number| cx.emit(&number).map(drop))?;
        Ok(if repeats { Step::Wait(NIGHT) } else { Step::Done(()) })
    }
}

/// Returns the task's node, the subscriber's node, and the stream after its first event.
async fn follow_digest(args: (u64, bool)) -> (Node, Node, Subscription<u64>) {
    let store = MemoryStore::with_clock(Arc::new(TokioClock));
    let a = ready(Hotel::node("a", None, Some(&store)).task(Digest)).await;
    let web = ready(Hotel::node("web", Some(&a), Some(&store))).await;
    let mut events = web.get::<Digest>("digest").subscribe().await.unwrap();
    a.run::<Digest>("digest", args).await.unwrap();
    take(&mut events, 1).await;
    sleep(NIGHT).await;
    (a, web, events)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_subscriber_gets_more_than_the_backlog_from_a_task_that_wakes_briefly() {
    let (_a, _web, mut events) = follow_digest((2000, true)).await;
    for _ in 0..2 {
        assert_eq!(take(&mut events, 2000).await.0, Vec::from_iter(1..=2000));
        sleep(NIGHT).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_stream_does_not_end_short_in_silence_when_the_next_run_follows_at_once() {
    let (a, _web, mut events) = follow_digest((1, false)).await;
    a.get::<Digest>("digest").output().await.unwrap();
    let again = crate::store::Enqueue::default().again();
    a.enqueue::<Digest>("digest", (1, false), again).await.unwrap();
    let update = next(&mut events).await;
    let is_told = matches!(update, Some(Update::Event { event: 1, .. } | Update::Lagged { .. }));
    assert!(is_told, "{update:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_subscriber_that_resumes_on_a_sleeping_room_learns_of_a_rollback() {
    for has_other_subscriber in [false, true] {
        let mut hotel = Hotel::new(true).await;
        let room = hotel.open(false).await;
        let mut events = room.subscribe().await.unwrap();
        write(&room, Ask::Write(1)).await;
        let to = take(&mut events, 1).await.1;
        write(&room, Ask::Unsaved(2)).await;
        let lost = take(&mut events, 1).await.1;
        let _other = has_other_subscriber.then_some(events);
        hotel.crash().await;
        write(&room, Ask::Write(3)).await;
        sleep(IDLE * 2).await;
        assert_eq!(room.state(), Some(TaskState::Waiting));

        let mut resumed = room.subscribe().after(lost).await.unwrap();
        assert_eq!(next(&mut resumed).await, Some(Update::RolledBack { to }));
        assert_eq!(take(&mut resumed, 1).await.0, [3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_task_serves_its_events_after_a_deploy_and_a_crash() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    write(&room, Ask::Write(1)).await;
    room.pause().await.unwrap();
    for crashes in [false, true] {
        sleep(IDLE).await;
        let owner = room.entry().unwrap().session;
        let host = hotel.hosts.extract_if(.., |it| *it.session() == owner).next().unwrap();
        if crashes {
            host.close().await;
        } else {
            host.leave().await.unwrap();
        }
        let mut events = room.subscribe().saved_only().after(EventPosition::START).await.unwrap();
        assert_eq!(take(&mut events, 1).await.0, [1]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_outlive_the_runtime_of_the_first_one() {
    let node = ready(real_builder("a", Seeds::None, Arc::default()).task(Room)).await;
    let room = node.run::<Room>("room", false).await.unwrap();
    let subscribing = room.subscribe::<u64>().into_future();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _first = std::thread::spawn(move || runtime().block_on(subscribing)).join().unwrap();
    let mut second = room.subscribe().await.unwrap();
    write(&room, Ask::Write(1)).await;
    assert_eq!(take(&mut second, 1).await.0, [1]);
}
