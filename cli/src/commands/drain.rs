//! Draining a node, and following the drain to its end.

use std::time::{Duration, Instant};

use handover::inspect::{
    DrainProgress, Happened, Happening, History, NodeInfo, Obstacle, Overview, TaskInfo, TaskQuery,
    Unanswered, Verdict,
};
use handover::nodes::NodeId;
use handover::tasks::{Name, TaskState};
use serde::de::IgnoredAny;
use serde_json::json;

use super::{can_stop, tasks};
use crate::args::Drain;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Tone, plain, prompt};
use crate::remote::Remote;
use crate::text::{command, millis, span};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A drain without progress is reported at this interval.
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces that interval while the drain waits for protected steps.
const LONG_REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// The drain's last history entry gets this long to reach the node that answers.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that dies in its drain counts as alive until the silence floor has passed.
const MAX_SILENCE: Duration = Duration::from_secs(120);
const LISTED: usize = 5;
/// After the drain, tasks that are still moving get this long to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
const ON_THE_WAY: [TaskState; 4] =
    [TaskState::Released, TaskState::Moving, TaskState::Starting, TaskState::Recovering];

pub(super) fn run(remote: &Remote, out: &mut Out, args: &Drain) -> Outcome {
    let node = &args.node;
    let asked = Instant::now();
    let before = remote.get::<Overview>("overview", &[])?.value;
    let report = find(&before, node).and_then(|info| info.report.as_ref());
    let has_begun = report.is_some_and(|report| report.drain.is_some());
    if !args.force && !has_begun {
        let check = can_stop::ask(remote, node, false)?;
        // The drain itself waits for protected steps.
        let is_safe = |it: &Obstacle| it.reason == "protected_step";
        let obstacles = &check.value.obstacles;
        if check.value.verdict != Verdict::Yes
            && (obstacles.is_empty() || !obstacles.iter().all(is_safe))
        {
            let message = format!(
                "{node} was not drained: wait with `can-stop --wait`, or drain it anyway with --force"
            );
            let refusal = json!({ "error": "not_now", "message": message, "check": check });
            out.either(&refusal, |page| {
                can_stop::draw(page, &check.value, false);
                page.text(Tone::Strong.of(&message));
            });
            return Ok(Code::NotNow);
        }
    }
    let parked_before = parked(remote)?.into_iter().map(|task| task.name).collect();
    let ordered = match has_begun {
        true => Ok(()),
        false => remote.order::<IgnoredAny>("node/drain", &[("node", node.to_string())]).map(drop),
    };
    match ordered {
        Ok(()) => out.either(&json!({ "node": node }), |page| {
            page.text(plain(format!(
                "{node} is draining{}",
                if has_begun { " already" } else { "" }
            )));
            if !args.watch {
                page.indented(prompt(&command("drain --watch", node.as_str())));
            }
        }),
        // A node may exit before it has answered; the history tells.
        Err(failure) if args.watch && failure.code == Code::Uncertain => out.note(&failure.message),
        Err(failure) => return Err(failure),
    }
    if !args.watch {
        return Ok(Code::Done);
    }
    if before.seen_by == *node && before.nodes.len() > 1 && remote.has_one_address() {
        out.note(&format!(
            "--url points at {node} itself, which may exit before it reports the result: name \
             another node in --url too."
        ));
    }
    let age_ms = report.filter(|_| has_begun).map_or(0, |report| report.up_ms);
    let from_unix_ms = before.now_unix_ms.saturating_sub(age_ms);
    Follower { remote, node, asked, age_ms, from_unix_ms, parked_before }.follow(out)
}

/// A released task that no node can run is parked only some seconds later.
fn parked(remote: &Remote) -> Result<Vec<TaskInfo>, Failure> {
    let mut parked = Vec::new();
    for state in [TaskState::Parked, TaskState::Released] {
        let list =
            tasks::list(remote, &[("state", state.as_str().into())], 0, TaskQuery::MAX_LIMIT)?;
        parked.extend(list.value.tasks.into_iter().filter(|task| task.why.needs_you));
    }
    Ok(parked)
}

fn find<'a>(overview: &'a Overview, node: &NodeId) -> Option<&'a NodeInfo> {
    let mut processes = overview.nodes.iter().filter(|info| info.node == *node);
    processes.find(|info| info.gone.is_none())
}

struct Follower<'a> {
    remote: &'a Remote,
    node: &'a NodeId,
    /// When this command began.
    asked: Instant,
    /// How long before that the drain may have begun.
    age_ms: u64,
    /// That time by a clock of the cluster: older entries are those of earlier processes.
    from_unix_ms: u64,
    parked_before: Vec<Name>,
}

