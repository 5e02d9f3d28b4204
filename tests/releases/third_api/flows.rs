//! Flows, signals, and the new methods of a step's context.

use std::error::Error as StdError;
use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use handover::controls::Rate;
use handover::errors::{
    ChildError, HandleError, InvalidName, InvalidSignal, RunError, SignalError,
};
use handover::flow::{Call, Repeat, StepCx, StepError, StepErrorKind, Storable, kind};
use handover::prelude::*;
use handover::store::StoredSignal;
use handover::tasks::{AnyTask, FirstOf, RunId, Sending};
use handover::{Error, Mode, NodeId, Retry};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Double, SOON, alone, ready, soon, yields};

implement! {
    StepError: Clone, Eq, StdError, Serialize, DeserializeOwned;
    StepErrorKind: Copy, Debug, Eq, Serialize, DeserializeOwned;
    SignalError: StdError;
    InvalidSignal: Clone, Eq, StdError;
    Signal<u64>: Clone, Debug;
    FirstOf<u64>: Debug, From<Signal<u64>>;
    String: Storable;
}

structs_with! {
    StepError { step: String, kind: StepErrorKind, message: String }
}

enums_with! {
    StepErrorKind { Failed {}, TimedOut {}, OutcomeUnknown {} }
    SignalError {
        Invalid { 0: InvalidSignal }, Task { 0: HandleError }, Ended {}, Full {}, TimedOut {},
        OlderNode { 0: NodeId }, Start { 0: RunError }, Inbox { 0: RunError }
    }
    InvalidSignal { Name { 0: InvalidName }, EmptyKey {}, Value { 0: String } }
}

const NUMBER: Signal<u64> = Signal::new("number");

/// Makes every kind of call, and returns the results.
struct EveryCall;

impl Flow for EveryCall {
    const KIND: &'static str = "every-call";
    type Args = u64;
    type Output = Vec<u64>;

    async fn run(&self, f: &mut FlowCx, first: &u64) -> Result<Vec<u64>> {
        let _: (&str, RunId) = (f.name(), f.run_id());
        f.progress(0, 1);
        f.retired("removed");
        let step: Call<'_, u64, kind::Step> = f.step("step", |_| async { Ok(*first) });
        let mut results =
            vec![step.was("old").retry(Retry::default()).timeout(SOON).cheap().await?];
        results.extend(f.step("once", async |_| Ok(2)).at_most_once().added().await?);
        let all: Call<'_, _, kind::All> = f.all("all", 2, [3], |_, item| async move { Ok(item) });
        results.extend(all.retry(Retry::default()).timeout(SOON).await?);
        results.push(f.child::<Double>("child", 2).await?);
        let signal: Call<'_, u64, kind::Signal> = f.signal("signal", NUMBER);
        results.push(signal.within(SOON).await?);
        results.extend(f.signal("none", NUMBER).until(SystemTime::UNIX_EPOCH).or_none().await?);
        results.extend(f.children::<Double>("children", 2, [3]).await?);
        let sleep: Call<'_, (), kind::Wait> = f.sleep("sleep", Duration::ZERO);
        sleep.await?;
        f.sleep_until("until", SystemTime::UNIX_EPOCH).await?;
        let mut rounds: Repeat<'_, u64> = f.repeat("repeat", 6).was("loop");
        let (f, value) = rounds.round().await;
        *value += f.step("step", async |_| Ok(1)).await?;
        results.push(rounds.into_value());
        Ok(results)
    }

    fn retry(&self) -> Retry {
        Retry::default()
    }

    fn timeout(&self) -> Option<Duration> {
        None
    }

    fn run_timeout(&self) -> Option<Duration> {
        None
    }

    fn retention(&self) -> Option<Duration> {
        None
    }

    fn max_running(&self) -> Option<usize> {
        None
    }

    fn mode(&self) -> Option<Mode> {
        None
    }
}

#[tokio::test]
async fn a_signal_starts_a_flow_that_makes_every_call() {
    let node = ready(alone().task(EveryCall)).await;
    let flow = node.get::<EveryCall>("flow");
    let sending: Sending<EveryCall> = flow.signal(NUMBER, 5).key("event").or_start(1);
    soon(sending.into_future()).await.unwrap();
    assert_eq!(soon(flow.output()).await.unwrap(), [1, 2, 3, 4, 5, 6, 7]);
    node.close().await;
}

fn _step(mut s: StepCx) {
    yields::<Option<u64>>(s.resumed());
    yields::<()>(s.checkpoint(&1));
    let cx: &Cx = &s;
    let _: [String; 2] = [s.key(), cx.effect_key("mail", 7)];
    let _: [Error; 2] = [Error::retry_after(SOON), Error::retry_after_because(SOON, "busy")];
    yields::<Result<()>>(cx.throttle("key", Rate::per_second(1)));
    yields::<Result<Vec<u64>>>(cx.fan_out::<Double>("key", 2, [1]));
    yields::<Result<Vec<Result<u64, ChildError>>>>(cx.fan_out_results::<Double>("key", 2, [1]));
}

fn _signals(cx: &Cx, task: &AnyTask) {
    let either: FirstOf<u64> = Signal::<bool>::named("flag").map(u64::from).or(NUMBER.of(7));
    let now: SystemTime = cx.now();
    yields::<Result<Option<u64>>>(cx.signal(either, now));
    yields::<Result<Option<u64>>>(cx.try_signal(NUMBER));
    yields::<Result<(), SignalError>>(task.signal(NUMBER.name(), 1, Some("key")));
    let _: Result<StoredSignal, InvalidSignal> = NUMBER.encode(&1, None);
}
