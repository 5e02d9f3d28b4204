use handover::errors::MailError;
use handover::tasks::TaskState;

use super::*;
use crate::calls::Call;
use crate::timeline::Happening;

const S: Nanos = 1_000_000_000;

/// Two copies may go on for a second after a heal, and nobody is missed for five.
fn timing() -> Timing {
    let mut timing = Timing::default();
    timing.gossip_interval = Duration::from_millis(400);
    timing.silence_floor = Duration::from_millis(6_200);
    timing
}

fn pace() -> Pace {
    Pace { step: Duration::from_millis(200), delay: Duration::ZERO, ..Pace::default() }
}

fn window(cut: Nanos, healed: Option<Nanos>) -> Window {
    Window { cut, healed, relayed: false, met: true }
}

fn life(host: &str) -> Life {
    Life { host: host.into(), number: 0 }
}

fn span(host: &str, start: Nanos, stop: Nanos) -> Span {
    Span { task: "t".into(), epoch: 1 + start, life: life(host), start, stop, idle: false }
}

/// The two hosts of the tests could not reach each other in these times.
fn apart(windows: &[Window]) -> Reach {
    let hosts = ["a", "b"].map(str::to_owned);
    let cut = BTreeSet::from([("a".to_owned(), "b".to_owned())]);
    let mut reach = Reach::default();
    reach.note(0, &hosts, BTreeSet::new());
    for window in windows {
        reach.note(window.cut, &hosts, cut.clone());
        if let Some(healed) = window.healed {
            reach.note(healed, &hosts, BTreeSet::new());
        }
    }
    reach
}

/// How long copies ran at once, and may have.
fn lasted(verdict: &Verdict) -> Vec<(Nanos, Option<Nanos>)> {
    verdict.overlaps.iter().map(|overlap| (overlap.lasted(), overlap.bound)).collect()
}

fn overlaps(spans: &[Span], windows: &[Window]) -> Verdict {
    judged(spans, &apart(windows), Mode::Available, false)
}

fn judged(spans: &[Span], reach: &Reach, mode: Mode, nobody_missed: bool) -> Verdict {
    judged_amid(&Timeline::default(), spans, reach, mode, nobody_missed)
}

fn judged_amid(
    timeline: &Timeline,
    spans: &[Span],
    reach: &Reach,
    mode: Mode,
    nobody_missed: bool,
) -> Verdict {
    let (errands, told, running) = (BTreeMap::new(), Told::default(), BTreeSet::new());
    let voters = ["a", "b", "c", "d"].map(str::to_owned);
    let around = Circumstances {
        reach,
        mode,
        timeline,
        timing: &timing(),
        pace: pace(),
        fenced_within: timing().fenced_within(&pace()),
        missed_within: timing().gap_of_silence(&pace()),
        voters: &voters,
        replicas: 1,
        known_dead: true,
        nobody_missed,
        losses: false,
        disks: false,
        shared_ids: BTreeSet::new(),
        nobody: Nobody::default(),
        errands: &errands,
        told: &told,
        accepted: &BTreeMap::new(),
        running: &running,
        arrived: 0,
        latest_clock: 100 * S,
        promises: &[],
        panics: &[],
    };
    let mut record = Record::default();
    spans.iter().for_each(|span| record.add(span));
    judge(&record, &Record::default(), &around)
}

#[test]
fn two_copies_without_a_cut_are_a_violation() {
    let spans = [span("a", 0, 3 * S), span("b", 2 * S, 5 * S)];
    let verdict = overlaps(&spans, &[]);
    assert_eq!(lasted(&verdict), [(S, None)]);
    assert_eq!(verdict.violations.len(), 2, "and the first was heard: {:?}", verdict.violations);
}

#[test]
fn one_copy_after_the_other_is_none() {
    let verdict = overlaps(&[span("a", 0, 2 * S), span("b", 2 * S, 5 * S)], &[]);
    assert!(verdict.overlaps.is_empty() && verdict.violations.is_empty());
    assert_eq!(verdict.checks[&Invariant::L4], 2);
}

