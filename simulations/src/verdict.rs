//! What was observed against what was promised.

mod accounts;
mod declared;
mod excuses;
mod f1;
mod f2;
mod f4;
mod f6;
mod g1;
mod h1;
mod h2;
mod h3;
mod h4;
mod h5;
mod invariants;
mod l2;
mod l3;
mod l4;
mod l5;
mod l7;
mod locks;
mod n1;
mod n6;
mod overload;
mod r7;
mod reach;
mod s2;
mod s3;
mod s4;
mod s7;
#[cfg(test)]
mod tests;
mod v1;
mod v2;
mod v3;
mod v5;
mod v6;
mod v7;
mod work;
mod x2;
mod x4;
mod x5;
mod x7;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use handover::nodes::Pace;
use handover::{Mode, Timing};

pub(crate) use self::declared::{CONSUMERS_REST, judge_consumers};
pub(crate) use self::excuses::{Excuse, Excused};
pub(crate) use self::invariants::Invariant;
pub(crate) use self::locks::{LockWindows, lock_after_heal, lock_handover};
use self::reach::Heard;
pub(crate) use self::reach::{Reach, Window};
pub(crate) use self::work::Work;
use crate::fabric::{Nanos, Nobody, nanos};
use crate::host::Told;
use crate::names::REPLACING;
use crate::observer::{Life, Record, Span};
use crate::scenario::{FaultKind, Promise};
use crate::task::Errand;
use crate::timeline::{Happening, Timeline};

/// A node that fences itself drops a step, of which nothing runs any more, when it next looks at the time.
const DROPPED: Duration = Duration::from_millis(100);

/// What a run is judged by, beside the record.
pub(crate) struct Circumstances<'a> {
    pub(crate) reach: &'a Reach,
    pub(crate) mode: Mode,
    pub(crate) timeline: &'a Timeline,
    pub(crate) timing: &'a Timing,
    pub(crate) pace: Pace,
    /// How soon every node has stopped that has to.
    pub(crate) fenced_within: Duration,
    /// How soon every node has given up one that fell silent.
    pub(crate) missed_within: Duration,
    /// Who votes, in `quorum`.
    pub(crate) voters: &'a [String],
    /// How many others keep each checkpoint.
    pub(crate) replicas: usize,
    /// Whether who refuses connections counts as dead at once.
    pub(crate) known_dead: bool,
    /// Whether nobody had a reason to miss anybody.
    pub(crate) nobody_missed: bool,
    /// Whether processes ended without a goodbye.
    pub(crate) losses: bool,
    /// Whether machines have disks that outlive their processes.
    pub(crate) disks: bool,
    /// Node ids that more than one machine has.
    pub(crate) shared_ids: BTreeSet<String>,
    /// What was forged in the name of nobody, and what was answered.
    pub(crate) nobody: Nobody,
    pub(crate) errands: &'a BTreeMap<String, (Nanos, Errand)>,
    pub(crate) told: &'a Told,
    /// For each task, the tokens of the writes that the store has accepted.
    pub(crate) accepted: &'a BTreeMap<String, Vec<handover::tasks::Fence>>,
    /// The hosts on which a process ran at the end.
    pub(crate) running: &'a BTreeSet<String>,
    /// How many datagrams and stream segments arrived.
    pub(crate) arrived: u64,
    /// The latest time that a wall clock showed, in seconds of Unix time.
    pub(crate) latest_clock: u64,
    /// The cells of the guarantees that the scenario checks.
    pub(crate) promises: &'a [Promise],
    /// What panicked in the nodes' code.
    pub(crate) panics: &'a [String],
}

