//! Declared tasks always run, on a build that declares them, from their last state, and evenly spread (D1 to D5).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use handover::Mode;

use super::{Circumstances, Invariant, Verdict, by_task, l4, l7, seconds};
use crate::consumers::{Build, KINDS};
use crate::fabric::{Nanos, nanos};
use crate::observer::{Life, Record};
use crate::scenario::{FaultKind, Scenario};

/// The consumers are evenly spread after this long without a fault. Beside another build, their moves wait two minutes.
pub(crate) const CONSUMERS_REST: Duration = Duration::from_secs(150);
/// Every consumer runs after this long without a fault.
const RECOVERY: Duration = Duration::from_secs(40);
/// A consumer runs if it has read within this time, which covers a quiet feed and a move.
const RECENTLY: Duration = Duration::from_secs(10);
/// A pause or cancel takes effect within this time.
const STOP_TIME: Duration = Duration::from_secs(5);
/// A node repeats a request to the store after this time.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

struct Read {
    at: Nanos,
    offset: u64,
    life: Life,
}

struct Judge<'a> {
    scenario: &'a Scenario,
    around: &'a Circumstances<'a>,
    /// Each consumer's reads, by time.
    reads: BTreeMap<String, Vec<Read>>,
    /// The times in which a state may not reach all nodes, or the store, each with the time to catch up.
    splits: Vec<(FaultKind, Range<Nanos>)>,
}

pub(crate) fn judge_consumers(
    verdict: &mut Verdict,
    record: &Record,
    scenario: &Scenario,
    around: &Circumstances<'_>,
) {
    if scenario.consumers.count == 0 {
        return;
    }
    for spans in by_task(record.spans()).values() {
        l4::judge(verdict, spans, around);
        l7::judge(verdict, spans, around);
    }
    for impossible in &record.impossible {
        verdict.check(Invariant::H4Skips, false, || impossible.clone());
    }
    let judge = Judge::new(record, scenario, around);
    judge.builds(verdict);
    judge.stops(verdict);
    for (name, reads) in &judge.reads {
        judge.setbacks(verdict, name, reads);
        judge.moves(verdict, name, reads);
    }
    // Until its end, a workload may leave a consumer no slot.
    let is_judged =
        |it: &Range<Nanos>| scenario.workload.is_none() || it.end == around.timeline.end;
    for calm in judge.calm_times().into_iter().filter(is_judged) {
        if calm.end >= calm.start + nanos(RECOVERY) {
            judge.all_run(verdict, calm.end);
        }
        if calm.end >= calm.start + nanos(CONSUMERS_REST) {
            judge.spread(verdict, calm.end);
        }
    }
    let moved_at = around.told.consumers.moved_at;
    verdict.check(Invariant::D4, moved_at + nanos(CONSUMERS_REST) <= around.timeline.end, || {
        format!("the consumers still move at {}", seconds(moved_at))
    });
}

impl<'a> Judge<'a> {
    fn new(record: &Record, scenario: &'a Scenario, around: &'a Circumstances<'a>) -> Self {
        let mut reads = BTreeMap::<String, Vec<Read>>::new();
        for span in record.leases() {
            let read = |&(at, offset): &(Nanos, u64)| Read { at, offset, life: span.life.clone() };
            reads
                .entry(span.task.clone())
                .or_default()
                .extend(record.steps(&span).iter().map(read));
        }
        reads.values_mut().for_each(|reads| reads.sort_by_key(|read| read.at));
        let Circumstances { timing, pace, timeline, .. } = around;
        let catch_up = nanos(timing.overlap_after_heal(pace) + timing.gossip_interval * 4);
        let splits = timeline.happenings.iter().filter_map(|fault| {
            use FaultKind::{Failover, Freeze, Pause, StoreAway, Suspend};
            let catch_up = match fault.kind {
                StoreAway | Failover => catch_up + nanos(STORE_TIMEOUT),
                Pause | Suspend | Freeze => catch_up,
                _ => fault.severs().then_some(catch_up)?,
            };
            Some((fault.kind, fault.from..fault.until.unwrap_or(timeline.end) + catch_up))
        });
        Self { scenario, around, reads, splits: splits.collect() }
    }

