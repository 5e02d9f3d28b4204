//! Counts the points at which a task can be interrupted, and holds the task at the chosen point.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::panic::RefUnwindSafe;
use std::sync::{Arc, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::steps::Attempt;
use super::trial::Setup;
use super::world::World;
use crate::error::{Result, one_line};
use crate::flow::watch::WATCHER;
use crate::inspect::words::{count, ms, span};
use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::lease::Epoch;
use crate::task::erased::Instance;
use crate::task::undo::{UndoCause, UndoState};
use crate::task::{Cx, Step, Woken};

/// The number of lines that a story shows before its fault, and from the fault on.
const STORY: (usize, usize) = (5, 10);

/// Where in a step a point lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    Start,
    Await,
    /// The step has returned, and its state is not saved yet.
    End,
    /// An effect has happened, and its answer is under way.
    Effect,
    /// The user's code for a flow's step is about to begin, or has succeeded.
    Work,
}

#[derive(Clone, Debug)]
pub(super) struct Point {
    pub(super) task: Name,
    pub(super) moment: Moment,
    pub(super) at: Duration,
    /// The task's latest attempt at an undo.
    pub(super) undo: Option<usize>,
}

/// A step that is held at the chosen point. It continues when `release` is sent or dropped.
pub(super) struct Held {
    pub(super) task: Name,
    /// Such as `inside step "charge"`.
    pub(super) place: String,
    pub(super) release: oneshot::Sender<()>,
}

/// The record of one run.
pub(super) struct Log {
    pub(super) began: Instant,
    pub(super) points: Vec<Point>,
    pub(super) world: World,
    pub(super) attempts: Vec<Attempt>,
    /// The attempt that is being polled.
    pub(super) attempt: Option<usize>,
    /// Each task's latest attempt at an undo.
    pub(super) undoing: BTreeMap<Name, usize>,
    pub(super) has_crashed: bool,
    /// The numbers of the points at which faults strike, from 1.
    targets: Vec<usize>,
    /// The copy that was polled last.
    pub(super) speaker: (Name, Epoch),
    lines: Vec<(Duration, String)>,
    /// The lines of the first and of the last fault.
    fault_lines: Option<(usize, usize)>,
}

impl Log {
    /// Records a point. Returns whether the fault strikes here.
    pub(super) fn pass(&mut self, moment: Moment) -> bool {
        let (task, undo) = (self.speaker.0.clone(), self.undoing.get(&self.speaker.0).copied());
        self.points.push(Point { task, moment, at: self.began.elapsed(), undo });
        self.targets.contains(&self.points.len())
    }

    /// Adds a line about the copy that is being polled.
    pub(super) fn tell(&mut self, text: String) {
        self.narrate(format!("{} on node {}: {text}", self.speaker.0, self.speaker.1.0));
    }

    pub(super) fn tell_fault(&mut self, text: String) {
        let line = self.lines.len();
        self.fault_lines.get_or_insert((line, line)).1 = line;
        self.narrate(format!("FAULT: {text}"));
    }

    pub(super) fn narrate(&mut self, text: String) {
        self.lines.push((self.began.elapsed(), text));
    }

    /// The lines around the faults, or else the last lines.
    pub(super) fn story(&self) -> String {
        let near_end = self.lines.len().saturating_sub(STORY.1);
        let (first, last) = self.fault_lines.unwrap_or((near_end, near_end));
        let (from, to) = (first.saturating_sub(STORY.0), self.lines.len().min(last + STORY.1));
        let omitted = |lines: usize| {
            (lines > 0)
                .then(|| (String::new(), format!("({})", count(lines, "more line", "more lines"))))
        };
        let shown = self.lines[from..to].iter().map(|(at, text)| (span(ms(*at)), one_line(text)));
        let mut story = String::new();
        for (at, text) in
            omitted(from).into_iter().chain(shown).chain(omitted(self.lines.len() - to))
        {
            // Writing to a string cannot fail.
            let _ = writeln!(story, "{at:>12}  {text}");
        }
        story
    }
}

