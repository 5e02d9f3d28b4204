//! This node's answers to the questions of people.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::inspect::scope::children_prefix;
use crate::inspect::summary::grouped;
use crate::inspect::undoing::{failed_undo, undoing};
use crate::inspect::unreplicated;
use crate::inspect::verdict::Prospect;
use crate::inspect::why::{Facts, all_paused, child_in, dismissed, may_be_troubled};
use crate::inspect::words::{list, ms};
use crate::inspect::{
    Activity, LongStep, NodeReport, Obstacle, Overview, Rest, StopCheck, TaskInfo, Timeline,
    Trouble, Unanswered, Verdict,
};
use crate::node::control::Control;
use crate::node::shared::timings::RELEASE_TIMEOUT;
use crate::node::wire::question::{
    Brief, MAX_COUNTS, MAX_TROUBLED, NodeOrder, Question, Reply, keyed,
};
use crate::registry::TaskState;
use crate::rules::aside;
use crate::rules::claim::{Claim, Phase, Spec};
use crate::rules::controls::Target;
use crate::rules::family;
use crate::rules::ids::Name;
use crate::rules::interface::Event;
use crate::rules::machine::{ForecastDetail, OwnTask};
use crate::rules::mode::Mode;
use crate::rules::timeline::FlowRecord;

/// A step of unknown length is an obstacle to a stop once it has run for the drain budget divided by this.
const OPEN_ENDED_SHARE: u32 = 5;

impl Control {
    /// None to a question of a later build.
    pub(in crate::node) fn inspect(&mut self, question: Question) -> Option<Reply> {
        Some(match question {
            Question::Tasks(names) => {
                let mut tasks: Vec<_> =
                    names.iter().filter_map(|name| self.describe(name, None)).collect();
                // The steps of a thousand flows would take megabytes.
                if names.len() > 1 {
                    tasks
                        .iter_mut()
                        .flat_map(|task| &mut task.activity)
                        .for_each(|it| it.steps.clear());
                } else if let Some(task) = tasks.first_mut() {
                    task.timeline = self.timeline(task).map(Box::new);
                }
                Reply::Tasks(tasks)
            }
            Question::Troubled => {
                let troubled = self.troubled().into_iter().map(|task| task.name);
                Reply::Troubled(troubled.take(MAX_TROUBLED).collect())
            }
            Question::Brief => Reply::Brief(Box::new(self.brief())),
            Question::Stop => Reply::Stop(Box::new(self.check_stop(ForecastDetail::Full))),
            Question::Promise { to, ticket } => self.promise(to, ticket),
            Question::Withdraw { ticket } => {
                self.inspection.promises.withdraw(ticket);
                Reply::Done
            }
            Question::Order(order) => {
                self.obey(order)?;
                Reply::Done
            }
            Question::Settings(settings) => {
                self.merge_settings(settings);
                Reply::Done
            }
            Question::Reserve { key, rate, wanted } => {
                Reply::Reserved(self.reserve(&key, rate, wanted))
            }
            Question::Resting => Reply::Resting {
                sleeping: self.names_with(Rest::Sleeping),
                held: self.names_with(Rest::Held),
            },
            Question::Ends => {
                let end =
                    |own: OwnTask<'_>| self.ended_ms(own).map(|at| (own.claim().name.clone(), at));
                Reply::Ends(self.machine.own_tasks().filter_map(end).take(MAX_TROUBLED).collect())
            }
            Question::Samples { first, minutes } => Reply::Samples(
                self.shared_state
                    .samples
                    .read(first, minutes)
                    .into_iter()
                    .take(MAX_COUNTS)
                    .collect(),
            ),
            Question::Dismiss(dismissal) => {
                self.feed(Event::FailureDismissed(*dismissal));
                Reply::Done
            }
            Question::DismissLost(node) => {
                let was_lost =
                    self.inspection.lost.dismiss(&node) | self.machine.misses_member(&node);
                self.feed(Event::NodeLost(node));
                was_lost.then_some(Reply::Done)?
            }
            Question::Reveal(name) => {
                self.feed(name.map_or(Event::RevealQuiet(None), Event::ClaimRequested));
                // The runs must leave before the reply.
                self.act();
                Reply::Done
            }
            Question::Later => return None,
        })
    }

