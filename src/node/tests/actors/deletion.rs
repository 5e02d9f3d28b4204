//! Actors that are deleted: on request, because nothing has changed them, or because they are unused.

use futures_util::StreamExt;

use super::*;
use crate::node::tests::serving::plug::Plug;

impl Stage {
    /// Whether any node, or the store, has an actor that has not ended.
    async fn has(&self, id: char) -> bool {
        self.task(id).info().await.is_ok_and(|it| !it.state.is_ended())
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_fails_or_changes_nothing_creates_nothing_that_lasts() {
    in_both_modes(async |stage| {
        let mut follower = stage.list('a').follow(None);
        follower.next().await.unwrap();
        stage.ask('a', []).await;
        stage.list('b').ask(vec![Op::Push(1), Op::Fail]).await.unwrap_err();
        stage.ask('c', [Op::Push(1)]).await;
        stage.list('d').ask(vec![]).key("k").await.unwrap();
        sleep(7 * SECOND).await;
        let mut lasts = Vec::new();
        for id in ['a', 'b', 'c', 'd'] {
            lasts.push(stage.has(id).await);
        }
        assert_eq!(lasts, [false, false, true, true]);
        assert_eq!((stage.read('a').await, stage.ask('a', [Op::Push(5)]).await), (vec![], 1));
        let seen: Vec<_> = follower.take_until(sleep(5 * SECOND)).collect().await;
        assert!(
            seen.len() <= 2 && matches!(seen.last(), Some(Change::Event { event: 5, .. })),
            "{seen:?}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn delete_leaves_no_data_of_an_open_a_sleeping_a_closed_or_a_cancelled_actor() {
    in_both_modes(async |stage| {
        let ids = ['a', 'b', 'c', 'd', 'e'];
        for id in ids {
            stage.list(id).ask(vec![Op::Push(77), Op::Alarm(100)]).key("k").await.unwrap();
        }
        stage.ask('c', [Op::Close]).await;
        stage.task('d').cancel().await.unwrap();
        stage.ask('e', [Op::Close]).await;
        stage.list('e').or_reopen().ask(vec![Op::Push(77)]).await.unwrap();
        sleep(6 * SECOND).await;
        stage.ask('a', [Op::Send('x', vec![Op::Work(500), Op::Push(1)])]).await;
        for id in ids.into_iter().chain(['z']) {
            stage.list(id).delete().await.unwrap();
            sleep(SECOND).await;
            for node in stage.hosts.iter().chain([&stage.web]) {
                assert_eq!(node.actor::<List>(id).state().await, Ok(vec![]), "{id}");
                let seen = node.actor::<List>(id).follow(None).take_until(sleep(SECOND / 2));
                assert_eq!(seen.count().await, 1, "{id}");
            }
            let data = format!("{:?}", stage.task(id).data().await);
            assert!(!data.contains("77") && !data.contains("keys"), "{id}: {data}");
            // The key has gone too.
            assert_eq!(stage.list(id).ask(vec![Op::Push(1)]).key("k").await, Ok(1), "{id}");
            assert_eq!(stage.read(id).await, [1], "{id}");
        }
        assert_eq!(stage.read('x').await, [1]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_many_first_messages_reaches_a_deleted_actor_that_closes() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Push(1)]).await;
        stage.list('a').delete().await.unwrap();
        let asks = stage.hosts.iter().cycle().zip(0..30).map(async |(node, ms)| {
            sleep(Duration::from_millis(ms)).await;
            node.actor::<List>('a').ask(vec![Op::Push(ms), Op::Close]).await
        });
        let answers = futures_util::future::join_all(asks).await;
        assert_eq!(answers.iter().flatten().count(), 1, "{answers:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_unused_actor_is_deleted_also_if_it_fell_asleep_before_the_setting() {
    in_both_modes(async |mut stage| {
        for id in ['a', 'b'] {
            stage.ask(id, [Op::Push(1)]).await;
        }
        stage.ask('c', [Op::Push(1), Op::Alarm(1000)]).await;
        sleep(6 * SECOND).await;
        *stage.world.delete_after.lock().unwrap() = Some(30 * SECOND);
        for host in Vec::from_iter(stage.hosts.iter().map(|it| it.session().clone())) {
            stage.replace(&host, false).await;
        }
        sleep(20 * SECOND).await;
        assert_eq!(stage.read('a').await, [1]);
        stage.list('b').ask(vec![Op::Fail]).await.unwrap_err();
        sleep(20 * SECOND).await;
        assert_eq!((stage.read('a').await, stage.read('b').await), (vec![], vec![1]));
        sleep(15 * SECOND).await;
        assert_eq!((stage.read('b').await, stage.read('c').await), (vec![], vec![1]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn actors_leave_room_for_other_work() {
    let world = Arc::<World>::default();
    let node = Stage::node("a", None, None).max_names(20).queue();
    let node = ready(node.actor(List(world.clone())).task(Note(world))).await;
    let mut answers = Vec::new();
    for id in 0..20 {
        answers.push(node.actor::<List>(id).ask(vec![Op::Push(1)]).timeout(SECOND).await);
    }
    // The queue is a task too.
    assert_eq!(answers.iter().flatten().count(), 17);
    assert!(
        answers[19].as_ref().is_err_and(|it| it.to_string().contains("max_names")),
        "{answers:?}"
    );
    node.run::<Note>("job", 1).await.unwrap().output().await.unwrap();
    assert_eq!(node.overview().await.unwrap().troubles[0].why.reason, "too_many_names");
    node.actor::<List>(0).delete().await.unwrap();
    assert_eq!(node.actor::<List>(19).ask(vec![Op::Push(1)]).await, Ok(1));
}

#[test]
fn a_trial_shows_that_an_unused_actor_is_deleted() {
    let world = Arc::new(World { delete_after: Some(30 * SECOND).into(), ..World::default() });
    let mut run = crate::testing::ActorTrial::new(move |_| List(world.clone()), 'a').start();
    run.ask(vec![Op::Push(1)]).unwrap();
    run.advance(20 * SECOND);
    assert_eq!(run.state(), [1]);
    run.advance(20 * SECOND);
    assert!(run.state().is_empty());
    assert_eq!((run.ask(vec![Op::Push(2)]), run.state()), (Ok(1), vec![2]));
}

#[tokio::test(start_paused = true)]
async fn a_new_actor_repeats_the_ask_of_a_failed_message_with_the_same_key() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        let ops = |to| vec![Op::Ask(to, vec![Op::Push(1)]), Op::Fragile];
        stage.ask('a', [Op::Send('b', ops('x'))]).await;
        stage.list('c').ask(ops('y')).key("k").await.unwrap_err();
        sleep(2 * SECOND).await;
        let runs = |stage: &Stage| {
            ["list/b", "list/c"].map(|it| stage.web.whereis(it).map(|it| it.run.uuid))
        };
        let before = runs(&stage);
        stage.replace_host('b', false).await;
        sleep(30 * SECOND).await;
        stage.set_broken(false);
        stage.list('c').ask(ops('y')).key("k").await.unwrap();
        stage.ask('b', []).await;
        assert_eq!((runs(&stage), stage.read('x').await), (before, vec![1]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_ask_is_repeated_although_its_blank_actor_was_deleted_during_a_partition() {
    for is_created_again in [false, true] {
        let store = Some(MemoryStore::with_clock(Arc::new(TokioClock)));
        let (web, plug) = (ready(Stage::node("web", None, store.as_ref())).await, Plug::default());
        let caller = Stage::node("caller", Some(&web), store.as_ref());
        let caller = ready(caller.network(Arc::new(plug.clone()))).await;
        let mut stage = Stage { world: Arc::default(), store, web, hosts: Vec::new(), started: 0 };
        stage.add_host().await;
        stage.set_broken(true);
        let list = caller.actor::<List>('a');
        let asked = list.ask(vec![Op::Work(1500), Op::Fragile, Op::Push(1)]);
        let partition = async {
            sleep(SECOND).await;
            assert!(stage.has('a').await);
            plug.set_cut(true);
            sleep(8 * SECOND).await;
            assert!(!stage.has('a').await);
            stage.set_broken(false);
            if is_created_again {
                stage.ask('a', [Op::Push(0)]).await;
            }
            plug.set_cut(false);
        };
        let (answer, ()) = tokio::join!(asked.into_future(), partition);
        assert_eq!(answer.unwrap(), 1 + usize::from(is_created_again));
    }
}

#[tokio::test(start_paused = true)]
async fn an_ask_that_has_lost_its_answer_does_not_bring_back_a_deleted_actor() {
    in_both_modes(async |stage| {
        let plug = Plug::default();
        let caller = Stage::node("caller", Some(&stage.web), stage.store.as_ref());
        let caller = ready(caller.network(Arc::new(plug.clone()))).await;
        let list = caller.actor::<List>('a');
        let asked = list.ask(vec![Op::Work(1500), Op::Push(1)]);
        let partition = async {
            sleep(SECOND).await;
            plug.set_cut(true);
            sleep(8 * SECOND).await;
            stage.list('a').delete().await.unwrap();
            plug.set_cut(false);
        };
        let (answer, ()) = tokio::join!(asked.into_future(), partition);
        // Only the actor's last node has the key, and the caller may not reach it yet.
        let error = answer.unwrap_err();
        let is_right =
            matches!(error, MailError::AnswerForgotten { .. } | MailError::Unreachable { .. });
        assert!(is_right, "{error}");
        assert!(!stage.has('a').await);
    })
    .await;
}
