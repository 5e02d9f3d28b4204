//! Snapshots and the events after them.

use super::*;
use crate::actor::Following;

async fn next(changes: &mut Following<List>) -> Change<Vec<u64>, u64> {
    timeout(SOON, changes.next()).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_follower_gets_each_event_from_before_the_first_message_until_the_close() {
    in_both_modes(async |mut stage| {
        let mut changes = stage.list('a').follow(None);
        assert!(matches!(next(&mut changes).await, Change::Snapshot { state, .. } if state.is_empty()));
        assert!(stage.web.whereis("list/a").is_none(), "a follower creates no actor");
        for (number, crashes) in [(1, false), (2, true)] {
            stage.ask('a', [Op::Push(number)]).await;
            stage.replace_host('a', crashes).await;
            assert!(matches!(next(&mut changes).await, Change::Event { event, .. } if event == number));
        }
        stage.ask('a', [Op::Push(3), Op::Close]).await;
        assert!(matches!(next(&mut changes).await, Change::Event { event: 3, .. }));
        for mut changes in [changes, stage.list('a').follow(None)] {
            assert!(matches!(next(&mut changes).await, Change::Snapshot { state, .. } if state == [1, 2, 3]));
            assert_eq!((next(&mut changes).await, changes.next().await), (Change::Closed, None));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_resumes_on_another_node_and_gets_a_new_snapshot_after_a_lag() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Push(0)]).await;
        let first = Some(next(&mut stage.list('a').follow(None)).await.position());
        stage.ask('a', [Op::Push(1)]).await;
        let mut changes = stage.hosts[0].actor::<List>('a').follow(first);
        assert!(matches!(next(&mut changes).await, Change::Event { event: 1, .. }));
        stage.ask('a', Vec::from_iter((2..17_000).map(Op::Push))).await;
        for mut changes in [stage.list('a').follow(first), changes] {
            let Change::Snapshot { state, .. } = next(&mut changes).await else { panic!() };
            assert_eq!(stage.ask('a', [Op::Push(7)]).await, state.len() + 1);
            assert!(matches!(next(&mut changes).await, Change::Event { event: 7, .. }));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_does_not_take_an_actor_for_a_new_one() {
    in_both_modes(async |stage| {
        for (id, ops) in [('a', vec![Op::Push(1)]), ('b', vec![Op::Push(1), Op::Close])] {
            stage.ask(id, ops).await;
            let node = Stage::node(&format!("new-{id}"), Some(&stage.web), stage.store.as_ref());
            let node = node.start().await.unwrap();
            assert_eq!(node.actor::<List>(id).state().await, Ok(vec![1]));
            assert_eq!(node.actor::<List>('z').state().await, Ok(vec![]));
        }
    })
    .await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_caller_that_is_back_before_the_hosts_waits_for_their_data_directories() {
    let directory = tempfile::tempdir().unwrap();
    let host = |seed| {
        let node = Stage::node("host", Some(seed), None).data_dir(directory.path());
        ready(node.actor(List(Arc::default())))
    };
    let web = ready(Stage::node("web", None, None)).await;
    let first = host(&web).await;
    first.actor::<List>('a').ask(vec![Op::Push(1)]).await.unwrap();
    web.leave().await.unwrap();
    first.leave().await.unwrap();
    let web = ready(Stage::node("web", None, None)).await;
    let list = web.actor::<List>('a');
    assert_eq!(tokio::join!(list.state(), host(&web)).0, Ok(vec![1]));
}
