//! The task: one conversation. A step is one request to the model, or a wait for the user.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use handover::events::EventPosition;
use handover::tasks::Signal;
use handover::{Cx, Result, Retry, Step, Task};
use serde::{Deserialize, Serialize};

use crate::model::{Model, Output};
use crate::transcript::{Transcript, Turn};

/// The longest time for one step.
const STEP_LIMIT: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub struct Conversation(pub Model);

/// The agent works on a goal for so many answers. After that it answers only when it is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct Goal {
    pub text: String,
    pub answers: u64,
}

/// A message of the user.
pub const SAY: Signal<String> = Signal::new("say");

/// Asks the task for a [`Snapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub struct GetSnapshot;

/// The whole transcript. The events after `position` continue it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Snapshot {
    pub turns: Vec<Turn>,
    pub position: EventPosition,
}

impl Task for Conversation {
    const KIND: &'static str = "conversation";
    type Args = Goal;
    type State = Transcript;
    type Output = ();

    async fn step(&self, cx: &mut Cx, goal: &Goal, talk: &mut Transcript) -> Result<Step<()>> {
        let speaks = talk.awaits_answer() || talk.answers() < goal.answers;
        // The prompt ends with the unfinished answer, if there is one, and the model continues that.
        let mut outputs = match speaks {
            true => self.0.complete(talk.prompt(&goal.text)),
            false => stream::pending().boxed(),
        };
        let deadline = cx.now() + STEP_LIMIT;
        loop {
            tokio::select! {
                biased;
                // A deploy: the half sentence is in the state, and moves with it.
                () = cx.leaving() => return Ok(Step::More),
                // Before the model, so that a step answers even if it then fails at once.
                Some(request) = cx.receive::<GetSnapshot>() => {
                    let (turns, position) = (talk.turns().to_vec(), cx.event_position());
                    // `answer` would wait for the end of the step. The events correct the snapshot.
                    request.answer_unsaved(Snapshot { turns, position });
                }
                said = cx.signal(SAY, deadline) => match said {
                    Ok(Some(text)) => {
                        cx.emit(&talk.say(&text))?;
                        break;
                    }
                    Err(error) if !error.is_moved() => return Err(error),
                    _ => return Ok(Step::More),
                },
                output = outputs.next() => {
                    let change = match output.transpose()? {
                        Some(Output::Token(token)) => talk.write(&token),
                        Some(Output::End) => talk.end_answer(),
                        None => break,
                    };
                    cx.emit(&change)?;
                }
            }
        }
        cx.progress(talk.answers().min(goal.answers), goal.answers);
        cx.checkpoint_now(); // a crash takes back one step at most
        Ok(if talk.is_full() { Step::Done(()) } else { Step::More })
    }

    /// Tries for about an hour. The delays are short, since a snapshot waits for the next attempt.
    fn retry(&self) -> Retry {
        Retry::default().attempts(2400).delays(Duration::from_millis(200), Duration::from_secs(2))
    }
}
