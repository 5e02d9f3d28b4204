#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

const RUN: Uuid = Uuid::max();
const OTHER: Uuid = Uuid::from_u128(7);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn waiter(text: &str) -> QueuedTask {
    let (run, kind) = (RunId { number: 0, uuid: RUN }, Kind::new("k").unwrap());
    let spec = Spec {
        name: name(text),
        run,
        kind,
        args: vec![0; 4096].into(),
        nodes: None,
        context: None,
    };
    QueuedTask { spec, priority: 0, not_before_ms: 0, limit: None }
}

fn limited(text: &str) -> QueuedTask {
    QueuedTask { limit: Some((name("key"), 1)), ..waiter(text) }
}

fn queue(waiters: impl IntoIterator<Item = QueuedTask>) -> Queue {
    let mut queue = Queue::default();
    waiters.into_iter().for_each(|waiter| queue.add(waiter));
    queue
}

fn add_child(queue: &mut Queue, text: &str) {
    queue.add(queue.child_task(waiter(text).spec));
}

/// The tasks that would start, in order, if none of them ended.
fn starts(queue: &Queue) -> Vec<String> {
    let mut queue = queue.clone();
    std::iter::from_fn(|| {
        let Spec { name, run, .. } = queue.next(&BTreeSet::new())?.spec.clone();
        queue.observe(&name, Some(ObservedRun::Live(run.uuid)));
        Some(name.to_string())
    })
    .collect()
}

fn restored(queue: &Queue) -> Queue {
    rmp_serde::from_slice(&rmp_serde::to_vec_named(queue).unwrap()).unwrap()
}

#[test]
fn turns_go_by_priority_then_by_arrival_once_their_time_has_come() {
    let tasks = [("old", 0, 0), ("later", 9, 11), ("young", 0, 10), ("high", 1, 0), ("old", 5, 0)];
    let of =
        |(text, priority, not_before_ms)| QueuedTask { priority, not_before_ms, ..waiter(text) };
    let mut queue = queue(tasks.map(of));
    assert_eq!(queue.release_due(10), Some(11));
    assert_eq!(starts(&queue), ["high", "old", "young"]);
}

#[test]
fn a_start_that_the_checkpoint_lacks_takes_a_slot_until_it_ends() {
    let mut queue = queue(["a", "b"].map(limited));
    let knows = |seen| move |of: &Name| (*of == name("a")).then_some(seen);
    assert!(!queue.catch_up(knows(ObservedRun::Ended(OTHER))), "the run before it");
    assert!(queue.catch_up(knows(ObservedRun::Live(RUN))));
    assert!(queue.queued() == 1 && queue.is_limited(queue.get(&name("b")).unwrap()));
    assert!(queue.catch_up(knows(ObservedRun::Ended(RUN))));
    assert_eq!(starts(&queue), ["b"]);
}

#[test]
fn both_sides_of_a_partition_keep_their_tasks_and_cancellations() {
    let side = |own, cancels| {
        let mut queue = queue(["x", "y", own].map(waiter));
        queue.cancel(&name(cancels), RUN);
        queue
    };
    let mut merged = side("a", "x");
    merged.merge(side("b", "y"));
    assert_eq!(starts(&merged), ["a", "b"]);
    merged.merge(side("c", "y"));
    assert_eq!(starts(&merged), ["a", "b", "c"]);
    assert!(merged.cancelled(&name("y")).is_some());
}

#[test]
fn queue_that_is_full_of_args_still_takes_children() {
    let mut full = queue((0..CAPACITY.1 / 4096).map(|number| waiter(&number.to_string())));
    assert!(!full.has_capacity_for(&waiter("x")));
    assert!(full.has_capacity_for(&full.child_task(waiter("p~ffffffff/c").spec)));
    full.observe(&name("7"), Some(ObservedRun::Live(RUN)));
    assert!(full.has_capacity_for(&waiter("x")));
}

#[test]
fn child_has_its_parents_priority_but_not_its_limit_and_goes_before_new_parents() {
    let urgent = |text| QueuedTask { priority: 5, ..limited(text) };
    let mut queue =
        queue([urgent("p"), QueuedTask { limit: None, ..urgent("next") }, waiter("bulk")]);
    queue.observe(&name("p"), Some(ObservedRun::Live(RUN)));
    let mut queue = restored(&queue);
    let children = ["q~ffffffff/c", "p~ffffffff/c", "p+ffffffff/d~00000007/e", "p~00000007/old"];
    children.into_iter().for_each(|child| add_child(&mut queue, child));
    let expected = [children[2], children[1], "next", children[0], children[3], "bulk"];
    assert_eq!(starts(&queue), expected);
    assert!(!queue.would_be_next(&queue.child_task(waiter("p~ffffffff/late").spec)));
    assert!(
        queue.would_be_next(&queue.child_task(waiter("p~ffffffff/c~00000007/e~00000007/f").spec))
    );
}