#[test]
fn a_cut_allows_two_copies_until_shortly_after_its_end() {
    let cut = [window(S, Some(10 * S))];
    let within = overlaps(&[span("a", 0, 11 * S), span("b", 6 * S, 20 * S)], &cut);
    assert!(within.violations.is_empty(), "{:?}", within.violations);
    assert_eq!(lasted(&within), [(5 * S, Some(5 * S))]);
    assert_eq!(within.after_heal, [S]);
    let beyond = overlaps(&[span("a", 0, 12 * S), span("b", 8 * S, 20 * S)], &cut);
    assert_eq!(beyond.violations.len(), 1, "it did not end in time");
    let early = overlaps(&[span("a", 0, 10 * S), span("b", 4 * S, 20 * S)], &cut);
    assert_eq!(early.violations.len(), 1, "its owner was not missed for long enough");
    let both = overlaps(&[span("a", 2 * S, 10 * S), span("b", 3 * S, 20 * S)], &cut);
    assert!(both.violations.is_empty(), "started on both sides: {:?}", both.violations);
    let before = overlaps(&[span("a", 0, 2 * S), span("b", S / 2, 20 * S)], &cut);
    assert_eq!(before.violations.len(), 1);
}

#[test]
fn a_cut_that_comes_before_the_copies_of_another_have_ended_is_one_with_it() {
    let spans = [span("a", 0, 21 * S), span("b", 8 * S, 30 * S)];
    let cuts = |next| {
        let first = window(S, Some(10 * S));
        [first, window(next, Some(20 * S))]
    };
    let at_once = overlaps(&spans, &cuts(10 * S + S / 2)).violations;
    assert!(at_once.is_empty(), "{at_once:?}");
    let later = overlaps(&spans, &cuts(12 * S)).violations;
    assert_eq!(later.len(), 2, "they outlive the first, and each bound: {later:?}");
}

#[test]
fn who_is_heard_is_not_missed() {
    let hosts = ["a", "b"].map(str::to_owned);
    let one_way = |from: &str, to: &str| {
        let mut reach = Reach::default();
        reach.note(0, &hosts, BTreeSet::new());
        reach.note(10 * S, &hosts, BTreeSet::from([(from.to_owned(), to.to_owned())]));
        reach
    };
    let spans = [span("a", 0, 18 * S), span("b", 16 * S, 30 * S)];
    let missed = |reach: &Reach, nobody_missed| {
        let verdict = judged(&spans, reach, Mode::Available, nobody_missed);
        let label = Invariant::S3.to_string();
        let found = verdict.violations.iter().filter(|found| found.starts_with(&label));
        (found.count(), verdict.checks[&Invariant::S3])
    };
    assert_eq!(missed(&one_way("a", "b"), false), (0, 1), "silent for long enough");
    assert_eq!(missed(&one_way("b", "a"), false), (1, 1), "b hears a all the time");
    assert_eq!(missed(&one_way("a", "b"), true), (1, 2), "there was to be no reason");
}

#[test]
fn who_claims_without_pause_leaves_the_clock_behind() {
    let claimed = |epoch| {
        let spans = [Span { epoch, ..span("a", S, 2 * S) }];
        judged(&spans, &Reach::default(), Mode::Available, false).violations.len()
    };
    assert_eq!(claimed(100 * S + 4), 0);
    assert_eq!(claimed(100 * S + 9), 1);
}

#[test]
fn who_begins_a_task_behind_a_cut_misses_nobody() {
    let cut = |start| {
        let spans = [span("a", start, 8 * S), span("b", 5 * S, 8 * S)];
        let verdict = judged(&spans, &apart(&[window(2 * S, Some(8 * S))]), Mode::Available, true);
        let label = Invariant::S3.to_string();
        verdict.violations.iter().filter(|found| found.starts_with(&label)).count()
    };
    assert_eq!(cut(4 * S), 0, "both were asked for it");
    assert_eq!(cut(S), 1, "the first one was there before");
}

