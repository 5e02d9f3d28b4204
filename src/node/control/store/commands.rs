//! Keeps the commands in gossip and in the store's rows equal: the higher version wins (Rule 23).
//!
//! The row is nearly always ahead. Gossip is ahead after an outage, and after a failover that has lost
//! a write.

use std::time::Duration;

use tokio::sync::oneshot;
use uuid::Uuid;

use super::retention;
use crate::node::control::Control;
use crate::node::shared::command::Command as ToLoop;
use crate::node::shared::control_loop::{ControlLoop, Read};
use crate::node::shared::records::ended;
use crate::rules::claim::{Claim, Phase, RunCommand};
use crate::rules::ids::Name;
use crate::rules::interface::{Event, Stop};
use crate::rules::mode::Mode;
use crate::rules::rows;
use crate::store::versions::FIRST_TIMED;
use crate::store::{Action, Answer, Change, Command, End, Write};

impl Control {
    /// Obeys the commands that a poll has reported, and stores the pauses that only gossip has.
    pub(super) fn exchange_commands(
        &mut self,
        commands: Vec<rows::Command>,
        paused: &[(Name, Uuid)],
    ) {
        for rows::Command { name, run, command, version } in commands {
            self.obey_row(name, run, command, version);
        }
        paused.iter().for_each(|(name, run)| self.store_pause(name, *run));
    }

    /// Passes a row's command to the cluster, or corrects the row if the cluster has a later command.
    pub(crate) fn obey_row(&mut self, name: Name, run: Uuid, command: RunCommand, version: u64) {
        self.forgo_poll_claim(&name, run);
        let known = self.machine.command_of(&name, run);
        if let Some((later, of_gossip)) = known.filter(|it| it.0 != command && it.1 >= version) {
            self.write_back(&name, run, later, of_gossip.max(version.saturating_add(1)));
        }
        self.feed(Event::RowCommand { name, run, command, version });
    }

    /// Records in its row that the cluster has paused a run.
    pub(super) fn store_pause(&self, name: &Name, run: Uuid) {
        let Some(driver) = &self.store_driver else { return };
        let known = self.machine.command_of(name, run);
        let Some((_, version)) = known.filter(|(command, _)| *command == RunCommand::Pause) else {
            return;
        };
        if version < FIRST_TIMED {
            driver.client.send(Write { name: name.clone(), run, change: Change::Pause }, drop);
        }
        self.write_back(name, run, RunCommand::Pause, version);
    }

    /// The row ignores the write if it has this version or a later one. A cancel needs no such
    /// write, because it ends the run.
    fn write_back(&self, name: &Name, run: Uuid, run_command: RunCommand, version: u64) {
        let Some(driver) = &self.store_driver else {
            return;
        };
        let action = match run_command {
            RunCommand::Pause => Action::Pause,
            RunCommand::Run => Action::Resume,
            _ => return,
        };
        let command = Command { version: Some(version), ..Command::new(name.clone(), run, action) };
        let (name, commands) = (name.clone(), driver.commands.clone());
        driver.client.send(command, move |answer| {
            // A paused copy writes nothing more. Its claim after a resume learns how the run has ended.
            if run_command == RunCommand::Pause && matches!(answer, Answer::Ended(..)) {
                let version = version.saturating_add(1);
                let resume = move |it: &mut dyn ControlLoop| {
                    it.spread_command(name, run, RunCommand::Run, version);
                };
                tokio::spawn(async move {
                    let (reply, done) = oneshot::channel();
                    commands.upgrade()?.send(ToLoop::Read(Read::new(resume, reply))).await.ok()?;
                    done.await.ok()
                });
            }
        });
    }

    /// Tells the store that one of this node's tasks has stopped for good or until a resume, so that
    /// this outlasts the cluster.
    pub(crate) fn store_stop(&self, claim: &Claim) {
        let Some(driver) = &self.store_driver else { return };
        if claim.session != self.me || claim.phase == Phase::Running {
            return;
        }
        driver.freed.notify_one();
        if claim.terms.mode != Mode::External {
            return;
        }
        let (name, run) = (claim.name.clone(), claim.run.uuid);
        let change = match &claim.phase {
            Phase::Quarantined => {
                let action = Action::Quarantine(crate::error::one_line(&claim.note));
                return driver.client.send(Command::new(name, run, action), drop);
            }
            Phase::Cancelled => {
                let kind = self.machine.kind_of(&name, claim.run);
                let own = kind.map(|kind| retention(self.machine.config(), kind));
                ended(End::Cancelled, own.unwrap_or(crate::store::client::retention(None)))
            }
            Phase::Paused => return self.store_pause(&name, run),
            phase if phase.waits_for_resume() => Change::Pause,
            _ => return,
        };
        driver.client.send(Write { name, run, change }, drop);
    }

    /// Ends runs that the store has cancelled. Their steps are dropped at once, because the store
    /// accepts nothing more from them, and the name's next run may be waiting.
    pub(super) fn drop_cancelled(&mut self, runs: Vec<(Name, Uuid)>) {
        for (name, uuid) in runs {
            self.forgo_poll_claim(&name, uuid);
            let entry = self.shared_state.registry.get(&name);
            let Some(entry) = entry.filter(|it| it.run.uuid == uuid && !it.state.is_ended()) else {
                continue;
            };
            // No caller has the number 0.
            let (run, command) = (Some(entry.run), RunCommand::CancelWithoutUndo);
            self.feed(Event::Command { call: 0, name: name.clone(), run, command });
            self.runner.stop(&name, Stop::AtStepEnd { grace: Duration::ZERO });
        }
    }
}
