use super::plug::Plug;
use super::*;
use crate::link::Receive;
use crate::messaging::WireMessage;
use crate::msgpack;
use crate::rules::names::Scope;

async fn no_write_is_lost_or_doubled<T: crate::task::Job<Args = bool>>(has_store: bool) {
    let mut hotel = Hotel::new(has_store).await;
    let mut events = hotel.other_web.get::<T>("room").subscribe().saved_only().await.unwrap();
    let room = hotel.web.get::<T>("room");
    let writers = Writers::start(8, move |number| {
        let asking = room.ask::<_, Vec<u64>>(Ask::Slow(number, 3)).or_start(false);
        async move { assert_eq!(asking.await.unwrap(), [number]) }
    });
    for _ in 0..2 {
        hotel.deploy().await;
        hotel.crash().await;
    }
    sleep(Duration::from_secs(1)).await;
    let written = writers.stop().await;
    let held = hotel.read().await;
    assert!(written.len() > 100);
    assert_eq!(sorted(held.clone()), written);
    assert_eq!(take(&mut events, held.len()).await.0, held);
    assert_quiet(&mut events).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_task_loses_and_doubles_no_write_through_deploys_and_crashes() {
    no_write_is_lost_or_doubled::<Room>(false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_run_loses_and_doubles_no_write_through_deploys_and_crashes() {
    no_write_is_lost_or_doubled::<Running<Hall>>(false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_write_is_lost_or_doubled_with_a_store() {
    no_write_is_lost_or_doubled::<Room>(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_undoes_a_plain_answer_and_not_a_saved_one() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    write(&room, Ask::Write(1)).await;
    write(&room, Ask::Unsaved(2)).await;
    hotel.crash().await;
    assert_eq!(hotel.read().await, [1]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_deploy_fails_no_call_to_a_run_that_saves_and_then_answers() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.web.run::<Running<Hall>>("room", true).await.unwrap();
    let writers = Writers::start(4, move |number| {
        let room = room.clone();
        async move { drop(room.call::<_, Vec<u64>>(SOON, Ask::Slow(number, 5)).await.unwrap()) }
    });
    for _ in 0..3 {
        hotel.deploy().await;
    }
    let written = writers.stop().await;
    assert_eq!(sorted(hotel.read().await), written);
}

/// Keeps its requests, and answers none.
struct Hoarder;

impl Run for Hoarder {
    const KIND: &'static str = "hoarder";
    type Args = ();
    type State = ();
    type Output = ();

    async fn run(&self, cx: &mut RunCx<()>, (): &()) -> Result<()> {
        let mut requests = Vec::<Request<()>>::new();
        loop {
            requests.extend(cx.receive().await);
            cx.checkpoint(&()).await?;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn requests_that_are_never_answered_delay_a_drain_by_one_grace_in_all() {
    let node = |id, seed| ready(builder(id, seeds_of(seed), Arc::default()).task(Running(Hoarder)));
    let a = node("a", None).await;
    let mut calls = Vec::new();
    for number in 0..200 {
        let task = a.run::<Running<Hoarder>>(format!("hoarder/{number}"), ()).await.unwrap();
        calls.push(tokio::spawn(async move { task.call::<_, ()>(HOUR, ()).await }));
    }
    let _b = node("b", Some(&a)).await;
    let report = a.drain().await;
    assert_eq!(report.moved, 200);
    let grace = timing().stop_grace;
    assert!((grace..grace * 2).contains(&report.elapsed), "{:?}", report.elapsed);
    for call in calls {
        assert!(matches!(call.await.unwrap(), Err(MailError::Ended { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_key_gets_the_first_answer_from_any_node_and_after_any_move() {
    let mut hotel = Hotel::new(false).await;
    let (room, elsewhere) = (hotel.open(false).await, hotel.other_web.get::<Room>("room"));
    let keyed = |room: &Handle<Room>| room.ask::<_, Vec<u64>>(Ask::Write(1)).key("k").into_future();
    let (first, second) = tokio::join!(keyed(&room), keyed(&elsewhere));
    assert_eq!((first.unwrap(), second.unwrap()), (vec![1], vec![1]));
    write(&room, Ask::Write(2)).await;
    hotel.deploy().await;
    assert_eq!(keyed(&elsewhere).await.unwrap(), [1]);
    hotel.crash().await;
    assert_eq!(keyed(&room).await.unwrap(), [1]);
    assert_eq!(hotel.read().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_run_remembers_its_last_keys_and_a_bounded_part_of_their_answers() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let slow = |key: u64| room.ask::<_, Vec<u64>>(Ask::Slow(key, 0)).key(key.to_string());
    for key in 0..1025 {
        slow(key).await.unwrap();
    }
    // The keys no longer fit into a header.
    hotel.crash().await;
    slow(1).await.unwrap();
    assert_eq!(hotel.read().await.len(), 1025);
    // An older key lasts for ten minutes.
    slow(0).await.unwrap();
    assert_eq!(hotel.read().await.len(), 1025);

    let echo = |key: &str| room.ask::<_, String>(Ask::Echo("x".repeat(200 << 10))).key(key);
    echo("a").await.unwrap();
    echo("b").await.unwrap();
    assert_eq!(echo("b").await.unwrap().len(), 200 << 10);
    assert!(matches!(echo("a").await, Err(MailError::AnswerForgotten { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_step_fails_is_not_repeated_and_leaves_its_key_free() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    let failed = room.ask::<_, Vec<u64>>(Ask::Fail(1)).key("k").await;
    assert!(matches!(failed, Err(MailError::Ended { .. })), "{failed:?}");
    assert_eq!(room.ask::<_, Vec<u64>>(Ask::Write(2)).key("k").await.unwrap(), [2]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_last_step_answers_when_the_end_is_recorded() {
    for has_store in [false, true] {
        let mut hotel = Hotel::new(has_store).await;
        let room = hotel.open(false).await;
        let owner = hotel.replace_owner().await;
        let last = |key| room.ask::<_, Vec<u64>>(Ask::Last(1)).key(key);
        assert_eq!(last("k").await.unwrap(), [1]);
        assert_eq!(last("k").await.unwrap(), [1]);
        assert!(matches!(last("another").await, Err(MailError::NotFound { .. })));
        owner.close().await;
        timeout(SOON, room.output()).await.unwrap().unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(matches!(last("k").await, Err(MailError::Ended { .. })));
        let late = room.ask::<_, Vec<u64>>(Ask::Read).or_start(false).await;
        assert!(matches!(late, Err(MailError::NotFound { .. })), "{late:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_says_why_its_task_was_not_started() {
    let web = start("web", None).await;
    let refused = web.get::<Room>("room").ask::<_, ()>(Ask::Read).or_start(false).await;
    let Err(MailError::NotStarted { why, .. }) = refused else { panic!("{refused:?}") };
    assert!(why.contains("no known node can run tasks of kind room"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_single_node_gives_saved_answers() {
    let node = ready(builder("a", Seeds::None, Arc::default()).task(Room)).await;
    let room = node.get::<Room>("room");
    assert_eq!(room.ask::<_, Vec<u64>>(Ask::Write(1)).or_start(false).await.unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
async fn the_state_of_a_task_with_many_events_can_be_inspected() {
    for has_store in [false, true] {
        let hotel = Hotel::new(has_store).await;
        let room = hotel.open(false).await;
        write(&room, Ask::Burst(100, 1000)).await;
        write(&room, Ask::Write(7)).await;
        let data = hotel.web.task("room").data().await.unwrap();
        assert_eq!(data.state, Some(serde_json::json!([7])), "{:?}", data.notes);
    }
}

/// Holds a call with `true` until one with `false` comes.
struct Barrier;

impl Run for Barrier {
    const KIND: &'static str = "barrier";
    type Args = ();
    type State = ();
    type Output = ();

    async fn run(&self, cx: &mut RunCx<()>, (): &()) -> Result<()> {
        let mut waiting = Vec::new();
        loop {
            match cx.receive::<bool>().await {
                Some(request) if request.message => waiting.push(request),
                Some(request) => {
                    waiting.drain(..).chain([request]).for_each(|it| it.answer_unsaved(()));
                }
                None => {}
            }
            cx.checkpoint(&()).await?;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_waits_to_move_gets_the_message_that_its_open_request_needs() {
    let node = |id, seed| ready(builder(id, seeds_of(seed), Arc::default()).task(Running(Barrier)));
    let a = node("a", None).await;
    let task = a.run::<Running<Barrier>>("barrier", ()).await.unwrap();
    let _b = node("b", Some(&a)).await;
    let later = async |ms| sleep(Duration::from_millis(ms)).await;
    let (held, opening, report) = tokio::join!(
        task.call::<_, ()>(SOON, true),
        async { (later(500).await, task.call::<_, ()>(Duration::from_millis(200), false).await).1 },
        async { (later(100).await, a.drain().await).1 },
    );
    assert_eq!((held, opening, report.moved), (Ok(()), Ok(()), 1));
}

/// Answers each call after a child has ended.
struct Proxy;

impl Task for Proxy {
    const KIND: &'static str = "proxy";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        let Some(request) = cx.receive::<()>().await else { return Ok(Step::More) };
        let slow = cx.child::<Count>("slow", CountTo { end: 1, pause_ms: 700 }).await?;
        request.answer_unsaved(cx.wait(&slow).await?.at);
        Ok(Step::More)
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_with_an_open_call_does_not_yield_its_wait_to_a_move() {
    let may_end = || Arc::new(AtomicBool::new(true));
    let node = |id, seed| ready(builder(id, seeds_of(seed), may_end()).task(Proxy));
    let a = node("a", None).await;
    let task = a.run::<Proxy>("proxy", ()).await.unwrap();
    let _b = node("b", Some(&a)).await;
    let moving = async { (sleep(Duration::from_millis(100)).await, task.move_to("b").await).1 };
    let (answer, moved) = tokio::join!(task.call::<_, u64>(SOON, ()), moving);
    assert_eq!(answer, Ok(1));
    moved.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn more_calls_than_a_mailbox_holds_wait_for_a_takeover() {
    let mut hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    hotel.crash().await;
    let calls = (0..1500)
        .map(|number| tokio::spawn(room.ask::<_, Vec<u64>>(Ask::Slow(number, 1)).into_future()));
    for answer in futures_util::future::join_all(calls).await {
        answer.unwrap().unwrap();
    }
    assert_eq!(hotel.read().await.len(), 1500);
}

#[tokio::test(start_paused = true)]
async fn a_key_keeps_the_answer_that_a_run_gives_after_its_checkpoint() {
    let node = |id, seed| ready(builder(id, seeds_of(seed), Arc::default()).task(Running(Hall)));
    let a = node("a", None).await;
    a.run::<Running<Hall>>("room", true).await.unwrap();
    let b = node("b", Some(&a)).await;
    let hall = b.get::<Running<Hall>>("room");
    let keyed = || hall.ask::<_, Vec<u64>>(Ask::Slow(1, 0)).key("k");
    assert_eq!(keyed().await.unwrap(), [1]);
    sleep(Duration::from_secs(1)).await;
    a.close().await;
    assert_eq!(keyed().await.unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_repeated_key_of_an_ended_run_is_not_called_unhandled_by_a_new_node() {
    let hotel = Hotel::new(true).await;
    let last = |node: &Node| {
        node.get::<Room>("room").ask::<_, Vec<u64>>(Ask::Last(1)).key("k").or_start(false)
    };
    assert_eq!(last(&hotel.web).await.unwrap(), [1]);
    sleep(Duration::from_secs(120)).await;
    let new = ready(Hotel::node("new", Some(&hotel.web), hotel.store.as_ref())).await;
    let repeated = last(&new).await;
    assert!(matches!(repeated, Err(MailError::Ended { .. })), "{repeated:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_its_kind_lets_a_run_save_the_answers_that_it_holds() {
    let hotel = Hotel::new(false).await;
    let hall = hotel.web.get::<Running<Hall>>("room");
    hall.ask::<_, Vec<u64>>(Ask::Read).or_start(false).await.unwrap();
    let pausing = async {
        sleep(Duration::from_millis(100)).await;
        hotel.web.pause_all(crate::controls::Target::kind("hall").unwrap(), "").await.unwrap();
    };
    assert_eq!(tokio::join!(write(&hall, Ask::Slow(1, 3000)), pausing).0, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_late_letter_through_a_relay_does_not_divert_the_answer_to_a_direct_call() {
    let (hotel, plug) = (Hotel::new(false).await, Plug::default());
    let relay = Hotel::node("relay", Some(&hotel.web), None);
    let relay = ready(relay.network(Arc::new(plug.clone()))).await;
    let owner = &hotel.hosts[0];
    let room = hotel.open_on(owner).await;
    let late_letter = async {
        sleep(Duration::from_millis(10)).await;
        let encode = |letter: WireMessage| msgpack::encode(&(Scope::Tasks, letter)).unwrap();
        let letter = encode(WireMessage::Ask { to: room.name().unwrap(), sent: 0 });
        let (from, to) = (hotel.web.session().clone(), owner.session().clone());
        let relayed = encode(WireMessage::Relay { from, to, wire_message: letter });
        owner.local().shared_state.routers.receive(relay.session(), relayed);
        plug.stall_streams();
    };
    let call = timeout(Duration::from_secs(2), write(&room, Ask::Slow(1, 20)));
    assert_eq!(tokio::join!(call, late_letter).0, Ok(vec![1]));
}