impl Circumstances<'_> {
    /// Nobody was lost and nothing was cut: work moved in good order, if at all.
    fn orderly(&self) -> bool {
        !self.losses && self.reach.is_whole()
    }

    /// When a process ended, if it did.
    fn ended(&self, life: &Life) -> Option<Nanos> {
        self.timeline.process(&life.host, life.number)?.until
    }

    /// When a process was told to hand over what it ran, if it was.
    fn drained(&self, life: &Life) -> Option<Nanos> {
        let process = self.timeline.process(&life.host, life.number)?;
        let drains = self.timeline.happenings.iter().filter(|fault| fault.kind == FaultKind::Drain);
        let mut times = drains.filter(|drain| drain.whom == life.host).map(|drain| drain.from);
        times.find(|at| *at >= process.from && process.until.is_none_or(|until| *at <= until))
    }

    /// How long a copy takes to take in what others have done, and to go on under another epoch.
    fn taking_in(&self) -> Nanos {
        nanos(self.timing.gossip_interval / 2 + self.pace.delay * 4)
    }

    /// How long two copies may go on after a heal.
    fn after_heal(&self, window: &Window) -> Nanos {
        nanos(self.timing.overlap_after_heal(&self.pace(window)))
    }

    /// For how long the copies of a pair may run together that there is because a machine has stood still.
    fn after_waking(&self, pair: &Pair<'_>) -> Option<Duration> {
        let hosts = [&pair.one.life.host, &pair.other.life.host];
        let tick = nanos(self.pace.delay);
        let unaware = nanos(self.timing.overlap_after_heal(&self.pace));
        let woke = |fault: &&Happening| {
            // The other copy may begin while this one goes on, if it can.
            let within = match fault.kind {
                FaultKind::Pause | FaultKind::Suspend => tick,
                FaultKind::Freeze => unaware,
                _ => return false,
            };
            let then = fault.until.is_some_and(|at| at <= pair.start && pair.start <= at + within);
            then && hosts.contains(&&fault.whom)
        };
        let woken = self.timeline.happenings.iter().find(woke)?;
        let is_severed = self.timeline.between(pair.start, pair.stop).any(Happening::severs);
        Some(match (woken.kind, self.mode) {
            // Its peers may not be able to tell it: only its clock does.
            (FaultKind::Freeze, Mode::Quorum) if is_severed => self.fenced_within,
            _ if is_severed => return None,
            // It cannot know, and goes on until its peers tell it.
            (FaultKind::Freeze, _) => self.timing.overlap_after_heal(&self.pace),
            // It ends the step that it was in, and begins none before it has heard what others know (Rule 17).
            (_, Mode::Available | Mode::External) => {
                self.timing.stop_within(&self.pace) + self.pace.delay
            }
            (_, Mode::Lonely) => DROPPED,
            _ => Duration::ZERO,
        })
    }

    /// In `quorum`: until when a machine that has woken from a freeze may run beside the other copy, if a partition
    /// separates them. The minority has stopped by then. The pair can begin late, because the other copy may stall too.
    fn untold_until(&self, pair: &Pair<'_>) -> Option<Nanos> {
        let hosts = [&pair.one.life.host, &pair.other.life.host];
        let is_own = |it: &&Happening| it.kind == FaultKind::Freeze && hosts.contains(&&it.whom);
        let wakes = self.timeline.happenings.iter().filter(is_own).filter_map(|it| it.until);
        let woke = wakes.filter(|at| *at <= pair.start).max()?;
        let told = woke + nanos(self.timing.overlap_after_heal(&self.pace));
        let is_severed = self.timeline.between(woke, told).any(Happening::severs);
        is_severed.then(|| woke + nanos(self.fenced_within))
    }

    /// Whether a firewall stood between the nodes of a pair at some time between these, and refused in their names, which
    /// makes living nodes dead ones at once.
    fn is_refused(&self, pair: &Pair<'_>, from: Nanos, until: Nanos) -> bool {
        let parts = |fault: &Happening| {
            let (a, b) = fault.whom.split_once(" | ")?;
            let is_in =
                |side: &str, copy: &Span| side.split(' ').any(|host| host == copy.life.host);
            Some(
                is_in(a, pair.one) && is_in(b, pair.other)
                    || is_in(b, pair.one) && is_in(a, pair.other),
            )
        };
        let refuses =
            |fault: &Happening| fault.kind == FaultKind::Reject && parts(fault) == Some(true);
        self.known_dead && self.timeline.between(from, until).any(refuses)
    }

    fn pace(&self, window: &Window) -> Pace {
        let mut pace = self.pace;
        pace.relayed = window.relayed;
        pace
    }

    /// The cut between the two nodes of a pair that explains why it is there, if one does: from the first of those
    /// that came before the copies of the one before had to end, to the last.
    fn explains(&self, pair: &Pair<'_>) -> Option<Window> {
        let [one, other] = [&pair.one.life.host, &pair.other.life.host];
        self.explained(pair, one, other).or_else(|| {
            // The winner may hand its copy on before the loser has ended its step.
            let winner = pair.goes_on_from(self.taking_in())?;
            self.explained(pair, one, &winner.life.host)
        })
    }

    fn explained(&self, pair: &Pair<'_>, one: &str, other: &str) -> Option<Window> {
        let over = |window: &Window| window.healed.map(|healed| healed + self.after_heal(window));
        let mut found: Option<Window> = None;
        for window in self.reach.windows(one, other) {
            let goes_on = found.filter(|f| over(f).is_none_or(|over| window.cut <= over));
            if window.cut > pair.start && goes_on.is_none() {
                break;
            }
            let Window { cut, met, .. } = goes_on.unwrap_or(window);
            found = Some(Window { cut, met, ..window });
        }
        found.filter(|window| over(window).is_none_or(|over| pair.start < over))
    }

    /// Whether both copies began in one cut, the later one too soon for its node to have given the other one's up.
    fn are_starts(&self, pair: &Pair<'_>) -> bool {
        let floor = nanos(self.timing.silence_floor);
        let begun =
            |window: Window| pair.one.start >= window.cut && pair.other.start < window.cut + floor;
        self.explains(pair).is_some_and(begun)
    }

    /// Whether a copy was begun by a node that nobody had echoed since the cut: it waits for longer (Rule 7).
    fn was_patient(&self, copy: &Span, cut: Nanos) -> bool {
        let alone = self.reach.alone(&copy.life.host, copy.start);
        alone.iter().any(|(from, until)| *from <= cut && copy.start <= *until)
    }

    /// For how long the copies of a pair may run together, given the cut that explains it.
    fn bound(&self, pair: &Pair<'_>, window: Window) -> Option<Nanos> {
        if let Some(rest) = self.after_waking(pair) {
            return Some(nanos(rest));
        }
        if self.mode == Mode::Quorum {
            return Some(self.untold_until(pair).map_or(0, |at| at.saturating_sub(pair.start)));
        }
        let cut = Duration::from_nanos(window.healed? - window.cut);
        let pace = self.pace(&window);
        // The other one can only have been started by who missed this one, if it had ever heard of it.
        let missed = window.met && !self.is_refused(pair, window.cut, window.healed?);
        let ran_on = pair.one.start < window.cut && missed;
        let bound = nanos(match ran_on {
            true if self.was_patient(pair.other, window.cut) => {
                self.timing.overlap_of_starts(cut, &pace).saturating_sub(self.timing.alone_after)
            }
            true => self.timing.overlap_of_cut(cut, &pace),
            false => self.timing.overlap_of_starts(cut, &pace),
        });
        let hosts = [&pair.one.life.host, &pair.other.life.host];
        let until = pair.stop.min(window.healed?);
        let alone = hosts.iter().any(|host| self.reach.is_alone(host, window.cut, until));
        // Whoever nobody hears has stopped by then, whatever the cut does.
        let fences = self.mode == Mode::Lonely && alone;
        let fenced = nanos(match ran_on {
            true => self.timing.overlap_unheard(&pace),
            false => self.timing.fenced_within(&pace),
        });
        Some(if fences { bound.min(fenced) } else { bound })
    }
}

