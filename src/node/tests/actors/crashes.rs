//! Messages and alarms that crash their process.

use super::*;

/// Crashes each node that a handler dooms, for half a minute. Returns the number of crashes.
async fn supervise(stage: &mut Stage) -> usize {
    let (began, mut crashes) = (Instant::now(), 0);
    while began.elapsed() < 30 * SECOND {
        let doomed = stage.world.doomed.lock().unwrap().take();
        if let Some(doomed) = doomed {
            crashes += 1;
            // No replacement: its start would delay the next crash, and the other suspects would stop waiting.
            let host = stage.hosts.iter().position(|it| *it.session() == doomed).unwrap();
            stage.hosts.remove(host).close().await;
        }
        sleep(SECOND / 200).await;
    }
    crashes
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_message_fails_after_two_crashes_and_spares_those_beside_it() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        let others = ['b', 'c', 'd', 'e', 'f', 'g'];
        for id in others.into_iter().chain(['a']) {
            stage.ask(id, [Op::Push(1)]).await;
        }
        let ask = |id, ops| tokio::spawn(stage.list(id).ask(ops).into_future());
        let healthy = others.map(|id| ask(id, vec![Op::Push(2), Op::Work(50)]));
        let poison = ask('a', vec![Op::Push(2), Op::Crash]);
        assert_eq!(supervise(&mut stage).await, 2);
        let failure = poison.await.unwrap();
        assert!(
            matches!(&failure, Err(MailError::Failed { why, .. }) if why.contains("two crashes")),
            "{failure:?}"
        );
        for answer in healthy {
            assert_eq!(answer.await.unwrap(), Ok(2));
        }
        assert_eq!(stage.ask('a', [Op::Push(3)]).await, 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_sent_message_that_crashes_its_sender_too_becomes_a_dead_letter() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        let send = |ops| Op::Send('a', ops);
        stage.ask('a', [send(vec![Op::Push(1), Op::Crash]), send(vec![Op::Push(2)])]).await;
        assert_eq!(supervise(&mut stage).await, 2);
        assert_eq!(
            (stage.read('a').await, &*stage.why('a').await.reason),
            (vec![2], "dead_letters")
        );
        stage.set_broken(false);
        stage.task('a').retry().await.unwrap();
        sleep(SECOND).await;
        assert_eq!(stage.read('a').await, [2, 1]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_alarm_fails_after_two_crashes() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        *stage.world.alarm.lock().unwrap() = Some(Op::Crash);
        stage.ask('a', [Op::Push(1), Op::Alarm(1)]).await;
        assert_eq!(supervise(&mut stage).await, 2);
        assert_eq!((stage.ask('a', []).await, &*stage.why('a').await.reason), (1, "alarm_failed"));
    })
    .await;
}
