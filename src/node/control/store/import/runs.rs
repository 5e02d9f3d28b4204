//! Writes the row of a run that has no loop: it is paused, parked or quarantined, or has ended.
//! Each step returns `None` if it has to be repeated in a later round.

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::checkpoint::{Request, envelope};
use crate::clock::ms;
use crate::error::one_line;
use crate::node::control::Control;
use crate::node::control::pending::{Pending, Questioner};
use crate::node::control::store::poller::Poller;
use crate::node::control::store::retention;
use crate::node::shared::{UNREAD, inbox_of, signal_ids};
use crate::node::wire;
use crate::registry::TaskState;
use crate::rules::archive::Failure;
use crate::rules::branch::Header;
use crate::rules::claim::{Phase, RunCommand};
use crate::rules::interface::Event;
use crate::rules::machine::ImportedRun;
use crate::rules::record::NodeRecord;
use crate::store::client::import_rows::{RowFor, is_placeholder};
use crate::store::{
    Action, Answer, Change, Checkpoint, Claim, Command, End, Held, Offer, Status, Summary, Work,
    Write,
};
use crate::task::last::Ending;

/// The lease of the claim that saves a stopped run's state. Every loop has a higher one.
const LEASE: u64 = 1;

/// A run with its state or its output.
pub(super) struct Loaded {
    run: ImportedRun,
    bytes: Bytes,
}

impl Loaded {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }
}

impl Poller {
    /// Reads a run's state or output from this node's checkpoints.
    pub(super) async fn load(&self, run: ImportedRun) -> Option<Loaded> {
        let (name, id) = (run.claim.name.clone(), run.claim.run);
        let request = match (&run.latest, &run.claim.phase) {
            (Some(Header { position, writer, .. }), _) => {
                Request::Load { name, run: id, position: *position, writer: writer.clone() }
            }
            (None, Phase::Finished | Phase::Failed) if run.output.is_none() => {
                Request::Output { name, run: id }
            }
            (None, Phase::Cancelled) if run.output.is_none() && run.claim.is_declared => {
                Request::Output { name, run: id }
            }
            _ => return Some(Loaded { bytes: run.output.clone().unwrap_or_default(), run }),
        };
        let (reply, answer) = oneshot::channel();
        self.read(|control| control.ask_store(Pending::Output(Questioner::Here(reply)), request))
            .await?;
        let bytes = match answer.await.ok()? {
            Some(wire::Answer::Output(bytes)) => bytes,
            _ if run.latest.is_some() => return None,
            _ => Bytes::new(),
        };
        Some(Loaded { run, bytes })
    }

    /// Writes a run's row, and tells the machine.
    pub(super) async fn import_run(&self, Loaded { run, bytes }: Loaded) -> Option<()> {
        let has_ended = run.claim.phase.is_terminal();
        let row = match self.client.reserve_row(&run.spec, has_ended).await.ok()? {
            RowFor::Missing => Some(None),
            RowFor::Present(row) => Some(Some(*row).filter(|row| !is_placeholder(row))),
            RowFor::Taken => None,
        };
        match row {
            Some(row) if has_ended => self.import_end(&run, bytes, row).await?,
            // The run has continued since the pause on this node's disk. Its next claim gets the row's state.
            Some(Some(Summary { status: Status::Sleeping(_), .. }))
                if run.claim.phase == Phase::Paused =>
            {
                let (name, run) = (run.claim.name, run.claim.run.uuid);
                let resume = move |control: &mut Control| {
                    let known =
                        control.machine.command_of(&name, run).map_or(0, |(_, version)| version);
                    control.feed(Event::RowCommand {
                        name,
                        run,
                        command: RunCommand::Run,
                        version: known.saturating_add(1),
                    });
                };
                return self.read(resume).await.and(None);
            }
            Some(row) => self.import_stopped(&run, bytes, row).await?,
            None if has_ended => {}
            None => {
                let (name, run) = (run.claim.name, Some(run.claim.run));
                // No caller has the number 0.
                let cancel =
                    Event::Command { call: 0, name, run, command: RunCommand::CancelWithoutUndo };
                return self.read(|control| control.feed(cancel)).await.and(None);
            }
        }
        self.read(|control| control.feed(Event::ClaimImported(Box::new(run.claim)))).await
    }

