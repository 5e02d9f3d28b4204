//! A task that waits in `Cx::idle`, as an operator sees it.

use super::inspecting::until_reason;
use super::*;

/// Fails once, and then waits for input that never comes.
struct Quiet;

impl Task for Quiet {
    const KIND: &'static str = "quiet";
    type Args = bool;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, fails: &bool, (): &mut ()) -> crate::Result<Step<()>> {
        if *fails && cx.attempt() == 1 {
            return Err(crate::Error::retry("the feed is away"));
        }
        cx.idle(std::future::pending::<()>()).await;
        Ok(Step::More)
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_feed_needs_nobody_and_holds_no_slot_cancel_or_drain() {
    let a =
        builder("a", Seeds::None, Arc::default()).task(Quiet).max_running(1).start().await.unwrap();
    a.wait_ready().await.unwrap();
    a.run::<Quiet>("healthy", false).await.unwrap();
    until_reason(&a, "healthy", "waits_for_message").await;
    a.run::<Quiet>("recovered", true).await.unwrap();
    let b = builder("b", a.address().into(), Arc::default()).task(Quiet).start().await.unwrap();
    sleep(Duration::from_secs(40)).await;
    for name in ["healthy", "recovered"] {
        let why = a.task(name).why().await.unwrap();
        assert!(!why.needs_you && why.text.ends_with("listens for input"), "{why:?}");
    }
    let began = Instant::now();
    a.task("recovered").cancel().await.unwrap();
    until_reason(&a, "recovered", "cancelled").await;
    assert!(began.elapsed() < Duration::from_millis(500));
    assert!(a.drain().await.cut.is_empty());
    assert!(began.elapsed() < Duration::from_secs(3));
    assert_eq!(until_reason(&b, "healthy", "waits_for_message").await.node.as_str(), "b");
    b.close().await;
}