pub(super) struct Probe {
    pub(super) setup: Arc<Setup>,
    log: Mutex<Log>,
    held: mpsc::UnboundedSender<Held>,
    /// A run with more points than this is held, because it seems endless.
    pub(super) max_points: usize,
}

// Keeps the public `Effects` unwind-safe. It uses only the log, and never the user's code in `setup`.
impl RefUnwindSafe for Probe {}

impl Probe {
    pub(super) fn new(
        setup: Arc<Setup>,
        targets: Vec<usize>,
        max_points: usize,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<Held>) {
        let log = Log {
            began: Instant::now(),
            points: Vec::new(),
            world: World::default(),
            attempts: Vec::new(),
            attempt: None,
            undoing: BTreeMap::new(),
            has_crashed: false,
            targets,
            speaker: (setup.root.name.clone(), Epoch(1)),
            lines: Vec::new(),
            fault_lines: None,
        };
        let (held, receiver) = mpsc::unbounded_channel();
        (Arc::new(Self { setup, log: Mutex::new(log), held, max_points }), receiver)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    fn speak_as(&self, cx: &Cx) -> MutexGuard<'_, Log> {
        let mut log = self.lock();
        (log.speaker, log.attempt) = ((cx.task().clone(), cx.turn().lease.epoch), None);
        log
    }

    async fn pass(&self, cx: &Cx, moment: Moment, place: impl FnOnce() -> String) {
        let is_held = {
            let mut log = self.speak_as(cx);
            log.pass(moment) || log.points.len() > self.max_points
        };
        if is_held {
            let (release, released) = oneshot::channel();
            let _ = self.held.send(Held { task: cx.task().clone(), place: place(), release });
            let _ = released.await;
        }
    }
}

/// Keeps the virtual clock behind the real one, which a child process follows. A paused clock
/// does not advance while a blocking thread works.
async fn pass_real_time() {
    const TICK: Duration = Duration::from_millis(2);
    let real = tokio::task::spawn_blocking(|| std::thread::sleep(TICK));
    let _ = tokio::join!(real, tokio::time::sleep(TICK));
}

/// A task whose steps pass the probe.
pub(super) struct Probed(pub(super) Box<dyn Instance>, pub(super) Arc<Probe>);

impl Instance for Probed {
    fn step<'a>(&'a mut self, cx: &'a mut Cx) -> BoxFuture<'a, Result<Step<Bytes>>> {
        let (own, probe, woken) = (cx.share(), &self.1, Arc::<Woken>::default());
        let name = own.shared().account.lock().step_name();
        let mut step = Box::pin(WATCHER.scope(Arc::<Probe>::clone(probe), self.0.step(cx)));
        Box::pin(async move {
            probe.pass(&own, Moment::Start, || format!("at the start of step {name}")).await;
            let result = loop {
                drop(probe.speak_as(&own));
                if let Poll::Ready(result) = woken.poll(std::pin::Pin::new(&mut step)) {
                    break result;
                }
                probe.pass(&own, Moment::Await, || format!("inside step {name}")).await;
                while own.shared().processes.any_runs() {
                    tokio::select! {
                        biased;
                        () = woken.wait() => break,
                        () = pass_real_time() => {}
                    }
                }
                woken.wait().await;
            };
            if let Some(error) = result.as_ref().err().filter(|error| !error.is_moved()) {
                probe.lock().tell(format!("error: {error}"));
            }
            probe
                .pass(&own, Moment::End, || format!("after step {name}, before its checkpoint"))
                .await;
            result
        })
    }

    fn encode(&mut self) -> Result<(u32, Bytes)> {
        self.0.encode()
    }

    fn hand_over(&mut self) -> BoxFuture<'_, ()> {
        self.0.hand_over()
    }

    fn results(&self) -> Option<Bytes> {
        self.0.results()
    }

    fn has_work_in_flight(&self) -> bool {
        self.0.has_work_in_flight()
    }

    fn prepare_to_stop(&mut self) -> bool {
        self.0.prepare_to_stop()
    }

    fn undo_state(&self) -> UndoState {
        self.0.undo_state()
    }

    fn begin_undo(&mut self, cause: UndoCause) {
        self.0.begin_undo(cause);
    }
}
