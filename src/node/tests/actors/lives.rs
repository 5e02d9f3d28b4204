//! Creating, closing and reopening.

use super::*;

#[tokio::test(start_paused = true)]
async fn right_after_a_close_or_a_cancel_each_node_gets_closed_or_a_new_actor() {
    in_both_modes(async |stage| {
        for (number, id) in ('a'..='l').enumerate() {
            stage.ask(id, [Op::Push(1)]).await;
            match number % 2 {
                0 => drop(stage.ask(id, [Op::Close]).await),
                _ => stage.web.task(stage.list(id).name()).cancel().await.unwrap(),
            }
            let elsewhere = stage.hosts[number % 3].actor::<List>(id);
            if number < 6 {
                let refused = elsewhere.ask(vec![Op::Push(2)]).await;
                assert!(matches!(refused, Err(MailError::Closed { .. })), "{id}: {refused:?}");
            }
            assert_eq!(elsewhere.or_reopen().ask(vec![Op::Push(3)]).await, Ok(1), "{id}");
            assert_eq!(stage.ask(id, [Op::Push(4)]).await, 2, "{id}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_closed_actor_keeps_its_last_state_and_stays_closed_through_a_deploy() {
    in_both_modes(async |mut stage| {
        for _ in 0..2 {
            assert_eq!(stage.list('a').ask(vec![Op::Push(1), Op::Close]).key("k").await, Ok(1));
            sleep(SECOND).await;
        }
        stage.replace_host('a', false).await;
        let refused = stage.hosts[2].actor::<List>('a').ask(vec![]).key("other").await;
        assert!(matches!(refused, Err(MailError::Closed { .. })), "{refused:?}");
        assert_eq!(stage.read('a').await, [1]);
        // Its keys outlast its node, and pass to the next actor.
        for is_reopened in [false, true] {
            if is_reopened {
                assert_eq!(stage.list('a').or_reopen().ask(vec![]).await, Ok(0));
            }
            let repeated = stage.list('a').or_reopen().ask(vec![Op::Panic]).key("k").await;
            assert_eq!(repeated, Ok(1));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn simultaneous_first_messages_meet_in_one_actor() {
    in_both_modes(async |stage| {
        for _ in 0..3 {
            let first = |node: &Node| {
                node.actor::<List>('a').or_reopen().ask(vec![Op::Push(1)]).into_future()
            };
            futures_util::future::try_join_all(stage.hosts.iter().map(first)).await.unwrap();
            assert_eq!(stage.ask('a', [Op::Close]).await, 3);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_meets_the_close_and_a_crash_learns_its_outcome() {
    in_both_modes(async |stage| {
        let plug = serving::plug::Plug::default();
        let caller = Stage::node("caller", Some(&stage.web), stage.store.as_ref());
        let caller = ready(caller.network(Arc::new(plug.clone()))).await;
        caller.actor::<List>('a').ask(vec![]).await.unwrap();
        let asks = [vec![Op::Work(200), Op::Push(1), Op::Close], vec![Op::Push(2)]];
        let [last, late] =
            asks.map(|ops| tokio::spawn(caller.actor::<List>('a').ask(ops).into_future()));
        sleep(SECOND / 10).await;
        plug.stall_streams();
        sleep(SECOND).await;
        let owner = stage.web.whereis("list/a").unwrap().session;
        stage.hosts.iter().find(|it| *it.session() == owner).unwrap().close().await;
        assert_eq!(last.await.unwrap(), Ok(1));
        assert!(matches!(late.await.unwrap(), Err(MailError::Closed { .. })));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_undelivered_message_delays_neither_a_followers_close_nor_the_next_actor() {
    in_both_modes(async |stage| {
        stage.world.is_broken.store(true, Ordering::Relaxed);
        stage.ask('a', [Op::Push(1), Op::Send('b', vec![Op::Push(2), Op::Fragile])]).await;
        let changes = tokio::spawn(stage.list('a').follow(None).collect::<Vec<_>>());
        sleep(SECOND).await;
        stage.ask('a', [Op::Close]).await;
        assert_eq!(stage.list('a').or_reopen().ask(vec![]).await, Ok(0));
        let changes = timeout(SECOND, changes).await.unwrap().unwrap();
        let [_, Change::Snapshot { state, .. }, Change::Closed] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(*state, [1]);
        stage.world.is_broken.store(false, Ordering::Relaxed);
        sleep(3 * SECOND).await;
        assert_eq!(stage.read('b').await, [2]);
    })
    .await;
}
