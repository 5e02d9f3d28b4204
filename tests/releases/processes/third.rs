//! The stages that 5d8bce0 added: waiting flows, signals, controls, follow-ups and tombstones.

use crate::assert_understood;
use crate::orders::{Script, ThirdWork, Wait, WaitsIn, Work};
use crate::postgres::{Server, until};
use crate::release::Builds;
use crate::talk::Talker;
use crate::workers::{Workers, assert_output};

const SIGNALLED: &str = "flow/signal";
/// The flows that wait at the gate, and their outputs with the revisions that began and ended them.
const GATED: [(&str, WaitsIn, &str); 4] = [
    ("flow/step", WaitsIn::Step, "BEGAN, BEGAN to ENDS"),
    ("flow/all", WaitsIn::All, "BEGAN, BEGAN, BEGAN to ENDS"),
    ("flow/repeat", WaitsIn::Repeat, "BEGAN, BEGAN, BEGAN to ENDS"),
    ("flow/children", WaitsIn::Children, "BEGAN, BEGAN to BEGAN, BEGAN to ENDS"),
];
const ENDS: [(&str, Script); 3] =
    [("finished", Script::Quick), ("failed", Script::Failing), ("cancelled", Script::Retrying)];

async fn order(node: &mut Talker, work: ThirdWork) -> String {
    node.ask(Work::Third(work)).await.unwrap()
}

async fn signal(node: &mut Talker, signal: &str, value: &str) {
    let (task, signal, value) = (SIGNALLED.into(), signal.into(), value.into());
    order(node, ThirdWork::Signal { task, signal, value }).await;
}

/// Leaves a sleeping flow, a flow with a read and an unread signal, and a task with a paused key.
pub async fn fill_idle(node: &mut Talker) {
    order(node, ThirdWork::Run("flow/sleep".into(), WaitsIn::Sleep)).await;
    order(node, ThirdWork::Run(SIGNALLED.into(), WaitsIn::Signal)).await;
    signal(node, "note", "read").await;
    signal(node, "note", "unread").await;
    order(node, ThirdWork::Hold("held".into())).await;
    assert_filled(node).await;
}

/// As [`fill_idle`], and leaves flows and a task with a follow-up at the gate.
pub async fn fill(workers: &Workers, node: &mut Talker) {
    for (name, waits_in, _) in GATED {
        order(node, ThirdWork::Run(name.into(), waits_in)).await;
        until(name, async || workers.effects().contains(name)).await;
    }
    node.ask(Work::Run("followed".into(), Script::Gated)).await.unwrap();
    until("followed", async || !workers.effects_of("followed").is_empty()).await;
    order(node, ThirdWork::FollowUp("followed".into())).await;
    fill_idle(node).await;
}

pub async fn assert_filled(node: &mut Talker) {
    let controls = "export outage, customer/8 migration, customer/8 10/s";
    node.until(Work::Third(ThirdWork::Controls), controls).await;
    node.until(Work::State("held".into()), "all_paused").await;
    for (name, step) in [(SIGNALLED, "awaited"), ("flow/sleep", "sleep")] {
        node.until(Work::Third(ThirdWork::LastStep(name.into())), step).await;
    }
}

/// Checks that no task of [`fill`] repeats a finished call or loses a signal. The gate must be open.
pub async fn finish(node: &mut Talker, began: &str, ends: &str) {
    // The first two repeat a key, so the flow must not get them again.
    for note in ["read", "unread", "late"] {
        signal(node, "note", note).await;
    }
    signal(node, "go", "go").await;
    order(node, ThirdWork::ResumeKey).await;
    let signalled =
        (SIGNALLED, WaitsIn::Signal, "BEGAN, BEGAN, BEGAN to BEGAN, read, go, unread, late");
    for (name, _, output) in GATED.into_iter().chain([signalled]) {
        let output = output.replace("BEGAN", began).replace("ENDS", ends);
        assert_eq!(order(node, ThirdWork::Output(name.into())).await, output, "{name}");
    }
    for name in ["held", "followed"] {
        node.until(Work::Output(name.into()), &format!("{ends} to {ends}")).await;
    }
}

