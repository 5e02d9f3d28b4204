//! Idempotency keys: their values, and that an effect keeps its key.

use std::sync::atomic::{AtomicU32, Ordering};

use sha2::{Digest, Sha256};

use super::*;
use crate::error::Error;

/// What `Cx::idempotency_key(label)` of 0.5.0 returned in the step with this number. The upgrade
/// page gives users this function.
fn old_key(cx: &Cx, step: u64, label: &str) -> String {
    let hash = Sha256::new()
        .chain_update((cx.name().len() as u64).to_be_bytes())
        .chain_update(cx.name())
        .chain_update(cx.run().uuid)
        .chain_update(step.to_be_bytes())
        .chain_update(label);
    hash.finalize()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Providers hold the keys of tasks in flight: never change these values.
#[tokio::test(start_paused = true)]
async fn keys_keep_their_released_values() {
    let keys = Log::new();
    let log = keys.clone();
    let mut world = World::new(Script::new(move |cx, _, at| {
        log.push([cx.effect_key("instalment", 3), old_key(cx, at.n, "instalment/3")]);
        at.n += 1;
        Box::pin(async move { Ok(if at.n == 2 { Step::Done(0) } else { Step::More }) })
    }));
    world.start("x");
    world.outcome().await;
    let effect = "c9078e06a69ae05957d3d7d57e2e4641";
    assert_eq!(
        keys.all(),
        [
            [effect, "0566b96b0c8415b53abdf7ab1568453e"],
            [effect, "d9d0cc00337562c856feec849ebc80f5"]
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn replay_that_polls_fewer_times_charges_with_the_same_key() {
    let (keys, polls) = (Log::new(), AtomicU32::new(0));
    let log = keys.clone();
    let mut world = World::new(Script::new(move |cx, _, at| {
        let step = if at.n == 0 {
            at.n = u64::from(polls.fetch_add(1, Ordering::Relaxed) >= 5);
            Step::Wait(ms(10))
        } else {
            log.push((cx.effect_key("charge", "order/7"), cx.turn().seq));
            Step::Done(0)
        };
        Box::pin(async move { Ok(step) })
    }));
    world.start("x");
    let (header, state, _) = world.commit().await;
    world.outcome().await;
    world.resume(2, header, state);
    world.outcome().await;
    let keys = keys.all();
    assert_eq!(keys[0].0, keys[1].0);
    assert_ne!(keys[0].1, keys[1].1, "the replay took another number of steps");
}

#[tokio::test(start_paused = true)]
async fn charge_after_an_error_and_a_wait_has_the_same_key() {
    let keys = Log::new();
    let log = keys.clone();
    let mut world = World::new(Script::new(move |cx, _, _| {
        log.push(cx.effect_key("charge", 7));
        let result = match log.len() {
            1 => Err(Error::retry("504")),
            2 => Ok(Step::Wait(ms(500))),
            3 => Err(Error::retry_after(ms(500))),
            _ => Ok(Step::Done(0)),
        };
        Box::pin(async move { result })
    }));
    world.start("x");
    world.outcome().await;
    assert_eq!(keys.all(), vec![keys.all()[0].clone(); 4]);
}

#[tokio::test(start_paused = true)]
async fn another_effect_instance_task_or_run_has_another_key() {
    let keys = Log::new();
    let log = keys.clone();
    let mut world = World::new(Script::new(move |cx, _, _| {
        for (effect, instance) in [("charge", 1), ("charge", 11), ("charge1", 1), ("refund", 1)] {
            log.push(cx.effect_key(effect, instance));
        }
        Box::pin(async { Ok(Step::Done(0)) })
    }));
    for (task, run) in [("x", 7), ("x", 8), ("y", 7)] {
        let mut spec = spec(Script::KIND, task);
        spec.run.uuid = Uuid::from_u128(run);
        world.runner.start(fresh(spec));
        world.outcome().await;
    }
    assert_eq!(std::collections::BTreeSet::from_iter(keys.all()).len(), 12);
}