impl Follower<'_> {
    fn follow(&self, out: &mut Out) -> Outcome {
        let (mut heard, mut listed) = (Instant::now(), Instant::now());
        let mut told = None::<(DrainProgress, Instant)>;
        let mut was_mute = false;
        loop {
            let sight = match self.look() {
                Err(failure) if failure.may_pass() => Sight::Blind,
                sight => sight?,
            };
            match sight {
                Sight::End(end) => return Ok(self.tell_end(out, &end)),
                Sight::Progress(now) => {
                    (heard, listed, was_mute) = (Instant::now(), Instant::now(), false);
                    let is_old = |(then, at): (DrainProgress, Instant)| {
                        let has_moved = (then.done, then.total) != (now.done, now.total);
                        let reminder = if now.protected_steps > 0 {
                            LONG_REMINDER_INTERVAL
                        } else {
                            REMINDER_INTERVAL
                        };
                        at.elapsed() >= if has_moved { POLL_INTERVAL * 4 } else { reminder }
                    };
                    if told.is_none_or(is_old) {
                        self.tell_progress(out, now);
                        told = Some((now, Instant::now()));
                    }
                }
                Sight::Mute(why) if heard.elapsed() < MAX_SILENCE => {
                    listed = Instant::now();
                    if heard.elapsed() > REMINDER_INTERVAL
                        && !std::mem::replace(&mut was_mute, true)
                    {
                        out.note(&format!("{} {}; still waiting", self.node, why.text()));
                    }
                }
                _ if listed.elapsed() > LAST_ENTRY_TIMEOUT => {
                    let last = told.map(|(progress, _)| progress);
                    return Err(self.out_of_sight(last, matches!(sight, Sight::Blind)));
                }
                _ => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn look(&self) -> Result<Sight, Failure> {
        if let Some(end) = self.end()? {
            return Ok(Sight::End(end));
        }
        let overview = self.remote.get::<Overview>("overview", &[])?.value;
        let Some(info) = find(&overview, self.node) else { return Ok(Sight::Nothing) };
        Ok(match (info.report.as_ref().and_then(|report| report.drain), info.unanswered) {
            (Some(drain), _) if !drain.over => Sight::Progress(drain),
            (_, Some(why)) => Sight::Mute(why),
            _ => Sight::Nothing,
        })
    }

    /// The entry that tells how the drain of this process has ended.
    fn end(&self) -> Result<Option<Happening>, Failure> {
        let back_ms = self.age_ms.saturating_add(millis(self.asked.elapsed()));
        let since = back_ms.div_ceil(1000).max(1).to_string();
        let query = [("node", self.node.to_string()), ("since", since), ("limit", "1000".into())];
        let entries = self.remote.get::<History>("history", &query)?.value.entries;
        let ends = |entry: &Happening| match &entry.what {
            Happened::Drained { .. } => entry.node == *self.node,
            Happened::Crashed { node, .. } => node == self.node,
            _ => false,
        };
        let ends = entries
            .into_iter()
            .filter(|entry| ends(entry) && entry.at_unix_ms >= self.from_unix_ms);
        // A process that is killed after its drain has still drained.
        Ok(ends.min_by_key(|entry| !matches!(entry.what, Happened::Drained { .. })))
    }

    fn tell_progress(&self, out: &mut Out, drain: DrainProgress) {
        let (mut total, mut left) = (0, Vec::new());
        for state in ["moving", "running"] {
            let filters = [("node", self.node.to_string()), ("state", state.into())];
            if let Ok(list) = tasks::list(self.remote, &filters, 0, LISTED) {
                total = list.value.total.saturating_add(total);
                left.extend(list.value.tasks);
            }
        }
        left.truncate(LISTED);
        out.either(&json!({ "node": self.node, "drain": drain, "waits_for": left }), |page| {
            let (elapsed, budget) = (span(drain.elapsed_ms), span(drain.budget_ms));
            page.text(plain(format!(
                "{} of {} handed over after {elapsed}; the budget is {budget}",
                drain.done, drain.total
            )));
            for task in &left {
                page.indented(plain(format!("waits for {}, which {}", task.name, task.why.text)));
            }
            if total > left.len() {
                page.indented(plain(format!("and for {} more", total - left.len())));
            }
        });
    }

    /// The tasks that are parked since the drain began. A task counts as moved before its next node has read its state.
    fn newly_parked(&self) -> Result<Vec<TaskInfo>, Failure> {
        let begun = Instant::now();
        while begun.elapsed() < ARRIVAL_TIMEOUT {
            let tasks = self.remote.get::<Overview>("overview", &[])?.value.tasks;
            if !ON_THE_WAY.iter().any(|state| tasks.contains_key(state.as_str())) {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let mut parked = parked(self.remote)?;
        parked.retain(|task| !self.parked_before.contains(&task.name));
        Ok(parked)
    }

    fn tell_end(&self, out: &mut Out, end: &Happening) -> Code {
        let is_clean = matches!(end.what, Happened::Drained { left: 0, cut_protected: 0, .. });
        // The node that has answered so far may have exited.
        let parked = self.newly_parked().unwrap_or_default();
        let all = json!({ "node": self.node, "clean": is_clean, "end": end, "parked": parked });
        let is_well = is_clean && parked.is_empty();
        out.either(&all, |page| {
            page.text(if is_well { Tone::Good } else { Tone::Bad }.of(&end.text));
            for task in parked.iter().take(LISTED) {
                page.indented(plain(format!("{} {}", task.name, task.why.text)));
            }
            if parked.len() > LISTED {
                page.indented(plain(format!("and {} more are parked", parked.len() - LISTED)));
            }
            if !is_well || !matches!(end.what, Happened::Drained { parked: 0, .. }) {
                page.indented(prompt("handover status"));
            }
        });
        Code::needs_you(!is_well)
    }

    fn out_of_sight(&self, last: Option<DrainProgress>, nobody_answers: bool) -> Failure {
        let node = self.node;
        let last = last.map(|drain| {
            format!(" ({} of {} were handed over at the last check)", drain.done, drain.total)
        });
        let cause = match nobody_answers {
            true => "no node in --url answers any more; ask another node",
            false => "the node reports no progress, and has left no drain report; check",
        };
        let history = command("history --node", node.as_str());
        let message = format!(
            "the end of the drain of {node} was not seen{}: {cause} with `{history}`",
            last.unwrap_or_default()
        );
        Failure::new(Code::Uncertain, "outcome_unknown", message)
    }
}

enum Sight {
    Progress(DrainProgress),
    End(Happening),
    /// The node counts as alive, and does not answer.
    Mute(Unanswered),
    Nothing,
    /// No address answers.
    Blind,
}
