//! Calls that fail their steps, come too late, or are held across a checkpoint.

use futures_util::future::join_all;

use super::*;
use crate::testing::{Fault, Trial};

#[tokio::test(start_paused = true)]
async fn bad_calls_fail_alone_and_delay_nobody_also_in_a_batch() {
    for has_store in [false, true] {
        let hotel = Hotel::new(has_store).await;
        hotel.open(false).await;
        hotel.web.run::<Running<Hall>>("hall", false).await.unwrap();
        for name in ["room", "hall"] {
            let (room, began) = (hotel.web.get::<Room>(name), Instant::now());
            let ask = |n: u64| {
                room.ask::<_, Vec<u64>>(if n % 10 == 3 { Ask::Write(n) } else { Ask::Bad })
            };
            let answers = join_all((0..50).map(|n| ask(n).into_future())).await;
            assert_eq!(answers.iter().flatten().count(), 5, "{answers:?}");
            assert_eq!(sorted(write(&room, Ask::Read).await), [3, 13, 23, 33, 43]);
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        }
    }
}

#[test]
fn a_bad_call_from_try_receive_uses_up_an_attempt() {
    let mut run = Trial::new(|_| Room, true).start();
    assert!(run.ask::<_, ()>(Ask::Bad).is_err());
    assert_eq!(run.ask(Ask::Read), Ok([0_u64; 0]));
    assert!(run.elapsed() >= Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn no_call_begins_after_its_timeout() {
    let hotel = Hotel::new(false).await;
    hotel.open_on(&hotel.hosts[0]).await;
    let (patience, mut before) = (Duration::from_millis(1050), 0);
    for (node, asks) in [(&hotel.web, true), (&hotel.web, false), (&hotel.hosts[0], true)] {
        let room = node.get::<Room>("room");
        let call = async |n| match asks {
            true => room.ask::<_, Vec<u64>>(Ask::Slow(n, 100)).timeout(patience).await,
            false => room.call(patience, Ask::Slow(n, 100)).await,
        };
        for answer in join_all((0..100).map(call)).await {
            assert!(matches!(answer, Ok(_) | Err(MailError::TimedOut { .. })), "{answer:?}");
        }
        before += 11;
        assert_eq!(hotel.read().await.len(), before);
    }
}

/// Answers after the checkpoint that has the change. With the argument `true`, that is forced.
struct Late;

impl Run for Late {
    const KIND: &'static str = "late";
    type Args = bool;
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, forces: &bool) -> Result<()> {
        let mut count = cx.state()?;
        loop {
            let request = cx.receive::<()>().await;
            count += u64::from(request.is_some());
            if *forces {
                cx.checkpoint_now(&count).await?;
            } else {
                cx.checkpoint(&count).await?;
            }
            sleep(Duration::from_millis(5)).await;
            request.into_iter().for_each(|request| request.answer(count));
        }
    }
}

#[test]
fn a_call_that_is_held_across_a_checkpoint_gets_its_answer_through_a_crash() {
    let trial = |forces| {
        let trial = Trial::new(|_| Running(Late), forces).until_answered();
        let trial = trial.ask_after(Duration::ZERO, ()).ask_after(IDLE, ());
        trial.skip(|fault| !matches!(fault, Fault::Crash(_) | Fault::Handover))
    };
    assert_eq!(trial(false).assert_survives().undisturbed.answers, ["1", "2"]);
    // A forced checkpoint is saved before the answer exists.
    let is_true =
        |(answer, right): (&String, &str)| answer == right || answer.contains("has handled");
    trial(true).judge(move |run| run.answers.iter().zip(["1", "2"]).all(is_true)).assert_survives();
}

/// Counts its calls for a minute.
struct Timed;

impl Task for Timed {
    const KIND: &'static str = "timed";
    type Args = ();
    type State = (Option<std::time::SystemTime>, u64);
    type Output = u64;

    async fn step(
        &self,
        cx: &mut Cx,
        (): &(),
        (end, count): &mut Self::State,
    ) -> Result<Step<u64>> {
        let end = *end.get_or_insert(cx.now() + 2 * SOON);
        if let Some(request) = cx.receive_until::<()>(end).await {
            *count += 1;
            request.answer(());
        }
        Ok(if cx.now() >= end { Step::Done(*count) } else { Step::More })
    }
}

#[test]
fn receive_until_serves_until_its_deadline() {
    let mut run = Trial::new(|_| Timed, ()).start();
    for _ in 0..2 {
        assert_eq!(run.ask(()), Ok(()));
        run.crash();
        run.advance(Duration::from_secs(29));
    }
    assert_eq!((run.ask(()), run.finish(), run.elapsed().as_secs()), (Ok(()), Ok(3), 60));
}
