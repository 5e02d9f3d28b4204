//! Fencing: a node that is not heard stops what it runs in the modes `lonely` and `quorum`, says so, and takes
//! nothing in them until it is heard again (Rules 3, 7 and 15 to 17).

pub(crate) mod isolation;
pub(crate) mod standstill;

use std::collections::BTreeSet;

use crate::claim::Claim;
use crate::ids::SessionId;
use crate::io::{Action, Notice};
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

/// Who hears this node, and what follows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fencing {
    /// The modes in which tasks can run here.
    modes: BTreeSet<Mode>,
    /// Those whose tasks have been stopped.
    fenced: BTreeSet<Mode>,
    /// What this node was before all of them were.
    before: NodeState,
    /// A newer process has proved that it replaces this one: nothing is heard of that could undo it (Rule 6).
    replaced: bool,
    /// When peers were last asked for an echo, and whose turn it is.
    asked: Time,
    turn: usize,
    /// Nothing is taken over before: what others have claimed meanwhile has to come first.
    informed: Time,
    /// A person was told that two nodes are too few.
    warned: bool,
    /// Until when the loops of tasks may begin a step.
    pub permit: Time,
}

/// In how many parts of F peers are asked for an echo once.
const ASKS: u32 = 10;
/// How many peers are asked each time in `lonely`.
const WITNESSES: usize = 3;

impl Fencing {
    pub(crate) fn new(modes: BTreeSet<Mode>) -> Self {
        Self { modes, ..Self::default() }
    }

    fn may_fence(&self) -> bool {
        self.modes.iter().any(|mode| mode.fences()) && !planted(Bug::NeverFenced)
    }

    /// Whether this node runs and takes nothing of a mode now.
    pub(crate) fn is_fenced(&self, mode: Mode) -> bool {
        self.fenced.contains(&mode)
    }

    /// What this node will be once it is heard again.
    pub(crate) fn cordon(&mut self, on: bool) {
        self.before = if on { NodeState::Cordoned } else { NodeState::Up };
    }

    /// Until when nothing is taken over.
    pub(crate) fn informed(&self) -> Time {
        self.informed
    }

    /// Whether a node goes on, or begins, where nobody hears it: not if all that it can run is to stop then.
    pub(crate) fn goes_on_alone(&self) -> bool {
        self.modes.iter().any(|mode| !mode.fences())
    }
}

impl Task {
    /// Stops one task by s* + F + S.
    fn fence_task(&mut self, env: &mut Env, heard: Time) {
        // Nothing of it runs, and released it would run elsewhere without an order.
        if self.local.as_deref().is_some_and(Local::waits_for_resume) {
            return;
        }
        let timing = &env.config.timing;
        let by = heard + timing.fence_after + timing.stop_grace;
        if let Some(local) = self.local.as_deref_mut().filter(|local| runs_in_quorum(local)) {
            // What stood still has had no time to stop, and none of its code has run since.
            local.steps.stop_by = Some(by.max(env.now.at));
        }
        let grace = by.since(env.now.at).min(timing.stop_grace);
        // What has stopped for a target that does not have it yet is nobody's.
        let between = self.local.as_deref().is_some_and(|local| match local.doing {
            Doing::Sealing { .. } => true,
            Doing::Moving { .. } => !env.is_given(local),
            _ => false,
        });
        self.withdraw_offer(env);
        if between {
            return self.part(env);
        }
        self.stop_for(env, Why::Release, grace);
    }

    /// What has come to run or to rest here since: a fenced node holds nothing (F4).
    pub(crate) fn look_fenced(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let heard = env.claim_evidence(local);
        self.fence_task(env, heard);
    }

    /// Whether this build keeps what the mode of an owner promises, and so may take over from it (Rule 11).
    pub(crate) fn keeps_promise(&self, env: &Env, owner: &Claim) -> bool {
        let own = || self.spec_of(owner.run).map(|spec| env.config.mode_of(&spec.kind));
        // Who does not run the kind can only keep it for those who do (Rule 24).
        let runs = || {
            let spec = self.spec_of(owner.run);
            spec.is_some_and(|spec| env.config.record.kinds.contains_key(&spec.kind))
        };
        match owner.terms.mode {
            Mode::Available | Mode::Lonely => true,
            Mode::Quorum | Mode::External => {
                own().is_some_and(|mode| mode == owner.terms.mode || !runs())
            }
            _ => false,
        }
    }
}

impl Machine {
    /// Whether any task goes on here while nobody hears this node.
    pub fn goes_on_alone(&self) -> bool {
        self.env.fencing.goes_on_alone()
    }