    /// D2: a step gets the arguments of its process's build, which declares its name.
    fn builds(&self, verdict: &mut Verdict) {
        let consumers = &self.around.told.consumers;
        for ((name, life, args), at) in &consumers.args {
            let (Some(build), at) = (consumers.builds.get(life), seconds(*at)) else { continue };
            verdict.check(Invariant::D2, build.names.contains(name), || {
                format!("{name} runs at {at} on {life}, which does not declare it")
            });
            verdict.check(Invariant::D2, build.args == *args, || {
                format!("{name} has the arguments {args:?} at {at} on {life}, not {:?}", build.args)
            });
        }
    }

    /// D5: a paused or cancelled consumer reads nothing until the operator lets it continue.
    fn stops(&self, verdict: &mut Verdict) {
        for (name, at) in &self.around.told.consumers.stopped {
            let stopped = at + nanos(STOP_TIME)..self.around.timeline.mended;
            let mut reads = self.reads.get(*name).into_iter().flatten();
            let late = reads.find(|read| stopped.contains(&read.at));
            verdict.check(Invariant::D5, late.is_none(), || {
                let late = late.map(|it| format!("{} on {}", seconds(it.at), it.life));
                let late = late.unwrap_or_default();
                format!("{name} was stopped at {}, and reads at {late}", seconds(*at))
            });
        }
    }

    /// D3: once a read is safe, no consumer repeats it or an earlier one.
    fn setbacks(&self, verdict: &mut Verdict, name: &str, reads: &[Read]) {
        let mut safe = Vec::from_iter(reads.iter().filter_map(|it| Some((self.safe_at(it)?, it))));
        safe.sort_by_key(|(at, _)| *at);
        let (mut safe, mut furthest) = (safe.into_iter().peekable(), None::<&Read>);
        for read in reads {
            while let Some((_, next)) = safe.next_if(|(at, _)| *at < read.at) {
                furthest = furthest.filter(|it| it.offset > next.offset).or(Some(next));
            }
            let Some(Read { at, offset, life }) = furthest else { continue };
            verdict.check(Invariant::D3, read.offset > *offset, || {
                let (again, [at, now]) = (read.offset, [*at, read.at].map(seconds));
                format!(
                    "{name} read {offset} at {at} on {life}, and {again} at {now} on {}",
                    read.life
                )
            });
            if read.offset <= *offset {
                return;
            }
        }
    }

    /// The time from which no fault may undo a read. `None` if one may have undone it before.
    fn safe_at(&self, read: &Read) -> Option<Nanos> {
        // As in V3: a checkpoint interval, two steps, and the way to a replica.
        let step = Duration::from_millis(self.scenario.consumers.step_ms);
        let mut unsaved = Duration::from_secs(1) + step * 2 + self.around.pace.delay * 8;
        if self.scenario.store.lost_percent > 0 {
            unsaved += STORE_TIMEOUT * 2;
        }
        let mut at = read.at + nanos(unsaved);
        for (kind, split) in &self.splits {
            if split.start <= at && read.at <= split.end {
                // Only in `available` does the longer branch survive. A store keeps what it has accepted.
                let is_of_store = matches!(kind, FaultKind::StoreAway | FaultKind::Failover);
                if is_of_store || !matches!(self.around.mode, Mode::Available | Mode::External) {
                    return None;
                }
                at = at.max(split.end);
            }
        }
        self.around.ended(&read.life).is_none_or(|end| end > at).then_some(at)
    }

