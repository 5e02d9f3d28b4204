//! The task: one conversation. A step is one request to the model, or a wait for the user.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use handover::{Cx, Request, Result, Retry, Step, Task};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use crate::model::{Model, Output};
use crate::transcript::{Position, Transcript};

/// A step that waits for the user ends after so long, or it would look like one that hangs.
const IDLE: Duration = Duration::from_secs(10);
/// Readers beyond so many are turned away, and ask again.
const MAX_READERS: usize = 1000;

#[derive(Debug)]
pub struct Conversation(pub Model);

/// The agent works on a goal for so many answers. After that it answers only when it is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct Goal {
    pub text: String,
    pub answers: u64,
}

/// A message to a conversation, from any node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Answered with the [`News`](crate::transcript::News) after that position, once there is any.
    Read(Position),
    /// Answered with whether the message would survive a crash. Send it again until it would.
    Say { id: String, text: String },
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
        let idle = Instant::now() + IDLE;
        let mut readers: Vec<(Position, Request<Ask>)> = Vec::new();
        loop {
            tokio::select! {
                biased;
                // A deploy: the half sentence is in the state, and moves with it.
                () = cx.leaving() => return Ok(Step::More),
                () = sleep_until(idle), if !speaks => return Ok(Step::More),
                Some(request) = cx.receive::<Ask>() => match &request.message {
                    Ask::Read(at) if readers.len() < MAX_READERS => readers.push((*at, request)),
                    Ask::Read(_) => {}
                    // An earlier step took it, and this one began only when a replica had that.
                    Ask::Say { id, .. } if talk.has(id) => request.answer(true),
                    Ask::Say { id, text } => {
                        talk.say(id, text);
                        request.answer(false);
                        break;
                    }
                },
                output = outputs.next() => match output.transpose()? {
                    Some(Output::Token(token)) => talk.write(&token),
                    Some(Output::End) => talk.end_answer(),
                    None => break,
                },
            }
            for (at, request) in std::mem::take(&mut readers) {
                match talk.after(at) {
                    Some(news) => request.answer(news),
                    None => readers.push((at, request)),
                }
            }
        }
        cx.progress(talk.answers().min(goal.answers), goal.answers);
        cx.checkpoint_now(); // a crash takes back one step at most
        Ok(if talk.is_full() { Step::Done(()) } else { Step::More })
    }

    /// Tries often, since readers are served only during a step, and for about an hour.
    fn retry(&self) -> Retry {
        Retry::default().attempts(2400).delays(Duration::from_millis(200), Duration::from_secs(2))
    }
}
