//! Offers the runs that the store has assigned to this node to the cluster, until a node takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::{BEAT, Feeder};
use crate::node::control::external::retention;
use crate::node::control::external::stale_claims::is_on_node;
use crate::node::shared::command::Command;
use crate::node::shared::records::ended;
use crate::node::wire::{Answer, Query};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::{Spec, Want};
use crate::rules::ids::{Kind, Name};
use crate::rules::mode::Mode;
use crate::rules::time::Time;
use crate::store::{End, Poll, Work, Write, client};

/// The first and the longest pause before a run that no node has taken is offered again.
const AGAIN: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// A task that runs holds its record. So if the store hands that task out, the task is moving, or this
/// node has not yet learnt that it sleeps or has failed. The feeder waits this long for the news.
const NEWS: Duration = Duration::from_secs(2);
/// After a stall this long, the store may have given this node's runs to other nodes.
const STALL: Duration = Duration::from_secs(5);
/// The cluster has so long to answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// The runs that this session keeps and the cluster does not have yet.
#[derive(Default)]
pub(super) struct Placing {
    /// Each with its kind, its run, and the time since when.
    pub(super) kinds: BTreeMap<Name, (Kind, Uuid, Instant)>,
    pub(super) tasks: JoinSet<(Name, Option<Placed>)>,
    /// Names of which the store has handed out a later run meanwhile.
    again: BTreeSet<Name>,
    /// Pending releases of claims that no task uses. A poll with `again` then fetches those runs.
    pub(super) releases: JoinSet<()>,
}

/// The result of offering a run to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placed {
    /// The cluster has the run.
    Taken,
    /// The run has lost its slot to another task. If this node kept the run, other nodes would give
    /// their next free slots to tasks that are behind it in the queue.
    NoSlot,
    /// This node's view of the run may be out of date, and the store has to check that a node holds it.
    Doubtful,
}

/// The reason why the store has assigned a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The run was queued, or its nodes are gone.
    Waiting,
    Retried,
    Woken,
}

impl Placing {
    /// Forgets a run. If the run has no slot, the next poll returns it to the store, which offers it
    /// first to any node with capacity.
    pub(super) fn finish(&mut self, (name, placed): (Name, Option<Placed>), poll: &mut Poll) {
        self.kinds.remove(&name);
        poll.again |= self.again.remove(&name);
        poll.again |= matches!(placed, Some(Placed::NoSlot | Placed::Doubtful));
    }
}

impl Feeder {
    pub(super) fn begin(
        &self,
        placing: &mut Placing,
        (name, run, work): (Name, Uuid, Work),
        key: Option<Name>,
        (origin, polled): (Origin, Time),
    ) {
        if let Some((_, placed, _)) = placing.kinds.get(&name) {
            if self.client.has_poll_claim(&name, run) {
                placing.releases.spawn(self.client.return_poll_claim(&name, run));
            }
            placing.again.extend((*placed != run).then_some(name));
            return;
        }
        match work.into_spec(name.clone(), run).map(|spec| spec.with_key(key)) {
            Ok(spec) => {
                placing.kinds.insert(name.clone(), (spec.kind.clone(), run, Instant::now()));
                let feeder = self.clone();
                placing
                    .tasks
                    .spawn(async move { (name, feeder.place(spec, origin, polled).await) });
            }
            Err(why) => {
                tracing::error!(target: "handover::store", ?name, "a task from the store cannot start, and is marked as failed: {why}");
                drop(self.client.return_poll_claim(&name, run));
                self.client.send(
                    Write { name, run, change: ended(End::Failed(why), client::retention(None)) },
                    drop,
                );
            }
        }
    }

