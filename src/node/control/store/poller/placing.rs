//! Offers the runs that the store has assigned to this node to the cluster, until a node takes them.

use std::time::Duration;

use tokio::time::{sleep, timeout, timeout_at};

use super::Poller;
use crate::node::control::store::retention;
use crate::node::shared::command::Command;
use crate::node::shared::records::ended;
use crate::node::wire::{Answer, Query};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::Kind;
use crate::rules::mode::Mode;
use crate::rules::rows::BEAT_INTERVAL;
use crate::rules::rows::placement::{OFFER_BACKOFF, Origin, Placement, PlacementResult, Step};
use crate::store::{End, Write};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

impl Poller {
    /// Carries out the steps of a placement. None if this node has ended.
    pub(super) async fn place(
        &self,
        spec: &Spec,
        mut placement: Placement,
    ) -> Option<PlacementResult> {
        if self.start_here(spec, &placement).await? {
            return Some(PlacementResult::Taken);
        }
        let mut changes = self.shared_state.registry.changes_of(&spec.name);
        loop {
            let entry = self.shared_state.registry.get(&spec.name);
            match (placement.step(self.now(), entry.as_ref().map(Entry::facts)), entry) {
                (Step::End(placed), _) => return Some(placed),
                (Step::Offer, _) | (_, None) => {}
                (Step::CancelEarlier, Some(entry)) => self.cancel(entry).await,
                (Step::StoreEnd { unless_undoing }, Some(entry)) => {
                    let is_undoing = unless_undoing && self.is_undoing(spec).await;
                    if !is_undoing && self.store_end(&entry, &spec.kind).await? {
                        return Some(PlacementResult::Taken);
                    }
                }
                (Step::AwaitGossip { until, drops_claim, result }, Some(entry)) => {
                    if let Ok(open) = timeout_at(self.instant_of(until), changes.next()).await {
                        open.ok()?;
                        continue;
                    }
                    if drops_claim {
                        self.read(move |control| control.overrule(&entry)).await?;
                    }
                    if result.is_some() {
                        return result;
                    }
                }
            }
            if self.offer(spec, placement.origin()).await? {
                return Some(PlacementResult::Taken);
            }
            if placement.is_overdue(self.now()) && !self.has_slot_for(spec.kind.clone()).await? {
                return Some(PlacementResult::NoSlot);
            }
            // The end of the name's previous run shortens the pause, but not below its minimum.
            sleep(OFFER_BACKOFF.first()).await;
            let rest = placement.back_off() - OFFER_BACKOFF.first();
            if self.shared_state.registry.get(&spec.name).is_some_and(|it| !it.state.is_ended()) {
                let _ = timeout(rest, changes.next()).await;
            } else {
                sleep(rest).await;
            }
        }
    }

    /// Returns whether a node has taken the run.
    async fn offer(&self, spec: &Spec, origin: Origin) -> Option<bool> {
        let run = self.request(|reply| match origin {
            Origin::Woken => Command::Wake { spec: spec.clone(), reply },
            _ => Command::Run { spec: spec.clone(), again: true, reply },
        });
        let Ok(answer) = timeout(ANSWER_TIMEOUT, run).await else { return Some(false) };
        Some(answer?.is_ok_and(|run| run.uuid == spec.run.uuid))
    }

    async fn is_undoing(&self, spec: &Spec) -> bool {
        let row = self.client.describe(&spec.name).await;
        row.is_ok_and(|row| row.is_some_and(|it| it.run == spec.run.uuid && it.is_undoing))
    }

    async fn has_slot_for(&self, kind: Kind) -> Option<bool> {
        let (_, kinds) = self.read(|control| control.machine.free_slots_in(Mode::External)).await?;
        Some(kinds.iter().any(|(of, slots)| *of == kind && *slots > 0))
    }

    async fn cancel(&self, Entry { name, run, .. }: Entry) {
        let command = RunCommand::CancelWithoutUndo;
        let cancel = |reply| Command::ControlRun { name, run: Some(run), command, reply };
        let _ = timeout(ANSWER_TIMEOUT, self.request(cancel)).await;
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

    pub(in crate::node::control::store) async fn output(
        &self,
        entry: &Entry,
    ) -> Option<bytes::Bytes> {
        for attempt in 0..=entry.replicas.len() + 1 {
            let query = Query::Output { name: entry.name.clone(), run: entry.run };
            let asked = self.request(|reply| Command::Ask { query, attempt, reply });
            if let Ok(Some(Some(Answer::Output(output)))) = timeout(BEAT_INTERVAL, asked).await {
                return Some(output);
            }
        }
        None
    }
}
