//! Messages that only a newer build can read.

use futures_util::future::join_all;

use super::*;

#[derive(Serialize, Deserialize)]
enum NextAsk {
    Write(u64),
    Added(u64),
    Read,
}

struct NextRoom;

impl Task for NextRoom {
    const KIND: &'static str = "room";
    type Args = bool;
    type State = Vec<u64>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, _: &bool, numbers: &mut Vec<u64>) -> Result<Step<()>> {
        let Some(request) = cx.receive().await else { return Ok(Step::More) };
        if let NextAsk::Write(n) | NextAsk::Added(n) = request.message {
            numbers.push(n);
        }
        request.answer(numbers.clone());
        Ok(Step::More)
    }
}

struct Pinned;

impl Task for Pinned {
    const KIND: &'static str = "pinned";
    type Args = bool;
    type State = Vec<u64>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, sleeps: &bool, numbers: &mut Vec<u64>) -> Result<Step<()>> {
        Room.step(cx, sleeps, numbers).await
    }

    fn pin(&self) -> bool {
        true
    }
}

fn node(hotel: &Hotel, id: &str, revision: &str) -> NodeBuilder {
    Hotel::node(id, Some(&hotel.web), hotel.store.as_ref()).revision(revision)
}

async fn assert_refused(from: &Node, name: &str) {
    let (room, began) = (from.get::<NextRoom>(name), Instant::now());
    let epoch = room.entry().unwrap().epoch;
    let refused = room.ask::<_, ()>(true).await;
    assert!(matches!(refused, Err(MailError::Refused { .. })), "{refused:?}");
    room.ask::<_, Vec<u64>>(NextAsk::Read).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(200), "{:?}", began.elapsed());
    assert_eq!(room.entry().unwrap().epoch, epoch, "it has not moved");
}

#[tokio::test(start_paused = true)]
async fn a_new_variant_moves_its_task_once_and_each_call_is_handled_once() {
    for (has_store, sleeps, sender) in
        [(false, false, "r2"), (true, false, "web-2"), (false, true, "r2")]
    {
        let hotel = Hotel::new(has_store).await;
        hotel.open(sleeps).await;
        let host = ready(node(&hotel, "new", "r2").task(NextRoom)).await;
        let web = ready(node(&hotel, "new-web", sender)).await;
        let room = web.get::<NextRoom>("room");
        let ask = async |n| {
            sleep(Duration::from_millis(n / 2)).await;
            let message = if n % 3 == 1 { NextAsk::Added(n) } else { NextAsk::Write(n) };
            room.ask::<_, Vec<u64>>(message).await.unwrap();
        };
        join_all((0..40).map(ask)).await;
        assert_eq!(room.ask(NextAsk::Added(40)).await.map(sorted), Ok(Vec::from_iter(0..=40)));
        assert_eq!(room.entry().unwrap().session, *host.session());
        assert_refused(&web, "room").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_is_refused_at_once_without_a_newer_sender_or_host_and_for_a_pinned_task() {
    let hotel = Hotel::new(false).await;
    hotel.open(false).await;
    let old = ready(node(&hotel, "old", "r1").task(Pinned)).await;
    old.run::<Pinned>("pinned", false).await.unwrap();
    let web = ready(node(&hotel, "new-web", "r2")).await;
    sleep(IDLE).await;
    assert_refused(&web, "room").await;
    let _host = ready(node(&hotel, "new", "r2").task(NextRoom).task(Pinned)).await;
    let late = ready(node(&hotel, "late", "r1")).await;
    sleep(IDLE).await;
    assert_refused(&late, "room").await;
    assert_refused(&web, "pinned").await;
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_while_the_only_newer_host_does_not_answer() {
    let (hotel, plug) = (Hotel::new(false).await, plug::Plug::default());
    hotel.open(false).await;
    let host = node(&hotel, "new", "r2").network(Arc::new(plug.clone()));
    let _host = ready(host.task(NextRoom)).await;
    let room = ready(node(&hotel, "new-web", "r2")).await.get::<NextRoom>("room");
    sleep(Duration::from_secs(1)).await;
    plug.stall_streams();
    let answer = room.ask(NextAsk::Added(1)).timeout(Duration::from_secs(60)).await;
    assert_eq!(answer, Ok(vec![1_u64]));
}
