use super::*;
use crate::claim::Spec;
use crate::ids::{Kind, Name, RunId};
use crate::rows::placement::{Origin, PlacementResult};

/// A node beside peers, with a queue of its own. Its runs never end, unless a test lowers `load`.
struct Worker {
    reconciler: Reconciler,
    now_ms: u64,
    load: usize,
    least_load: usize,
    slots: usize,
    quiet_runs: usize,
    /// The kind and the origin of each run in the store, the next one last.
    queue: Vec<(&'static str, Origin)>,
    fetched: u128,
}

impl Worker {
    fn new() -> Self {
        let settings = Settings { max_announced: MAX_ANNOUNCED, ..Settings::default() };
        let reconciler = Reconciler::new(settings);
        Self {
            reconciler,
            now_ms: 0,
            load: 0,
            least_load: 0,
            slots: 10_000,
            quiet_runs: 0,
            queue: Vec::new(),
            fetched: 0,
        }
    }

    fn busy() -> Self {
        let mut worker = Self::new();
        worker.enqueue("job", 100);
        worker.work_for(400);
        worker.load = 0;
        worker
    }

    fn enqueue(&mut self, kind: &'static str, count: usize) {
        self.queue.extend(vec![(kind, Origin::Queued); count]);
        self.reconciler.handle(at(self.now_ms), Input::Notified);
    }

    /// Polls whenever a poll is due. Returns the numbers of announced and of quiet runs.
    fn work_for(&mut self, ms: u64) -> (usize, usize) {
        let mut are_quiet = Vec::new();
        for _ in 0..ms {
            while let Some(poll) = self.poll() {
                are_quiet.extend(self.answer(poll));
            }
            self.now_ms += 1;
        }
        let quiet = are_quiet.iter().filter(|it| **it).count();
        (are_quiet.len() - quiet, quiet)
    }

    fn poll(&mut self) -> Option<Poll> {
        let kind = |kind| KindCapacity {
            kind: Kind::new(kind).unwrap(),
            slots: 10_000,
            waiting_for_slot: 0,
            share: PollShare::Even { least_load: self.least_load },
            short_ends: 0,
            is_shared: false,
        };
        let (kinds, load) = (vec![kind("job"), kind("rare")], self.load);
        let capacity = Capacity {
            slots: self.slots,
            load,
            quiet_runs: self.quiet_runs,
            kinds,
            takes_sleepers: true,
            is_store_up: true,
        };
        match self.reconciler.handle(at(self.now_ms), Input::Capacity(capacity)).pop()? {
            Output::Poll(poll) => Some(poll),
            other => panic!("{other:?}"),
        }
    }

    fn answer(&mut self, poll: Poll) -> Vec<bool> {
        let now = at(self.now_ms);
        let runs = self.queue.split_off(self.queue.len().saturating_sub(poll.room));
        let runs = runs.into_iter().map(|(kind, origin)| {
            self.fetched += 1;
            let (name, kind) =
                (Name::new(self.fetched.to_string()).unwrap(), Kind::new(kind).unwrap());
            let run = RunId { number: 0, uuid: Uuid::from_u128(self.fetched) };
            let (args, nodes, context) = Default::default();
            let spec = Spec { name: name.clone(), run, kind: kind.clone(), args, nodes, context };
            Assignment { name, run: run.uuid, kind, spec: Ok(spec), origin, grant: None }
        });
        let answer = Answer { runs: runs.collect(), received_at: now.timer, ..Answer::default() };
        let output = self.reconciler.handle(now, Input::Answered(poll, answer)).pop();
        let Some(Output::ExchangeCommands { fetched, .. }) = output else { panic!("{output:?}") };
        let exchanged = Input::CommandsExchanged { fetched, has_stored_pause: false };
        let mut are_quiet = Vec::new();
        for output in self.reconciler.handle(now, exchanged) {
            if let Output::Place(spec, placement) = output {
                self.load += usize::from(placement.is_quiet());
                are_quiet.push(placement.is_quiet());
                self.reconciler.handle(now, Input::Placed(spec.name, PlacementResult::Taken));
            }
        }
        are_quiet
    }
}

#[test]
fn a_node_announces_the_beginning_of_a_burst_and_all_of_a_trickle() {
    let mut worker = Worker::new();
    worker.enqueue("job", 3000);
    assert_eq!(worker.work_for(900), (MAX_ANNOUNCED, 3000 - MAX_ANNOUNCED));
    worker.work_for(6000);
    for _ in 0..100 {
        worker.enqueue("job", 1);
        assert_eq!(worker.work_for(200), (1, 0));
    }
}

#[test]
fn a_node_stays_busy_between_waves() {
    let mut worker = Worker::busy();
    for _ in 0..5 {
        worker.work_for(3500);
        worker.load = 0;
        worker.enqueue("job", 50);
        assert_eq!(worker.work_for(500), (0, 50));
    }
}

#[test]
fn a_busy_node_announces_other_kinds_and_runs_that_have_run_before() {
    let mut worker = Worker::busy();
    worker.enqueue("job", 5);
    worker.enqueue("rare", 8);
    worker.queue.extend([Origin::Orphaned, Origin::Retried, Origin::Woken].map(|it| ("job", it)));
    assert_eq!(worker.work_for(100), (8 + 3, 5));
}

#[test]
fn busy_nodes_fill_up_to_the_same_load() {
    let loads_after = |ms| {
        [(0, 500), (0, 0), (500, 0)].map(|(load, least_load)| {
            let mut worker = Worker { load, least_load, ..Worker::busy() };
            worker.enqueue("job", 5000);
            worker.work_for(ms);
            worker.load
        })
    };
    let [emptiest, empty, fullest] = loads_after(200);
    assert!(emptiest >= 500 && (50..200).contains(&empty), "{emptiest} {empty}");
    assert_eq!(fullest, 500);
    let [_, empty, fullest] = loads_after(450);
    assert!(empty == fullest && fullest > 500, "{empty} {fullest}");
}

#[test]
fn short_runs_do_not_raise_the_ceiling_for_the_long_ones_behind_them() {
    let mut worker = Worker::busy();
    worker.enqueue("job", 100_000);
    for _ in 0..500 {
        worker.load = 0;
        worker.now_ms += 1;
        if let Some(poll) = worker.poll() {
            worker.answer(poll);
        }
    }
    worker.load = 0;
    let (_, long) = worker.work_for(1);
    assert!((32..=100).contains(&long), "{long}");
}

#[test]
fn a_node_gathers_free_slots_only_while_many_quiet_runs_are_about_to_end() {
    for (slots, quiet_runs, fetched) in [(1, 100, 5), (12, 100, 1000), (1, 7, 1000)] {
        let mut worker =
            Worker { slots, quiet_runs, load: 1 << 20, least_load: 1 << 30, ..Worker::busy() };
        worker.enqueue("job", 1000);
        assert_eq!(worker.work_for(100), (0, fetched), "{slots} {quiet_runs}");
    }
}

#[test]
fn a_failed_poll_reveals_the_quiet_runs() {
    let outputs = Worker::busy().reconciler.handle(at(400), Input::PollFailed);
    assert_eq!(outputs, [Output::RevealQuietRuns]);
}
