//! The stages that 62782459 added: actors, a checkpoint that is a patch, a flow that finishes after
//! its undos, a failure that is set aside, and in Postgres a queued undo and a report.

use crate::orders::{FifthWork, FourthWork, Script, Then, Trip, Work};
use crate::postgres::{Server, until};
use crate::support::Build;
use crate::talk::Talker;
use crate::workers::Workers;

/// The number of events in each call to the feed. The first makes its checkpoint long enough for patches.
const BATCHES: [usize; 3] = [30, 2, 1];
const CHECKOUT: &str = "checkout";
const REPLACED: &str = "replaced";
const ASLEEP: &str = "trip/asleep";

async fn order(node: &mut Talker, work: FifthWork) -> String {
    node.ask(Work::Fifth(work)).await.unwrap()
}

pub async fn tell(node: &mut Talker, id: &str, note: &str, then: Then) -> Result<String, String> {
    let (id, note) = (id.into(), note.into());
    node.ask(Work::Fifth(FifthWork::Tell { id, note, then, reopens: false })).await
}

pub async fn assert_notes(node: &mut Talker, id: &str, notes: &str) {
    node.until(Work::Fifth(FifthWork::Notes(id.into())), notes).await;
}

/// Waits for the name under which the failed run is set aside.
async fn set_aside(node: &mut Talker) -> String {
    let mut name = String::new();
    until("the failure is set aside", async || {
        name = order(node, FifthWork::Find(format!("{REPLACED}.failed-"))).await;
        !name.is_empty()
    })
    .await;
    name
}

/// Leaves an actor with an alarm in a century, and a closed actor.
pub async fn fill_idle(node: &mut Talker) {
    for (id, last) in [("open", Then::SetLateAlarm), ("closed", Then::Close)] {
        tell(node, id, "a", Then::Nothing).await.unwrap();
        tell(node, id, "b", last).await.unwrap();
    }
    node.until(Work::State("account/closed".into()), "finished").await;
}

/// As [`fill_idle`], and leaves the feed and the failure, and an alarm, an outbox and an undo at the gate.
pub async fn fill(workers: &Workers, node: &mut Talker) {
    fill_idle(node).await;
    for count in BATCHES {
        order(node, FifthWork::Publish(count)).await;
    }
    node.ask(Work::Run(REPLACED.into(), Script::Failing)).await.unwrap();
    node.until(Work::State(REPLACED.into()), "failed").await;
    node.ask(Work::Fourth(FourthWork::Replace(REPLACED.into()))).await.unwrap();
    tell(node, "alarm", "set", Then::Ring).await.unwrap();
    tell(node, "sender", "sent", Then::Send).await.unwrap();
    order(node, FifthWork::CheckOut(CHECKOUT.into())).await;
    for name in ["account/alarm", "account/receiver", CHECKOUT] {
        until(name, async || !workers.effects_of(name).is_empty()).await;
    }
    assert_filled(node).await;
}

pub async fn assert_filled(node: &mut Talker) {
    for id in ["open", "closed"] {
        assert_notes(node, id, "a b").await;
        let repeated = tell(node, id, "a", Then::Nothing).await;
        assert_eq!(repeated.as_deref(), Ok("a"), "the first answer of {id}");
    }
    let refusal = tell(node, "closed", "c", Then::Nothing).await.unwrap_err();
    assert!(refusal.contains("has closed"), "{refusal}");
    let events = Vec::from_iter(0..BATCHES.iter().sum::<usize>());
    assert_eq!(order(node, FifthWork::Published(events.len())).await, format!("{events:?}"));
    let name = set_aside(node).await;
    node.until(Work::State(name), "failed").await;
}

/// Checks that each alarm, message and undo of [`fill`] takes effect once. The gate must be open.
pub async fn finish(workers: &Workers, node: &mut Talker, began: &str, ends: &str) {
    assert_eq!(tell(node, "open", "c", Then::RequireAlarm).await.as_deref(), Ok("a b c"));
    for (note, notes) in [("c", "c"), ("a", "a")] {
        let (id, then) = ("closed".into(), Then::Nothing);
        let reopening = FifthWork::Tell { id, note: note.into(), then, reopens: true };
        assert_eq!(order(node, reopening).await, notes, "a new actor inherits only the keys");
    }

    assert_eq!(
        order(node, FifthWork::Output(CHECKOUT.into())).await,
        format!("declined by {began}")
    );
    assert_eq!(workers.effects_of(&format!("undone/{CHECKOUT}")), ["2", "1"]);

    let name = set_aside(node).await;
    node.ask(Work::Retry(name.clone())).await.unwrap();
    node.until(Work::Output(name), &format!("{began} to {ends}")).await;

    assert_notes(node, "alarm", "set rung").await;
    assert_notes(node, "receiver", "first second").await;
    for name in ["account/alarm", "account/receiver", CHECKOUT] {
        let keys = workers.effects_of(name);
        assert!(keys.iter().all(|key| *key == keys[0]), "{name}: {keys:?}");
    }
}

/// Leaves a flow with undos that is only a row, and waits for the report of a stuck undo.
pub async fn fill_database(workers: &Workers, node: &mut Talker, build: &Build) {
    // A node writes reports only for nodes that have no link to it.
    let unlinked = workers.start("n9", build, &[], &[]).await;
    node.ask(Work::Fourth(FourthWork::Book(ASLEEP.into(), Trip::Waits))).await.unwrap();
    let server = workers.database.as_ref().unwrap();
    let is_asleep = format!("name = '{ASLEEP}' and wake_at is not null");
    for holds in [&*is_asleep, "name = 'trip/stuck' and report is not null"] {
        let count = format!("select count(*) from handover.tasks where {holds}");
        until(holds, async || server.number(&count).await == 1).await;
    }
    assert_eq!(unlinked.stop().await, Some(0));
}

/// Leaves an undo in the queue, because no node is up.
pub async fn fill_by_sql(server: &Server) {
    server.execute(&format!("select handover.cancel('{ASLEEP}')")).await;
}

/// The dump has rows in the tables and the column that version 4 added.
pub async fn assert_rows(server: &Server) {
    for rows in [
        &*format!("undo_queue where name = '{ASLEEP}'"),
        "retentions where kind = 'booking'",
        "tasks where name = 'trip/stuck' and report->>'reason' = 'undo_failed'",
    ] {
        assert_eq!(
            server.number(&format!("select count(*) from handover.{rows}")).await,
            1,
            "{rows}"
        );
    }
}

/// The queued undo of [`fill_by_sql`] runs. The gate must be open.
pub async fn finish_database(workers: &Workers, node: &mut Talker) {
    node.until(Work::State(ASLEEP.into()), "cancelled").await;
    // The first undo logs nothing if it runs before the gate opens.
    let undos = workers.effects_of(&format!("undone/{ASLEEP}"));
    let last = ["hotel", "flight"].map(|step| format!("{step} of {}", workers.release));
    assert!(undos.ends_with(&last), "{undos:?}");
}
