use super::*;
use crate::store::{Status, Store};

async fn is_a_row(hotel: &Hotel) -> bool {
    let row = hotel.store.as_ref().unwrap().describe(&Name::new("room").unwrap()).await;
    matches!(row.unwrap().unwrap().status, Status::Sleeping(_))
}

async fn an_idle_room_is_a_row_until_its_next_message<T: crate::task::Job<Args = bool>>(
    sleeps: bool,
) {
    let hotel = Hotel::new(true).await;
    let room = hotel.web.get::<T>("room");
    let mut events = hotel.other_web.get::<T>("room").subscribe().saved_only().await.unwrap();
    let keyed = || room.ask::<_, Vec<u64>>(Ask::Write(1)).key("k").or_start(sleeps);
    keyed().await.unwrap();
    sleep(IDLE - Duration::from_secs(1)).await;
    assert!(!is_a_row(&hotel).await);
    sleep(Duration::from_secs(2)).await;
    assert!(is_a_row(&hotel).await);

    let why = hotel.web.task("room").why().await.unwrap().text;
    assert!(sleeps || why.contains("its next call wakes it"), "{why}");
    assert_eq!(write(&room, Ask::Write(2)).await, [1, 2]);
    sleep(IDLE * 4).await;
    assert!(is_a_row(&hotel).await);
    write(&room, Ask::Write(3)).await;
    assert_eq!(take(&mut events, 3).await.0, [1, 2, 3]);

    sleep(IDLE * 4).await;
    assert_eq!(keyed().await.unwrap(), [1]);
    sleep(IDLE * 4).await;
    room.cancel().await.unwrap();
    assert_eq!(next(&mut events).await, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_idle_task_is_a_row_until_its_next_message() {
    an_idle_room_is_a_row_until_its_next_message::<Room>(false).await;
    an_idle_room_is_a_row_until_its_next_message::<Room>(true).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_idle_run_is_a_row_until_its_next_message() {
    an_idle_room_is_a_row_until_its_next_message::<Running<Hall>>(false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_call_is_lost_as_the_task_becomes_a_row() {
    let hotel = Hotel::new(true).await;
    let room = hotel.open(false).await;
    for number in 0..10 {
        sleep(IDLE - Duration::from_millis(5) + Duration::from_millis(number)).await;
        room.call::<_, Vec<u64>>(SOON, Ask::Write(number)).await.unwrap();
    }
    assert_eq!(hotel.read().await, Vec::from_iter(0..10));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn without_a_store_an_idle_task_stays_in_memory() {
    let hotel = Hotel::new(false).await;
    let room = hotel.open(false).await;
    sleep(IDLE * 3).await;
    assert_eq!(room.state(), Some(TaskState::Running));
    assert_eq!(write(&room, Ask::Write(1)).await, [1]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_position_of_an_earlier_run_lags_also_while_the_task_is_a_row() {
    let hotel = Hotel::new(true).await;
    let room = hotel.open(false).await;
    let mut events = room.subscribe().await.unwrap();
    write(&room, Ask::Last(1)).await;
    let earlier = take(&mut events, 1).await.1;
    room.output().await.unwrap();
    write(&hotel.web.rerun::<Room>("room", false).await.unwrap(), Ask::Write(2)).await;
    sleep(IDLE * 2).await;
    let mut events = room.subscribe().after(earlier).await.unwrap();
    assert_eq!(next(&mut events).await, Some(Update::Lagged { missed: None }));
    assert_eq!(take(&mut events, 1).await.0, [2]);
}