    /// Before anything else is decided after a gap: is this node still heard? (F5)
    pub(crate) fn tick_fence(&mut self, last: Time) {
        if self.env.fencing.replaced {
            return self.end_process();
        }
        let idle = matches!(self.env.said.state, NodeState::Joining | NodeState::Leaving);
        if idle || !self.env.fencing.may_fence() {
            return;
        }
        let (now, window) = (self.env.now.at, self.env.config.timing.fence_after);
        for mode in self.env.fencing.modes.clone().into_iter().filter(|mode| mode.fences()) {
            let heard = self.env.heard_at(mode);
            let age = now.since(heard);
            if !self.env.fencing.fenced.contains(&mode) {
                if age >= window {
                    self.fence_mode(mode, heard);
                }
            } else if age < window / 2 {
                self.unfence(mode);
            }
        }
        self.fence_claims(last);
        self.end_process();
        self.env.ask_for_echoes();
        self.env.warn_of_two();
    }

    /// From when on no code of tasks in such a mode is to run, unless this node is heard again (Rule 17).
    pub(crate) fn fence_at(&self, mode: Mode) -> Time {
        let never = Time::from_micros(u64::MAX);
        if !self.env.fencing.may_fence() || !self.env.fencing.modes.contains(&mode) {
            return never;
        }
        let locals = self.tasks.locals();
        let claims = locals.filter(|local| mode == Mode::Quorum && is_defended(local));
        let claims = claims.map(|local| self.env.claim_evidence(local));
        let heard = std::iter::once(self.env.heard_at(mode)).chain(claims).min();
        heard.map_or(never, |at| at + self.env.config.timing.fence_after)
    }

    /// Stops everything and says so: this session has lost its right to run (Rule 6).
    pub(crate) fn fence(&mut self, why: &str) {
        if std::mem::replace(&mut self.env.fencing.replaced, true) {
            return;
        }
        self.env.tell(Notice::Warning(format!("{why}: this session stops all its tasks")));
        self.set_state(NodeState::Fencing);
        let grace = self.env.config.timing.stop_grace;
        self.each(|task, env| {
            if let Some(local) = task.local.as_deref_mut().filter(|local| runs_in_quorum(local)) {
                local.steps.stop_by.get_or_insert(env.now.at + grace);
            }
            task.stop_for(env, Why::Release, grace);
        });
    }

    /// Nobody hears this node, or too few do: what runs here in this mode stops. Its datagrams say that the node is
    /// fenced, and its heart stops, only if everything here does: what goes on must not look dead.
    fn fence_mode(&mut self, mode: Mode, heard: Time) {
        self.env.fencing.fenced.insert(mode);
        self.env.tell(Notice::Fenced(mode));
        if self.env.fencing.fenced == self.env.fencing.modes {
            self.env.fencing.before = self.env.said.state;
            self.set_state(NodeState::Fencing);
        }
        self.each(|task, env| {
            if task.local.as_deref().is_some_and(|local| local.draft.terms.mode == mode) {
                task.fence_task(env, heard);
            }
        });
    }

    /// In `quorum` a claim can be heard by fewer than its node is: by those that have voted for it.
    fn fence_claims(&mut self, last: Time) {
        if !self.env.fencing.modes.contains(&Mode::Quorum) {
            return;
        }
        let (now, window) = (self.env.now.at, self.env.config.timing.fence_after);
        // At the last tick its evidence was fresh: a voter can cease to count from one moment to the next.
        let fresh = last.back(window);
        let defends = |task: &Task| task.local.as_deref().is_some_and(is_defended);
        self.tasks.each_of(&mut self.env, defends, |task, env| {
            let heard = task.local.as_deref().map(|local| env.claim_evidence(local));
            if let Some(heard) = heard.filter(|heard| now.since(*heard) >= window) {
                task.fence_task(env, heard.max(fresh));
            }
        });
    }

    /// In `quorum` others begin a task once this node has had its time to stop it. Code that goes on all the same can
    /// be ended by ending the process alone (Rule 15).
    fn end_process(&mut self) {
        if !self.env.fencing.modes.contains(&Mode::Quorum) {
            return;
        }
        // The other half is for those who carry it out.
        let is_late = |by: Time| self.env.now.at >= by + Timing::LAG / 2;
        let mut running = Vec::new();
        for local in self.tasks.locals().filter(|local| local.runs()) {
            let Some(by) = local.steps.stop_by else { continue };
            self.env.pulse.punctual_until = self.env.now.at + Timing::LAG;
            running.extend(is_late(by).then(|| local.draft.name.clone()));
        }
        if !running.is_empty() {
            self.each(|task, _| task.edit(|local| local.steps.stop_by = None));
            self.env.push(Action::EndProcess { running });
        }
    }