    fn ended_ms(&self, own: OwnTask<'_>) -> Option<u64> {
        own.ended_at()
            .map(|at| self.clock.wall_ms().saturating_sub(ms(self.clock.boot().since(at))))
    }

    /// The timeline of a flow that this node holds, or whose end it keeps.
    fn timeline(&self, task: &TaskInfo) -> Option<Timeline> {
        let TaskInfo { name, run, .. } = task;
        if task.state.is_ended() {
            return Some(Timeline::of(&self.machine.flow_record(name, *run)?, task));
        }
        let running = self.runner.read_account(name, |account| account.trail.clone());
        let trail = running.unwrap_or_else(|| self.machine.own_task(name)?.trail())?;
        let commands = self.machine.commands(name, *run);
        let record = FlowRecord { trail, commands, ..FlowRecord::default() };
        task.activity.is_some().then(|| Timeline::of(&record, task))
    }

    fn names_with(&self, rest: Rest) -> Vec<Name> {
        let mut names = Vec::new();
        self.runner
            .each_account(|name, it| names.extend((Rest::of(it) == rest).then(|| name.clone())));
        names.truncate(MAX_TROUBLED);
        names
    }

    /// A task as this node knows it. `unanswered` says why its owner, if that is another node, does not speak for itself.
    pub(crate) fn describe(&self, name: &Name, unanswered: Option<Unanswered>) -> Option<TaskInfo> {
        let (entry, now) = (self.shared_state.registry.get(name)?, self.clock.boot());
        let is_own = entry.session == self.me;
        let account = self.runner.account(name).filter(|_| is_own);
        let step = account.as_ref().map(|(account, _)| account.step);
        let interrupted = self.machine.own_task(name).and_then(|own| own.claim().interrupted_step);
        let blocker = self.machine.blocker(name);
        let error =
            account.as_ref().and_then(|(account, _)| account.failure.as_ref()?.error.as_ref());
        let child = child_in(error.unwrap_or(&entry.note)).filter(|child| {
            family::parent_of(child).is_some_and(|(parent, _)| {
                parent.name.as_str() == aside::original_name(name, entry.run)
            })
        });
        let (trail, failed) = match &account {
            Some((account, _)) => (account.trail.clone(), account.attempts),
            None => (self.machine.own_task(name).and_then(OwnTask::trail), 0),
        };
        let trail = trail.filter(|_| is_own && !entry.state.is_ended());
        let facts = Facts {
            now,
            entry: &entry,
            cordoned: blocker
                .as_ref()
                .map_or_else(Vec::new, |_| self.machine.cordoned_candidates(name, entry.run)),
            blocker,
            child: child.and_then(|child| self.shared_state.registry.get(&child)),
            account,
            interruptions: interrupted
                .filter(|interrupted| Some(interrupted.step) == step)
                .map_or(0, |interrupted| interrupted.times),
            blocks: self.runtime.blocks(name),
            blockers: self.runtime.is_blocked.then(|| self.runtime.blockers()),
            me: &self.me.node,
            is_isolated: self.inspection.symptoms.missed().contains(&entry.node),
            drain_budget: self.shutdown.drain_budget,
        };
        let activity = is_own.then(|| {
            let progress = self.progress_of(name, entry.run).filter(|p| *p != Default::default());
            let known = facts.activity();
            Activity {
                since_ms: self.machine.phase_since(name).map(|since| ms(now.since(since))),
                progress_age_ms: known.progress_age_ms.filter(|_| progress.is_some()),
                progress,
                last_error: (entry.state == TaskState::Failed)
                    .then(|| entry.note.clone())
                    .or(known.last_error),
                ..known
            }
        });
        let unanswered = (!is_own).then(|| unanswered.unwrap_or(Unanswered::Moved));
        let (spec, account) =
            (self.machine.spec_of(name, entry.run), facts.account.as_ref().map(|it| &it.0));
        let is_paused = |key: &&Name| {
            facts.blocker.is_none()
                && self.shared_state.controls.get().paused_keys.contains_key(*key)
        };
        let command = self.machine.command_of(name, entry.run.uuid);
        let is_undoing =
            entry.is_active() && command.is_some_and(|(run_command, _)| run_command.is_undo());
        let mut info = TaskInfo {
            why: match account.and_then(|it| it.throttled_by()).filter(is_paused) {
                Some(key) => all_paused(&Target::Key(key.clone())),
                None if self.shared_state.registry.is_dismissed(&entry) => {
                    dismissed(name, &entry.note)
                }
                None if entry.has_failed_undo() => failed_undo(&entry),
                None if is_undoing => undoing(name, facts.why(unanswered)),
                None => facts.why(unanswered),
            },
            rest: account.map(Rest::of).unwrap_or_default(),
            ended_unix_ms: match self.machine.own_task(name).filter(|_| is_own) {
                Some(own) => self.ended_ms(own),
                None => self.shared_state.registry.ended_ms(&entry),
            },
            key: spec.and_then(Spec::key).cloned(),
            traceparent: spec.and_then(Spec::trace).map(|it| it.traceparent().to_owned()),
            unread_signals: 0,
            children_prefix: account
                .filter(|it| it.has_children)
                .and_then(|_| children_prefix(name, entry.run)),
            kind: self.machine.kind_of(name, entry.run).cloned(),
            started_unix_ms: entry.run.started_unix_ms(),
            parent: family::parent_of(name).map(|(parent, _)| parent.name),
            name: entry.name,
            state: entry.state,
            node: entry.node,
            run: entry.run,
            activity,
            unanswered,
            timeline: None,
        };
        // A schedule's steps mean nothing to the operator, but its note names the next run.
        if info.why.reason == "sleeping"
            && info.kind.as_ref().is_some_and(|kind| kind.is_internal())
            && let Some(progress) = self.runner.progress(name).filter(|it| !it.note.is_empty())
        {
            info.why.text = format!("sleeps; {}", progress.note);
        }
        if let Some(task) = self.machine.unacknowledged(name).filter(|_| is_own) {
            info.why = unreplicated::of_task(info.why, &task, now);
        }
        trail.inspect(|trail| info.add_steps(trail, failed));
        Some(info)
    }

