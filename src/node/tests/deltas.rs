//! Large checkpoints between real nodes. `postgres/tests/servers/growth.rs` counts their bytes.

use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::mpsc;

use super::hostile::link_to;
use super::*;
use crate::checkpoint::{envelope, testing};
use crate::link::{Class, LinkEvent, Links};
use crate::node::wire::delta::CheckpointDelta;
use crate::node::wire::{self, Wire};
use crate::rules::branch::Header;
use crate::rules::claim::Phase;
use crate::rules::delta::Signature;
use crate::rules::message::Message;

/// The state after so many steps.
fn text(steps: u64) -> Bytes {
    let mut text = vec![0; 20_000 + 1000 * steps as usize];
    SmallRng::seed_from_u64(1).fill_bytes(&mut text);
    text.into()
}

/// Makes one acknowledged step a second, and fails if it finds another state than it left.
#[derive(Clone, Default)]
struct Grow(Arc<AtomicU64>);

impl Task for Grow {
    const KIND: &'static str = "grow";
    type Args = ();
    type State = (u64, Bytes);
    type Output = ();

    async fn step(
        &self,
        cx: &mut Cx,
        (): &(),
        (steps, state): &mut (u64, Bytes),
    ) -> crate::error::Result<Step<()>> {
        assert!(*steps == 0 || *state == text(*steps));
        assert!(*steps >= self.0.swap(*steps, Ordering::Relaxed), "an acknowledged step is lost");
        sleep(Duration::from_secs(1)).await;
        *steps += 1;
        *state = text(*steps);
        cx.checkpoint_now();
        Ok(Step::More)
    }
}

impl Grow {
    fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns how long the next step took to begin.
    async fn next_step(&self) -> Duration {
        let (before, begun) = (self.steps(), Instant::now());
        until("the next step", || self.steps() > before).await;
        begun.elapsed()
    }
}

/// A link to a node.
struct Peer(SessionId, Links, mpsc::Receiver<LinkEvent>);

impl Peer {
    async fn of(node: &Node) -> Self {
        let (_, links, events) = link_to(node).await;
        Self(node.session().clone(), links, events)
    }

    fn send(&self, frame: &Wire) {
        self.1.send(&self.0, Class::Bulk, wire::encode(frame).unwrap()).unwrap();
    }

    async fn receive<T>(&mut self, pick: impl Fn(Wire) -> Option<T>) -> T {
        loop {
            if let Some(LinkEvent::Frame { payload, .. }) =
                timeout(SOON, self.2.recv()).await.unwrap()
                && let Some(picked) = pick(Wire::read(&payload).unwrap())
            {
                return picked;
            }
        }
    }

    async fn held(&mut self, name: &str, run: RunId) -> Vec<Header> {
        self.send(&Wire::Core(Box::new(Message::FindState { name: testing::name(name), run })));
        let states = |frame| match frame {
            Wire::Core(message) => match *message {
                Message::States { headers, .. } => Some(headers),
                _ => None,
            },
            _ => None,
        };
        self.receive(states).await
    }
}

async fn replica_applies_deltas_that_arrive_with_their_base(node: NodeBuilder) {
    let node = ready(node).await;
    let mut peer = Peer::of(&node).await;
    let (claim, spec) = (testing::claim("t", 1, Phase::Running), testing::spec("t", 1));
    let header = |seq| testing::header("t", 1, seq, "w", &text(seq));
    let bytes = |seq| envelope::encode(&header(seq), &text(seq)).unwrap();
    let delta = |seq, base, named| {
        Wire::Delta(Box::new(CheckpointDelta {
            claim: claim.clone(),
            spec: spec.clone(),
            in_step: Duration::ZERO,
            position: testing::position(1, seq),
            base: testing::position(1, named),
            base_writer: testing::session("w"),
            delta: Signature::new(&bytes(base), 0).diff(&bytes(seq)).0.unwrap(),
        }))
    };
    peer.send(&Wire::Core(Box::new(Message::Checkpoint {
        claim: claim.clone(),
        spec: spec.clone(),
        header: header(1),
        state: text(1),
        time_in_step: Duration::ZERO,
    })));
    // The base of 5 is missing, and that of 6 is not the one that it names.
    for (seq, base, named) in [(2, 1, 1), (3, 2, 2), (5, 4, 4), (6, 5, 3), (7, 3, 3)] {
        peer.send(&delta(seq, base, named));
    }
    let mut answers = Vec::new();
    while answers.len() < 6 {
        let answer = |frame| match frame {
            Wire::DeltaRefused { position, .. } => Some((position.seq, false)),
            Wire::Core(message) => match *message {
                Message::CheckpointReply { position, result: Ok(()), .. } => {
                    Some((position.seq, true))
                }
                _ => None,
            },
            _ => None,
        };
        answers.push(peer.receive(answer).await);
    }
    answers.sort_unstable();
    assert_eq!(answers, [(1, true), (2, true), (3, true), (5, false), (6, false), (7, true)]);
    assert_eq!(peer.held("t", spec.run).await, [header(7)]);
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_in_memory_applies_deltas_that_arrive_with_their_base() {
    let node = builder("a", Seeds::None, Arc::default());
    replica_applies_deltas_that_arrive_with_their_base(node).await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_replica_on_a_slow_disk_applies_deltas_that_arrive_with_their_base() {
    let folder = tempfile::tempdir().unwrap();
    let node = builder("a", Seeds::None, Arc::default()).data_dir(folder.path());
    let node = node.executor(Executor::Simulated(|| Duration::from_millis(20)));
    replica_applies_deltas_that_arrive_with_their_base(node).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_lost_its_base_gets_the_whole_state_at_once_and_takes_over_from_it() {
    let grow = Grow::default();
    let a = ready(builder("a", Seeds::None, Arc::default()).task(grow.clone())).await;
    let run = a.run::<Grow>("t", ()).await.unwrap().run().unwrap();
    let b = ready(builder("b", seeds_of(Some(&a)), Arc::default()).task(grow.clone())).await;
    let mut peer = Peer::of(&b).await;
    for _ in 0..3 {
        grow.next_step().await;
    }
    let header = peer.held("t", run).await.remove(0);
    peer.send(&Wire::Core(Box::new(Message::Obsolete { header })));
    assert_eq!(peer.held("t", run).await, []);
    for _ in 0..3 {
        // The machine would repeat the checkpoint only after four seconds.
        assert!(grow.next_step().await < Duration::from_millis(1100));
        assert_eq!(peer.held("t", run).await[0].position.seq, grow.steps());
    }
    a.close().await;
    grow.next_step().await;
    b.close().await;
}
