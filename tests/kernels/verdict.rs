//! What the neutral meter saw, against what was done and what the timing allows for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use handover::Mode;

use crate::bounds::{Allowed, Bounds, LATENESS, nanos};
use crate::scenario::{CHECKPOINTS, Cut, Fault, Kind, STEP, Scenario, Shows, Story};
use crate::support::meter::{Measured, Step, Tenure};
use crate::support::{Cluster, Noticed};

/// How long everything of interest took, in nanoseconds, and may.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Two copies of a task ran at once.
    pub overlaps: Vec<u64>,
    pub overlap_bound: u64,
    /// Two copies went on after a heal, or after one had stood still.
    pub after_heal: Vec<u64>,
    pub after_heal_bound: u64,
    /// A task ran nowhere.
    pub gaps: Vec<u64>,
    pub gap_bound: u64,
    /// A node was not heard any more, and had not been given up yet.
    pub detections: Vec<u64>,
    /// A node was cut off, and had not stopped its last task yet.
    pub fenced: Vec<u64>,
    pub fenced_bound: u64,
    /// How often a task changed its node.
    pub moves: usize,
    /// Steps that were done again.
    pub redone: u64,
    /// What was a step of [`STEP`], in the middle.
    pub step_took: Duration,
    pub violations: Vec<String>,
    /// How many of them are bounds of time that were exceeded by no more than [`LATENESS`].
    late: usize,
    /// Who ran what when, and what the nodes said: for whoever looks for a reason.
    pub history: String,
}

/// A time in which a copy of a task ran.
#[derive(Clone, Debug)]
struct Stretch<'a> {
    node: &'a str,
    from: u64,
    until: u64,
}

/// Judges what came of a scenario.
pub fn judge(scenario: &Scenario, cluster: &mut Cluster, story: &Story) -> Verdict {
    let bounds = Bounds::of(scenario);
    let (measured, steps) = (cluster.measured(), cluster.steps());
    let mut verdict = Verdict {
        after_heal_bound: bounds.after_heal(),
        gap_bound: match scenario {
            _ if scenario.filters_icmp() => Bounds::refused_without_icmp(),
            _ if scenario.only_kills() => bounds.refused(),
            _ => bounds.gap(),
        },
        fenced_bound: bounds.fenced(),
        moves: measured.moves.len(),
        redone: measured.units_done - measured.units_needed,
        detections: detections(story, cluster.noticed()),
        step_took: middle(&steps),
        violations: story.unfinished.iter().map(|why| format!("V1: {why}")).collect(),
        ..Verdict::default()
    };
    verdict.judge_fences(scenario, &steps, story, &bounds);
    let mut went_on = 0;
    for (task, tenures) in &measured.tenures {
        let together = verdict.judge_overlaps(task, tenures, story, &bounds);
        verdict.judge_gaps(task, &steps, story);
        went_on += verdict.judge_end(task, &steps, story, &bounds);
        verdict.judge_lines(task, &cluster.lines(task), &measured, together);
    }
    verdict.judge_handovers(scenario, &measured, &bounds);
    verdict.check(went_on > 0, || "S7: no task was left to go on".into());
    verdict.judge_showing(scenario, &measured);
    verdict.history = history(&measured, &steps, story, cluster.noticed());
    verdict
}

impl Verdict {
    /// Whether nothing but bounds of time was exceeded, by no more than [`LATENESS`] again, on a machine on which most
    /// steps are late. That excuses no lost work, no copy that nothing allows, and none that is seconds too early.
    pub fn is_void(&self) -> bool {
        self.step_took > STEP * 5 / 4 && self.late == self.violations.len()
    }

    fn check_time(&mut self, took: u64, bound: u64, otherwise: impl FnOnce() -> String) {
        self.late += usize::from(took > bound && took - bound <= nanos(LATENESS));
        self.check(took <= bound, otherwise);
    }

