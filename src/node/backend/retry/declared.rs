//! The retry of a declared task that has finished or was cancelled. Such an end is final, so a new run starts (Rule 49).

use tokio::time::sleep;

use crate::checkpoint::envelope;
use crate::inspect::words::command;
use crate::node::backend::Backend;
use crate::node::backend::starts::{EncodedArgs, NewRun};
use crate::node::backend::task::{ATTEMPTS, QUERY_RETRY_DELAY, TaskRef};
use crate::node::shared::error::{HandleError, RunError};
use crate::registry::TaskState;
use crate::rules::claim::Seed;
use crate::rules::ids::{Kind, RunId};
use crate::store::Status;

/// A retry from this step begins with the initial state.
const START: &str = "start";

/// The end of a name's last run.
struct Ended {
    kind: Kind,
    run: RunId,
    is_cancelled: bool,
    is_in_store: bool,
}

impl dyn Backend {
    /// Starts the next run of a declared task. Returns `refusal` for any other task.
    pub(super) async fn restart_declared(
        &self,
        task: &TaskRef,
        from: Option<&str>,
        refusal: HandleError,
    ) -> Result<(), HandleError> {
        let node = self.node();
        let Some(ended) = self.declared_end(task).await? else { return Err(refusal) };
        let seed = match from {
            None if ended.is_cancelled => self.last_state(task, &ended).await?,
            None | Some(START) => None,
            Some(_) => {
                let why =
                    format!("a declared task that has ended can only be retried from `{START}`");
                return Err(HandleError::Refused(why));
            }
        };
        let args = match node.kinds.declared.args(&task.name, &ended.kind) {
            Some(args) => Some(args.clone()),
            None => match self.record(&task.name, Some(ended.run.uuid)).await.map_err(refused)? {
                Some(record) => Some(record.work.args),
                None => node.args_of(task.name.clone(), ended.run).await?,
            },
        };
        let args = EncodedArgs(args.ok_or(HandleError::Gone)?);
        let new = NewRun::new(task.name.as_str(), ended.kind.as_str(), &args);
        let mut spec = self.spec(new).map_err(refused)?;
        // The task lives for years, and must not belong to the trace of this call.
        spec.context = None;
        if let Some(seed) = seed {
            spec.context.get_or_insert_default().seed = Some(Box::new(seed));
        }
        self.call(Some(&task.name), |it| it.start(spec, true)).await.map(drop).map_err(refused)
    }

    async fn declared_end(&self, task: &TaskRef) -> Result<Option<Ended>, HandleError> {
        let (node, name) = (self.node(), task.name.clone());
        let ended = match (self.row(&name).await, node.registry().get(&name)) {
            (Some(row), _) if matches!(row.status, Status::Finished | Status::Cancelled) => Ended {
                kind: row.kind,
                run: RunId { number: 0, uuid: row.run },
                is_cancelled: row.status == Status::Cancelled,
                is_in_store: true,
            },
            (None, Some(entry)) if entry.is_final() => {
                let (name, run) = (name.clone(), entry.run);
                let kind = node.read(move |it| it.machine().kind_of(&name, run).cloned()).await?;
                let Some(kind) = kind else { return Ok(None) };
                let is_cancelled = entry.state == TaskState::Cancelled;
                Ended { kind, run, is_cancelled, is_in_store: false }
            }
            _ => return Ok(None),
        };
        let kind = ended.kind.clone();
        let is_declared = node.read(move |it| it.machine().is_declared(&name, &kind)).await?;
        let is_meant = task.uuid().is_none_or(|run| run == ended.run.uuid);
        Ok((is_declared && is_meant).then_some(ended))
    }

    /// The last state of a cancelled run. `None` if it had none, or is a flow, whose steps a cancel undoes.
    async fn last_state(&self, task: &TaskRef, ended: &Ended) -> Result<Option<Seed>, HandleError> {
        let gone = || {
            HandleError::Refused(format!(
                "the last state of the cancelled task is not available; to begin with the initial \
                 state, retry from the step `{START}`: {} --from {START}",
                command("retry", task.name.as_str())
            ))
        };
        let last = match ended.is_in_store {
            true => {
                let bytes = self.kept_checkpoint(&task.name, ended.run.uuid).await;
                let bytes = bytes.map_err(refused)?.ok_or_else(gone)?;
                match envelope::peek(&bytes) {
                    Some(header) if header.trail.is_some() => None,
                    _ => Some(envelope::decode(&bytes).map_err(|_| gone())?),
                }
            }
            false => 'asked: {
                for attempt in 0..ATTEMPTS {
                    if let Some(last) = task.last_state(ended.run, attempt).await? {
                        break 'asked last;
                    }
                    sleep(QUERY_RETRY_DELAY).await;
                }
                return Err(gone());
            }
        };
        let last = last.filter(|(header, _)| header.trail.is_none());
        Ok(last.map(|(header, state)| Seed { header, state }))
    }
}

fn refused(error: RunError) -> HandleError {
    HandleError::Refused(error.to_string())
}
