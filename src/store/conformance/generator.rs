//! Random requests.

use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::Violation;
use super::row_laws::HOUR;
use crate::rules::controls::{ControlChange, Target};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::trace::TraceContext;
use crate::store::{
    Action, Change, Checkpoint, Claim, End, Enqueue, Filter, Held, Offer, Order, Poll, Sleep,
    State, StoredSignal, Work,
};

/// Two unrelated tasks, and the descendants of the first task's runs with the tags 0 and 1.
const FAMILY: [&str; 7] = [
    "p",
    "q",
    "p~00000000/a",
    "p~00000001/a",
    "p+00000000/b",
    "p~00000000/a~00000000/c",
    "p~00000000/a+00000000/d",
];
pub(super) const ABOVE_ANY_TIME: u64 = 1 << 60;

pub(super) struct RequestGenerator {
    rng: SmallRng,
    /// In each name, kind and key, so that seeds share a store without meeting.
    seed: String,
}

impl RequestGenerator {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: SmallRng::seed_from_u64(seed), seed: seed.to_string() }
    }

    pub(super) fn name(&mut self) -> Result<Name, Violation> {
        let last = self.pick(FAMILY);
        Ok(Name::new(format!("{}/{last}", self.seed))?)
    }

    /// Returns an id that is mostly greater than those of earlier requests.
    pub(super) fn run(&mut self, request: usize) -> Uuid {
        let time = request as u128 + u128::from(self.below(50));
        Uuid::from_u128(time << 80 | u128::from(self.below(4) / 3))
    }

    pub(super) fn action(&mut self, held: Option<Held>) -> Result<Action, Violation> {
        let signal = Name::new(self.pick(["yes", "it's {no}, \"ü\""]))?;
        let id = self.pick([i64::MIN, -1, 2, 3, i64::MAX]);
        Ok(match (self.below(17), held) {
            (0..5, Some(held)) => Action::Sleep(Sleep {
                held,
                checkpoint: Checkpoint { seq: self.below(8).into(), bytes: self.bytes() },
                delay: self.pick([Duration::ZERO, HOUR, HOUR]),
                listens: self.below(2) == 0,
                signals: self.maybe(|_| signal).into_iter().collect(),
                error: self.maybe(|_| "it's late".into()),
            }),
            (0..2, _) | (5, _) => Action::Retry,
            (2..8, _) => Action::Wake,
            (8, _) => self.pick([Action::Pause, Action::Quarantine("poison ü".into())]),
            (9, _) => Action::Resume,
            (10..12, _) => Action::Cancel { retention: HOUR },
            (12..15, _) => {
                let mut signal = StoredSignal::new(id, signal, self.bytes());
                signal.trace =
                    TraceContext::new(&format!("00-{id:032x}-{:016x}-01", self.below(2)), "a='b'");
                Action::Signal(signal)
            }
            _ => Action::Consume(vec![id, 2]),
        })
    }

    /// Returns a command with a version that is below or above any time, or none.
    pub(super) fn versioned(&mut self) -> Option<(Action, u64)> {
        (self.below(3) == 0).then(|| {
            let actions = [Action::Pause, Action::Pause, Action::Resume, Action::Resume];
            let action = self.rarely(|_| Action::Cancel { retention: HOUR });
            let version = self.pick([1, 1, 1, ABOVE_ANY_TIME]) + u64::from(self.below(20));
            (action.unwrap_or_else(|| self.pick(actions)), version)
        })
    }

    pub(super) fn bulk_action(&mut self) -> Action {
        self.pick([
            Action::Cancel { retention: HOUR },
            Action::Retry,
            Action::Pause,
            Action::Resume,
        ])
    }

    pub(super) fn targets(&self) -> Result<[Target; 2], Violation> {
        Ok([Target::Kind(self.kind()?), Target::Key(self.key()?)])
    }

    /// Sets no rates, whose effect depends on the store's clock.
    pub(super) fn control(&mut self) -> Result<ControlChange, Violation> {
        let target = self.pick(self.targets()?);
        Ok(match self.below(3) {
            0 => ControlChange::Pause(target, String::new()),
            _ => ControlChange::Resume(target),
        })
    }

    pub(super) fn filter(&mut self) -> Result<Filter, Violation> {
        use State::*;
        let states = [Paused, Quarantined, Finished, Failed, Cancelled, Waiting];
        let prefix =
            self.maybe(|generator| generator.pick(["", "p", "p~", "p~00000000/", "_", "%", "\\"]));
        Ok(Filter {
            reported: false,
            parked: None,
            kinds: if prefix.is_none() { vec![self.kind()?] } else { Vec::new() },
            prefix: prefix.map(|prefix| format!("{}/{prefix}", self.seed)).unwrap_or_default(),
            states: (0..self.below(3)).map(|_| self.pick(states)).collect(),
            with_note: self.below(4) == 0,
            key: self.rarely(|generator| generator.key()).transpose()?,
            since_ms: self.rarely(Self::time),
            until_ms: self.rarely(Self::time),
            sleeping: self.rarely(|generator| generator.below(2) == 0),
            ignores_total: false,
            with_active: self.below(2) == 0,
            with_parents: self.below(2) == 0,
            without_dismissed: false,
            failed_only_with_undos: false,
            without_queued: self.below(6) == 0,
            folded: self.below(4) == 0,
            after: self.rarely(Self::name).transpose()?,
            order: self.pick([Order::Name, Order::Kind, Order::State, Order::Created]),
            descending: self.below(2) == 0,
            offset: self.pick([0, 0, 1]),
            limit: self.pick([0, 2, usize::MAX]),
        })
    }

    /// Returns a time among those of the ids, or after all ends.
    fn time(&mut self) -> u64 {
        self.pick([0, 100, 200, 300, 1000, u64::MAX])
    }

    fn key(&self) -> Result<Name, Violation> {
        Ok(Name::new(format!("{}/key", self.seed))?)
    }

    fn rarely<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.below(6) == 0).then(|| make(self))
    }

    fn pick<T: Clone, const N: usize>(&mut self, among: [T; N]) -> T {
        among[self.below(N as u32) as usize].clone()
    }

    pub(super) fn below(&mut self, bound: u32) -> u32 {
        self.rng.random_range(0..bound)
    }

    fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.rng.random::<bool>().then(|| make(self))
    }

    pub(super) fn session(&mut self) -> String {
        let number = self.below(2);
        format!("{}/s{number}", self.seed)
    }

    pub(super) fn kind(&self) -> Result<Kind, Violation> {
        Ok(Kind::new(format!("kind{}", self.seed))?)
    }

    fn bytes(&mut self) -> Bytes {
        (0..self.below(4)).map(|_| self.rng.random::<u8>()).collect()
    }

    fn checkpoint(&mut self) -> Option<Checkpoint> {
        self.maybe(|generator| Checkpoint {
            seq: generator.below(8).into(),
            bytes: generator.bytes(),
        })
    }

    fn held(&mut self) -> Held {
        Held { lease: self.below(2).into(), epoch: Epoch(0) }
    }

    pub(super) fn poll(&mut self) -> Result<Poll, Violation> {
        let (evict, capacity) = (
            self.maybe(Self::session).into_iter().collect(),
            self.below(2) as usize * FAMILY.len(),
        );
        Ok(Poll {
            beat: false,
            evict,
            again: self.below(3) == 0,
            room: capacity,
            kinds: vec![(self.kind()?, capacity)],
        })
    }

    pub(super) fn change(&mut self) -> Result<Change, Violation> {
        let work = Work { kind: self.kind()?, args: self.bytes(), nodes: self.bytes() };
        Ok(match self.below(20) {
            0..5 => {
                let mut how = Enqueue::default().priority(self.below(3) as i32 - 1);
                if self.below(3) > 0 {
                    how = how.limit(self.key()?.as_str(), self.pick([1, 1, 2, u32::MAX]))?;
                }
                if self.below(2) == 0 {
                    return Ok(Change::Enqueue(work, how.follow_up()));
                }
                Change::Enqueue(work, Enqueue { again: self.below(4) > 0, ..how })
            }
            5 => Change::Start(work),
            6..12 => Change::Claim(Claim {
                work,
                lease: self.held().lease,
                over: self.maybe(Self::session),
                offer: self.maybe(|generator| Offer {
                    writer: generator.maybe(Self::session),
                    lease: generator.held().lease,
                    seq: generator.below(8).into(),
                }),
                fresh: self.below(2) == 0,
                revives: self.below(3) == 0,
            }),
            12..16 => Change::Keep {
                held: self.held(),
                checkpoint: self.checkpoint(),
                release: self.below(3) == 0,
            },
            16..19 => {
                let end = match self.below(3) {
                    0 => End::Finished(self.bytes()),
                    1 => End::Failed("it's \"bad\" \\ ü".into()),
                    _ => End::Cancelled,
                };
                let held = self.maybe(Self::held);
                let checkpoint = held.and(self.checkpoint());
                Change::End { held, end, checkpoint, retention: HOUR }
            }
            _ => Change::Pause,
        })
    }
}