    fn check(&mut self, holds: bool, otherwise: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(otherwise());
        }
    }

    /// L4 and L7: two copies run together because of a fault, for as long as it allows, or not at all. For how long
    /// they did.
    fn judge_overlaps(
        &mut self,
        task: &str,
        tenures: &[Tenure],
        story: &Story,
        bounds: &Bounds,
    ) -> u64 {
        let copies = tenures.iter().flat_map(|Tenure { node, start, end, .. }| {
            let awake = awake(story, node, *start, *end).into_iter();
            awake.map(move |(from, until)| Stretch { node, from, until })
        });
        let copies: Vec<Stretch<'_>> = copies.collect();
        // The same two nodes may meet under several epochs: for one fault that is one overlap.
        let mut found: BTreeMap<(usize, BTreeSet<&str>), (u64, u64, Allowed)> = BTreeMap::new();
        for (index, other) in copies.iter().enumerate() {
            for one in copies.iter().take(index).filter(|one| one.node != other.node) {
                let (start, stop) = (one.from.max(other.from), one.until.min(other.until));
                if start >= stop {
                    continue;
                }
                let nodes = [one.node, other.node];
                let faults = story.faults.iter().enumerate();
                let mut allowed =
                    faults.filter_map(|(number, f)| Some((number, bounds.allow(f, nodes, start)?)));
                let Some((number, allowed)) = allowed.next() else {
                    let lasted = millis(stop - start);
                    self.violations.push(format!(
                        "L4: {task} ran on {} and {} for {lasted} ms from {} ms on, and nothing allows it",
                        one.node,
                        other.node,
                        story.since(start),
                    ));
                    continue;
                };
                let together = found.entry((number, nodes.into())).or_insert((0, 0, allowed));
                together.0 += stop - start;
                together.1 = together.1.max(stop);
            }
        }
        for ((number, nodes), (lasted, stop, allowed)) in &found {
            self.overlaps.push(*lasted);
            self.overlap_bound = self.overlap_bound.max(allowed.overlap);
            let healed = story.faults[*number].until;
            if *stop > healed {
                self.after_heal.push(stop - healed);
            }
            let over =
                lasted.saturating_sub(allowed.overlap).max(stop.saturating_sub(allowed.until));
            self.check_time(over, 0, || {
                format!(
                    "L7: {task} ran on {nodes:?} for {} ms of {} ms, and until {} ms after the heal",
                    millis(*lasted),
                    millis(allowed.overlap),
                    millis(stop.saturating_sub(healed)),
                )
            });
        }
        found.values().map(|(lasted, ..)| lasted).sum()
    }

    /// A task whose owner is lost without a word is taken over in time.
    fn judge_gaps(&mut self, task: &str, steps: &[Step], story: &Story) {
        let of_it = steps.iter().filter(|step| step.name == task);
        let ended = of_it.filter_map(|step| Some((step.node.as_str(), step.start, step.end?)));
        let mut ran: Vec<(u64, u64, &str)> = ended
            .flat_map(|(node, start, end)| {
                awake(story, node, start, end).into_iter().map(move |(from, to)| (from, to, node))
            })
            .collect();
        ran.sort_unstable();
        let mut covered: Option<(u64, &str)> = None;
        for (start, end, node) in ran {
            let (until, by) = covered.unwrap_or((start, node));
            let gap = start.saturating_sub(until);
            // Between two steps on one node there is always a moment.
            if gap > if by == node { nanos(STEP) } else { 0 } {
                self.gaps.push(gap);
            }
            self.check_time(gap, self.gap_bound, || {
                format!(
                    "V1: {task} ran nowhere for {} ms until {} ms",
                    millis(gap),
                    story.since(start)
                )
            });
            covered = covered.max(Some((end, node)));
        }
    }

    /// F2 and F5: a node that is cut off stops in time, and none goes on with what it ran before it stood still.
    fn judge_fences(
        &mut self,
        scenario: &Scenario,
        steps: &[Step],
        story: &Story,
        bounds: &Bounds,
    ) {
        for fault in &story.faults {
            for node in scenario.names().iter().filter(|node| bounds.is_fenced(fault, node)) {
                let its =
                    steps.iter().filter(|step| step.node == *node && step.start < fault.until);
                let last = its.filter_map(|step| step.end).max().unwrap_or_default();
                let stopped = last.saturating_sub(fault.from);
                self.fenced.push(stopped);
                self.check_time(stopped, self.fenced_bound, || {
                    format!("F2: {node} had not stopped until {} ms after the cut", millis(stopped))
                });
            }
            let Kind::Still(node) = fault.kind else { continue };
            if scenario.mode != Mode::Quorum {
                continue;
            }
            let its = steps.iter().filter(|step| step.node == node);
            let lease = |step: &Step| (step.name.clone(), step.epoch);
            let before: BTreeSet<_> =
                its.clone().filter(|step| step.start < fault.from).map(lease).collect();
            let resumed =
                its.filter(|step| step.start > fault.until && before.contains(&lease(step)));
            let resumed = resumed.count();
            self.check(resumed == 0, || format!("F5: {node} woke up and did {resumed} more steps"));
        }
    }

    /// H1 and H2: a node that leaves hands over at once what it runs.
    fn judge_handovers(&mut self, scenario: &Scenario, measured: &Measured, bounds: &Bounds) {
        if scenario.shows != Shows::Handover {
            return;
        }
        self.gap_bound = bounds.handover();
        self.gaps = measured.moves.iter().map(|moved| moved.gap).collect();
        let longest = self.gaps.iter().copied().max().unwrap_or_default();
        self.check_time(longest, self.gap_bound, || {
            format!("V5: a task that was handed over ran nowhere for {} ms", millis(longest))
        });
    }

    /// S7: when all has been well for long enough, exactly one copy goes on, to the end, if the task has not ended yet.
    /// How many do.
    fn judge_end(&mut self, task: &str, steps: &[Step], story: &Story, bounds: &Bounds) -> usize {
        let died = story.faults.iter().any(|fault| matches!(fault.kind, Kind::Dead(_)));
        let settled = story.calm + if died { bounds.gap() } else { bounds.after_heal() };
        // Whoever was late has been told so already.
        let settled = settled + nanos(LATENESS);
        let late = steps.iter().filter(|step| step.name == task && step.start > settled);
        let nodes: BTreeSet<&str> = late.map(|step| step.node.as_str()).collect();
        self.check(nodes.len() <= 1, || format!("S7: {task} went on, on {nodes:?}"));
        nodes.len()
    }

    /// Nothing is lost, and what was done twice was done by two copies at once, or after the last checkpoint.
    fn judge_lines(&mut self, task: &str, lines: &[u64], measured: &Measured, together: u64) {
        let distinct: BTreeSet<u64> = lines.iter().copied().collect();
        let last = distinct.last().copied().unwrap_or_default();
        self.check(distinct.iter().copied().eq(1..=last), || format!("V3: {task} left out lines"));
        let moves = measured.moves.iter().filter(|moved| moved.name == task).count() as u64;
        let after_checkpoint = nanos(CHECKPOINTS + LATENESS).div_ceil(nanos(STEP));
        // What a node does until it stops that is cut off reaches nobody.
        let unheard = self.fenced.iter().sum::<u64>();
        let may = (together + unheard).div_ceil(nanos(STEP)) + moves * after_checkpoint;
        let twice = (lines.len() - distinct.len()) as u64;
        self.check(twice <= may, || format!("V3: {task} has {twice} lines twice, not {may}"));
    }

    /// The fault has done what the scenario is there for.
    fn judge_showing(&mut self, scenario: &Scenario, measured: &Measured) {
        let (moves, overlaps, redone) = (measured.moves.len(), self.overlaps.len(), self.redone);
        let shown = match scenario.shows {
            Shows::Calm => moves == 0 && redone == 0,
            Shows::Handover => moves > 0 && redone == 0,
            Shows::Takeover => moves > 0,
            Shows::Overlap => overlaps > 0,
        };
        self.check(shown, || {
            let shows = scenario.shows;
            format!("{shows:?} was to be seen, not {moves} moves, {overlaps} overlaps, {redone} steps again")
        });
    }
}

