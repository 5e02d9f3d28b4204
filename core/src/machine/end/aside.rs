//! Records a failed run under a second name, so that the failure survives when the next run reuses the name (Rule 33).

use bytes::Bytes;

use crate::claim::{Claim, Phase, Spec};
use crate::ids::{Name, RunId};
use crate::interface::{CallError, Cause};
use crate::machine::activity::Activity;
use crate::machine::local::{Arrival, Caller, Local, Purpose};
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::record::NodeState;
use crate::{aside, family};

impl Machine {
    /// Copies a failure to its second name. Answers once the new end is stored and replicated.
    pub(crate) fn set_failure_aside(
        &mut self,
        call: u64,
        name: &Name,
        run: RunId,
        last: Option<Bytes>,
    ) {
        let caller = Caller::Here(call);
        if self.env.status.state == NodeState::Joining || self.env.status.state.is_fenced() {
            return self.env.reply_to(caller, Err(CallError::NotReady));
        }
        let Some((failure, spec)) = self.update(name, |task, env| task.failure_of(env, run)) else {
            return self.env.reply_to(caller, Err(CallError::Superseded));
        };
        let record = self.flow_record(name, run).map(Box::new);
        self.update(&aside::new_name(name, family::tag(run)), |task, env| {
            if !task.claims.is_empty() || env.tombstone(&task.name).is_some() {
                return env.reply_to(caller, Ok(run));
            }
            let note = aside::new_error(&failure.note);
            let claim = Claim {
                name: task.name.clone(),
                session: env.config.me.clone(),
                number: env.next_claim_number(),
                version: 0,
                replicas: Vec::new(),
                note: String::new(),
                // Command versions start again under the second name.
                parked_at_version: 0,
                ..failure
            };
            let spec = Spec { name: task.name.clone(), ..spec };
            task.set_spec(spec.clone());
            // Claim the run as parked, so that no peer starts it if this node dies before the end is replicated.
            let activity = Activity::Kept(StoppedPhase::parked(true));
            let arrival = Arrival::new(Cause::Start, Purpose::Custody);
            let local = Local::new(claim.with_phase(()), spec, activity, arrival);
            task.replace_local(env, Local { flow_record: record, callers: vec![caller], ..local });
            task.end(env, Phase::Failed, last, note);
        });
    }
}

impl Task {
    fn failure_of(&self, env: &Env, run: RunId) -> Option<(Claim, Spec)> {
        let (end, spec) = match self.last_tombstone(env) {
            Some(retired) => (retired.claim(), retired.spec()),
            None => (self.claims.owner()?.clone(), self.spec_of(run)?.clone()),
        };
        (end.run == run && end.phase == Phase::Failed).then_some((end, spec))
    }
}
