//! A flow's steps that ask an actor.

use super::*;
use crate::flow::{Flow, FlowCx, StepCx};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Plan {
    /// Asks twice alike, and works on.
    Step,
    /// The same in each of three items.
    Items,
    /// Asks once in each of three parts, with a partial result after each.
    Parts,
    /// Asks, and fails while [`World::is_broken`], for three attempts.
    Failing,
    /// The same with `Error::retry_after`.
    Postponing,
    /// Reads until the list has an entry.
    Polling,
}

pub(super) struct Report(pub(super) Arc<World>);

async fn push(s: &StepCx, id: char, work_ms: u64) -> Result<()> {
    s.node()?.actor::<List>(id).ask(vec![Op::Push(1)]).await?;
    sleep(Duration::from_millis(work_ms)).await;
    Ok(())
}

impl Flow for Report {
    const KIND: &'static str = "report";
    type Args = (char, Plan);
    type Output = ();

    async fn run(&self, f: &mut FlowCx, &(id, plan): &Self::Args) -> Result<()> {
        let twice = async |s: StepCx| push(&s, id, 0).await.and(push(&s, id, 20_000).await);
        if let Plan::Items = plan {
            return f.all("items", 3, 0..3, |s, _| twice(s)).await.map(drop);
        }
        let work = async |mut s: StepCx| match plan {
            Plan::Step | Plan::Items => twice(s).await,
            Plan::Parts => {
                for part in s.resumed().await.unwrap_or(0)..3 {
                    push(&s, id, if part == 1 { 20_000 } else { 0 }).await?;
                    s.checkpoint(&(part + 1)).await;
                }
                Ok(())
            }
            Plan::Failing => push(&s, id, 0).await.and(self.0.check()),
            Plan::Postponing => {
                push(&s, id, 0).await?;
                self.0.check().map_err(|_| Error::retry_after(12 * SECOND))
            }
            Plan::Polling => {
                while s.node()?.actor::<List>(id).ask(vec![]).await? == 0 {
                    sleep(SECOND).await;
                }
                Ok(())
            }
        };
        f.step("report", work).retry(crate::Retry::default().attempts(3)).await
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_step_that_a_crash_repeats_asks_once() {
    in_both_modes(async |mut stage| {
        for (id, plan, asks) in [('a', Plan::Step, 2), ('b', Plan::Items, 6), ('c', Plan::Parts, 3)]
        {
            let flow = stage.web.run::<Report>(id.to_string(), (id, plan)).await.unwrap();
            sleep(2 * SECOND).await;
            stage.replace(&stage.web.whereis(&id.to_string()).unwrap().session, true).await;
            flow.output().await.unwrap();
            assert_eq!(stage.read(id).await.len(), asks, "{plan:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_attempt_after_the_steps_own_error_asks_again() {
    in_both_modes(async |stage| {
        stage.set_broken(true);
        let failing = stage.web.run::<Report>("a", ('a', Plan::Failing)).await.unwrap();
        let postponing = stage.web.run::<Report>("b", ('b', Plan::Postponing)).await.unwrap();
        timeout(5 * SECOND, failing.output()).await.unwrap().unwrap_err();
        assert_eq!(stage.read('a').await.len(), 3);
        stage.set_broken(false);
        failing.retry().await.unwrap();
        failing.output().await.unwrap();
        postponing.output().await.unwrap();
        assert_eq!((stage.read('a').await.len(), stage.read('b').await.len()), (4, 2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_repeated_step_that_polls_gets_no_old_answers() {
    in_both_modes(async |mut stage| {
        let flow = stage.web.run::<Report>("a", ('a', Plan::Polling)).await.unwrap();
        sleep(25 * SECOND).await;
        stage.replace(&stage.web.whereis("a").unwrap().session, true).await;
        stage.ask('a', [Op::Push(1)]).await;
        timeout(8 * SECOND, flow.output()).await.unwrap().unwrap();
    })
    .await;
}
