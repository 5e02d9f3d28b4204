//! The rooms' code, as a `Task` and as a `Run`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use handover::names::Request;
use handover::tasks::{Run, RunCx};
use handover::{Cx, Result, Step, Task};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::observer::Life;
use crate::planted::Planted;
use crate::workload::{SECOND, Workload};

/// With a store, most pauses in a room's traffic make it a row.
const IDLE: Duration = Duration::from_secs(6);
/// The time for which a `Run` holds a request, so that moves meet unanswered ones.
const WORK: Duration = Duration::from_millis(30);
/// The events of a `Run` have this many bytes, so that its backlog outgrows the checkpoint's header.
const PADDING: usize = 300;

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Message {
    pub(super) write: usize,
    pub(super) closes: bool,
}

/// An entry, and padding.
pub(super) type Event = (usize, String);

/// One message in each step. Its args say whether it waits in `Step::Wait`, instead of in `receive`.
pub(in crate::workload) struct TaskRoom(
    pub(in crate::workload) Arc<Workload>,
    pub(in crate::workload) Life,
);

impl Task for TaskRoom {
    const KIND: &'static str = "task-room";
    type Args = bool;
    type State = Vec<usize>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, naps: &bool, state: &mut Vec<usize>) -> Result<Step<()>> {
        let request = if *naps { cx.try_receive() } else { cx.receive().await };
        let Some(request) = request else {
            return Ok(if *naps { Step::Wait(Duration::from_secs(3600)) } else { Step::More });
        };
        let step = Serving { workload: &self.0, life: &self.1, cx, saved: state.len(), padding: 0 };
        Ok(if step.serve(state, request)? { Step::Done(()) } else { Step::More })
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

/// All messages that wait, and then a checkpoint.
pub(in crate::workload) struct RunRoom(
    pub(in crate::workload) Arc<Workload>,
    pub(in crate::workload) Life,
);

impl Run for RunRoom {
    const KIND: &'static str = "run-room";
    type Args = bool;
    type State = Vec<usize>;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<Vec<usize>>, _: &bool) -> Result<()> {
        let mut state = cx.state()?;
        loop {
            let (workload, life, saved) = (&*self.0, &self.1, state.len());
            let step = Serving { workload, life, cx, saved, padding: PADDING };
            let mut next = cx.receive().await;
            while let Some(request) = next {
                workload.model().note_brief_work(SECOND / 2);
                sleep(WORK).await;
                if step.serve(&mut state, request)? {
                    return Ok(());
                }
                next = cx.try_receive();
            }
            cx.checkpoint(&state).await?;
        }
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

/// One step of a room.
struct Serving<'a> {
    workload: &'a Workload,
    life: &'a Life,
    cx: &'a Cx,
    /// The number of entries before the step.
    saved: usize,
    padding: usize,
}

impl Serving<'_> {
    /// Returns whether the room is to end. A step fails only after its event and its answer.
    fn serve(&self, state: &mut Vec<usize>, request: Request<Message>) -> Result<bool> {
        let Message { write, closes } = request.message;
        let (entry, fails) = self.workload.model().room_handles(self.cx, self.life, state, write);
        state.push(entry);
        let event: Event = (entry, " ".repeat(self.padding));
        self.cx.emit(&event)?;
        match self.workload.plants(Planted::AnswersUnsaved) {
            true => request.answer_unsaved(entry),
            false => request.answer(entry),
        }
        if fails {
            self.workload.model().room_fails(self.cx.name(), &state[self.saved..]);
            return Err(io::Error::other("as planned").into());
        }
        Ok(closes)
    }
}
