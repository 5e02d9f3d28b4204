//! The stages that 91730a90 added: undos, timelines, dismissals, forwarded signals, and a room with
//! keys, events and deltas.

use crate::orders::{FourthWork, Script, ThirdWork, Trip, Work};
use crate::postgres::{Server, until};
use crate::talk::Talker;
use crate::workers::Workers;

/// The beginning of each booking's timeline.
const BOOKED: &str = "Step flight, Step hotel, Step charge";
/// The room's lines, a letter each.
const LINES: &str = "abcd";

async fn order(node: &mut Talker, work: FourthWork) -> String {
    node.ask(Work::Fourth(work)).await.unwrap()
}

async fn assert_timeline(node: &mut Talker, name: &str, rest: &str) {
    node.until(Work::Fourth(FourthWork::Timeline(name.into())), &format!("{BOOKED}{rest}")).await;
}

/// Starts a booking, and waits until it waits for its signal.
async fn book(node: &mut Talker, name: &str, trip: Trip) {
    order(node, FourthWork::Book(name.into(), trip)).await;
    assert_timeline(node, name, ", Signal go").await;
}

/// Leaves the stages in which no step runs.
pub async fn fill_idle(node: &mut Talker) {
    order(node, FourthWork::Book("trip/finished".into(), Trip::Finishes)).await;
    order(node, FourthWork::Book("trip/failed".into(), Trip::Fails)).await;
    book(node, "trip/waiting", Trip::Waits).await;
    book(node, "trip/stuck", Trip::FailsInUndo).await;
    node.ask(Work::Cancel("trip/stuck".into())).await.unwrap();
    book(node, "trip/abandoned", Trip::Waits).await;
    order(node, FourthWork::CancelWithoutUndo("trip/abandoned".into())).await;
    node.ask(Work::Run("dismissed".into(), Script::Failing)).await.unwrap();
    node.until(Work::State("dismissed".into()), "failed").await;
    order(node, FourthWork::Dismiss("dismissed".into())).await;
    assert_idle(node).await;
}

async fn assert_idle(node: &mut Talker) {
    for (name, reason) in [
        ("trip/finished", "finished"),
        ("trip/failed", "failed"),
        ("trip/stuck", "undo_failed"),
        ("trip/abandoned", "cancelled"),
        ("dismissed", "dismissed"),
    ] {
        node.until(Work::Fourth(FourthWork::Reason(name.into())), reason).await;
    }
    assert_timeline(node, "trip/finished", "").await;
    assert_timeline(node, "trip/failed", ", Error run").await;
    assert_timeline(node, "trip/waiting", ", Signal go").await;
}

/// As [`fill_idle`], and leaves the room, a signal for a next run, and two undos at the gate.
pub async fn fill(workers: &Workers, node: &mut Talker) {
    for line in LINES.chars() {
        order(node, FourthWork::Say(line.into())).await;
    }
    book(node, "trip/followed", Trip::Waits).await;
    order(node, FourthWork::Forward("trip/followed".into())).await;
    book(node, "trip/undoing", Trip::Waits).await;
    node.ask(Work::Cancel("trip/undoing".into())).await.unwrap();
    order(node, FourthWork::Book("trip/declined".into(), Trip::FailsForGood)).await;
    for name in ["trip/undoing", "trip/declined"] {
        until(name, async || !workers.effects_of(name).is_empty()).await;
    }
    fill_idle(node).await;
}

pub async fn assert_filled(node: &mut Talker) {
    assert_idle(node).await;
    assert_eq!(order(node, FourthWork::Say("b".into())).await, "ab", "the key's first answer");
    assert_eq!(order(node, FourthWork::Events(LINES.len())).await, LINES);
}

/// Checks that each remaining undo of [`fill`] runs once, with its step's result. The gate must be open.
pub async fn finish(workers: &Workers, node: &mut Talker, began: &str) {
    for name in ["trip/waiting", "trip/failed"] {
        node.ask(Work::Cancel(name.into())).await.unwrap();
    }
    node.ask(Work::Resume("trip/stuck".into())).await.unwrap();
    let undos = ["charge", "hotel", "flight"].map(|step| format!("{step} of {began}"));
    for (name, end, remaining) in [
        ("trip/waiting", "cancelled", &undos[..]),
        ("trip/failed", "cancelled", &undos[..]),
        ("trip/stuck", "cancelled", &undos[1..]),
        ("trip/undoing", "cancelled", &undos[1..]),
        ("trip/declined", "failed", &undos[1..]),
        ("trip/abandoned", "cancelled", &[]),
    ] {
        node.until(Work::State(name.into()), end).await;
        assert_eq!(workers.effects_of(&format!("undone/{name}")), remaining, "{name}");
    }
    let undone = ", Signal go, Command cancel, Undo charge, Undo hotel, Undo flight";
    assert_timeline(node, "trip/undoing", undone).await;

    let (task, signal, value) = ("trip/followed".into(), "go".into(), "go".into());
    node.ask(Work::Third(ThirdWork::Signal { task, signal, value })).await.unwrap();
    node.until(Work::Fourth(FourthWork::Output("trip/followed".into())), "forwarded").await;

    let lines = format!("{LINES}e");
    assert_eq!(order(node, FourthWork::Say("e".into())).await, lines);
    assert_eq!(order(node, FourthWork::Events(lines.len())).await, lines);
}

/// The room's checkpoint is a chain of deltas, which `whole_state` reassembles.
pub async fn assert_deltas(server: &Server) {
    assert!(server.number("select count(*) from handover.deltas where name = 'room'").await > 1);
    let found = format!(
        "select position('{LINES}'::bytea in handover.whole_state(name, state))::bigint
        from handover.tasks where name = 'room'"
    );
    assert!(server.number(&found).await > 0);
}

/// Leaves a finished flow, which `third::fill_archive` then turns into a tombstone.
pub async fn fill_archive(node: &mut Talker) {
    order(node, FourthWork::Book("archived/trip".into(), Trip::Finishes)).await;
    order(node, FourthWork::Output("archived/trip".into())).await;
}

/// The tombstone of [`fill_archive`] has kept its timeline.
pub async fn assert_archive(node: &mut Talker) {
    node.until(Work::Third(ThirdWork::IsTombstone("archived/trip".into())), "true").await;
    assert_timeline(node, "archived/trip", "").await;
}
