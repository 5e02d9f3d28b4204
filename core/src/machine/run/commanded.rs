//! Commands from the store. Gossip carries a copy under the version that the row has (Rule 23).

use std::time::Duration;

use uuid::Uuid;

use crate::claim::{Desired, Want};
use crate::ids::{Name, RunId};
use crate::io::Action;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::pauses::RunPauses;

impl Task {
    /// Copies a command from the store into gossip. A run without an owner is skipped: its next claim obeys the row.
    pub(crate) fn on_commanded(&mut self, env: &mut Env, uuid: Uuid, want: Want, version: u64) {
        let holder =
            self.claims.holder().filter(|it| it.run.uuid == uuid && !it.phase.is_terminal());
        let own = self.mine().map(|local| local.draft.run).filter(|run| run.uuid == uuid);
        let Some(run) = own.or(holder.map(|it| it.run)) else { return };
        // A row repeats its cancel with a higher, odd version if an operator resumes the undo.
        let is_undoing = self.desired_of(run).is_some_and(|it| it.want.is_undo());
        let want = match want {
            Want::Cancel if is_undoing && version % 2 == 1 => Want::RetryUndo,
            Want::Cancel if is_undoing => Want::Undo,
            want => want,
        };
        let rank = |want: Want, version| (want.rank(), version);
        if self.desired_of(run).is_some_and(|it| rank(it.want, it.version) >= rank(want, version)) {
            return;
        }
        let writer = env.config.me.clone();
        // With a store, the row counts the pauses.
        let pauses = RunPauses::default();
        let desired = Desired {
            name: self.name.clone(),
            run,
            version,
            writer,
            want,
            log: Default::default(),
            pauses,
            failure: None,
        };
        env.push(Action::PublishDesired(desired.clone()));
        let owner = holder.map(|it| it.session.clone());
        if let Some(owner) = owner.filter(|it| *it != env.config.me && !env.members.is_gone(it)) {
            // Do not send `Message::Desire`, because the owner would order it after a later command.
            env.send(&owner, Message::Desired { desired: desired.clone() });
        }
        self.learn_desired(env, desired);
    }
}

impl Machine {
    /// For how long commands have kept a run paused, as far as gossip knows.
    pub fn paused_for(&self, name: &Name, run: RunId) -> Duration {
        Duration::from_millis(self.tasks.get(name).map_or(0, |task| task.pauses_of(run).ended_ms))
    }

    /// The last command that this node knows for a run, with its version.
    pub fn command_of(&self, name: &Name, run: Uuid) -> Option<(Want, u64)> {
        let desired = self.tasks.get(name)?.desired.as_deref()?;
        (desired.run.uuid == run).then_some((desired.want, desired.version))
    }
}
