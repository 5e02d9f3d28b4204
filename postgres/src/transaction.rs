//! Calls inside the user's own `tokio-postgres` transactions, for the schema `handover`.

use std::borrow::Borrow;

use handover::tasks::{Job, Signal};
use handover::{Cx, Enqueue};
use serde::Serialize;
use tokio_postgres::{GenericClient, Transaction};

use crate::{Call, Error};

/// Starts a task if and when the transaction commits. If the name already has a run, including an
/// ended run that is still retained, the call joins that run. If all nodes are full, or no node is
/// running, the task waits.
///
/// `Node::get` returns the task's handle. With another driver or schema, use [`Call`]. From
/// another language, call the SQL function `handover.start`. If another open transaction has
/// started the same name, this call waits for that transaction to end. So transactions that may
/// start the same names must start them in the same order.
///
/// ```no_run
/// # use handover::{Cx, Result, Step, Task};
/// # struct Import;
/// # impl Task for Import {
/// #     const KIND: &'static str = "import";
/// #     type Args = i64; type State = (); type Output = ();
/// #     async fn step(&self, _: &mut Cx, _: &i64, _: &mut ()) -> Result<Step<()>> { Ok(Step::Done(())) }
/// # }
/// # async fn example(client: &mut tokio_postgres::Client) -> Result<()> {
/// let tx = client.transaction().await?;
/// tx.execute("insert into imports (id) values (42)", &[]).await?;
/// handover_postgres::start::<Import>(&tx, "import/42", &42).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// The name is invalid, the arguments exceed 1 MiB, the name has a run of a different kind, or the
/// database returns an error.
pub async fn start<T: Job>(
    tx: &impl GenericClient,
    name: &str,
    args: &T::Args,
) -> Result<(), Error> {
    enqueue::<T>(tx, name, args, &Enqueue::default()).await
}

/// Like [`start`], with a priority, a start time or a concurrency limit, or as a follow-up.
///
/// # Errors
/// The same as for [`start`].
pub async fn enqueue<T: Job>(
    tx: &impl GenericClient,
    name: &str,
    args: &T::Args,
    how: &Enqueue,
) -> Result<(), Error> {
    Call::enqueue::<T>(name, args, how)?.run(tx).await.map(drop)
}

/// Like [`enqueue`], for many pairs of a name and its arguments in one statement. The tasks queue
/// in the given order. Sort the names if concurrent transactions may share some, or they can deadlock.
///
/// # Errors
/// The same as for [`start`] and [`Call::enqueue_many`]. After [`Error::OtherKind`] the other tasks
/// are enqueued, unless you roll the transaction back.
pub async fn enqueue_many<T: Job>(
    tx: &impl GenericClient,
    tasks: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<T::Args>)>,
    how: &Enqueue,
) -> Result<(), Error> {
    Call::enqueue_many::<T>(tasks, how)?.run(tx).await.map(drop)
}

/// Sends a [durable signal](handover::Handle::signal) if and when the transaction commits. No node
/// needs to run, and the call locks no task. Returns false if the run has received a signal with
/// this name and `key`, in which case the signal is ignored.
///
/// To start the task if it does not exist, call [`start`] first, in the same transaction. If another
/// open transaction has sent the same key, this call waits for that transaction to end.
///
/// At `serializable`, transactions that signal the same task can abort each other. They count an
/// inbox less often, so together with other senders they can fill it to twice its limit.
///
/// # Errors
/// Returns [`Error::Signal`], or an error of the database.
pub async fn signal<V: Serialize>(
    tx: &impl GenericClient,
    name: &str,
    signal: Signal<V>,
    value: &V,
    key: Option<&str>,
) -> Result<bool, Error> {
    Call::signal(name, signal, value, key)?.run(tx).await
}

/// Cancels a task, its follow-up and its attached descendants if and when the transaction commits.
/// Returns false if the task is unknown or has ended.
///
/// The call does not wait for the task's [fenced](fence) transaction, which fails to commit instead.
/// It waits for another transaction that has cancelled the same task, so cancel several tasks in a
/// fixed order.
///
/// If you start the name again, the new run is a follow-up until the fenced transaction has ended.
/// Each cancelled row is kept for its kind's retention.
///
/// The nodes drop the running steps at once, whereas `Handle::cancel` gives the task's own step
/// time to end (`stop_grace`). A child that another transaction has locked is cancelled by the
/// first poll after that transaction. At `serializable`, and at `repeatable read` if a child has
/// changed since your snapshot, the first poll after your commit cancels the children. A failed
/// task is cancelled too, if that reaches a descendant.
///
/// A flow with undos does not end yet: its step may finish, and a node then undoes its work. That
/// also applies to a flow that has failed before its steps were undone, for which `cancel` returns
/// true. The SQL function `cancel_without_undo` ends such a flow at once. Its children still undo
/// their work, and a run that has been enqueued since an earlier cancel starts.
///
/// # Errors
/// The name is invalid, or the database returns an error. At `repeatable read` and `serializable`,
/// retry the transaction after the SQLSTATE 40001: the task's row has changed since the snapshot.
pub async fn cancel(tx: &impl GenericClient, name: &str) -> Result<bool, Error> {
    Call::cancel(name)?.run(tx).await
}

/// Lets a step's transaction commit only if this copy of the task is still the owner.
///
/// Call it before the transaction locks any row. If another transaction [cancels](cancel) the task
/// afterwards, the commit fails with the SQLSTATE `HO001`.
///
/// No other node can claim the task until the transaction ends, so keep the transaction short.
/// The server aborts the transaction after one idle minute, or sooner if your
/// `idle_in_transaction_session_timeout` is shorter.
///
/// A step can still be repeated after its transaction has committed, for example after a crash. So
/// also give the effect a unique [`Cx::effect_key`], as `examples/payment.rs` does.
///
/// # Errors
/// Returns [`Error::Fenced`] or a database error. The transaction can then only roll back.
pub async fn fence(tx: &Transaction<'_>, cx: &Cx) -> Result<(), Error> {
    Call::fence(cx).run(tx).await.map(drop)
}
