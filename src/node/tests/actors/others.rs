//! Starts, messages and calls from a handler.

use super::*;
use crate::testing::ActorTrial;

#[tokio::test(start_paused = true)]
async fn work_for_others_happens_once_and_in_order_through_crashes_and_a_deploy() {
    in_both_modes(async |mut stage| {
        stage.ask('a', []).await;
        let list = stage.list('a');
        let writer = tokio::spawn(async move {
            for number in 0..40 {
                let push = || vec![Op::Push(number), Op::Work(60)];
                let ops = vec![
                    Op::Ask('b', push()),
                    Op::Send('c', push()),
                    Op::Start(number),
                    Op::Work(200),
                ];
                list.ask(ops).await.unwrap();
            }
            list.ask(vec![Op::Close]).await.unwrap();
        });
        for crashes in [true, false, true] {
            sleep(SECOND * 3 / 2).await;
            stage.replace_host('a', crashes).await;
            stage.read('a').await;
        }
        writer.await.unwrap();
        until("it has ended", || stage.web.whereis("list/a").unwrap().state.is_ended()).await;
        sleep(SECOND).await;
        let all = Vec::from_iter(0..40);
        assert_eq!((stage.read('b').await, stage.read('c').await), (all.clone(), all.clone()));
        let runs =
            std::collections::BTreeSet::from_iter(stage.world.started.lock().unwrap().clone());
        assert_eq!(Vec::from_iter(runs.into_iter().map(|run| run.0)), all);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_handler_asks_once_although_many_keys_have_followed() {
    in_both_modes(async |mut stage| {
        let ops = vec![Op::Ask('b', vec![Op::Push(1)]), Op::Work(10_000)];
        let asked = tokio::spawn(stage.list('a').ask(ops).into_future());
        sleep(SECOND).await;
        let others = (0..1100).map(|key| stage.list('b').ask(vec![]).key(key).into_future());
        futures_util::future::try_join_all(others).await.unwrap();
        assert!(!asked.is_finished());
        stage.replace_host('a', true).await;
        asked.await.unwrap().unwrap();
        assert_eq!(stage.read('b').await, [1]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_receiver_holds_only_its_own_messages_also_after_the_senders_close() {
    in_both_modes(async |mut stage| {
        stage.world.is_broken.store(true, Ordering::Relaxed);
        let send = |id, number| Op::Send(id, vec![Op::Push(number)]);
        stage.ask('a', [Op::Send('b', vec![Op::Push(1), Op::Fragile]), send('b', 2)]).await;
        stage.ask('a', [send('c', 3), Op::Close]).await;
        stage.replace_host('a', false).await;
        sleep(4 * SECOND).await;
        assert_eq!((stage.read('b').await, stage.read('c').await), (vec![], vec![3]));
        assert!(stage.why('a').await.text.contains("its message to list/b has failed"));
        assert!(matches!(stage.list('a').ask(vec![]).await, Err(MailError::Closed { .. })));
        stage.world.is_broken.store(false, Ordering::Relaxed);
        until("it has ended", || stage.web.whereis("list/a").unwrap().state.is_ended()).await;
        assert_eq!(stage.read('b').await, [1, 2]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn why_names_the_awaited_actor_and_a_cycle() {
    in_both_modes(async |stage| {
        let own = stage.list('a').ask(vec![Op::Ask('a', vec![])]).await.unwrap_err();
        assert!(own.to_string().contains("its own answer"), "{own}");
        for (from, to) in [('a', 'b'), ('b', 'c'), ('c', 'a'), ('d', 'a')] {
            tokio::spawn(
                stage.list(from).ask(vec![Op::Work(2000), Op::Ask(to, vec![])]).into_future(),
            );
        }
        sleep(5 * SECOND).await;
        let (inside, outside) = (stage.why('a').await, stage.why('d').await);
        assert_eq!((&*inside.reason, &*outside.reason), ("call_cycle", "waits_for_answer"));
        assert!(inside.text.ends_with("list/b, which waits for list/c, which waits for list/a"));
        assert!(outside.text.ends_with("an answer from list/a"), "{outside:?}");
    })
    .await;
}

#[test]
fn work_for_others_survives_every_fault_of_a_trial() {
    // By way of a slow third actor, so that nothing overtakes a repetition of the first message.
    let back = |n| vec![Op::Send('c', vec![Op::Work(1000), Op::Send('a', vec![Op::Push(n)])])];
    let report = ActorTrial::new(|_| List(Arc::default()), 'a')
        .ask_after(
            Duration::ZERO,
            vec![Op::Ask('b', back(1)), Op::Send('b', back(2)), Op::Alarm(5)],
        )
        .ask_after(10 * SOON, vec![Op::Close])
        .assert_survives();
    assert_eq!(report.undisturbed.answers, ["0", "3"]);
    assert_eq!(report.undisturbed.events, ["1", "2", "999"]);
}

#[test]
fn many_keys_neither_repeat_the_ask_of_a_failing_handler_nor_hide_a_later_start() {
    let world = Arc::new(World { is_broken: true.into(), ..World::default() });
    let (lists, notes) = (world.clone(), world.clone());
    let mut run = ActorTrial::new(move |_| List(lists.clone()), 'a')
        .with(move |_| Note(notes.clone()))
        .start();
    run.ask(vec![Op::Send('b', vec![Op::Ask('a', vec![Op::Push(1)]), Op::Fragile])]).unwrap();
    let list = run.actor::<List>('a');
    for _ in 0..2 {
        run.wait_for(list.ask(vec![Op::Start(1)]).key("k")).unwrap();
        run.advance(SOON);
        let others = (0..1300).map(|key| list.ask(vec![]).key(key).into_future());
        if world.started.lock().unwrap().len() == 1 {
            run.wait_for(futures_util::future::try_join_all(others)).unwrap();
            // Longer than a key lasts.
            run.advance(12 * 60 * SECOND);
            run.wait_for(list.ask(vec![]).key("later")).unwrap();
        }
    }
    assert_eq!((run.state(), world.started.lock().unwrap().len()), (vec![1], 2));
}

#[test]
fn a_trial_fails_if_a_handler_panics() {
    let trial = ActorTrial::new(|_| List(Arc::default()), 'a').ask_after(SECOND, vec![Op::Panic]);
    assert!(trial.check().unwrap_err().problem.contains("panicked: a bug"));
}
