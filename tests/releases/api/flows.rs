//! Steps, undos, loops, signals and children, and their trials.

use std::ops::ControlFlow::{Break, Continue};

use handover::flow::StepCx;
use handover::prelude::*;
use handover::testing::{Effects, Trial};

use crate::{Double, SOON, alone, ready, soon};

const GO: Signal<()> = Signal::new("go");

struct Booking(Effects);

impl Booking {
    async fn release(&self, s: StepCx, what: &str) -> Result<()> {
        self.0.undoing(s.step_key()).keyed(s.key(), format!("release {what}")).await
    }
}

impl Flow for Booking {
    const KIND: &'static str = "booking";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        for what in ["flight", "hotel"] {
            f.step(what, |s| self.0.keyed(s.key(), what))
                .undo(|s, _: Option<()>| self.release(s, what))
                .await?;
        }
        let mails = self.0.lasting();
        f.step("mail", |s| mails.keyed(s.key(), "mail")).await?;
        f.signal("go", GO).await
    }
}

#[test]
fn cancelled_flow_undoes_its_last_step_first() {
    let mut run = Trial::new(Booking, ()).start();
    run.advance(SOON);
    run.cancel();
    assert!(run.finish().is_err());
    assert_eq!(run.effects(), ["flight", "hotel", "mail", "release hotel", "release flight"]);
}

/// Reserves two items, and then gives both back.
struct Declined(Effects);

impl Flow for Declined {
    const KIND: &'static str = "declined";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        let items = f.repeat("items", 1_u64).run(async |mut f, item| {
            f.step("reserve", |s| self.0.keyed(s.key(), format!("reserve {item}")))
                .undo(|s, _| self.0.undoing(s.step_key()).keyed(s.key(), format!("release {item}")))
                .await?;
            Ok(if item == 2 { Break(item) } else { Continue(item + 1) })
        });
        let count = items.await?;
        f.undo_and_finish(count).await
    }
}

#[test]
fn flow_undoes_each_round_and_then_finishes() {
    let mut run = Trial::new(Declined, ()).start();
    assert_eq!(run.finish().unwrap(), 2);
    assert_eq!(run.effects(), ["reserve 1", "reserve 2", "release 2", "release 1"]);
}

/// Doubles its signal in several ways, and adds the results up.
struct Sum;

const NUMBER: Signal<u64> = Signal::new("number");

impl Flow for Sum {
    const KIND: &'static str = "sum";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        let number = f.signal("number", NUMBER).within(SOON).await?;
        let (child, step) = f
            .join(|f| {
                (f.child::<Double>("child", number), f.step("step", async |_| Ok(2 * number)))
            })
            .await?;
        let children = f.children::<Double>("children", 2, [number; 2]).await?;
        let items = f.all("items", 2, [number, number + 1], async |_, item| Ok(2 * item)).await?;
        Ok(child + step + children.iter().chain(&items).sum::<u64>())
    }
}

#[tokio::test]
async fn flow_reads_a_signal_and_joins_its_calls() {
    let node = ready(alone().task(Sum)).await;
    let sum = node.run::<Sum>("sum", ()).await.unwrap();
    soon(sum.signal(NUMBER, 1).key("first")).await.unwrap();
    assert_eq!(soon(sum.output()).await, Ok(14));
}