impl Story {
    /// Milliseconds from the first fault to this moment.
    fn since(&self, at: u64) -> i64 {
        let begun = self.faults.iter().map(|fault| fault.from).min().unwrap_or(self.calm);
        (at as i64 - begun as i64) / 1_000_000
    }
}

/// How long the middle one of all steps took.
fn middle(steps: &[Step]) -> Duration {
    let mut took: Vec<u64> = steps.iter().filter_map(|step| Some(step.end? - step.start)).collect();
    took.sort_unstable();
    Duration::from_nanos(took.get(took.len() / 2).copied().unwrap_or_default())
}

/// When something ran that took from one moment to another on a node: not while its process stood still.
fn awake(story: &Story, node: &str, mut from: u64, until: u64) -> Vec<(u64, u64)> {
    let mut parts = Vec::new();
    for still in story.faults.iter().filter(|f| matches!(f.kind, Kind::Still(s) if s == node)) {
        parts.push((from, until.min(still.from)));
        from = from.max(still.until);
    }
    parts.push((from, until));
    parts.retain(|(from, until)| from < until);
    parts
}

/// How long each node that did not hear another one any more took to give it up, if it did.
fn detections(story: &Story, noticed: &[Noticed]) -> Vec<u64> {
    let mut detections = Vec::new();
    for fault in &story.faults {
        let mut told: BTreeMap<(&str, &str), u64> = BTreeMap::new();
        let during = noticed.iter().filter(|n| (fault.from..fault.until).contains(&n.at));
        for notice in during.filter(|notice| notice.what.starts_with("PeerGone")) {
            let is = |node: &&str| notice.what.contains(&format!("peer: {node}#"));
            let by = notice.node.as_str();
            let of = match fault.kind {
                Kind::Apart(a, b, cut) => {
                    let one = a.iter().find(|node| is(node) && b.contains(&by));
                    let other =
                        b.iter().find(|node| cut != Cut::OneWay && is(node) && a.contains(&by));
                    one.or(other).copied()
                }
                Kind::Still(node) | Kind::Dead(node) => Some(node).filter(is),
                Kind::Leaving => None,
            };
            if let Some(of) = of {
                told.entry((by, of)).or_insert(notice.at - fault.from);
            }
        }
        detections.extend(told.values());
    }
    detections
}

