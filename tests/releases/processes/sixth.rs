//! The stages that 9ed75392 added: a dead letter, a deleted actor, and declared tasks.

use crate::fifth::{assert_notes, tell};
use crate::orders::{FifthWork, SixthWork, Then, Work};
use crate::postgres::until;
use crate::talk::Talker;
use crate::workers::Workers;

const BOUNCED: &str = "account/bounced";
const RUNNING: &str = "declared/running";
pub const CANCELLED: &str = "declared/cancelled";
pub const REMOVED: &str = "declared/removed";
/// The options of the worker that records.
pub const DECLARED: [&str; 6] =
    ["--declare-gated", RUNNING, "--declare-gated", CANCELLED, "--declare-gated", REMOVED];
/// Those of the worker that opens the recording.
pub const STILL_DECLARED: &[&str] = DECLARED.split_at(4).0;

pub async fn order(node: &mut Talker, work: SixthWork) {
    node.ask(Work::Sixth(work)).await.unwrap();
}

async fn assert_dead_letter(node: &mut Talker, has_one: bool) {
    node.until(Work::Sixth(SixthWork::HasDeadLetter(BOUNCED.into())), &has_one.to_string()).await;
}

/// Leaves an actor whose message a closed actor has refused, and a deleted actor.
pub async fn fill(node: &mut Talker) {
    tell(node, "gone", "a", Then::Close).await.unwrap();
    node.until(Work::State("account/gone".into()), "finished").await;
    tell(node, "bounced", "a", Then::SendToGone).await.unwrap();
    tell(node, "deleted", "a", Then::Nothing).await.unwrap();
    order(node, SixthWork::Delete("deleted".into())).await;
    assert_filled(node).await;
}

pub async fn assert_filled(node: &mut Talker) {
    assert_dead_letter(node, true).await;
    assert_notes(node, "deleted", "").await;
}

/// The dead letter can still be delivered, and the deleted actor has left neither state nor keys.
pub async fn finish(node: &mut Talker) {
    let (id, note, then) = ("gone".into(), "b".into(), Then::Nothing);
    node.ask(Work::Fifth(FifthWork::Tell { id, note, then, reopens: true })).await.unwrap();
    order(node, SixthWork::Retry(BOUNCED.into())).await;
    assert_notes(node, "gone", "b letter").await;
    assert_dead_letter(node, false).await;
    for (note, notes) in [("b", "b"), ("a", "b a")] {
        assert_eq!(tell(node, "deleted", note, Then::Nothing).await.as_deref(), Ok(notes));
    }
}

/// Cancels one of the tasks of [`DECLARED`], once all wait at the gate.
pub async fn fill_declared(workers: &Workers, node: &mut Talker) {
    for name in [RUNNING, CANCELLED, REMOVED] {
        until(name, async || !workers.effects_of(name).is_empty()).await;
    }
    node.ask(Work::Cancel(CANCELLED.into())).await.unwrap();
    node.until(Work::State(CANCELLED.into()), "cancelled").await;
}

/// The cancelled task has stayed so, the removed one is parked, and each has kept its state. The gate must be open.
pub async fn finish_declared(node: &mut Talker, began: &str, ends: &str) {
    node.until(Work::State(CANCELLED.into()), "cancelled").await;
    node.until(Work::State(REMOVED.into()), "parked").await;
    order(node, SixthWork::Retry(CANCELLED.into())).await;
    node.ask(Work::Resume(REMOVED.into())).await.unwrap();
    for name in [RUNNING, CANCELLED, REMOVED] {
        node.until(Work::Output(name.into()), &format!("{began} to {ends}")).await;
    }
}