    /// This node's tasks that need a person, or whose last attempt failed, in the order of their names.
    pub(in crate::node::control) fn troubled(&self) -> Vec<TaskInfo> {
        let (now, mut names) = (self.clock.boot(), Vec::new());
        self.runner.each_account(|name, account| {
            let is_held_up =
                self.runtime.blocks(name).is_some() || self.machine.blocker(name).is_some();
            if is_held_up || may_be_troubled(account, now, self.shutdown.drain_budget) {
                names.push(name.clone());
            }
        });
        names.extend(self.runner.with_signal_trouble().cloned());
        let is_well = |claim: &Claim| match claim.phase {
            Phase::Running | Phase::Finished | Phase::Cancelled => true,
            // The asking node lists these from the store.
            Phase::Failed => {
                claim.terms.mode == Mode::External && self.machine.config().uses_store()
            }
            _ => false,
        };
        let claims = self.machine.own_tasks().map(OwnTask::claim);
        names.extend(claims.filter(|claim| !is_well(claim)).map(|claim| claim.name.clone()));
        names.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        names.dedup();
        let is_troubled = |task: &TaskInfo| {
            let is_failing = |own: &Activity| own.attempts > 0 && !task.state.is_ended();
            task.activity.as_ref().is_some_and(|own| task.why.needs_you || is_failing(own))
        };
        names.iter().filter_map(|name| self.describe(name, None)).filter(is_troubled).collect()
    }

    fn brief(&self) -> Brief {
        let now = self.clock.boot();
        let mut longest: Option<LongStep> = None;
        self.runner.each_account(|name, account| {
            let lasts = account.busy_for(now).map(ms);
            if let Some(step_ms) =
                lasts.filter(|_| lasts > longest.as_ref().map(|step| step.step_ms))
            {
                longest = Some(LongStep { task: name.clone(), step_ms });
            }
        });
        let of_node = self.own_troubles().into_iter().map(|why| {
            // Each node names other tasks in these, so they are not grouped.
            let names_tasks =
                matches!(&*why.reason, "started_without_store" | "displaced_by_store");
            (
                if names_tasks { why.text.clone() } else { why.reason.clone() },
                Trouble { task: None, node: Some(self.me.node.clone()), why, alike: 0 },
            )
        });
        let is_told = |task: &TaskInfo| {
            unreplicated::is_told_by_node(&task.why)
                && self.machine.unacknowledged(&task.name).is_some()
        };
        let of_tasks =
            self.troubled().into_iter().filter(|task| task.why.needs_you && !is_told(task));
        let all: Vec<_> = of_node.chain(of_tasks.map(keyed)).collect();
        let needs_you = all.len();
        let mut troubles = grouped(all);
        troubles.truncate(Overview::MAX_TROUBLES);
        let check = self.check_stop(ForecastDetail::Verdict);
        let report = NodeReport {
            ready: self.shared_state.view().serves(),
            up_ms: ms(now.since(self.inspection.symptoms.started)),
            longest_step: longest,
            drain: self.shutdown.draining.as_ref().map(|draining| draining.progress(now)),
        };
        Brief {
            report,
            tasks: check.tasks,
            stop: check.verdict,
            stop_text: check.text,
            needs_you,
            troubles,
            counts: self.count_own().into_iter().take(MAX_COUNTS).collect(),
            throttles: self.shared_state.lanes.describe(),
        }
    }

