//! Messages that their receivers refuse.

use super::*;

fn push(to: char, number: u64, then: impl IntoIterator<Item = Op>) -> Op {
    Op::Send(to, [Op::Push(number)].into_iter().chain(then).collect())
}

#[tokio::test(start_paused = true)]
async fn refused_messages_outlast_a_crash_and_the_senders_close_until_a_retry_or_a_drop() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        stage.ask('c', [Op::Close]).await;
        stage
            .ask('a', [push('b', 1, [Op::Brittle]), push('b', 2, []), push('c', 3, []), Op::Close])
            .await;
        sleep(SECOND).await;
        stage.set_broken(false);
        stage.replace_host('a', true).await;
        sleep(8 * SECOND).await;
        let why = stage.why('a').await;
        assert_eq!(why.text, "keeps 2 dead letters; the first is for list/b: it is broken (fatal)");
        assert_eq!((stage.read('b').await, stage.troubles().await), (vec![2], vec![why.reason]));
        assert!(matches!(stage.list('a').ask(vec![]).await, Err(MailError::Closed { .. })));
        let refusal = stage.list('a').delete().await.unwrap_err();
        assert!(refusal.to_string().contains("retry or drop its dead letters"), "{refusal}");

        stage.task('a').retry().await.unwrap();
        sleep(SECOND).await;
        assert_eq!(stage.read('b').await, [2, 1]);
        let text = "keeps 1 dead letter; the first is for list/c: the receiver has closed";
        assert_eq!(stage.why('a').await.text, text);
        assert_eq!(stage.task('a').drop_dead_letters().await, Ok(1));
        until("it has ended", || stage.web.whereis("list/a").unwrap().state.is_ended()).await;
        assert!(stage.task('b').drop_dead_letters().await.is_err());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_wakes_or_moves_without_a_step_still_shows_its_dead_letters() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        stage.ask('a', [push('b', 1, [Op::Brittle])]).await;
        for moves in [false, true] {
            sleep(10 * SECOND).await;
            stage.task('a').pause().await.unwrap();
            sleep(SECOND).await;
            stage.task('a').resume().await.unwrap();
            sleep(SECOND / 4).await;
            if moves {
                stage.replace_host('a', false).await;
            }
            for rest in [SECOND / 2, 10 * SECOND] {
                sleep(rest).await;
                assert_eq!(stage.why('a').await.reason, "dead_letters");
                assert_eq!(stage.troubles().await, ["dead_letters"]);
            }
        }
        stage.set_broken(false);
        stage.task('a').retry().await.unwrap();
        sleep(SECOND).await;
        assert_eq!(stage.read('b').await, [1]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_message_holds_later_ones_until_an_operator_sets_it_aside() {
    in_both_modes(async |stage| {
        stage.set_broken(true);
        stage.ask('a', [push('b', 1, [Op::Fragile]), push('b', 2, [])]).await;
        sleep(5 * SECOND).await;
        assert_eq!(
            (stage.read('b').await, stage.troubles().await),
            (vec![], vec!["work_failing".into()])
        );
        stage.task('a').dismiss().await.unwrap();
        sleep(SECOND).await;
        assert_eq!(
            (stage.read('b').await, stage.troubles().await),
            (vec![2], vec!["dead_letters".into()])
        );
        // A second dismissal must not drop what the first has set aside.
        let refusal = stage.task('a').dismiss().await.unwrap_err().to_string();
        assert!(refusal.contains("retry the actor") && !refusal.contains("cancel"), "{refusal}");
        stage.set_broken(false);
        stage.task('a').retry().await.unwrap();
        sleep(SECOND).await;
        assert_eq!((stage.read('b').await, stage.troubles().await), (vec![2, 1], vec![]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_fatal_error_of_a_third_actor_is_not_taken_for_the_receivers() {
    in_both_modes(async |stage| {
        stage.set_broken(true);
        stage.ask('a', [push('b', 1, [Op::Ask('c', vec![Op::Brittle])])]).await;
        sleep(SECOND).await;
        stage.set_broken(false);
        sleep(2 * SECOND).await;
        assert_eq!(stage.read('b').await, [1]);
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn a_receiver_that_takes_nothing_leaves_room_for_the_messages_to_others() {
    let mut actor = crate::testing::ActorTrial::new(|_| List(Arc::default()), 'a').start();
    actor.ask(vec![Op::Send('b', vec![Op::Fail]); 10_000]).unwrap();
    let refusal = actor.ask(vec![push('b', 1, [])]).unwrap_err();
    assert!(
        refusal.to_string().contains("10000 undelivered messages for this receiver"),
        "{refusal}"
    );
    actor.ask(vec![push('c', 1, [])]).unwrap();
}
