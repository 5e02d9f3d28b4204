//! A worker's flows, signals and controls. These came with 5d8bce0.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use anyhow::Context;
use handover::controls::{Rate, Target};
use handover::flow::{StepCx, StepError};
use handover::prelude::*;
// The trait with `apply` has another name in 0.5.0.
use handover::store::*;
use handover::tasks::TaskState;
use handover_postgres::Postgres;
use tokio::task::JoinSet;

use crate::Worker;
use crate::orders::{Script, ThirdWork, WaitsIn};
use crate::tasks::{CENTURY, PAUSE, Scripted, Shared};

/// The number of its newest ends that a node does not turn into tombstones.
const KEPT_WHOLE: usize = 256;
const NOTE: Signal<String> = Signal::new("note");
const GO: Signal<String> = Signal::new("go");

/// Returns the results of its calls. Each step returns the revision that ran it.
pub struct ScriptedFlow {
    pub shared: Shared,
    pub revision: String,
}

impl Flow for ScriptedFlow {
    const KIND: &'static str = "flow";
    type Args = WaitsIn;
    type Output = String;

    async fn run(&self, f: &mut FlowCx, waits_in: &WaitsIn) -> Result<String> {
        let mut results = vec![f.step("first", |s| self.work(s, false)).await?];
        match waits_in {
            WaitsIn::Step => results.push(f.step("step", |s| self.work(s, true)).await?),
            WaitsIn::All => {
                results.extend(f.all("all", 1, [1, 2], |s, item| self.work(s, item == 2)).await?);
            }
            WaitsIn::Repeat => {
                // The recorded states of this loop were written with `Repeat::round`.
                let rounds = f.repeat("repeat", Vec::new()).run(async |mut f, mut done| {
                    let is_last = !done.is_empty();
                    done.push(f.step("step", |s| self.work(s, is_last)).await?);
                    Ok(if is_last { Break(done) } else { Continue(done) })
                });
                results.extend(rounds.await?);
            }
            WaitsIn::Children => {
                let scripts = [Script::Quick, Script::Gated];
                results.extend(f.children::<Scripted>("children", 1, scripts).await?);
            }
            WaitsIn::Sleep => f.sleep("sleep", CENTURY).await?,
            WaitsIn::Signal => {
                let fail = async |_| Err::<(), _>(handover::Error::fatal(self.revision.clone()));
                let error = f.step("fails", fail).await.err();
                let message =
                    error.and_then(|it| Some(it.downcast_ref::<StepError>()?.message.clone()));
                results.extend(message);
                f.sleep("sleep", Duration::from_millis(1)).await?;
                results.push(f.child::<Scripted>("child", Script::Quick).await?);
                results.push(f.signal("read", NOTE).await?);
                results.push(f.signal("awaited", GO).within(CENTURY).await?);
                results.push(f.signal("unread", NOTE).await?);
                results.push(f.signal("late", NOTE).await?);
            }
        }
        Ok(results.join(", "))
    }

    fn retention(&self) -> Option<Duration> {
        Some(CENTURY)
    }
}

impl ScriptedFlow {
    /// A gated step saves its revision as a partial result, and logs its idempotency key.
    async fn work(&self, mut s: StepCx, is_gated: bool) -> Result<String> {
        if !is_gated {
            return Ok(self.revision.clone());
        }
        let begun_by = s.resumed().await.unwrap_or_else(|| self.revision.clone());
        s.checkpoint(&begun_by).await;
        self.shared.log(s.name(), s.key())?;
        while !self.shared.is_open() {
            tokio::time::sleep(PAUSE).await;
            s.checkpoint(&begun_by).await;
        }
        Ok(format!("{begun_by} to {}", self.revision))
    }
}

impl Worker {
    pub async fn obey_third(&self, work: ThirdWork) -> anyhow::Result<String> {
        let node = &self.node;
        match work {
            ThirdWork::Run(name, waits_in) => drop(node.run::<ScriptedFlow>(name, waits_in).await?),
            ThirdWork::Output(name) => return Ok(node.get::<ScriptedFlow>(&name).output().await?),
            ThirdWork::LastStep(name) => {
                let activity = node.task(name).info().await?.activity;
                return Ok(activity.and_then(|mut it| it.steps.pop()).unwrap_or_default().name);
            }
            ThirdWork::Signal { task, signal, value } => {
                node.task(task).signal(&signal, &value, Some(&value)).await?;
            }
            ThirdWork::FollowUp(name) => {
                node.enqueue::<Scripted>(name, Script::Quick, Enqueue::default().follow_up())
                    .await?;
            }
            ThirdWork::Hold(name) => {
                node.pause_all(Target::kind("export")?, "outage").await?;
                node.pause_all(Target::key("customer/8")?, "migration").await?;
                node.set_rate("customer/8", Some(Rate::per_second(10))).await?;
                let how = Enqueue::default().key("customer/8")?;
                node.enqueue::<Scripted>(name, Script::Quick, how).await?;
            }
            ThirdWork::ResumeKey => node.resume_all(Target::key("customer/8")?).await?,
            ThirdWork::Controls => {
                let all = node.controls();
                let kinds =
                    all.paused_kinds.iter().map(|(kind, it)| format!("{kind} {}", it.reason));
                let keys = all.paused_keys.iter().map(|(key, it)| format!("{key} {}", it.reason));
                let rates = all.rates.iter().map(|(key, rate)| format!("{key} {rate}"));
                return Ok(Vec::from_iter(kinds.chain(keys).chain(rates)).join(", "));
            }
            ThirdWork::DisplaceEnds => {
                let names = (0..KEPT_WHOLE).map(|number| format!("filler/{number}"));
                let starts = names.map(|name| {
                    let node = node.clone();
                    async move {
                        node.run::<Scripted>(&name, Script::Quick).await?;
                        while node.whereis(&name).is_none_or(|it| it.state != TaskState::Finished) {
                            tokio::time::sleep(PAUSE).await;
                        }
                        anyhow::Ok(())
                    }
                });
                JoinSet::from_iter(starts).join_all().await.into_iter().try_for_each(|end| end)?;
            }
            ThirdWork::IsTombstone(name) => {
                let entry = node.whereis(&name).context("unknown task")?;
                return Ok((entry.state.is_ended() && entry.revision.is_none()).to_string());
            }
            ThirdWork::Quarantine(name) => {
                let task = node.task(name).info().await?;
                let command =
                    Command::new(task.name, task.run.uuid, Action::Quarantine("crashes".into()));
                let store =
                    Postgres::connect(self.database.as_ref().context("no database")?).await?;
                store.apply(&node.session().to_string(), &[command]).await?;
            }
        }
        Ok(String::new())
    }
}
