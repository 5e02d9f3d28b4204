//! The task code of the workload: it follows a script, and reports each step to the model.

use std::sync::Arc;
use std::time::Duration;

use handover::errors::ChildError;
use handover::{Cx, Error, Result, Retry, Step, Task};
use tokio::time::sleep;

use super::facts::{Activity, Exit};
use super::model::{Attempt, Visit};
use super::plan::{Action, Reply, Script};
use super::{Workload, fan_out};
use crate::observer::Life;
use crate::planted::Planted;

/// `Task::timeout` of both kinds; longer than any `Action::Work`.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(12);
/// `Task::run_timeout` of the kind that has one.
pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(45);
/// The longest delay between two attempts.
pub(super) const BACKOFF: Duration = Duration::from_secs(8);
const ATTEMPTS: u32 = 6;
/// The pause that a provider asks for with a 429.
const THROTTLE: Duration = Duration::from_secs(7);
const POLL: Duration = Duration::from_secs(1);
/// The sleep of `Action::Nap`, which a call ends.
const NAP: Duration = Duration::from_secs(120);
/// The duration of a call to a provider.
const CALL: Duration = Duration::from_millis(300);

/// The kind, with a `run_timeout` or without. The state is the position in the script.
pub(super) struct Scripted<const DEADLINE: bool> {
    pub(super) workload: Arc<Workload>,
    pub(super) life: Life,
}

impl<const DEADLINE: bool> Task for Scripted<DEADLINE> {
    const KIND: &'static str = if DEADLINE { "job-with-deadline" } else { "job" };
    type Args = Script;
    type State = usize;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, script: &Script, position: &mut usize) -> Result<Step<u64>> {
        let mut step = OpenStep::begin(&self.workload, &self.life, cx, script, *position);
        let Some(action) = script.actions.get(*position) else {
            step.exit = Exit::Done;
            let more = u64::from(self.workload.plants(Planted::WrongResult));
            return Ok(Step::Done(*position as u64 + more));
        };
        let result = step.act(cx, action, position).await;
        // Otherwise a crash could put the task to sleep again after the client's last call.
        if matches!((action, &result), (Action::Nap { .. }, Ok(Step::More))) {
            cx.checkpoint_now();
        }
        step.exit = match &result {
            Ok(Step::Wait(wait)) => Exit::Sleep(*wait),
            Ok(_) => Exit::Next,
            Err(error) if error.is_moved() => Exit::Next,
            Err(_) if step.is_throttled => Exit::RetryAfter(THROTTLE),
            Err(error) if error.is_fatal() || cx.attempt() >= ATTEMPTS => Exit::Failed,
            Err(_) => Exit::Error,
        };
        result
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(ATTEMPTS).delays(Duration::from_secs(1), BACKOFF)
    }

    fn timeout(&self) -> Option<Duration> {
        (!self.workload.plants(Planted::NoTimeouts)).then_some(STEP_TIMEOUT)
    }

    fn run_timeout(&self) -> Option<Duration> {
        (DEADLINE && !self.workload.plants(Planted::NoTimeouts)).then_some(RUN_TIMEOUT)
    }
}

/// A step under way. The model learns of its end when this is dropped.
struct OpenStep<'a> {
    workload: &'a Workload,
    life: &'a Life,
    name: String,
    visit: Visit,
    is_throttled: bool,
    exit: Exit,
}

impl<'a> OpenStep<'a> {
    fn begin(
        workload: &'a Workload,
        life: &'a Life,
        cx: &Cx,
        script: &Script,
        position: usize,
    ) -> Self {
        let visit = workload.model().step_begins(&Attempt::of(cx), life, script, position);
        let exit = Exit::Dropped { is_last_attempt: cx.attempt() >= ATTEMPTS };
        Self { workload, life, name: cx.name().to_owned(), visit, is_throttled: false, exit }
    }

    fn report(&self, activity: Activity) {
        self.workload.model().step_does(&self.name, self.life, activity);
    }

