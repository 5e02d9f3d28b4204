#![allow(clippy::unwrap_used)]

use super::*;
use crate::Seeds;
use crate::checkpoint::testing::{name, spec};
use crate::flow::{Flow, FlowCx};
use crate::node::tests::{builder, ready};
use crate::tasks::Signal;

const EVENT: Signal<u32> = Signal::new("event");

struct ReadsOne;

impl Flow for ReadsOne {
    const KIND: &'static str = "reads-one";
    type Args = ();
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u32> {
        f.signal("event", EVENT).await
    }
}

#[tokio::test(start_paused = true)]
async fn signal_that_a_run_has_read_after_it_was_taken_back_does_not_reach_the_next_run() {
    let node = ready(builder("a", Seeds::None, Arc::default()).task(ReadsOne)).await;
    let task = node.run::<ReadsOne>("t", ()).await.unwrap();
    task.signal(EVENT, 1).key("read").await.unwrap();
    task.output().await.unwrap();

    let signals = ["read", "unread"].map(|key| EVENT.encode(&1, Some(key)).unwrap());
    let letters = signals.clone().map(|signal| Letter::new(signal, spec("t", 1), None));
    let mut state = State { letters: letters.into(), ..State::default() };
    state.advance(node.backend(), &name("t")).await.unwrap();

    assert!(state.target.unwrap().is_new);
    assert_eq!(Vec::from_iter(state.letters.iter().map(|it| it.signal.id)), [signals[1].id]);
    node.close().await;
}