    /// D3: a move without a crash or a partition repeats no read, also across a stop of all nodes.
    fn moves(&self, verdict: &mut Verdict, name: &str, reads: &[Read]) {
        for two in reads.windows(2) {
            let [last, next] = two else { continue };
            let mut faults = self.around.timeline.between(last.at, next.at);
            let is_lost =
                faults.any(|it| matches!(it.kind, FaultKind::Crash | FaultKind::PowerOff));
            let is_split = |(_, it): &(_, Range<Nanos>)| it.start <= next.at && last.at <= it.end;
            if last.life != next.life && !is_lost && !self.splits.iter().any(is_split) {
                verdict.check(Invariant::D3, next.offset == last.offset + 1, || {
                    let (from, to, at) = (&last.life, &next.life, seconds(next.at));
                    let (last, next) = (last.offset, next.offset);
                    format!("{name} left {from} after {last}, and read {next} on {to} at {at}")
                });
            }
        }
    }

    /// The times without a fault, an outage of the feed, a command, or a process that starts or ends.
    fn calm_times(&self) -> Vec<Range<Nanos>> {
        let Circumstances { timeline, told, .. } = self.around;
        let faults = timeline.happenings.iter().filter(|it| it.kind != FaultKind::Deploy);
        let faults = faults.map(|it| it.from..it.until.unwrap_or(timeline.mended));
        let changes =
            timeline.processes.iter().flat_map(|it| it.until.into_iter().chain([it.from]));
        let commands = told.consumers.stopped.values().copied().chain([timeline.mended]);
        let instants = changes.chain(commands).chain([timeline.end]).map(|at| at..at);
        let mut busy =
            Vec::from_iter(faults.chain(instants).chain([self.scenario.consumers.outage()]));
        busy.sort_by_key(|it| it.start);
        let (mut calm, mut since) = (Vec::new(), 0);
        for busy in busy {
            calm.extend((since < busy.start).then_some(since..busy.start));
            since = since.max(busy.end);
        }
        calm
    }

    fn builds_at(&self, at: Nanos) -> impl Iterator<Item = (&Life, &Build)> {
        self.around.told.consumers.builds.iter().filter(move |(life, _)| {
            let process = self.around.timeline.process(&life.host, life.number);
            process.is_some_and(|it| it.from < at && it.until.is_none_or(|end| end >= at))
        })
    }

    fn is_stopped(&self, name: &str, at: Nanos) -> bool {
        let stopped = self.around.told.consumers.stopped.get(name);
        stopped.is_some_and(|since| (*since..=self.around.timeline.mended).contains(&at))
    }

    /// The process in which a consumer runs at a time.
    fn place(&self, name: &str, at: Nanos) -> Option<&Life> {
        let last = self.reads.get(name)?.iter().rfind(|read| read.at <= at)?;
        (last.at + nanos(RECENTLY) >= at).then_some(&last.life)
    }

    /// D1: every name that a live process declares runs, unless the operator has stopped it.
    fn all_run(&self, verdict: &mut Verdict, at: Nanos) {
        let declared =
            self.builds_at(at).flat_map(|(life, it)| it.names.iter().map(move |it| (it, life)));
        for (name, life) in BTreeMap::from_iter(declared) {
            if !self.is_stopped(name, at) {
                verdict.check(Invariant::D1, self.place(name, at).is_some(), || {
                    format!("{name} runs nowhere at {}, although {life} declares it", seconds(at))
                });
            }
        }
    }

    /// D4: the numbers of a kind's consumers in the processes of one build differ by at most one.
    fn spread(&self, verdict: &mut Verdict, at: Nanos) {
        for kind in KINDS {
            let names = self.reads.keys().filter(|name| name.starts_with(kind));
            let places = Vec::from_iter(names.filter_map(|name| self.place(name, at)));
            let mut builds = BTreeMap::<&Build, BTreeMap<String, usize>>::new();
            for (life, build) in self.builds_at(at) {
                let count = places.iter().filter(|place| **place == life).count();
                builds.entry(build).or_default().insert(life.to_string(), count);
            }
            for counts in builds.values() {
                let is_even =
                    counts.values().all(|it| counts.values().all(|other| *it <= other + 1));
                verdict.check(Invariant::D4, is_even, || {
                    format!("the kind {kind} is spread as {counts:?} at {}", seconds(at))
                });
            }
        }
    }
}