/// It begins no step before it has heard what others know, unlike who was only cut off.
#[test]
fn who_wakes_up_may_end_the_step_that_it_was_in() {
    let reach = apart(&[window(2 * S, Some(12 * S))]);
    let broken = |kind, ends| {
        let spans = [span("a", 0, 2 * S), span("b", 9 * S, 20 * S), span("a", 12 * S, ends)];
        let (whom, unheard) = ("a".to_owned(), Vec::new());
        let slept = Happening { kind, whom, from: 2 * S, until: Some(12 * S), unheard };
        let timeline = Timeline { happenings: vec![slept], ..Timeline::default() };
        let verdict = judged_amid(&timeline, &spans, &reach, Mode::Available, false);
        let label = Invariant::L7.to_string();
        verdict.violations.iter().any(|found| found.starts_with(&label))
    };
    assert!(!broken(FaultKind::Suspend, 12 * S + S / 5));
    assert!(broken(FaultKind::Suspend, 12 * S + S / 2));
    assert!(broken(FaultKind::Pause, 12 * S + S / 2));
    assert!(!broken(FaultKind::Freeze, 12 * S + S / 2), "it cannot know");
}

/// The winner is stalled when the frozen machine wakes, so their copies meet only later.
#[test]
fn in_quorum_a_frozen_machine_goes_on_beside_the_winner_until_a_cut_fences_one() {
    let (woke, within) = (12 * S, nanos(timing().fenced_within(&pace())));
    let broken = |kinds: &[FaultKind], ends| {
        let spans = [span("b", 9 * S, 11 * S), span("a", woke, ends), span("b", 15 * S, 30 * S)];
        let happening = |&kind| {
            let until = (kind != FaultKind::Cut).then_some(woke);
            Happening { kind, whom: "a".to_owned(), from: 2 * S, until, unheard: Vec::new() }
        };
        let happenings = kinds.iter().map(happening).collect();
        let timeline = Timeline { happenings, ..Timeline::default() };
        let reach = apart(&[window(2 * S, None)]);
        let verdict = judged_amid(&timeline, &spans, &reach, Mode::Quorum, false);
        let label = Invariant::F1.to_string();
        let is_broken = verdict.violations.iter().any(|found| found.starts_with(&label));
        assert_eq!(verdict.excused.contains_key(&Excuse::FrozenOwner), !is_broken);
        is_broken
    };
    assert!(!broken(&[FaultKind::Freeze, FaultKind::Cut], woke + within));
    assert!(broken(&[FaultKind::Freeze, FaultKind::Cut], woke + within + 1));
    assert!(broken(&[FaultKind::Freeze], woke + within), "its peers tell it");
    assert!(broken(&[FaultKind::Suspend, FaultKind::Cut], woke + within), "its clock tells it");
}

/// The loser stops as soon as it is told, the winner begins a round of gossip after it was heard again.
#[test]
fn a_winner_that_has_just_woken_up_may_keep_a_task_waiting() {
    let spans = [span("a", 0, 11 * S), span("b", 11 * S + S / 2, 20 * S)];
    let reach = apart(&[window(S, Some(10 * S))]);
    let stopped_last = |whom: &str, until| {
        let (kind, whom, unheard) = (FaultKind::Suspend, whom.to_owned(), Vec::new());
        let slept = Happening { kind, whom, from: 2 * S, until: Some(until), unheard };
        let timeline = Timeline { happenings: vec![slept], ..Timeline::default() };
        let verdict = judged_amid(&timeline, &spans, &reach, Mode::Available, false);
        let label = Invariant::S7.to_string();
        verdict.violations.iter().any(|found| found.starts_with(&label))
    };
    assert!(!stopped_last("b", 11 * S - S / 10));
    assert!(!stopped_last("a", 11 * S - S / 10));
    assert!(stopped_last("b", 5 * S), "that was long ago");
    assert!(stopped_last("c", 11 * S), "that was somebody else");
}