    /// Offers a run to the cluster, with backoff. None if this node has ended.
    async fn place(&self, spec: Spec, origin: Origin, polled: Time) -> Option<Placed> {
        if self.start_claimed(&spec, polled).await? {
            return Some(Placed::Taken);
        }
        let is_retried = origin == Origin::Retried;
        let (mut pause, began) = (AGAIN[0], Instant::now());
        let mut changes = self.board.registry.changes_of(&spec.name);
        let may_be_stale = |state| match state {
            TaskState::Running => self.client.has_ledger(),
            // The attempt before the retry may have failed before gossip reported its start.
            TaskState::Starting | TaskState::Released => origin != Origin::Waiting,
            _ => false,
        };
        // The failure in gossip may predate a retry that this node has missed. If instead a failover
        // has lost it, the run fails again, because only its task loop writes the state for a retry.
        let may_be_retried = |it: &Entry| is_retried || (it.in_store && self.client.has_ledger());
        let mut last_turn = polled;
        loop {
            let now = self.clock.boot();
            if now.since(std::mem::replace(&mut last_turn, now)) > STALL {
                return Some(Placed::Doubtful);
            }
            match self.board.registry.get(&spec.name) {
                // Offering an outdated run for ever would keep the name's later runs waiting.
                Some(entry) if entry.run.uuid > spec.run.uuid && began.elapsed() >= NEWS => {
                    return Some(Placed::Doubtful);
                }
                Some(entry) if entry.run.uuid != spec.run.uuid => {
                    if entry.run.uuid < spec.run.uuid && is_on_node(entry.state) {
                        if let Ok(open) = timeout_at(began + NEWS, changes.next()).await {
                            open.ok()?;
                            continue;
                        }
                        self.forget_claim(entry.clone()).await?;
                    }
                    self.clear_away(entry, &spec).await;
                }
                Some(entry) if may_be_stale(entry.state) => {
                    match timeout_at(began + NEWS, changes.next()).await {
                        Ok(open) => open.ok()?,
                        Err(_) => {
                            if origin == Origin::Woken && is_on_node(entry.state) {
                                self.forget_claim(entry).await?;
                            }
                            return Some(Placed::Doubtful);
                        }
                    }
                    continue;
                }
                Some(entry) if entry.state == TaskState::Waiting => {}
                Some(entry) if !entry.state.is_ended() => return Some(Placed::Taken),
                Some(entry) if entry.state == TaskState::Failed && may_be_retried(&entry) => {}
                // A node has ended the run without knowing of its undos.
                Some(entry)
                    if entry.state == TaskState::Cancelled
                        && is_retried
                        && self.is_undoing(&spec).await => {}
                Some(entry) if self.store_end(&entry, &spec.kind).await? => {
                    return Some(Placed::Taken);
                }
                _ => {}
            }
            let run = self.request(|reply| match origin {
                Origin::Woken => Command::Wake { spec: spec.clone(), reply },
                _ => Command::Run { spec: spec.clone(), again: true, reply },
            });
            if let Ok(answer) = timeout(PATIENCE, run).await
                && answer?.is_ok_and(|run| run.uuid == spec.run.uuid)
            {
                return Some(Placed::Taken);
            }
            // A node with capacity keeps the run: its next poll would only fetch the run again.
            if began.elapsed() >= BEAT && !self.has_slot_for(spec.kind.clone()).await? {
                return Some(Placed::NoSlot);
            }
            // The end of the name's previous run cuts the pause short, but not below its minimum.
            sleep(AGAIN[0]).await;
            if self.board.registry.get(&spec.name).is_some_and(|it| !it.state.is_ended()) {
                let _ = timeout(pause - AGAIN[0], changes.next()).await;
            } else {
                sleep(pause - AGAIN[0]).await;
            }
            pause = (pause * 2).min(AGAIN[1]);
        }
    }

    async fn is_undoing(&self, spec: &Spec) -> bool {
        let row = self.client.describe(&spec.name).await;
        row.is_ok_and(|row| row.is_some_and(|it| it.run == spec.run.uuid && it.is_undoing))
    }

    async fn has_slot_for(&self, kind: Kind) -> Option<bool> {
        let (_, kinds) = self.read(|control| control.machine.room_in(Mode::External)).await?;
        Some(kinds.iter().any(|(of, slots)| *of == kind && *slots > 0))
    }

    /// Cancels an earlier run that is not running and still has the name. The store has ended it, and it writes nothing to learn of that.
    async fn clear_away(&self, Entry { name, run, state, .. }: Entry, next: &Spec) {
        let stands =
            matches!(state, TaskState::Paused | TaskState::Parked | TaskState::Quarantined);
        if stands && run.uuid < next.run.uuid {
            let want = Want::CancelWithoutUndo;
            let cancel = |reply| Command::Want { name, run: Some(run), want, reply };
            let _ = timeout(PATIENCE, self.request(cancel)).await;
        }
    }

    /// Tells the store of an end that it has forgotten, or never learnt of. False if gossip has lost the end too.
    async fn store_end(&self, entry: &Entry, kind: &Kind) -> Option<bool> {
        let (name, run, kind) = (entry.name.clone(), entry.run, kind.clone());
        let end = match entry.state {
            TaskState::Cancelled => End::Cancelled,
            TaskState::Failed => End::Failed(crate::error::one_line(&entry.note)),
            TaskState::Finished => match self.output(entry).await {
                // An output that gossip cannot carry is empty there.
                Some(output) if !output.is_empty() => End::Finished(output),
                _ => return Some(false),
            },
            _ => return Some(false),
        };
        let kept = self.read(move |control| retention(control.machine.config(), &kind)).await?;
        self.client.ask(Write { name, run: run.uuid, change: ended(end, kept) }).await;
        Some(true)
    }

    pub(in crate::node::control::external) async fn output(
        &self,
        entry: &Entry,
    ) -> Option<bytes::Bytes> {
        for attempt in 0..=entry.replicas.len() + 1 {
            let query = Query::Output { name: entry.name.clone(), run: entry.run };
            let asked = self.request(|reply| Command::Ask { query, attempt, reply });
            if let Ok(Some(Some(Answer::Output(output)))) = timeout(BEAT, asked).await {
                return Some(output);
            }
        }
        None
    }
}