    fn check_stop(&self, depth: ForecastDetail) -> StopCheck {
        let (now, mut steps) = (self.clock.boot(), Vec::new());
        let least =
            if self.shutdown.draining.is_some() { 0 } else { ms(self.shutdown.drain_budget) };
        let usual = self.usual_steps();
        let (budget, mut open_ended) = (self.shutdown.drain_budget, None::<LongStep>);
        let protected = BTreeMap::from_iter(self.runner.protected_steps());
        self.runner.each_account(|name, account| {
            if protected.contains_key(name) {
                return;
            }
            let of_kind =
                self.machine.own_task(name).and_then(|own| usual.get(own.kind()).copied());
            let (length, is_age) = account.keeps_drain(now, of_kind);
            let step = || LongStep { task: name.clone(), step_ms: ms(length) };
            if ms(length) > least {
                steps.push(step());
            }
            let oldest = open_ended.as_ref().map_or(0, |step| step.step_ms);
            if is_age && length >= budget / OPEN_ENDED_SHARE && ms(length) > oldest {
                open_ended = Some(step());
            }
        });
        steps.sort_by_key(|step| Reverse(step.step_ms));
        let protected = protected.into_iter().filter(|(_, step)| step.limit > budget);
        let mut protected = Vec::from_iter(
            protected.map(|(name, step)| (name.clone(), ms(step.until().since(now)))),
        );
        protected.sort_by_key(|(_, left_ms)| Reverse(*left_ms));
        let mut rehearsal = self.machine.forecast_drain(depth);
        // A node that only finishes its protected steps must not hold up the next deploy.
        rehearsal.draining.retain(|node| {
            !self.machine.has_drained_for(node, budget.saturating_add(RELEASE_TIMEOUT))
        });
        let prospect = Prospect {
            rehearsal,
            steps,
            open_ended,
            protected,
            budget_ms: ms(self.shutdown.drain_budget),
            drain: self.shutdown.draining.as_ref().map(|draining| draining.progress(now)),
            promised: self.promised_to_other_than(&self.me),
        };
        let mut check = prospect.weigh(self.me.node.clone());
        if let Some(obstacle) = unreplicated::obstacle(&self.machine.all_unacknowledged()) {
            check.object(obstacle);
        }
        // The forecast counts on nodes until they are declared silent, and an isolated node declares that late.
        let missed = self.inspection.symptoms.missed();
        if !missed.is_empty() && self.shutdown.draining.is_none() && check.tasks > 0 {
            let text = format!(
                "the node cannot reach {}, and so cannot hand over its tasks",
                list(missed)
            );
            check.object(Obstacle::new(
                "minority",
                Verdict::Wait,
                text,
                "first check the network and the unreachable nodes",
            ));
        }
        check
    }

    /// Returns `None` for a command that this build does not know.
    pub(crate) fn obey(&mut self, order: NodeOrder) -> Option<()> {
        tracing::info!(target: "handover::node", session = %self.me, ?order, "received a command");
        match order {
            NodeOrder::Cordon => self.feed(Event::Cordon(true)),
            NodeOrder::Uncordon => self.feed(Event::Cordon(false)),
            NodeOrder::StopWaiting => self.feed(Event::StopWaiting),
            NodeOrder::Drain => {
                self.drain(self.shutdown.drain_budget, oneshot::channel().0);
                self.shared_state
                    .update(|view| !std::mem::replace(&mut view.is_drain_commanded, true));
            }
            NodeOrder::Later => return None,
        }
        Some(())
    }
}