#[test]
fn queued_child_joins_a_run_that_has_ended() {
    let mut queue = Queue::default();
    add_child(&mut queue, "p~ffffffff/c");
    assert!(queue.observe(&name("p~ffffffff/c"), Some(ObservedRun::Ended(OTHER))));
    assert_eq!(queue.queued(), 0);
}

#[test]
fn cancelled_parent_takes_only_its_own_attached_children_along() {
    let mut queue = Queue::default();
    for child in ["p~ffffffff/c", "p+ffffffff/detached", "p~00000007/older", "q~ffffffff/c"] {
        add_child(&mut queue, child);
    }
    let mut queue = restored(&queue);
    assert!(queue.catch_up(|of| (*of == name("p")).then_some(ObservedRun::Cancelled(RUN))));
    assert_eq!(starts(&queue), ["p+ffffffff/detached", "p~00000007/older", "q~ffffffff/c"]);
    assert!(queue.cancelled(&name("p~ffffffff/c")).is_some());
}

#[test]
fn follow_up_waits_for_the_live_run_and_has_the_latest_options() {
    let (mut queue, task) = (Queue::default(), name("t"));
    queue.add_follow_up(waiter("t"), Some(OTHER));
    let mut later = QueuedTask { priority: 3, ..waiter("t") };
    later.spec.run.uuid = Uuid::from_u128(8);
    queue.add_follow_up(later, Some(OTHER));
    let mut queue = restored(&queue);
    queue.catch_up(|_| Some(ObservedRun::Live(OTHER)));
    assert_eq!((queue.queued(), starts(&queue).len()), (1, 0));

    let mut cancelled = queue.clone();
    cancelled.observe(&task, Some(ObservedRun::Cancelled(OTHER)));
    assert_eq!(cancelled.queued(), 0);

    queue.observe(&task, Some(ObservedRun::Ended(OTHER)));
    assert_eq!(queue.next(&BTreeSet::new()), Some(&QueuedTask { priority: 3, ..waiter("t") }));
}

proptest! {
    #[test]
    fn index_chooses_the_task_that_a_scan_would(
        steps in prop::collection::vec((0..6_u8, 0..12_u8, 0..3_i32, 0..3_u8, 1..3_u32, 0..40_u64), 0..80),
    ) {
        let (mut queue, mut now_ms) = (Queue::default(), 0);
        for (action, task, priority, key, max, not_before_ms) in steps {
            let task = name(&task.to_string());
            let kind = Kind::new(format!("k{}", not_before_ms % 2)).unwrap();
            match action {
                0 | 1 => {
                    let limit = (key > 0).then(|| (name(&key.to_string()), max));
                    let spec = Spec { kind: kind.clone(), ..waiter(task.as_str()).spec };
                    queue.add(QueuedTask { spec, priority, not_before_ms, limit });
                }
                2 => drop(queue.observe(&task, Some(ObservedRun::Live(RUN)))),
                3 => drop(queue.observe(&task, None)),
                4 => queue.cancel(&task, RUN),
                _ => queue = restored(&queue),
            }
            now_ms += 1;
            queue.release_due(now_ms);
            let refused = BTreeSet::from_iter((key == 0).then_some(kind));
            let taken = |key| queue.started.values().filter(|it| it.key.as_ref() == Some(key)).count();
            let expected = (queue.queued.values())
                .filter(|(_, it)| it.not_before_ms <= now_ms && !refused.contains(&it.spec.kind))
                .filter(|(_, it)| it.limit.as_ref().is_none_or(|(key, max)| taken(key) < *max as usize))
                .min_by_key(|(arrival, it)| (-it.priority, *arrival));
            prop_assert_eq!(queue.next(&refused), expected.map(|(_, waiter)| waiter));
        }
        queue.catch_up(|_| Some(ObservedRun::Ended(RUN)));
        prop_assert!(queue.order.is_empty() && queue.args_bytes == 0);
    }
}

#[test]
fn a_first_run_gives_way_only_to_an_end_that_is_retained() {
    let mut first = waiter("job");
    first.mark_as_first_run();
    let mut queue = queue([first]);
    assert!(!queue.observe(&name("job"), Some(ObservedRun::Expired(OTHER))));
    assert!(queue.observe(&name("job"), Some(ObservedRun::Ended(OTHER))));
    assert_eq!(queue.queued(), 0);
}
