//! The service's callers and its operator: they submit jobs, send messages and commands, and ask
//! `why`. Each request goes through a node that is drawn, and is repeated until it is answered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use handover::errors::RunError;
use handover::{Enqueue, Node};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;

use super::aimed::Shot;
use super::facts::{Activity, Command, Commanded, End, Facts, Phase};
use super::model::Model;
use super::plan::{Intervention, Job, Queueing};
use super::script::Scripted;
use super::{SECOND, Workload, actors, controls, digests, flows, follow_ups, rooms, sagas, tills};
use crate::clock;
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::planted::Planted;

/// Between two questions about the same task, in seconds.
const ASK_EVERY: u64 = 3;
/// The operator dismisses every second failed task after so many seconds, before its retry.
const DISMISS_AFTER: u64 = 6;
/// The operator retries a failed task after this time, and this many times at most.
const RETRY: (Nanos, u32) = (10 * SECOND, 3);
/// The delay of a [late](Job::is_retried_late) retry, beyond the nodes' retention.
const LATE: Nanos = 30 * SECOND;
/// With a longer retention, the run would end before a late retry.
const LONGEST_RETENTION: Nanos = 300 * SECOND;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// One call of the library's API.
#[derive(Clone, Debug)]
pub(crate) struct Request(Errand);

#[derive(Clone, Debug)]
enum Errand {
    Job(JobRequest),
    /// A call for the probe with this name.
    Aimed(String, Shot),
    Room(rooms::Errand),
    Sale(actors::Errand),
    Till(tills::Errand),
}

#[derive(Clone, Debug)]
struct JobRequest {
    name: String,
    job: Job,
    call: Call,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Submit,
    Command(Command),
    Message(u64),
    FollowUp,
    Operate,
    Signal,
    Event,
    Saga(sagas::Verb),
    LookAtSaga,
    Why,
    Dismiss,
}

/// A task has one request at a time in each lane, so its commands keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Commands,
    Messages,
    Questions,
}

