//! Tasks and nodes leave through a store that takes time to answer.

use super::connection::Connection;
use super::*;
use crate::store::Poll;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn tasks_whose_long_steps_end_together_do_not_queue_for_transfer_slots() {
    let shop = Shop { max_running: 1000, ..Shop::new() };
    let mut connection = Connection::to(&shop.store);
    connection.write_delay = Duration::from_millis(10);
    let a = shop.node_with("a", None, connection.clone()).await;
    let names: Vec<_> = (0..300).map(|number| format!("t/{number}")).collect();
    let plan = Plan { steps: u32::MAX, work_s: 3, ..Plan::default() };
    let starts = names.iter().map(|name| a.run::<Planned>(name, plan.clone()));
    futures_util::future::try_join_all(starts).await.unwrap();
    let _b = shop.node_with("b", Some(&a), connection).await;
    sleep(Duration::from_secs(4)).await;
    assert_eq!(a.drain().await.moved, 300);
    sleep(Duration::from_secs(1)).await;
    let steps = shop.steps.lock().unwrap();
    for name in &names {
        let times: Vec<_> = steps.iter().filter(|it| it.0 == *name).map(|it| it.2).collect();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(longest < Duration::from_millis(3100), "{name}: {longest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_request_does_not_restore_the_session_of_a_node_that_has_left() {
    for seeds in [Seeds::None, Seeds::Store] {
        for uptime in (0..1500).step_by(50).map(Duration::from_millis) {
            let store = Shop::new().store;
            let mut connection = Connection::to(&store);
            connection.session_delay = Duration::from_millis(100);
            let node = ready(builder("a", seeds.clone(), Arc::default()).store(connection)).await;
            sleep(uptime).await;
            node.leave().await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let polled =
                store.poll("next", "", &Poll { beat: true, ..Poll::default() }, &[]).await.unwrap();
            assert_eq!(polled.beats, [("next".to_owned(), 1)], "{seeds:?}, after {uptime:?}");
        }
    }
}