/// Two copies of a task that ran at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Overlap {
    pub(crate) task: String,
    pub(crate) lives: [Life; 2],
    pub(crate) start: Nanos,
    pub(crate) stop: Nanos,
    /// How long it may have been, if anything explains it and has ended.
    pub(crate) bound: Option<Nanos>,
}

impl Overlap {
    pub(crate) const fn lasted(&self) -> Nanos {
        self.stop - self.start
    }

    /// Which part of its bound it took.
    pub(crate) fn part(&self) -> Option<f64> {
        Some(self.lasted() as f64 / self.bound? as f64)
    }
}

/// A time in which a task that had started and not ended ran nowhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) task: String,
    pub(crate) start: Nanos,
    pub(crate) stop: Nanos,
}

/// What was found.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) overlaps: Vec<Overlap>,
    /// How long after a heal each pair that outlived it went on.
    pub(crate) after_heal: Vec<Nanos>,
    /// The longest that any of them may have.
    pub(crate) after_heal_bound: Nanos,
    pub(crate) gaps: Vec<Gap>,
    pub(crate) work: Work,
    pub(crate) locks: LockWindows,
    /// For each confirmation that a split has undone, how long after the split a minority gave it.
    pub(crate) unnoticed: Vec<Nanos>,
    /// How often each invariant had something to hold of.
    pub(crate) checks: BTreeMap<Invariant, u64>,
    /// The cases that are not among the `checks`, because a rule was waived.
    pub(crate) excused: BTreeMap<Excuse, Excused>,
    pub(crate) violations: Vec<String>,
}

