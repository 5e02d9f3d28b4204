//! What runs while nobody may hear the node: Rule 17 and F5.

use super::*;

/// A step of many parts, and something that it has begun beside itself.
fn busy(parts: &Log<&'static str>) -> Script {
    let parts = parts.clone();
    Script::new(move |cx, _, _| {
        let (step, beside) = (parts.clone(), parts.clone());
        let beside = cx.spawn(async move {
            loop {
                tokio::time::sleep(ms(10)).await;
                beside.push("beside");
            }
        });
        Box::pin(async move {
            let _beside = beside;
            loop {
                tokio::time::sleep(ms(10)).await;
                step.push("step");
            }
        })
    })
}

/// What was begun before a machine slept must not go on before anybody has looked at the clock.
#[tokio::test(start_paused = true)]
async fn no_code_runs_after_the_fence_until_the_node_is_reachable_or_the_task_is_stopped() {
    let parts = Log::new();
    let mut world = World::with(busy(&parts), |config| config.mode = Mode::Lonely);
    world.permit(ms(105));
    world.start("a");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(parts.len(), 20, "{:?}", parts.all());
    world.permit(ms(50));
    tokio::time::sleep(ms(500)).await;
    let heard = parts.len();
    assert!((26..=32).contains(&heard), "it goes on where it stood: {heard}");
    world.stop("a", ms(100));
    let (_, dropped) = world.sealed().await;
    assert!(dropped && parts.len() > heard, "it may end by itself within its grace");
}

#[tokio::test(start_paused = true)]
async fn in_available_a_step_continues_on_an_unreachable_node() {
    let parts = Log::new();
    let mut world = World::new(busy(&parts));
    world.permit(ms(105));
    world.start("a");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(parts.len() > 190);
}

/// A machine wakes up after others have taken the task: what its step had left to do is not done.
#[tokio::test(start_paused = true)]
async fn a_step_that_was_to_stop_while_its_machine_slept_is_dropped_as_it_stands() {
    let parts = Log::new();
    let mut world = World::with(busy(&parts), |config| config.mode = Mode::Quorum);
    world.permit(ms(105));
    world.start("a");
    tokio::time::sleep(Duration::from_secs(60)).await;
    let before = parts.len();
    world.stop("a", Duration::ZERO);
    let (_, dropped) = world.sealed().await;
    assert!(dropped);
    assert_eq!(parts.len(), before);
}

/// The budget of a drain is not for what others may have by then.
#[tokio::test(start_paused = true)]
async fn a_step_of_a_draining_node_is_held_once_others_may_have_its_task() {
    let parts = Log::new();
    let mut world = World::with(busy(&parts), |config| config.mode = Mode::Quorum);
    world.permit(ms(105));
    world.start("a");
    tokio::time::sleep(ms(50)).await;
    world.stop("a", Duration::from_secs(25));
    let (_, dropped) = world.sealed().await;
    assert!(dropped);
    assert!((200..=230).contains(&parts.len()), "for 105 ms and a second: {}", parts.len());
}