    /// This node is heard again. It takes part as before, and what it ran is claimed anew, here or elsewhere: a
    /// fenced lease is never resumed (A7).
    fn unfence(&mut self, mode: Mode) {
        self.env.fencing.fenced.remove(&mode);
        self.env.fencing.informed = self.env.now.at + self.env.config.timing.convergence();
        self.env.tell(Notice::Unfenced(mode));
        if self.env.said.state.is_fenced() {
            let drains = self.env.drain.is_some();
            self.set_state(if drains { NodeState::Draining } else { self.env.fencing.before });
        }
        self.env.agenda.later.extend(self.tasks.claimed().cloned());
    }
}

impl Env {
    /// s*: when the newest datagram was sent that shows that this node is heard, as a mode asks for it (F3).
    fn heard_at(&self, mode: Mode) -> Time {
        let now = self.now.at;
        match mode {
            Mode::Lonely => self.members.heard_at(now),
            Mode::Quorum => {
                let voters = &self.config.voters;
                let mine = usize::from(voters.contains(&self.config.me.node));
                let digest = voters.digest();
                let heard = self.members.heard_by(voters.quorum() - mine, |session, peer| {
                    // What it publishes can be on its way for as long as this node is fenced.
                    let same = peer.record.as_ref().is_none_or(|record| record.voters == digest);
                    same && session.node != self.config.me.node && voters.contains(&session.node)
                });
                // Until it was up it ran nothing.
                let up = self.boot.up_since().unwrap_or(now);
                heard.map_or(now, |heard| heard.max(up))
            }
            _ => now,
        }
    }

    /// s* of one claim. In `quorum` that can be older than its node's: only those count that have voted for it.
    fn claim_evidence(&self, local: &Local) -> Time {
        match local.draft.terms.mode {
            Mode::Quorum => self.heard_by_voters(local).unwrap_or_default(),
            mode => self.heard_at(mode),
        }
    }

    /// Whether a task is to stop, or not to begin, because this node is not heard.
    pub(crate) fn is_fenced_off(&self, local: &Local) -> bool {
        self.fencing.is_fenced(local.draft.terms.mode)
    }

    /// Gossip's own contacts are too few to tell whether this node is heard (Rule 3): in `quorum` all voters are
    /// asked, in `lonely` the one that echoed last, and others in turn.
    fn ask_for_echoes(&mut self) {
        let now = self.now.at;
        if now.since(self.fencing.asked) < self.config.timing.fence_after / ASKS {
            return;
        }
        self.fencing.asked = now;
        let mut ask: BTreeSet<SessionId> = BTreeSet::new();
        let there = || self.members.iter().filter(|(_, peer)| peer.may_echo());
        if self.fencing.modes.contains(&Mode::Quorum) {
            let voters = there().filter(|(session, _)| self.config.voters.contains(&session.node));
            ask.extend(voters.map(|(session, _)| session.clone()));
        }
        if self.fencing.modes.contains(&Mode::Lonely) {
            let last = there().max_by_key(|(_, peer)| peer.echoed);
            let turns = there().cycle().skip(self.fencing.turn % there().count().max(1));
            let asked = last.into_iter().chain(turns.take(WITNESSES));
            ask.extend(asked.map(|(session, _)| session.clone()));
            self.fencing.turn = self.fencing.turn.wrapping_add(WITNESSES);
        }
        ask.into_iter().for_each(|session| self.push(Action::Probe(session)));
    }

    /// Of two nodes neither can tell the loss of the other from its own.
    fn warn_of_two(&mut self) {
        let up = self
            .boot
            .up_since()
            .is_some_and(|up| self.now.at.since(up) >= self.config.timing.silence_floor);
        if self.fencing.warned || !up || !self.fencing.modes.contains(&Mode::Lonely) {
            return;
        }
        self.fencing.warned = true;
        if self.members.iter().filter(|(_, peer)| peer.may_echo()).count() == 1 {
            self.tell(Notice::Warning(
                "in the mode `lonely`, each of two nodes stops all its tasks when the other is \
                 lost: start a third node, or choose `available`"
                    .to_owned(),
            ));
        }
    }

    /// From when on a claim may be taken whose node has said that it is fenced, and lives (Rule 16): by then it has
    /// stopped. In `quorum` that is for the voters to say.
    pub(crate) fn fence_ends(&self, claim: &Claim) -> Option<Time> {
        let terms = &claim.terms;
        let since = self.members.get(&claim.session)?.fenced?;
        let over = since + terms.fence_after + terms.stop_grace + Timing::LAG;
        (terms.mode == Mode::Lonely).then_some(over)
    }
}

fn runs_in_quorum(local: &Local) -> bool {
    local.runs() && local.draft.terms.mode == Mode::Quorum
}

/// Whether a task runs here in `quorum` and has not been told to stop.
pub(crate) fn is_defended(local: &Local) -> bool {
    runs_in_quorum(local) && local.goes_on()
}
