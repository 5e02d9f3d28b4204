//! A node returns after the cluster has resumed its tasks from other directories (Rule 14).
//!
//! It compares each of its checkpoints with the owner's. A checkpoint that the owner's line lacks goes
//! to the owner like the branch of a copy that has lost a conflict, and is reconciled there (Rule 22).

use crate::branch::Header;
use crate::claim::{Claim, Phase};
use crate::ids::{RunId, SessionId};
use crate::io::Notice;
use crate::machine::Env;
use crate::machine::conflict::Owed;
use crate::machine::task::Task;
use crate::message::Message;
use crate::mode::Mode;

impl Task {
    /// Another node has the name of a run that was found here.
    pub(crate) fn yield_found(&mut self, env: &mut Env) {
        let Some(run) = self.checkpoint_ahead(env).map(|header| header.run) else {
            return self.drop_found(env);
        };
        let Some(owner) = self.claims.owner() else { return self.drop_found(env) };
        // An owner reconciles the branches that it has itself, and a store has the newest state.
        let is_settled = self.mine().is_some() || owner.terms.mode == Mode::External;
        if owner.run != run || owner.phase.is_terminal() || is_settled {
            self.report_fresh_start(env);
            return self.drop_found(env);
        }
        let has_state = owner.phase == Phase::Running || owner.phase.is_kept();
        if let Some(found) = self.found.as_deref_mut().filter(|it| env.now.at >= it.compare_at)
            && has_state
            && !env.is_void(owner)
        {
            found.compare_at = env.now.at + env.config.timing.silence_floor;
            env.send(&owner.session, Message::FindState { name: self.name.clone(), run });
        }
    }

    /// Reports the state on this disk as lost, if the name has got another run in its place.
    pub(crate) fn report_fresh_start(&self, env: &mut Env) {
        let Some(run) = self.checkpoint_ahead(env).map(|header| header.run) else { return };
        if self
            .claims
            .iter()
            .any(|it| it.has_won() && it.run.number <= run.number && it.run.uuid > run.uuid)
        {
            let what = format!(
                "started afresh while {} was away with the state of an earlier run, which is \
                 not merged",
                env.config.me.node
            );
            env.tell(Notice::StateLost { name: self.name.clone(), what });
        }
    }

    /// A peer has listed its checkpoints of a run.
    pub(crate) fn compare_found(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        theirs: &[Header],
    ) {
        let Some(mine) = self.checkpoint_ahead(env).filter(|it| it.run == run).cloned() else {
            return;
        };
        let Some(owner) = self.claims.owner().filter(|it| it.session == *from) else { return };
        if !theirs.iter().any(|header| header.contains(&mine.point())) {
            let (session, epoch) = (env.config.me.clone(), mine.position.epoch);
            let claim = Claim { session, epoch, phase: Phase::Released, ..owner.clone() };
            env.tell(Notice::Warning(format!(
                "{} has resumed on {} without the newer checkpoint that this node has: the two \
                 states will be reconciled",
                self.name, from.node
            )));
            self.owed = Some(Box::new(Owed::new(mine, claim, env.now.at)));
            env.agenda.dirty.insert(self.name.clone());
        }
        self.drop_found(env);
    }

    /// The checkpoint that the disk had at the start, unless a descendant has replaced it.
    fn checkpoint_ahead(&self, env: &Env) -> Option<&Header> {
        let found = self.found.as_deref().filter(|_| env.restart.may_be_ahead)?;
        self.checkpoints(found.spec.run).find(|header| Some(header.position) == found.best)
    }
}
