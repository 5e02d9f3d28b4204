//! Calls that continue during a change. Each must succeed, and take effect once and in order.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::task::JoinHandle;

use super::*;
use crate::error::Result;
use crate::store::Enqueue;
use crate::tasks::Signal;

pub(super) const NUMBER: Signal<u32> = Signal::new("number");

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Does {
    /// Records this number, and ends.
    Record(u32),
    /// Records the signals that wait, and ends.
    ReadBatch,
    /// Records signals for ever.
    ReadAll,
    /// Records 0, and fails. After a retry, it records one signal and ends.
    FailThenRead,
}

/// Keeps the numbers that its tasks have recorded, by the first part of the tasks' names.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<BTreeMap<String, Vec<u32>>>>);

impl Recorder {
    pub(super) fn of(&self, prefix: &str) -> Vec<u32> {
        self.0.lock().unwrap().get(prefix).cloned().unwrap_or_default()
    }
}

impl Task for Recorder {
    const KIND: &'static str = "recorder";
    type Args = Does;
    type State = ();
    type Output = u32;

    async fn step(&self, cx: &mut Cx, does: &Does, (): &mut ()) -> Result<Step<u32>> {
        let (number, next) = match does {
            Does::Record(number) => (*number, Step::Done(*number)),
            Does::FailThenRead if self.of(cx.name()).is_empty() => {
                self.0.lock().unwrap().insert(cx.name().to_owned(), vec![0]);
                return Err(crate::Error::fatal("as planned"));
            }
            _ => match (cx.try_signal(NUMBER).await?, does) {
                (Some(number), Does::FailThenRead) => (number, Step::Done(number)),
                (Some(number), _) => (number, Step::More),
                (None, Does::ReadAll | Does::FailThenRead) => return Ok(Step::Wait(3600 * SECOND)),
                (None, _) => return Ok(Step::Done(0)),
            },
        };
        let prefix = cx.name().split('/').next().unwrap().to_owned();
        self.0.lock().unwrap().entry(prefix).or_default().push(number);
        Ok(next)
    }
}

/// One caller for each sort of call.
pub(super) struct Traffic {
    is_over: Arc<AtomicBool>,
    callers: Vec<(&'static str, JoinHandle<u32>)>,
}

impl Traffic {
    pub(super) async fn through(node: &Node) -> Self {
        node.run::<Recorder>("signal", Does::ReadAll).await.unwrap();
        let is_over = Arc::<AtomicBool>::default();
        let callers = ["signal", "forward", "run", "enqueue"].map(|sort| {
            let (node, is_over) = (node.clone(), is_over.clone());
            let calling = async move {
                let mut count = 0;
                while !is_over.load(Ordering::Relaxed) {
                    call(&node, sort, count).await;
                    // A repetition has no effect, also if the first call came before the change.
                    call(&node, sort, count / 2).await;
                    count += 1;
                    sleep(SECOND / 5).await;
                }
                count
            };
            (sort, tokio::spawn(calling))
        });
        Self { is_over, callers: callers.into() }
    }

    pub(super) async fn assert_each_once(self, recorder: &Recorder) {
        self.is_over.store(true, Ordering::Relaxed);
        for (sort, caller) in self.callers {
            let count = caller.await.unwrap();
            sleep(2 * SECOND).await;
            assert!(count > 5, "{sort}: {count} calls");
            assert_eq!(recorder.of(sort), Vec::from_iter(0..count), "{sort}");
        }
    }
}

async fn call(node: &Node, sort: &str, number: u32) {
    let (name, does) = (format!("{sort}/{number}"), Does::Record(number));
    let reader = node.get::<Recorder>(sort);
    let signal = reader.signal(NUMBER, number).key(number.to_string());
    let job = match sort {
        "signal" => return signal.await.unwrap(),
        "forward" => return signal.or_follow_up(Does::ReadBatch).await.unwrap(),
        "run" => node.run::<Recorder>(&name, does).await,
        _ => node.enqueue::<Recorder>(&name, does, Enqueue::default()).await,
    };
    assert_eq!(job.unwrap().output().await, Ok(number), "{name}");
}