    /// Advances `position` once the action is complete.
    async fn act(&mut self, cx: &Cx, action: &Action, position: &mut usize) -> Result<Step<u64>> {
        let Visit { earlier, since_first, is_fixed } = self.visit;
        let mut next = Step::More;
        match action {
            Action::Work { ms } => sleep(Duration::from_millis(*ms)).await,
            Action::Sleep { seconds } => next = Step::Wait(Duration::from_secs(*seconds)),
            Action::Poll { seconds } if since_first.as_secs() < *seconds => {
                return Ok(Step::Wait(POLL));
            }
            Action::Charge { replies } => {
                let key = cx.effect_key("charge", *position);
                self.workload.model().effect(cx, *position, key);
                sleep(CALL).await;
                match replies.get(earlier as usize) {
                    Some(Reply::GatewayTimeout) => return Err(Error::retry("504")),
                    Some(Reply::Wait) => return Ok(Step::Wait(THROTTLE)),
                    Some(Reply::RetryAfter) => {
                        self.is_throttled = true;
                        return Err(Error::retry_after(THROTTLE));
                    }
                    None => {}
                }
            }
            Action::Flaky { times } if earlier < *times => return Err(Error::retry("flaky")),
            Action::Broken { fatal: true } if !is_fixed => return Err(Error::fatal("broken")),
            Action::Broken { .. } if !is_fixed => return Err(Error::retry("broken")),
            Action::Hang if earlier == 0 => {
                self.report(Activity::Hanging);
                std::future::pending::<()>().await;
            }
            Action::Receive { after_s } => {
                let wait = after_s.map(|it| Duration::from_secs(it).saturating_sub(since_first));
                let due = wait.map(|wait| self.workload.after(wait));
                self.report(Activity::Receiving { due });
                let Some(request) = cx.receive::<u64>().await else { return Ok(Step::More) };
                self.workload.model().served(&self.name, request.message);
                request.answer_unsaved(());
            }
            Action::Children { family, scripts, detached, wait } => {
                let result = self.children(cx, *family, scripts, *detached, *wait).await;
                result.inspect_err(|error| self.child_error(error))?;
            }
            Action::Nap { after_s } => {
                let Some(request) = cx.try_receive::<u64>() else {
                    let wait = Duration::from_secs(*after_s).saturating_sub(since_first);
                    let due = self.workload.after(wait);
                    self.workload.model().naps(&self.name, due);
                    return Ok(Step::Wait(NAP));
                };
                self.workload.model().served(&self.name, request.message);
                request.answer_unsaved(());
            }
            Action::FanOut { family, scripts, at_once, collects } => {
                let result = self.fan_out(cx, *family, scripts, *at_once, *collects).await;
                result.inspect_err(|error| self.child_error(error))?;
            }
            Action::Poll { .. } | Action::Flaky { .. } | Action::Broken { .. } | Action::Hang => {}
        }
        *position += 1;
        Ok(next)
    }

    fn child_error(&self, error: &Error) {
        if !error.is_moved() {
            let child = error.downcast_ref::<ChildError>().map(|it| it.name.as_str());
            self.workload.model().child_error(&self.name, child, error);
        }
    }

    async fn fan_out(
        &self,
        cx: &Cx,
        family: usize,
        scripts: &[Script],
        at_once: usize,
        collects: bool,
    ) -> Result<()> {
        self.report(Activity::FanningOut { family });
        let at_once = if self.workload.plants(Planted::UnboundedFanOut) { 100 } else { at_once };
        let (key, inputs) = (fan_out::key(family), scripts.to_vec());
        let results = if collects {
            cx.fan_out_results::<Scripted<false>>(key, at_once, inputs).await?
        } else {
            cx.fan_out::<Scripted<false>>(key, at_once, inputs).await?.into_iter().map(Ok).collect()
        };
        self.workload.model().fanned_out(&self.name, scripts, results);
        Ok(())
    }

    async fn children(
        &self,
        cx: &Cx,
        family: usize,
        scripts: &[Script],
        detached: bool,
        wait: bool,
    ) -> Result<()> {
        let mut children = Vec::new();
        for (number, script) in scripts.iter().enumerate() {
            self.report(Activity::StartingChild);
            let key = format!("{family}.{number}");
            let child = match detached {
                true => cx.detached_child::<Scripted<false>>(key, script.clone()).await?,
                false => cx.child::<Scripted<false>>(key, script.clone()).await?,
            };
            let name = child.name()?.to_string();
            self.workload.model().child_started(&name, script);
            children.push((name, child));
        }
        for (name, child) in children.into_iter().filter(|_| wait) {
            self.report(Activity::AwaitingChild(name.clone()));
            let output = cx.wait(&child).await?;
            self.workload.model().output(&name, &Ok(output));
        }
        Ok(())
    }
}

impl Drop for OpenStep<'_> {
    fn drop(&mut self) {
        self.workload.model().step_ends(&self.name, self.life, self.exit);
    }
}
