#![allow(clippy::unwrap_used)]

use super::*;
use crate::controls::{ControlChange, Settings, Target};
use crate::ids::RunId;
use crate::queue::QueuedTask;
use crate::rates::Rate;

const RUN: Uuid = Uuid::max();
const FAILED: Uuid = Uuid::from_u128(7);
const NOW_MS: u64 = 1000;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// The first letter of the name is the kind.
fn waiter(text: &str, priority: i32) -> QueuedTask {
    let (run, kind) = (RunId { number: 0, uuid: RUN }, Kind::new(&text[..1]).unwrap());
    let spec =
        Spec { name: name(text), run, kind, args: Default::default(), nodes: None, context: None };
    QueuedTask { spec, priority, not_before_ms: 0, limit: None }
}

fn keyed(text: &str) -> QueuedTask {
    QueuedTask { limit: Some((name("key"), 9)), ..waiter(text, 0) }
}

/// The nodes' answer to a start.
enum Placed {
    Started,
    Full,
    Refused,
}

struct Driver {
    queue: Queue,
    gates: Gates,
    controls: Controls,
    backoff: Backoff,
    has_retries: bool,
    now: Time,
}

impl Driver {
    fn new(waiters: impl IntoIterator<Item = QueuedTask>) -> Self {
        let (mut queue, gates, controls) = <(Queue, _, _)>::default();
        waiters.into_iter().for_each(|waiter| queue.add(waiter));
        Self {
            queue,
            gates,
            controls,
            backoff: REFUSED_BACKOFF,
            has_retries: false,
            now: Time::ZERO,
        }
    }

    fn with(mut self, change: ControlChange) -> Self {
        let mut settings = Settings::default();
        settings.record_change(&change, 1);
        self.controls = settings.controls();
        self
    }

    fn begin(&mut self) -> Pass {
        self.gates.reopen(&mut self.queue, &self.controls, self.now);
        Pass::begin(&mut self.queue, NOW_MS)
    }

    /// Returns the steps of one pass, and the time until the next.
    fn pass(&mut self, place: impl Fn(&str) -> Placed) -> (Vec<String>, Duration) {
        let (mut pass, mut steps) = (self.begin(), Vec::new());
        let Self { queue, gates, controls, backoff, has_retries, now } = self;
        while let Some(next) = pass.next(queue, gates, controls, *now, *has_retries) {
            match next {
                Next::Readmit(priority) => steps.push(format!("readmit {priority}")),
                Next::Start { spec, key, .. } => {
                    steps.push(spec.name.to_string());
                    match place(spec.name.as_str()) {
                        Placed::Started => {
                            pass.started(queue, &spec.name, RUN);
                            key.iter().for_each(|key| gates.started(key, controls, *now));
                        }
                        Placed::Full => pass.found_full(spec.kind),
                        Placed::Refused => pass.refuse(spec.kind),
                    }
                }
            }
        }
        let until_open = gates.reopen(queue, controls, *now);
        (steps, pass.finish(queue, backoff).min(until_open))
    }
}

#[test]
fn tasks_start_in_order_and_an_empty_queue_needs_no_pass() {
    let (steps, delay) = Driver::new([waiter("a1", 0), waiter("b1", 5)]).pass(|_| Placed::Started);
    assert_eq!(steps, ["b1", "a1"]);
    assert_eq!(delay, Duration::MAX);
}

#[test]
fn a_full_kind_is_tried_twice_and_once_more_after_another_start() {
    let mut driver = Driver::new(["a1", "a2", "b1", "b2"].map(|it| waiter(it, 0)));
    let (steps, _) =
        driver.pass(|it| if it.starts_with('a') { Placed::Full } else { Placed::Started });
    assert_eq!(steps, ["a1", "a1", "b1", "a1", "b2"]);
}

#[test]
fn passes_that_start_nothing_back_off_until_one_does() {
    let mut driver = Driver::new([waiter("a1", 0), waiter("b1", 0)]);
    let delays = [(); 8].map(|()| driver.pass(|_| Placed::Refused).1.as_millis());
    assert_eq!(delays, [5, 10, 20, 40, 80, 160, 200, 200]);
    let (steps, delay) =
        driver.pass(|it| if it == "b1" { Placed::Started } else { Placed::Refused });
    assert_eq!(steps, ["a1", "b1"]);
    assert_eq!(delay.as_millis(), 5);
}

#[test]
fn a_long_queue_is_served_in_passes_without_a_delay() {
    let mut driver = Driver::new((0..300).map(|n| waiter(&format!("a{n}"), 0)));
    let (steps, delay) = driver.pass(|_| Placed::Started);
    assert_eq!((steps.len(), delay), (MAX_STEPS, Duration::ZERO));
}

#[test]
fn a_pass_is_overdue_only_after_its_first_start() {
    let mut driver = Driver::new([waiter("a1", 0)]);
    let mut pass = driver.begin();
    assert!(!pass.is_overdue(&driver.queue, Duration::MAX));
    pass.started(&mut driver.queue, &name("a1"), RUN);
    assert!(!pass.is_overdue(&driver.queue, MAX_PASS_TIME / 2));
    assert!(pass.is_overdue(&driver.queue, MAX_PASS_TIME));
}

#[test]
fn retried_runs_are_readmitted_before_each_lower_priority() {
    let mut driver = Driver::new([waiter("a1", 5), waiter("a2", 5), waiter("a3", 0)]);
    driver.has_retries = true;
    let (steps, _) = driver.pass(|_| Placed::Started);
    assert_eq!(steps, ["readmit 5", "a1", "a2", "readmit 0", "a3", "readmit -2147483648"]);
}

#[test]
fn paused_kinds_and_keys_are_skipped() {
    for target in [Target::kind("a"), Target::key("key")] {
        let pause = ControlChange::Pause(target.unwrap(), "outage".into());
        let mut driver = Driver::new([keyed("a1"), waiter("b1", 0)]).with(pause);
        assert_eq!(driver.pass(|_| Placed::Started).0, ["b1"]);
    }
}

#[test]
fn the_next_pass_comes_when_a_rate_allows_a_start() {
    let rate = ControlChange::SetRate(name("key"), Some(Rate::per_minute(1)));
    let mut driver = Driver::new([keyed("a1"), keyed("a2")]).with(rate);
    let (steps, delay) = driver.pass(|_| Placed::Started);
    assert_eq!(steps, ["a1"]);
    assert!((59..=60).contains(&delay.as_secs()), "{delay:?}");
    driver.now = driver.now + delay;
    assert_eq!(driver.pass(|_| Placed::Started).0, ["a2"]);
}

#[test]
fn the_next_pass_comes_when_a_delayed_task_is_due() {
    let mut driver = Driver::new([QueuedTask { not_before_ms: NOW_MS + 70, ..waiter("a1", 0) }]);
    assert_eq!(driver.pass(|_| Placed::Started), (Vec::new(), Duration::from_millis(70)));
}

#[test]
fn a_task_outlasts_the_undo_of_the_run_before_it() {
    let mut driver = Driver::new([]);
    driver.queue.add_follow_up(waiter("a1", 0), Some(FAILED));
    for is_first in [true, false] {
        let mut pass = driver.begin();
        pass.follow_undo(&mut driver.queue, &name("a1"), FAILED);
        assert_eq!(pass.has_changed(&driver.queue), is_first);
    }
    driver.queue.observe(&name("a1"), Some(ObservedRun::Cancelled(FAILED)));
    assert_eq!(driver.pass(|_| Placed::Started).0, ["a1"]);
}