/// A node that nobody hears stops F + S + ε after that, at most; halves that hear themselves go on.
#[test]
fn in_other_modes_a_cut_allows_less() {
    let hosts = ["a", "b", "c", "d"].map(str::to_owned);
    let cut_off = |side: &[&str]| {
        let mut reach = Reach::default();
        let (within, without): (Vec<_>, Vec<_>) =
            hosts.iter().cloned().partition(|host| side.contains(&host.as_str()));
        let pairs = within.iter().flat_map(|a| without.iter().map(|b| (a.clone(), b.clone())));
        reach.note(0, &hosts, BTreeSet::new());
        reach.note(S, &hosts, pairs.collect());
        reach.note(60 * S, &hosts, BTreeSet::new());
        reach
    };
    // Both were started while the one was cut off: for F + S + ε.
    let started = |stop| [span("a", 2 * S, stop), span("b", 3 * S, 70 * S)];
    let found = |spans: &[Span], side: &[&str], mode| {
        judged(spans, &cut_off(side), mode, false).violations.len()
    };
    let (soon, late) = (started(9 * S), started(10 * S));
    assert_eq!(found(&soon, &["a"], Mode::Lonely), 0);
    assert_eq!(found(&late, &["a"], Mode::Lonely), 1);
    assert_eq!(found(&late, &["a"], Mode::Available), 0);
    assert_eq!(found(&late, &["a", "c"], Mode::Lonely), 0);
    assert_eq!(found(&soon, &["a"], Mode::Quorum), 2, "twice, and too long without a majority");
}

#[test]
fn a_gap_is_when_no_copy_runs() {
    let spans = [span("a", 0, 2 * S), span("b", S, 4 * S), span("c", 5 * S, 6 * S)];
    let lengths = |record: &Record| {
        let gaps = gaps(record, &spans);
        gaps.iter().map(|gap| gap.stop - gap.start).collect::<Vec<_>>()
    };
    let mut record = Record::default();
    assert_eq!(lengths(&record), [S]);
    record.done.insert("t".to_owned(), vec![(4 * S, life("b"))]);
    assert!(lengths(&record).is_empty(), "it had ended");
}

/// What is wrong with what was told and seen, where only `a` runs in the end.
fn judged_told(
    errands: &BTreeMap<String, (Nanos, Errand)>,
    told: &Told,
    record: &Record,
    holders: &Record,
) -> Vec<String> {
    let around = Circumstances {
        reach: &Reach::default(),
        mode: Mode::Available,
        timeline: &Timeline::default(),
        timing: &timing(),
        pace: pace(),
        fenced_within: timing().fenced_within(&pace()),
        missed_within: timing().gap_of_silence(&pace()),
        replicas: 1,
        known_dead: true,
        nobody_missed: false,
        losses: false,
        disks: false,
        voters: &[],
        shared_ids: BTreeSet::new(),
        nobody: Nobody::default(),
        errands,
        told,
        accepted: &BTreeMap::new(),
        running: &BTreeSet::from(["a".to_owned()]),
        arrived: 0,
        latest_clock: 100 * S,
        promises: &[],
        panics: &[],
    };
    judge(record, holders, &around).violations
}

