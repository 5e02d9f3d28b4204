//! Args and outputs that are too large for gossip.

use super::*;

fn text(bytes: usize, copies: usize) -> Plan {
    Plan { text: "x".repeat(bytes), copies, ..Plan::default() }
}

#[tokio::test(start_paused = true)]
async fn large_args_and_outputs_survive_a_move_and_are_read_on_another_node() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let plan = Plan { steps: 3, work_s: 1, ..text(1_000_000, 1) };
    b.cordon().await.unwrap();
    a.run::<Planned>("report", plan).await.unwrap();
    until("it runs", || shop.begun("report") == [0]).await;
    b.uncordon().await.unwrap();
    sleep(Duration::from_millis(500)).await;
    a.leave().await.unwrap();
    assert_eq!(b.get::<Planned>("report").output().await.unwrap().len(), 1_000_000);
    assert_eq!(shop.begun("report"), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn args_and_outputs_over_a_mebibyte_are_refused_with_the_limit() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let refused = a.enqueue::<Planned>("args", text(1 << 20, 1), Enqueue::default()).await;
    assert!(refused.unwrap_err().to_string().contains("1048576"));
    a.run::<Planned>("output", text(1024, 1025)).await.unwrap();
    until("it is parked", || a.whereis("output").is_some_and(|it| it.note.contains("1048576")))
        .await;
}
