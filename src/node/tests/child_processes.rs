//! A cancel ends a step's child process without the step's usual grace.

use std::sync::Mutex;

use tokio::process::Command;

use super::*;
use crate::error::Result;
use crate::flow::{Flow, FlowCx};
use crate::task::Job;

const GRACE: Duration = Duration::from_secs(20);

#[derive(Clone, Default)]
struct Seen {
    pid: Arc<Mutex<Option<u32>>>,
    has_said_goodbye: Arc<AtomicBool>,
}

impl Seen {
    /// A gentle step takes two seconds for its goodbye.
    async fn run_child(&self, cx: &Cx, is_gentle: bool) -> Result<()> {
        let mut child = cx.spawn_process(Command::new("sleep").arg("100")).await?;
        *self.pid.lock().unwrap() = Some(child.id());
        tokio::select! {
            status = child.wait() => drop(status?),
            () = cx.leaving(), if is_gentle => {
                sleep(Duration::from_secs(2)).await;
                self.has_said_goodbye.store(true, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

struct InTask(Seen);

impl Task for InTask {
    const KIND: &'static str = "in-task";
    type Args = bool;
    type State = ();
    type Output = ();

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(Duration::from_secs(3600))
    }

    async fn step(&self, cx: &mut Cx, is_gentle: &bool, (): &mut ()) -> Result<Step<()>> {
        self.0.run_child(cx, *is_gentle).await.map(|()| Step::More)
    }
}

struct InFlow(Seen);

impl Flow for InFlow {
    const KIND: &'static str = "in-flow";
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, is_gentle: &bool) -> Result<()> {
        f.step("child", |s| async move { self.0.run_child(&s, *is_gentle).await }).await
    }
}

/// Returns whether the step has said goodbye.
async fn cancel<J: Job<Args = bool>>(kind: fn(Seen) -> J, is_gentle: bool) -> bool {
    let (seen, mut timing) = (Seen::default(), timing());
    timing.stop_grace = GRACE;
    let node = real_builder("a", Seeds::None, Arc::default()).timing(timing);
    let node = ready(node.task(kind(seen.clone()))).await;
    let task = node.run::<J>("child", is_gentle).await.unwrap();
    until("the child runs", || seen.pid.lock().unwrap().is_some()).await;
    let pid = seen.pid.lock().unwrap().unwrap();
    task.cancel().await.unwrap();
    let end = timeout(GRACE / 2, task.output()).await.expect("the step is dropped early");
    assert!(matches!(end, Err(OutputError::Cancelled)));
    assert!(!std::fs::exists(format!("/proc/{pid}")).unwrap());
    seen.has_said_goodbye.load(Ordering::Relaxed)
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn a_cancel_ends_a_child_at_once_unless_its_step_waits_to_say_goodbye() {
    let goodbyes = tokio::join!(cancel(InTask, false), cancel(InFlow, false), cancel(InTask, true));
    assert_eq!(goodbyes, (false, false, true));
}