impl Call {
    const fn lane(self) -> Lane {
        match self {
            Self::Submit
            | Self::Command(_)
            | Self::FollowUp
            | Self::Operate
            | Self::Signal
            | Self::Event
            | Self::Saga(_) => Lane::Commands,
            Self::Message(_) => Lane::Messages,
            Self::Why | Self::Dismiss | Self::LookAtSaga => Lane::Questions,
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Client {
    in_flight: BTreeMap<(String, Lane), Life>,
    messages: u64,
}

impl Client {
    /// Called once a second: the requests that are due, each with the process that is to make it.
    pub(super) fn requests(
        &mut self,
        model: &mut Model,
        alive: &[Life],
        rng: &mut SmallRng,
    ) -> Vec<(Life, Request)> {
        self.in_flight.retain(|_, life| alive.contains(life));
        let mut calls = Vec::new();
        for (number, (name, task)) in (0..).zip(&model.tasks) {
            let phase = task.phase(model.now());
            let is_known = task.accepted.is_some() && task.end.is_none() && phase != Phase::Planned;
            let asks = is_known && (model.now() / SECOND + number).is_multiple_of(ASK_EVERY);
            let is_due = |(activity, _): &(Activity, Nanos)| matches!(activity, Activity::Receiving { due: Some(due) } if *due <= model.now());
            // In a fault, a call could wake a copy whose state is then dropped.
            let wakes = matches!(phase, Phase::Between(_))
                && task.call_due.is_some_and(|due| due <= model.now())
                && model.is_calm_for(0);
            let message = (wakes || task.open.values().any(is_due)).then(|| {
                self.messages += 1;
                Call::Message(self.messages)
            });
            let dismisses = number % 2 == 0
                && matches!(task.end, Some((End::Failed, at)) if (model.now() - at) / SECOND == DISMISS_AFTER);
            let question = asks.then_some(Call::Why).or(dismisses.then_some(Call::Dismiss));
            let due = [next_command(model, task), message, question];
            calls.extend(due.into_iter().flatten().map(|call| (name, task.job.clone(), call)));
        }
        calls.extend(model.indexes.due(model.now()).map(|it| (it, Job::default(), Call::FollowUp)));
        calls.extend(model.accounts.due(model.now()).map(|it| (it, Job::default(), Call::Signal)));
        calls.extend(model.digests.due(model.now()).map(|it| (it, Job::default(), Call::Event)));
        let commands = model.sagas.commands_due(model.now(), model.doubt());
        calls.extend(commands.map(|(it, verb)| (it, Job::default(), Call::Saga(verb))));
        let looks = model.sagas.looks_due(model.now(), model.doubt());
        calls.extend(looks.map(|it| (it, Job::default(), Call::LookAtSaga)));
        let callers = "callers".to_owned();
        calls.extend(
            model.provider.is_due(model.now()).then(|| (&callers, Job::default(), Call::Operate)),
        );
        let mut requests = Vec::new();
        for (name, job, call) in calls {
            let key = (name.clone(), call.lane());
            if !self.in_flight.contains_key(&key)
                && let Some(life) = model.ready.iter().choose(rng)
            {
                self.in_flight.insert(key, life.clone());
                requests.push((life.clone(), JobRequest { name: name.clone(), job, call }));
            }
        }
        for (_, JobRequest { name, call, .. }) in &requests {
            match call {
                Call::Command(command) => model.command_sent(name, *command),
                Call::Submit => model.submitted(name),
                Call::Message(_) => model.called(name),
                _ => {}
            }
        }
        requests.into_iter().map(|(life, request)| (life, Request(Errand::Job(request)))).collect()
    }
}

fn next_command(model: &Model, task: &Facts) -> Option<Call> {
    let now = model.now();
    let Some(accepted) = task.accepted else {
        return (task.job.at <= now).then_some(Call::Submit);
    };
    let intervention = task.job.intervention.filter(|_| !task.has_intervened);
    let can_wait = model.cluster.has_store && model.cluster.retention <= LONGEST_RETENTION;
    let is_late = task.job.is_retried_late && can_wait && task.retries == 0;
    let retry_after = if is_late { model.cluster.retention + LATE } else { RETRY.0 };
    let command = match (task.commanded, task.end, intervention) {
        (Some(Commanded { command, acknowledged: None }), ..) => command,
        (Some(_), ..) => task.resumes_at().filter(|at| *at <= now).map(|_| Command::Resume)?,
        (_, Some((End::Failed, at)), _) if task.will_be_retried() && at + retry_after <= now => {
            Command::Retry
        }
        (_, Some((End::Finished, at)), Some(Intervention::Resubmit { after })) => {
            let is_retained = task.done.is_some_and(|at| now < at + model.cluster.retention / 2);
            return (is_retained && at + after <= now).then_some(Call::Submit);
        }
        (_, None, Some(Intervention::Pause { after, .. })) if task.first_step? + after <= now => {
            Command::Pause
        }
        (_, None, Some(Intervention::Cancel { after })) if accepted + after <= now => {
            Command::Cancel
        }
        _ => return None,
    };
    Some(Call::Command(command))
}

impl Facts {
    /// When the operator resumes a task that is paused.
    pub(super) fn resumes_at(&self) -> Option<Nanos> {
        let paused = self.commanded.filter(|last| last.command == Command::Pause)?.acknowledged?;
        match self.job.intervention? {
            Intervention::Pause { lasts, .. } => Some(paused + lasts?),
            _ => None,
        }
    }

    /// Whether the operator retries the task if it fails.
    pub(super) fn will_be_retried(&self) -> bool {
        let stays_paused = self.commanded.is_some() && self.resumes_at().is_none();
        self.retries < RETRY.1 && !self.may_be_cancelled && !stays_paused
    }
}

impl Request {
    pub(super) const fn aimed(name: String, shot: Shot) -> Self {
        Self(Errand::Aimed(name, shot))
    }

    pub(super) const fn for_room(errand: rooms::Errand) -> Self {
        Self(Errand::Room(errand))
    }

    pub(super) const fn for_sale(errand: actors::Errand) -> Self {
        Self(Errand::Sale(errand))
    }

    pub(super) const fn for_till(errand: tills::Errand) -> Self {
        Self(Errand::Till(errand))
    }

    /// Makes the call, and tells the model the answer.
    pub(crate) async fn make(self, workload: Arc<Workload>, node: Node) {
        match self.0 {
            Errand::Job(request) => request.make(workload, node).await,
            Errand::Aimed(name, shot) => shot.fire(&workload, &node, &name).await,
            Errand::Sale(errand) => errand.make(&workload, &node).await,
            Errand::Till(errand) => errand.make(&workload, &node).await,
            Errand::Room(errand) => errand.make(&workload, &node).await,
        }
    }
}

impl JobRequest {
    async fn make(self, workload: Arc<Workload>, node: Node) {
        match self.job.has_deadline {
            true => self.call::<true>(&workload, &node).await,
            false => self.call::<false>(&workload, &node).await,
        }
        workload.client().in_flight.remove(&(self.name, self.call.lane()));
    }

    async fn call<const DEADLINE: bool>(&self, workload: &Workload, node: &Node) {
        let name = self.name.as_str();
        let handle = node.get::<Scripted<DEADLINE>>(name);
        match self.call {
            Call::Submit => {
                let answer = self.submit::<DEADLINE>(workload, node).await;
                tracing::debug!(target: "simulations::workload", name, queueing = ?self.job.queueing, DEADLINE, ?answer, "submitted");
                workload.model().submission_answered(name, answer.is_ok());
            }
            Call::Command(command) => {
                let answer = match command {
                    _ if workload.plants(Planted::CommandsDropped) => Ok(()),
                    Command::Pause => handle.pause().await,
                    Command::Resume => handle.resume().await,
                    Command::Cancel => handle.cancel().await,
                    Command::Retry => handle.retry().await,
                };
                tracing::debug!(target: "simulations::workload", name, ?command, ?answer, "commanded");
                workload.model().command_answered(name, command, &answer);
            }
            // The task reports what it receives.
            Call::Message(message) => drop(handle.call::<u64, ()>(CALL_TIMEOUT, message).await),
            Call::Operate => controls::operate(workload, node).await,
            Call::FollowUp => follow_ups::ask(workload, node, name).await,
            Call::Signal => flows::send(workload, node, name).await,
            Call::Event => digests::send(workload, node, name).await,
            Call::Saga(verb) => sagas::command(workload, node, name, verb).await,
            Call::LookAtSaga => sagas::look(workload, node, name).await,
            Call::Dismiss => {
                let asked = workload.model().now();
                if let Some(task) = workload.model().tasks.get_mut(name) {
                    task.dismissed = Some(asked);
                }
                if node.task(name).dismiss().await.is_ok()
                    && let Ok(info) = node.task(name).info().await
                {
                    workload.model().check_dismissed(name, asked, &info);
                }
            }
            Call::Why => {
                let asked = workload.model().now();
                let info = node.task(name).info().await;
                tracing::trace!(target: "simulations::workload", name, why = ?info.as_ref().map(|it| &it.why.text), "asked");
                let last_loss = workload.database.last_loss(node.session().node.as_str());
                let has_finished = workload.model().described(name, asked, last_loss, &info);
                if has_finished {
                    let output = handle.output().await;
                    workload.model().output(name, &output);
                }
            }
        }
    }

    async fn submit<const DEADLINE: bool>(
        &self,
        workload: &Workload,
        node: &Node,
    ) -> Result<(), RunError> {
        let (name, script) = (&self.name, self.job.script.clone());
        let Some(Queueing { mut priority, mut not_before, mut limit }) = self.job.queueing else {
            return node.run::<Scripted<DEADLINE>>(name, script).await.map(drop);
        };
        match workload.planted {
            Some(Planted::LimitsDropped) => limit = None,
            Some(Planted::PrioritiesReversed) => priority = -priority,
            Some(Planted::DelaysDropped) => not_before = 0,
            Some(Planted::DelaysAdded) => not_before = not_before.max(self.job.at) + 30 * SECOND,
            _ => {}
        }
        let time = UNIX_EPOCH + Duration::from_millis(clock::wall_ms(not_before, 0));
        let mut how = Enqueue::default().priority(priority).at(time);
        if let Some((key, max)) = limit {
            how = how.limit(key, max)?;
        }
        node.enqueue::<Scripted<DEADLINE>>(name, script, how).await.map(drop)
    }
}