impl Verdict {
    pub(crate) fn check(
        &mut self,
        what: Invariant,
        holds: bool,
        otherwise: impl FnOnce() -> String,
    ) {
        *self.checks.entry(what).or_default() += 1;
        if !holds {
            self.violations.push(format!("{what}: {}", otherwise()));
        }
    }

    /// Counts a case in which a rule was waived.
    pub(crate) fn excuse(&mut self, excuse: Excuse, is_broken: bool) {
        *self.excused.entry(excuse).or_default() += Excused { cases: 1, broken: is_broken.into() };
    }

    /// It held so often.
    fn held(&mut self, what: Invariant, times: u64) {
        if times > 0 {
            *self.checks.entry(what).or_default() += times;
        }
    }
}

/// Judges a run by what ran where, and by who held which name.
pub(crate) fn judge(
    record: &Record,
    holders: &Record,
    circumstances: &Circumstances<'_>,
) -> Verdict {
    let mut verdict = Verdict::default();
    // To hold a name is to run nothing under it.
    for (name, spans) in &by_task(holders.spans()) {
        // Nobody was asked: others may hold it until they are heard.
        if name.starts_with("local") {
            continue;
        }
        // The next holder begins while the last one is being told.
        if name.starts_with(REPLACING) {
            l3::judge(&mut verdict, spans, circumstances);
            n6::judge(&mut verdict, spans, circumstances);
            continue;
        }
        for judge in [l3::judge, l4::judge, l7::judge] {
            judge(&mut verdict, spans, circumstances);
        }
    }
    for spans in by_task(holders.leases()).values() {
        l2::judge(&mut verdict, spans, circumstances);
        l3::judge_last(&mut verdict, spans, circumstances);
    }
    for spans in by_task(record.spans()).values() {
        for judge in [l4::judge, l7::judge, s3::judge, f2::judge] {
            judge(&mut verdict, spans, circumstances);
        }
        f1::judge(&mut verdict, record, spans, circumstances);
        h5::judge(&mut verdict, record, spans, circumstances);
        // Of what is dropped when its process wakes up nothing runs.
        let runs = |pair: &Pair<'_>| !pair.one.idle && !pair.other.idle;
        verdict.overlaps.extend(pairs(spans).filter(runs).map(|pair| {
            let window = circumstances.explains(&pair);
            let bound = window.and_then(|window| circumstances.bound(&pair, window));
            let lives = [&pair.one.life, &pair.other.life].map(Clone::clone);
            let task = pair.one.task.clone();
            Overlap { task, lives, start: pair.start, stop: pair.stop, bound }
        }));
        verdict.gaps.extend(gaps(record, spans));
    }
    // Who stood still has the same lease as before.
    let leases = by_task(record.leases());
    f4::judge(&mut verdict, &record.leases(), circumstances);
    h4::judge(&mut verdict, record, leases.values().map(Vec::as_slice), circumstances);
    for spans in leases.values() {
        for judge in [l2::judge, l3::judge, h1::judge, h2::judge] {
            judge(&mut verdict, spans, circumstances);
        }
        h3::judge(&mut verdict, record, spans);
        // What fences itself stops, moves and claims for reasons of its own.
        if circumstances.mode == Mode::Available {
            s4::judge(&mut verdict, spans, circumstances);
            v6::judge(&mut verdict, spans, circumstances);
            s7::judge(&mut verdict, record, spans, circumstances);
        }
        v3::judge(&mut verdict, record, spans, circumstances);
    }
    l5::judge(&mut verdict, circumstances);
    overload::judge(&mut verdict, circumstances);
    f6::judge(&mut verdict, circumstances);
    if circumstances.mode == Mode::Available {
        s2::judge(&mut verdict, circumstances);
    }
    g1::judge(&mut verdict, record, circumstances);
    r7::judge(&mut verdict, record, circumstances);
    v1::judge(&mut verdict, record, circumstances);
    n1::judge(&mut verdict, circumstances);
    locks::judge(&mut verdict, circumstances);
    accounts::judge(&mut verdict, circumstances);
    v2::judge(&mut verdict, holders, circumstances);
    v5::judge(&mut verdict, record, circumstances);
    v7::judge(&mut verdict, record, circumstances);
    x2::judge(&mut verdict, circumstances);
    x4::judge(&mut verdict, circumstances);
    x5::judge(&mut verdict, circumstances);
    x7::judge(&mut verdict, circumstances);
    verdict.work = Work::measure(record, &verdict.overlaps, circumstances);
    verdict
}

