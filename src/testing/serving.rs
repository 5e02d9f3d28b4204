//! The callers and subscribers of a test's task.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::harness::Harness;
use super::{TestRun, Trial, required};
use crate::actor::CLOSED;
use crate::codec;
use crate::inspect::data::to_json;
use crate::messaging::{EventPosition, MAX_BODY, Message};
use crate::node::{MailError, Subscribing, Subscription, Update, detached};
use crate::task::Job;

/// A subscription finds a task's new copy within this time.
const CATCH_UP_TIME: Duration = Duration::from_millis(20);

impl<J: Job> Trial<J> {
    /// Calls the task with [`Handle::ask`](crate::Handle::ask), this long after its start. One caller
    /// sends these calls in the order in which you add them, each after the answer to the one before.
    ///
    /// Every run must give the same [answers](super::Outcome::answers). To find a change that a
    /// crash loses after its answer, let the last call read the state.
    ///
    /// Order counts in a list, but not in a `HashSet` or a `HashMap`.
    #[track_caller]
    pub fn ask_after<M: Serialize>(mut self, delay: Duration, message: M) -> Self {
        self.setup.calls.push((delay, required(codec::encode(&message, MAX_BODY))));
        self
    }

    /// Ends each run a second after the last answer to [`Trial::ask_after`], for a task that never
    /// ends. [`Outcome::output`](super::Outcome::output) is then an error.
    pub const fn until_answered(mut self) -> Self {
        self.setup.ends_when_answered = true;
        self
    }
}

impl<J: Job> TestRun<J> {
    /// Runs the task until it has answered a message. See [`Handle::call`](crate::Handle::call).
    ///
    /// # Errors
    /// The same as for `Handle::call`.
    #[track_caller]
    pub fn call<M: Message, R: Message>(
        &mut self,
        patience: Duration,
        message: M,
    ) -> Result<R, MailError> {
        self.wait_for(self.handle().call(patience, message))
    }

    /// Runs the task until it has answered a message. See [`Handle::ask`](crate::Handle::ask).
    ///
    /// # Errors
    /// The same as for `Handle::ask`.
    #[track_caller]
    pub fn ask<M: Message, R: Message>(&mut self, message: M) -> Result<R, MailError> {
        self.wait_for(self.handle().ask(message))
    }

    /// Like [`TestRun::ask`], with a [key](crate::tasks::Asking::key).
    ///
    /// # Errors
    /// The same as for `Handle::ask`.
    #[track_caller]
    pub fn ask_with_key<M: Message, R: Message>(
        &mut self,
        key: &str,
        message: M,
    ) -> Result<R, MailError> {
        self.wait_for(self.handle().ask(message).key(key))
    }

    /// Subscribes to the task's events from the first one in its backlog. They come at once, and may
    /// be rolled back. Read them with [`TestRun::updates`]. The task may run for a few milliseconds.
    #[track_caller]
    pub fn subscribe<E: DeserializeOwned + 'static>(&mut self) -> Subscription<E> {
        self.open(self.handle().subscribe())
    }

    /// Like [`TestRun::subscribe`], for [saved events](Subscribing::saved_only).
    #[track_caller]
    pub fn subscribe_saved<E: DeserializeOwned + 'static>(&mut self) -> Subscription<E> {
        self.open(self.handle().subscribe().saved_only())
    }

    /// Runs all tasks for 20 ms, and returns the updates that a subscription has not returned yet.
    #[track_caller]
    pub fn updates<E: DeserializeOwned>(&mut self, of: &mut Subscription<E>) -> Vec<Update<E>> {
        self.advance(CATCH_UP_TIME);
        std::iter::from_fn(|| of.next().now_or_never()?).collect()
    }

    #[track_caller]
    fn open<E: 'static>(&mut self, subscribing: Subscribing<E>) -> Subscription<E> {
        required(self.wait_for(subscribing.after(EventPosition::START)))
    }
}

impl Harness {
    /// Starts the caller of [`Trial::ask_after`].
    pub(super) fn start_caller(&self, answers: tokio::sync::mpsc::UnboundedSender<String>) {
        let (node, setup, began) = (self.node.node.clone(), self.setup.clone(), Instant::now());
        tokio::spawn(async move {
            for (number, (delay, message)) in setup.calls.iter().enumerate() {
                sleep_until(began + *delay).await;
                let answer = match setup.is_actor(&setup.root.kind) {
                    true => detached::ask_actor(&node, &setup.root, number, message.clone()).await,
                    false => detached::ask(&node, &setup.root.name, message.clone()).await,
                };
                let text = answer.map_or_else(|error| format!("error: {error}"), |it| text(&it));
                // The run may be over.
                let _ = answers.send(text);
            }
        });
    }

    pub(super) fn on_answer(&mut self, answer: String) {
        let (name, number) = (&self.setup.root.name, self.answers.len() + 1);
        self.probe.lock().narrate(format!("call {number} to {name} returns {answer}"));
        self.answers.push(answer);
    }

    pub(super) fn is_answered(&self) -> bool {
        self.answers.len() == self.setup.calls.len()
    }

    /// The events of the trial's task that stand by now, and whether earlier ones are missing.
    pub(super) async fn events(&self) -> (Vec<String>, bool) {
        let (events, lags) = detached::events(&self.node.node, &self.setup.root.name).await;
        (events.iter().filter(|it| !it.starts_with(CLOSED)).map(text).collect(), lags)
    }
}

/// An encoded answer or event, as JSON.
fn text(encoded: &Bytes) -> String {
    let mut value = to_json(encoded).unwrap_or_default();
    shorten_positions(&mut value);
    value.to_string()
}

/// Leaves only the number of each position, because the rest changes with each move.
fn shorten_positions(value: &mut Value) {
    match value {
        Value::String(text) => {
            if let Ok(position) = text.parse::<EventPosition>()
                && position.to_string() == *text
            {
                *text = position.number().to_string();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(shorten_positions),
        Value::Object(fields) => fields.values_mut().for_each(shorten_positions),
        _ => {}
    }
}
