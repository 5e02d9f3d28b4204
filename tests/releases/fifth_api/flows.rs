//! Loops with a body, an end after undos, and a wait for messages with a deadline.

use std::ops::ControlFlow::{Break, Continue};
use std::time::SystemTime;

use handover::names::Request;
use handover::prelude::*;
use handover::testing::{Effects, Trial};

use crate::yields;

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

fn _deadline(cx: &Cx, deadline: SystemTime) {
    yields::<Option<Request<u64>>>(cx.receive_until::<u64>(deadline));
}