/// Leaves the stages that only a database has. [`fill_by_sql`] completes them.
pub async fn fill_database(workers: &Workers, node: &mut Talker) {
    for name in ["retrying", "quarantined"] {
        node.ask(Work::Run(name.into(), Script::Retrying)).await.unwrap();
        node.until(Work::State(name.into()), "failing").await;
    }
    order(node, ThirdWork::Quarantine("quarantined".into())).await;
    node.ask(Work::Run("cancelling".into(), Script::Gated)).await.unwrap();
    until("cancelling", async || !workers.effects_of("cancelling").is_empty()).await;
    let (args, wait) =
        (Script::Padded("x".repeat(5000)), Wait { limited: true, ..Wait::default() });
    node.ask(Work::Enqueue("large".into(), args, wait)).await.unwrap();
}

/// Leaves requests that no node has seen.
pub async fn fill_by_sql(server: &Server) {
    let requests = r#"
        select handover.cancel('cancelling');
        select handover.set_trace('00-5d1e0c7a9b3f4e62a8c41f0b7d2e9a36-7c3b19e5f04d8a21-01', 'a=b');
        select handover.signal('flow/sql', 'go', '"go"', kind => 'flow', args => '"signal"');
        select handover.signal('flow/sql', 'note', to_jsonb(n::text)) from generate_series(1, 3) n"#;
    server.execute(requests).await;
}

/// Checks the tasks of [`fill_database`] and [`fill_by_sql`]. The gate must be open.
pub async fn finish_database(workers: &Workers, node: &mut Talker) {
    // Since 0.3.0, the row names the revisions that crashed, and another revision runs the task again.
    let poison = if workers.has_fourth() { "failing" } else { "quarantined" };
    for (name, state) in
        [("retrying", "failing"), ("quarantined", poison), ("cancelling", "cancelled")]
    {
        node.until(Work::State(name.into()), state).await;
    }
    assert_output(node, "large", "today to today").await;
    let output = order(node, ThirdWork::Output("flow/sql".into())).await;
    assert_eq!(output, "today, today, today to today, 1, go, 2, 3");
}

/// Leaves a tombstone of each kind of end. The node must be alone, and have no database.
pub async fn fill_archive(node: &mut Talker) {
    for (end, script) in ENDS {
        node.ask(Work::Run(format!("archived/{end}"), script)).await.unwrap();
    }
    node.ask(Work::Cancel("archived/cancelled".into())).await.unwrap();
    assert_ends(node).await;
    order(node, ThirdWork::DisplaceEnds).await;
    assert_tombstones(node).await;
}

async fn assert_tombstones(node: &mut Talker) {
    for (end, _) in ENDS {
        node.until(Work::Third(ThirdWork::IsTombstone(format!("archived/{end}"))), "true").await;
    }
}

async fn assert_ends(node: &mut Talker) {
    for (end, _) in ENDS {
        node.until(Work::State(format!("archived/{end}")), end).await;
    }
}

/// The tombstones of [`fill_archive`] have kept the output and the state. The gate must be open.
pub async fn finish_archive(node: &mut Talker, began: &str, ends: &str) {
    assert_ends(node).await;
    assert_output(node, "archived/finished", &format!("{began} to {began}")).await;
    node.ask(Work::Retry("archived/failed".into())).await.unwrap();
    node.until(Work::Output("archived/failed".into()), &format!("{began} to {ends}")).await;
}

/// Nodes with empty data directories pass tombstones from a release to today's build, and back.
pub async fn tombstones_travel(workers: Workers, Builds { old, today }: Builds) {
    let mut node = workers.start("n1", &old, &[], &[]).await;
    fill_archive(&mut node).await;
    for (id, build) in [("n2", &today), ("n3", &old)] {
        let mut next = workers.start(id, build, &[&node], &[]).await;
        assert_tombstones(&mut next).await;
        node.kill().await;
        node = next;
    }
    workers.open_gate();
    finish_archive(&mut node, old.revision, old.revision).await;
    for id in ["n1", "n2", "n3"] {
        assert_understood(&workers.place.logged(id));
    }
}