    /// Only a row's holder can save a state. The inner `None` means that the row needs no state from here.
    async fn claim_row(
        &self,
        run: &ImportedRun,
        state: Option<&Checkpoint>,
    ) -> Option<Option<Held>> {
        let offer = state.map(|it| Offer { writer: None, lease: LEASE, seq: it.seq });
        let revives = run.claim.retried_epoch.is_some() && !run.claim.phase.is_terminal();
        let claim = Claim {
            work: Work::of(&run.spec),
            lease: LEASE,
            over: None,
            offer,
            fresh: false,
            revives,
        };
        let (name, run) = (run.claim.name.clone(), run.claim.run.uuid);
        match self.client.ask(Write { name, run, change: Change::Claim(claim) }).await {
            Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _) => {
                Some(Some(Held { lease: LEASE, epoch }))
            }
            // That session is importing the run too, or has died and is about to be evicted.
            Answer::HeldBy(holder) if holder != self.client.session => None,
            _ => Some(None),
        }
    }

    async fn import_stopped(
        &self,
        run: &ImportedRun,
        state: Bytes,
        row: Option<Summary>,
    ) -> Option<()> {
        let (name, id) = (&run.claim.name, run.claim.run.uuid);

        let checkpoint = match &run.latest {
            Some(header) => {
                let bytes = envelope::encode(header, &state).ok()?.into();
                Some(Checkpoint { seq: header.position.seq, bytes })
            }
            None => None,
        };
        if let Some(held) = self.claim_row(run, checkpoint.as_ref()).await? {
            let change = Change::Keep { held, checkpoint, release: true };
            self.client.ask(Write { name: name.clone(), run: id, change }).await;
        }
        let is_latest_command =
            self.client.import.stage().is_before_switch() && row.is_none_or(|it| it.version == 0);
        if run.claim.phase == Phase::Paused && is_latest_command {
            // The store counts a pause from its version on, and `run_timeout` leaves it out.
            let now = self.client.next_version(0, RunCommand::Pause);
            let version = Some(now.saturating_sub(ms(run.elapsed).saturating_mul(1000)) | 1);
            self.client
                .ask(Command { version, ..Command::new(name.clone(), id, Action::Pause) })
                .await;
        }
        Some(())
    }

    async fn import_end(
        &self,
        run: &ImportedRun,
        mut bytes: Bytes,
        row: Option<Summary>,
    ) -> Option<()> {
        let (claim, kind) = (run.claim.clone(), run.spec.kind.clone());
        let facts = self.read(move |control| {
            let (name, run) = (&claim.name, claim.run);
            let record = control.machine.flow_record(name, run).map(Box::new);
            let failure = Failure { name, run, epoch: claim.epoch };
            let is_declared = claim.is_declared || control.machine.is_declared(name, &kind);
            (
                Ending { progress: control.progress_of(name, run), record },
                // A declared task would start again once its row is gone.
                match is_declared {
                    true => NodeRecord::MAX_RETENTION,
                    false => retention(control.machine.config(), &kind),
                },
                control.machine.archives().is_dismissed(failure),
            )
        });
        let (ending, retention, is_dismissed) = facts.await?;
        let (name, id, phase) = (&run.claim.name, run.claim.run.uuid, &run.claim.phase);
        let ended_ms = self.clock.wall_ms().saturating_sub(ms(run.elapsed));
        if *phase == Phase::Failed && row.as_ref().is_some_and(|it| it.version / 1000 > ended_ms) {
            // The row was retried after this failure.
            return Some(());
        }
        if bytes.is_empty()
            && (*phase != Phase::Cancelled || run.claim.is_declared)
            && let Some(entry) = self.shared_state.registry.get(name).filter(|it| it.run.uuid == id)
        {
            // This node knows of the end, but has no copy of the output.
            bytes = self.output(&entry).await.unwrap_or_default();
        }
        let inbox = self.shared_state.registry.get(&inbox_of(id).ok()?);
        if let Some(inbox) = inbox.filter(|it| it.state == TaskState::Finished && !it.expired) {
            let ids = self.output(&inbox).await.map(|it| signal_ids(&it)).unwrap_or_default();
            // A forwarder may still take an unread signal to the next run, and the row must accept it.
            let read = ids.split(|id| *id == UNREAD).next().unwrap_or_default();
            self.client.import_signal_keys(name, id, read).await;
        }
        let (end, checkpoint) = match phase {
            Phase::Finished => {
                (End::Finished(bytes), ending.encode().map(|bytes| Checkpoint { seq: 0, bytes }))
            }
            Phase::Failed => (End::Failed(one_line(&run.claim.note)), for_retry(&bytes)),
            _ => (End::Cancelled, for_retry_of_cancelled(&bytes)),
        };
        let answer = if end == End::Cancelled && checkpoint.is_none() {
            // The run has ended, so any undos in its row are done or were waived.
            let cancel = Action::CancelWithoutUndo { retention };
            self.client.ask(Command::new(name.clone(), id, cancel)).await
        } else {
            let held = match end {
                End::Failed(_) => self.claim_row(run, checkpoint.as_ref()).await?,
                End::Cancelled if checkpoint.is_some() => {
                    self.claim_row(run, checkpoint.as_ref()).await?
                }
                _ => None,
            };
            let change = Change::End { held, end, checkpoint, retention };
            self.client.ask(Write { name: name.clone(), run: id, change }).await
        };
        if is_dismissed && let Some(row) = self.client.describe(name).await.ok()? {
            self.client.dismiss(&[row]).await.ok()?;
        }
        (!matches!(answer, Answer::HeldBy(_))).then_some(())
    }
}

/// The last state of a failed run. Only a retry continues from it, and that restarts the run's time limit.
fn for_retry(packed: &Bytes) -> Option<Checkpoint> {
    let (mut header, state) = envelope::decode(packed).ok()?;
    header.start = header.start.map(crate::rules::branch::RunStart::for_retry);
    let bytes = envelope::encode(&header, &state).ok()?.into();
    Some(Checkpoint { seq: header.position.seq, bytes })
}

/// The last state of a cancelled declared task (Rule 49). A flow has none, because a cancel undoes its steps.
fn for_retry_of_cancelled(packed: &Bytes) -> Option<Checkpoint> {
    envelope::peek(packed).filter(|it| it.declared.is_some() && it.trail.is_none())?;
    for_retry(packed)
}