fn by_task(spans: Vec<Span>) -> BTreeMap<String, Vec<Span>> {
    let mut by_task: BTreeMap<String, Vec<Span>> = BTreeMap::new();
    for span in spans {
        by_task.entry(span.task.clone()).or_default().push(span);
    }
    by_task
}

/// Two copies of a task that ran at once.
struct Pair<'a> {
    one: &'a Span,
    other: &'a Span,
    /// From when to when.
    start: Nanos,
    stop: Nanos,
    /// All copies of the task.
    spans: &'a [Span],
}

impl<'a> Pair<'a> {
    /// The copy that the later of the two goes on from, if it has taken nothing over: what was handed over, or came from
    /// the winner of a conflict.
    fn goes_on_from(&self, taking_in: Nanos) -> Option<&'a Span> {
        let just_ended = |span: &&Span| {
            span.stop <= self.other.start + taking_in && span.stop + taking_in >= self.other.start
        };
        let others = self.spans.iter().filter(|span| !std::ptr::eq(*span, self.one));
        others.filter(|span| span.start < self.other.start).find(just_ended)
    }
}

impl std::fmt::Display for Pair<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { one, other, start, stop, .. } = self;
        write!(
            f,
            "{} ran on {} (epoch {}) and on {} (epoch {}) from {} to {}",
            one.task,
            one.life,
            one.epoch,
            other.life,
            other.epoch,
            seconds(*start),
            seconds(*stop)
        )
    }
}

/// All that ran at once, of the spans of one task in the order of their starts. The same process under
/// another epoch is the same copy: the observer sees it run twice.
fn pairs(spans: &[Span]) -> impl Iterator<Item = Pair<'_>> {
    spans.iter().enumerate().flat_map(move |(index, other)| {
        let before = spans.iter().take(index).filter(|one| one.life != other.life);
        before.filter_map(move |one| {
            let (start, stop) = (one.start.max(other.start), one.stop.min(other.stop));
            (start < stop).then_some(Pair { one, other, start, stop, spans })
        })
    })
}

