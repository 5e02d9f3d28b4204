//! A protected step never lengthens the time for which a task runs twice.

use super::*;
use crate::Mode;
use crate::node::tests::serving::plug::Plug;

/// Three nodes, of which the first is in a step of 40 s and can be cut off.
async fn cluster(studio: &Studio, mode: Mode) -> ([Node; 3], Plug) {
    let plug = Plug::default();
    let node = |id, seed| match studio.store {
        Some(_) => studio.builder(id, seed),
        None if mode == Mode::Quorum => studio
            .builder(id, seed)
            .mode(mode)
            .timing(Timing::of_mode(mode))
            .voters(["a", "b", "c"]),
        None => studio.builder(id, seed).mode(mode),
    };
    let a = node("a", None).network(Arc::new(plug.clone())).start().await.unwrap();
    let (b, c) = tokio::join!(ready(node("b", Some(&a))), ready(node("c", Some(&a))));
    a.wait_ready().await.unwrap();
    sleep(secs(10)).await;
    for other in [&b, &c] {
        other.cordon().await.unwrap();
    }
    sleep(secs(1)).await;
    a.run::<Transcode>("t", vec![40]).await.unwrap();
    studio.diary.until("a begins 1").await;
    for other in [&b, &c] {
        other.uncordon().await.unwrap();
    }
    sleep(secs(1)).await;
    ([a, b, c], plug)
}

fn ends(studio: &Studio) -> Vec<String> {
    studio.diary.lines().into_iter().filter(|line| line.contains("ends")).collect()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn self_fencing_interrupts_a_protected_step_even_in_a_drain() {
    for (mode, drains) in [(Mode::Lonely, false), (Mode::Lonely, true), (Mode::Quorum, true)] {
        let studio = Studio::new();
        let ([a, b, _c], plug) = cluster(&studio, mode).await;
        let draining = a.clone();
        let drained = drains.then(|| tokio::spawn(async move { draining.drain().await }));
        sleep(BUDGET * 2).await;
        plug.set_cut(true);
        sleep(secs(30)).await;
        b.get::<Transcode>("t").output().await.unwrap();
        assert!(
            matches!(&ends(&studio)[..], [end] if !end.starts_with('a')),
            "{:?}",
            ends(&studio)
        );
        if let Some(drained) = drained {
            assert!(!drained.await.unwrap().is_clean(), "{mode}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn only_one_copy_of_a_protected_step_continues_after_a_partition() {
    for (studio, drains) in
        [(Studio::new(), false), (Studio::new(), true), (Studio::with_store(), true)]
    {
        let ([a, b, _c], plug) = cluster(&studio, Mode::Available).await;
        let drained = drains.then(|| drain(&a));
        sleep(BUDGET * 2).await;
        plug.set_cut(true);
        sleep(secs(12)).await;
        plug.set_cut(false);
        sleep(secs(20)).await;
        b.get::<Transcode>("t").output().await.unwrap();
        sleep(secs(40)).await;
        assert_eq!(ends(&studio).len(), 1, "{:?}", studio.diary.lines());
        assert!(drained.is_none_or(|it| it.is_finished()));
    }
}
