//! Sagas: flows that book a trip, and undo it after a cancel, a timeout or a final failure.
//!
//! `plan` decides what happens to each saga, `flows` is their code, and this file makes the operator's
//! calls. `bookings` has the rules for steps and undos, and `ends` those for answers and ends. A saga
//! works for a few seconds, so only the rule for `why` counts its slot.

mod bookings;
mod ends;
mod flows;
mod plan;

use std::time::Duration;

use handover::inspect::{BulkCommand, TaskQuery};
use handover::tasks::Kind;
use handover::{Enqueue, Node, Task};
use tokio::time::{sleep, timeout};

use self::flows::APPROVED;
pub(super) use self::flows::{Transfer, Trip};
pub(super) use self::plan::Sagas;
use super::Workload;
use crate::planted::Planted;

/// A late command can restart a failed run between the two calls of a look.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(3);

/// A call that changes a saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Enqueue,
    Approve,
    Pause,
    Cancel,
    CancelByFilter,
    RetryFromCharge,
}

/// Makes a call, and tells the model the answer.
pub(super) async fn command(workload: &Workload, node: &Node, name: &str, verb: Verb) {
    let Some(plan) = workload.model().sagas.0.get(name).map(|saga| saga.plan) else { return };
    sleep(plan.delay_of(verb)).await;
    let before = {
        let mut model = workload.model();
        model.saga_sent(name, verb);
        model.doubt()
    };
    let trip = node.get::<Trip>(name);
    let answer: anyhow::Result<()> = match verb {
        Verb::Enqueue => {
            let how = Enqueue::default().priority(2);
            node.enqueue::<Trip>(name, plan.args, how).await.map(drop).map_err(Into::into)
        }
        Verb::Approve => trip.signal(APPROVED, ()).key("once").await.map_err(Into::into),
        _ if workload.plants(Planted::CommandsDropped) => Ok(()),
        Verb::Pause => trip.pause().await.map_err(Into::into),
        Verb::Cancel if workload.plants(Planted::UndosDropped) => {
            trip.cancel_without_undo().await.map_err(Into::into)
        }
        Verb::Cancel => trip.cancel().await.map_err(Into::into),
        Verb::CancelByFilter => cancel_by_filter(node, name).await,
        Verb::RetryFromCharge => trip.retry_from("charge").await.map_err(Into::into),
    };
    let error = answer.err().map(|error| error.to_string());
    tracing::debug!(target: "simulations::workload", name, ?verb, ?error, args = ?plan.args, "commanded a saga");
    if error.is_none() {
        workload.model().saga_accepted(name, verb, before);
    }
}

async fn cancel_by_filter(node: &Node, name: &str) -> anyhow::Result<()> {
    let mut query = TaskQuery::default();
    (query.prefix, query.kind) = (name.to_owned(), Some(Kind::new(Trip::KIND)?));
    let progress = node.bulk(BulkCommand::Cancel, &query).await?;
    anyhow::ensure!(progress.changed > 0, "nothing has changed: {:?}", progress.errors);
    Ok(())
}

/// Tells the model how a saga has ended, if it has.
pub(super) async fn look(workload: &Workload, node: &Node, name: &str) {
    let info = node.task(name).info().await;
    let why = info.as_ref().map_or_else(ToString::to_string, |it| it.why.text.clone());
    tracing::debug!(target: "simulations::workload", name, why, "looked at a saga");
    workload.model().saga_described(name, why);
    if info.is_ok_and(|it| it.state.is_ended())
        && let Ok(output) = timeout(OUTPUT_TIMEOUT, node.get::<Trip>(name).output()).await
    {
        tracing::debug!(target: "simulations::workload", name, ?output, "a saga has ended");
        workload.model().saga_ended(name, &output);
    }
}