#[test]
fn a_task_that_is_lost_or_wrong_is_a_violation() {
    let errand = Errand { steps: 3, step_ms: 1, ..Errand::default() };
    let errands = BTreeMap::from([("t".to_owned(), (0, errand))]);
    let mut told = Told::default();
    let life = life("a");
    let mut record = Record::default();
    let judged =
        |record: &Record, told: &Told| judged_told(&errands, told, record, &Record::default());
    assert_eq!(judged(&record, &told).len(), 4, "not taken on, not done, no result, not known");

    told.taken_on.insert("t".into());
    record.done.insert("t".into(), vec![(S, life.clone())]);
    let states = BTreeMap::from([("t".to_owned(), TaskState::Finished)]);
    told.known.insert(life.clone(), states);
    told.outputs.insert("t".into(), Ok(2));
    assert_eq!(judged(&record, &told).len(), 1, "a wrong result");

    told.outputs.insert("t".into(), Ok(3));
    assert!(judged(&record, &told).is_empty());

    record.done.insert("t".into(), vec![(S, life.clone()), (S, life)]);
    assert_eq!(judged(&record, &told).len(), 1, "twice");
}

#[test]
fn a_name_that_nodes_see_in_other_hands_than_hold_it_is_a_violation() {
    let found = |holding: &[(&str, &str, u64)], seen: &[(&str, &str, u64)]| {
        let mut holders = Record::default();
        holding.iter().for_each(|(name, host, epoch)| holders.hold(name, &life(host), *epoch));
        let seen = seen
            .iter()
            .map(|(name, host, epoch)| ((*name).to_owned(), ((*host).to_owned(), *epoch)));
        let held = BTreeMap::from([(life("a"), seen.collect())]);
        let told = Told { held, ..Told::default() };
        let found = judged_told(&BTreeMap::new(), &told, &Record::default(), &holders);
        found.iter().map(|found| found[..2].to_owned()).collect::<Vec<_>>()
    };
    let (one, other) = (("local-1", "a", 5), ("local-1", "b", 4));
    assert!(found(&[one], &[one]).is_empty());
    assert_eq!(found(&[one, other], &[one]), ["V2"], "two hold it");
    assert_eq!(found(&[], &[one]), ["V2"], "nobody does");
    let members = [("group-1/~1", "a", 1), ("group-1/~2", "b", 2)];
    assert!(found(&members, &members).is_empty());
    assert_eq!(found(&members, &members[..1]), ["V2"], "one is missing");
    assert_eq!(found(&[one, other], &[other]), ["L3", "V2"], "a sink would refuse its token");
}

#[test]
fn a_lock_that_two_have_or_whose_tokens_descend_is_a_violation() {
    let found = |name: &str, spans: [Span; 2]| {
        let mut holders = Record::default();
        spans.into_iter().for_each(|span| holders.add(&Span { task: name.into(), ..span }));
        judged_told(&BTreeMap::new(), &Told::default(), &Record::default(), &holders)
    };
    let at_once = || [span("a", 0, 3 * S), span("b", 2 * S, 5 * S)];
    let found_at_once = found("lock-1", at_once());
    assert!(found_at_once[0].starts_with("L4") && found_at_once.len() == 1, "{found_at_once:?}");
    assert!(found("local-1", at_once()).is_empty(), "until they hear each other");
    let lower = [span("a", 0, S), Span { epoch: 1, ..span("b", 2 * S, 3 * S) }];
    assert!(found("lock-1", lower)[0].starts_with("L3"));
}

#[test]
fn a_call_that_another_answers_or_that_was_served_after_all_is_a_violation() {
    let found = |came: Result<(&str, u64), MailError>, served| {
        let came = came.map(|(name, said)| (name.to_owned(), said));
        let call = Call { came: Some(("p".to_owned(), came)), served };
        let calls = BTreeMap::from([(1, call)]);
        let told = Told { calls, ..Told::default() };
        judged_told(&BTreeMap::new(), &told, &Record::default(), &Record::default()).len()
    };
    assert_eq!(found(Ok(("p", 1)), true), 0);
    assert_eq!(found(Ok(("q", 1)), true), 1, "another process's answer");
    assert_eq!(found(Ok(("p", 2)), true), 1, "the answer to another call");
    let nobody = || Err(MailError::NotFound { name: "p".to_owned() });
    assert_eq!(found(nobody(), false), 0);
    assert_eq!(found(nobody(), true), 1, "it was served");
}