fn history(measured: &Measured, steps: &[Step], story: &Story, noticed: &[Noticed]) -> String {
    let told =
        noticed.iter().map(|notice| (notice.at, format!("{}: {}", notice.node, notice.what)));
    let mut lines: Vec<(u64, String)> = told.collect();
    for Fault { kind, from, until } in &story.faults {
        lines.push((*from, format!("== {kind:?}")));
        if *until < u64::MAX {
            lines.push((*until, format!("== no more {kind:?}")));
        }
    }
    for (task, tenures) in &measured.tenures {
        for Tenure { node, epoch, start, end, .. } in tenures {
            let its =
                steps.iter().filter(|s| s.name == *task && s.node == *node && s.epoch == *epoch);
            let numbers = its.map(|step| step.seq);
            let (first, last) = (numbers.clone().min(), numbers.max());
            let whose = format!("{task} on {node}, epoch {epoch}");
            lines.push((*start, format!("{whose}: begins with {}", first.unwrap_or_default())));
            lines.push((*end, format!("{whose}: ends with {}", last.unwrap_or_default())));
        }
    }
    lines.sort();
    let lines = lines.iter().map(|(at, what)| format!("\n  {:>6} ms {what}", story.since(*at)));
    lines.collect()
}

fn millis(nanos: u64) -> u64 {
    nanos / 1_000_000
}
