//! Signals that outlast their run, without a store (Rule 33).
//!
//! All such signals of a name pass through one task, which puts them into the inbox of the name's
//! run. It keeps each signal until that run has read it, and starts the next run for the rest.

mod task;

use std::pin::pin;

use sha2::{Digest, Sha256};
use tokio::time::sleep;

pub(crate) use self::task::Forwarder;
use self::task::{Args, Letter};
use super::RESEND_BACKOFF;
use crate::node::backend::Backend;
use crate::node::backend::queue::cancelled_run;
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::shared::FORWARDER;
use crate::node::shared::error::{RunError, SignalError};
use crate::node::shared::send::MAIL_TIMEOUT;
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::ids::{InvalidName, Name};
use crate::rules::inbox::StoredSignal;
use crate::task::yielding::yielding;

/// A task's own name may be too long to be part of another.
pub(super) fn forwarder_of(task: &Name) -> Result<Name, InvalidName> {
    let hash = Sha256::digest(task.as_str());
    let hash = u128::from_be_bytes(std::array::from_fn(|at| hash[at]));
    Name::new(format!("{FORWARDER}/{hash:032x}"))
}

/// Gives a signal to the forwarder of the name in `next`, and retries until that has answered.
pub(in crate::node::backend) async fn forward(
    backend: &dyn Backend,
    (next, kind): (Spec, &'static str),
    signal: &StoredSignal,
) -> Result<(), SignalError> {
    let (node, task) = (backend.node(), next.name.clone());
    let named = TaskRef::named(node, task.clone()).of_kind(kind);
    // The forwarder's node may not have received the cancellation yet.
    let mut cancelled = cancelled_run(node, &task).await?;
    match (backend.inactive(&task).await?, named.entry()) {
        (Some(waiting), _) if !waiting.status.is_ended() => named.check_kind_of(&waiting)?,
        (_, Some(it)) if it.state == TaskState::Cancelled => cancelled = Some(it.run.uuid),
        (_, Some(it)) if it.is_active() && cancelled.is_none() => named.check_kind().await?,
        _ => {}
    }
    let letter = Letter::new(signal.clone(), next, cancelled);
    let (name, mut backoff) = (forwarder_of(&task).map_err(RunError::from)?, RESEND_BACKOFF);
    let forwarder = TaskRef::named(node, name.clone()).of_kind(FORWARDER);
    let mut may_have_arrived = false;
    loop {
        let state = forwarder.state();
        if state.is_none_or(TaskState::is_ended) {
            let mut keys = None;
            if state == Some(TaskState::Finished) {
                let mut ended = forwarder.clone();
                ended.run = forwarder.entry().map(|it| it.run);
                let output = yielding(pin!(backend.output(&ended))).await.ok();
                keys = output.and_then(|it| node.kinds.decode_output(&it).ok());
            }
            let args = Args { task: task.clone(), keys: keys.unwrap_or_default() };
            let spec = backend.spec(NewRun::of::<Forwarder>(name.as_str(), &args))?;
            match node.place(spec, state.is_some()).await {
                Ok(_) | Err(RunError::NotUp(_) | RunError::Superseded) => {}
                Err(_) if may_have_arrived => return Err(SignalError::TimedOut),
                Err(error) => return Err(SignalError::Inbox(error)),
            }
        }
        let answer = node.shared_state.ask_task(&name, letter.clone(), MAIL_TIMEOUT).await;
        may_have_arrived |= answer.is_err();
        if let Ok(Some(is_stored)) = answer {
            return if is_stored { Ok(()) } else { Err(SignalError::Full) };
        }
        node.ping().await?;
        sleep(backoff.next_delay()).await;
    }
}