/// The copies that a draining node gave away, each with the one that came after it, where no cut explains that both
/// ran.
fn handed_over<'a>(
    spans: &'a [Span],
    around: &Circumstances<'_>,
) -> impl Iterator<Item = (&'a Span, &'a Span)> {
    spans.windows(2).filter_map(|two| {
        let [source, target] = two else { return None };
        let drained = around.drained(&source.life)?;
        let (start, stop) = (target.start, source.stop.min(target.stop));
        let explained =
            around.explains(&Pair { one: source, other: target, start, stop, spans }).is_some();
        let gone = around.ended(&source.life).is_some_and(|end| end < start);
        let given = source.life != target.life && drained <= source.stop && !gone;
        (given && !explained).then_some((source, target))
    })
}

/// Until when the later of two heard the earlier one after it had learned of its copy, and how long it then had to miss
/// it: the silence floor without the rounds of gossip that the last news of it may have been under way. None if it had
/// no time to learn of it, for then it cannot have missed it.
fn missed(one: &Span, other: &Span, around: &Circumstances<'_>) -> Option<(Nanos, Nanos)> {
    let reach =
        |from: &Span, to: &Span| around.reach.heard(&from.life.host, &to.life.host, other.start);
    let (heard, answered) = (reach(one, other), reach(other, one));
    let rounds = |relayed| nanos(around.timing.gossip_interval * if relayed { 7 } else { 3 });
    // Claims are what gossip answers with: who hears a node that does not hear it learns of none.
    let spells = heard.iter().flat_map(|heard| answered.iter().map(move |back| (heard, back)));
    let learned = spells.filter_map(|(heard, back)| {
        let by = heard.from.max(back.from).max(one.start) + rounds(heard.relayed || back.relayed);
        (by < heard.until.min(back.until)).then_some(by)
    });
    let learned = learned.min()?;
    // Who is heard again since a moment ago may have been missed before that.
    let lately = |heard: &&Heard| {
        heard.until.saturating_sub(heard.from.max(one.start)) > rounds(heard.relayed)
    };
    let last = heard.iter().filter(lately).rfind(|heard| heard.until > learned)?;
    let floor = nanos(around.timing.silence_floor);
    Some((last.until, floor.saturating_sub(rounds(last.relayed))))
}

/// The times between the first start and the last stop in which no copy ran of what had not ended. Who was out of reach
/// when it did may begin it again.
fn gaps(record: &Record, spans: &[Span]) -> Vec<Gap> {
    let done = spans.first().and_then(|span| record.done.get(&span.task)?.iter().min());
    let done = done.map_or(Nanos::MAX, |(at, _)| *at);
    let mut gaps = Vec::new();
    let mut covered: Option<&Span> = None;
    for span in spans {
        if let Some(last) = covered
            && last.stop < span.start
            && last.stop < done
        {
            gaps.push(Gap { task: span.task.clone(), start: last.stop, stop: span.start });
        }
        if covered.is_none_or(|last| last.stop < span.stop) {
            covered = Some(span);
        }
    }
    gaps
}

/// How much of a task's work is not saved yet when its process dies, at most.
fn unsaved(task: &str, around: &Circumstances<'_>) -> Nanos {
    let bytes = around.errands.get(task).map_or(0, |(_, errand)| errand.state_bytes);
    // One second for each mebibyte that the state has begun.
    let interval = Duration::from_secs(1 + (bytes as u64 >> 20));
    nanos(interval + around.pace.step * 2 + around.pace.delay * 8)
}

pub(crate) fn seconds(at: Nanos) -> String {
    format!("{}.{:03}s", at / 1_000_000_000, at / 1_000_000 % 1_000)
}
