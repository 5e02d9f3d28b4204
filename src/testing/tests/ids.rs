//! Random ids: those that a step of their own generates are no alarm, and all others are.

use std::mem::discriminant;

use super::*;
use crate::flow::StepCx;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Origin {
    OwnStep,
    Items,
    Join,
    BetweenSteps,
    StepOfTheEffect,
    CheapStep,
    OwnStepAndNoKey,
}

struct Account(Effects);

fn new_id() -> uuid::Uuid {
    uuid::Uuid::from_u128(rand::random())
}

impl Flow for Account {
    const KIND: &'static str = "account";
    type Args = Origin;
    type Output = uuid::Uuid;

    async fn run(&self, f: &mut FlowCx, origin: &Origin) -> Result<uuid::Uuid> {
        let generate = async |_: StepCx| Ok(new_id());
        let id = match origin {
            Origin::OwnStep | Origin::OwnStepAndNoKey => f.step("id", generate).await?,
            Origin::CheapStep => f.step("id", generate).cheap().await?,
            Origin::Items => f.all("ids", 20, 0..20, async |_, _| Ok(new_id())).await?[19],
            Origin::Join => f.join(|f| (f.step("a", generate), f.step("b", generate))).await?.1,
            Origin::BetweenSteps => new_id(),
            Origin::StepOfTheEffect => {
                let open = async |s: StepCx| {
                    let id = new_id();
                    self.0.keyed(s.key(), format!("open {id}")).await.map(|()| id)
                };
                f.step("id", open).await?
            }
        };
        let create = f.step("create", async |_| match origin {
            Origin::OwnStepAndNoKey => self.0.append(format!("create {id}")).await,
            _ => self.0.keyed(id, format!("create {id}")).await,
        });
        if *origin == Origin::CheapStep { create.cheap() } else { create }.await?;
        f.step("row", |_| self.0.put(id, id.as_fields().0)).await?;
        Ok(id)
    }
}

#[test]
fn id_from_a_step_is_no_alarm_as_a_key_a_text_a_value_or_the_output() {
    for origin in [Origin::OwnStep, Origin::Items, Origin::Join] {
        let runs = if origin == Origin::Items { 50 } else { usize::MAX };
        let run = Trial::new(Account, origin).max_runs(runs).assert_survives().undisturbed;
        assert_eq!(run.effects, [format!("create {}", run.output.unwrap())]);
    }
    Trial::new(Account, Origin::OwnStep).then_deploy(Account).assert_survives();
}

#[test]
fn id_that_can_change_after_its_use_is_found() {
    for (origin, fault, problem) in [
        (Origin::BetweenSteps, None, "two runs differ"),
        (Origin::StepOfTheEffect, None, "generate a random value in a step of its own"),
        (Origin::CheapStep, Some(Fault::Crash(1)), "happened 1 time instead of 0"),
        (Origin::OwnStepAndNoKey, Some(Fault::SecondCopy), "happened 2 times instead of 1"),
    ] {
        let failure = Trial::new(Account, origin).check().unwrap_err();
        assert!(failure.to_string().contains(problem), "{failure}");
        let is_same = |found: Fault| fault.as_ref().map(discriminant) == Some(discriminant(&found));
        assert_eq!(failure.case.map(|case| is_same(case.1)), fault.map(|_| true), "{failure}");
    }
}
