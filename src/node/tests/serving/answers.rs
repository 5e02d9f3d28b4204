//! Answers that come after their step, or whose step does not end.

use super::*;
use crate::node::tests::logging::log_of_this_thread;

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Manner {
    /// Ignores the `None` of `receive`.
    Loops,
    Waits,
    /// Answers from work that outlives the step, which returns a long wait.
    Spawns,
    /// The same, and the step fails.
    SpawnsAndFails,
}

struct Clerk;

impl Task for Clerk {
    const KIND: &'static str = "clerk";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), served: &mut u64) -> Result<Step<()>> {
        let Some(request) = cx.receive::<Manner>().await else { return Ok(Step::More) };
        *served += 1;
        let (manner, served) = (request.message, *served);
        let answer = async move {
            sleep(Duration::from_secs(1)).await;
            request.answer(served);
        };
        match manner {
            Manner::Loops | Manner::Waits => answer.await,
            Manner::Spawns | Manner::SpawnsAndFails => drop(tokio::spawn(answer)),
        }
        match manner {
            Manner::Loops => loop {
                cx.receive::<Manner>().await;
            },
            Manner::Waits => sleep(HOUR).await,
            Manner::Spawns => {}
            Manner::SpawnsAndFails => return Err(Error::retry("a bug")),
        }
        Ok(Step::Wait(HOUR))
    }
}

async fn clerk() -> (Node, Handle<Clerk>) {
    let node = ready(builder("a", Seeds::None, Arc::default()).task(Clerk)).await;
    let clerk = node.run::<Clerk>("clerk", ()).await.unwrap();
    (node, clerk)
}

#[tokio::test(start_paused = true)]
async fn an_answer_whose_step_does_not_end_is_reported_once() {
    for manner in [Manner::Loops, Manner::Waits] {
        let (log, _listening) = log_of_this_thread();
        let (_node, clerk) = clerk().await;
        let answer = clerk.ask::<_, u64>(manner).await;
        assert!(matches!(answer, Err(MailError::TimedOut { .. })), "{answer:?}");
        let log = std::fs::read_to_string(log.path()).unwrap();
        let is_warning = |line: &&str| line.contains("`answer_unsaved`") && line.contains("clerk");
        assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_work_answers_after_its_step_unless_that_was_rolled_back() {
    let (_node, clerk) = clerk().await;
    assert_eq!(clerk.call(SOON, Manner::Spawns).await, Ok(1));
    assert_eq!(clerk.ask(Manner::Spawns).await, Ok(2));
    let plain = clerk.call::<_, u64>(SOON, Manner::SpawnsAndFails).await;
    assert!(matches!(plain, Err(MailError::Ended { .. })), "{plain:?}");
    assert!(clerk.ask::<_, u64>(Manner::SpawnsAndFails).await.is_err());
    assert_eq!(clerk.call(SOON, Manner::Spawns).await, Ok(3));
}
