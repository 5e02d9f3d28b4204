//! Fencing tokens under wrong wall clocks, across restarts of all nodes.

use std::sync::atomic::AtomicI64;

use super::*;
use crate::clock::{Clock, Time};
use crate::rules::names::Consent;

/// An hour short of a day, beyond which gossip ignores a node that starts with such a clock.
const FAR: i64 = 23 * 3600;

/// A wall clock that is ahead by this many seconds.
#[derive(Debug, Default)]
struct Shifted(AtomicI64);

impl Clock for Shifted {
    fn boot(&self) -> Time {
        TokioClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        TokioClock.wall_ms().saturating_add_signed(self.0.load(Ordering::Relaxed) * 1000)
    }
}

/// Returns the epoch of its token.
struct Fenced;

impl Task for Fenced {
    const KIND: &'static str = "fenced";
    type Args = ();
    type State = ();
    type Output = u64;

    fn retention(&self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> crate::error::Result<Step<u64>> {
        Ok(Step::Done(cx.fence().epoch.0))
    }
}

fn shifted(id: &str, seed: Option<&Node>, seconds: i64) -> (NodeBuilder, Arc<Shifted>) {
    let clock = Arc::new(Shifted(seconds.into()));
    (builder(id, seeds_of(seed), Arc::default()).task(Fenced).clock(clock.clone()), clock)
}

/// The epochs of a new name, of a name in a scope, and of a task that the cluster does not know.
async fn epochs(node: &Node) -> [u64; 3] {
    let name = rand::random::<u64>().to_string();
    let mut epochs = [0; 3];
    let scopes = [node.names(), node.names().scope("shop").await.unwrap()];
    for (epoch, names) in epochs.iter_mut().zip(scopes) {
        let held = names.register_as(&name, &(), Consent::Local).await.unwrap();
        *epoch = held.token().unwrap().epoch.0;
    }
    epochs[2] = node.run::<Fenced>(&name, ()).await.unwrap().output().await.unwrap();
    epochs
}

#[track_caller]
fn assert_rose(before: [u64; 3], after: [u64; 3]) {
    assert!(before.iter().zip(after).all(|(old, new)| *old < new), "{before:?}, then {after:?}");
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_ahead_for_a_second_lowers_no_token_after_a_restart_without_directories() {
    let (a, clock) = shifted("a", None, 0);
    let a = ready(a).await;
    clock.0.store(24 * 3600, Ordering::Relaxed);
    sleep(Duration::from_secs(1)).await;
    let before = epochs(&a).await;
    a.close().await;
    sleep(Duration::from_secs(1)).await;
    assert_rose(before, epochs(&ready(shifted("a", None, 0).0).await).await);
}

#[tokio::test(start_paused = true)]
async fn unrelated_registrations_keep_their_order_after_a_clock_was_ahead() {
    for lasts in [1, 40] {
        let (a, clock) = shifted("a", None, 0);
        let a = ready(a).await;
        let b = ready(shifted("b", Some(&a), 0).0).await;
        clock.0.store(FAR, Ordering::Relaxed);
        sleep(Duration::from_secs(lasts)).await;
        epochs(&a).await;
        clock.0.store(0, Ordering::Relaxed);
        sleep(Duration::from_secs(40)).await;
        epochs(&a).await;
        sleep(Duration::from_secs(1)).await;
        // Two nodes in different scopes learn nothing of each other's names, as in a partition.
        let time_of = async |node: &Node, scope: &str| {
            let names = node.names().scope(scope).await.unwrap();
            let held = names.register_as("user", &(), Consent::Local).await.unwrap();
            held.get().unwrap().0.registered_at
        };
        let mut earlier = 0;
        for _ in 0..20 {
            earlier = time_of(&b, "left").await;
        }
        sleep(Duration::from_millis(200)).await;
        assert!(earlier < time_of(&a, "right").await, "after {lasts} s");
    }
}

#[cfg(feature = "redb")]
mod on_disk {
    use std::fs;
    use std::path::Path;

    use super::*;

    async fn start(root: &Path, id: &str, seed: Option<&Node>, shift: i64) -> Node {
        ready(shifted(id, seed, shift).0.data_dir(root.join(id))).await
    }

    /// Ends a node, and leaves the mark that a kill would have left.
    async fn kill(root: &Path, node: Node) {
        let file = root.join(node.session().node.as_str()).join("tokens");
        let mark = fs::read(&file).unwrap();
        node.close().await;
        fs::write(file, mark).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_rise_across_restarts_whatever_the_clock_shows() {
        let (root, mut before) = (tempfile::tempdir().unwrap(), [0; 3]);
        for (round, shift) in [0, 0, FAR, 0, 0, -FAR, -5, 400 * FAR, 0, 0].into_iter().enumerate() {
            let a = start(root.path(), "a", None, shift).await;
            assert_rose(before, epochs(&a).await);
            sleep(Duration::from_secs(50)).await;
            before = epochs(&a).await;
            if round % 2 == 0 { kill(root.path(), a).await } else { a.close().await }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_the_mark_gets_it_from_a_peer_that_holds_no_name() {
        let root = tempfile::tempdir().unwrap();
        let a = start(root.path(), "a", None, FAR).await;
        let before = epochs(&a).await;
        kill(root.path(), a).await;
        let a = start(root.path(), "a", None, 0).await;
        let b = start(root.path(), "b", Some(&a), 0).await;
        b.names().ready().await.unwrap();
        a.leave().await.unwrap();
        assert_rose(before, epochs(&b).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_outside_a_scope_saves_a_mark_above_the_tokens_of_that_scope() {
        let root = tempfile::tempdir().unwrap();
        let (a, clock) = shifted("a", None, 0);
        let a = ready(a.data_dir(root.path().join("a"))).await;
        let b = start(root.path(), "b", Some(&a), 0).await;
        clock.0.store(FAR, Ordering::Relaxed);
        sleep(Duration::from_secs(40)).await;
        let token = async |node: &Node| {
            let lock = node.names().scope("shop").await.unwrap().lock("report").await.unwrap();
            lock.token().unwrap().epoch
        };
        let before = token(&a).await;
        sleep(Duration::from_millis(100)).await;
        tokio::join!(kill(root.path(), a), kill(root.path(), b));
        assert!(before < token(&start(root.path(), "b", None, 0).await).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_orderly_restart_puts_no_token_ahead_and_a_damaged_mark_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        for damage in [None, None, Some(&[7; 100][..]), Some(&[]), None] {
            let file = root.path().join("a/tokens");
            damage.inspect(|bytes| fs::write(&file, bytes).unwrap());
            let a = start(root.path(), "a", None, 0).await;
            assert!(epochs(&a).await[0] / 1000 <= TokioClock.wall_ms() + 10);
            sleep(Duration::from_secs(2)).await;
            a.close().await;
            let bytes = fs::read(file).unwrap();
            assert_eq!((&bytes[..6], bytes.len()), (&b"HOTK\0\x01"[..], 42));
        }
    }
}
