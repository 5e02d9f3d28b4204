//! Random requests, made of a store and of the model.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use uuid::Uuid;

use super::Violation;
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::store::{
    Answer, Change, Checkpoint, Claim, End, Enqueue, Held, MemoryStore, Offer, Poll, Store, Work,
    Write,
};

const REQUESTS: usize = 400;
const NAMES: u32 = 6;

pub(super) async fn compare(store: &dyn Store, seed: u64) -> Result<(), Violation> {
    let (model, mut epochs) = (MemoryStore::default(), Epochs::default());
    let mut dice = Dice { rng: SmallRng::seed_from_u64(seed), seed };
    for number in 0..REQUESTS {
        let (session, name) = (dice.session(), Name::new(format!("{seed}/{}", dice.below(NAMES)))?);
        let (request, found, expected);
        if dice.below(6) == 0 {
            let poll = dice.poll()?;
            // The order among runs without a keeper is free, so there is room for all.
            let runs = async |store: &dyn Store| {
                let mut runs = store.poll(&session, &poll).await?.runs;
                runs.sort_by(|a, b| a.0.as_str().cmp(b.0.as_str()));
                Ok::<_, Violation>(format!("{runs:?}"))
            };
            (found, expected) = (runs(store).await?, runs(&model).await?);
            request = format!("{poll:?}");
        } else {
            // Mostly the run that the record has: requests of any other are all refused.
            let known =
                model.read(&name).await?.map(|record| record.run).filter(|_| dice.below(5) > 0);
            let run = known
                .unwrap_or_else(|| Uuid::from_u128(number as u128 + u128::from(dice.below(50))));
            let write = [Write { name: name.clone(), run, change: dice.change()? }];
            let (mut answers, models) =
                (store.write(&session, &write).await?, model.write(&session, &write).await?);
            answers
                .iter_mut()
                .zip(&models)
                .for_each(|(answer, model)| epochs.translate(answer, model));
            found = format!("{answers:?}, then {:?}", store.read(&name).await?);
            expected = format!("{models:?}, then {:?}", model.read(&name).await?);
            request = format!("{write:?}");
        }
        if found != expected {
            return Err(Violation(format!(
                "seed {seed}, request {number} of {session}, {request}: expected {expected}, found {found}"
            )));
        }
    }
    Ok(())
}

/// The store's epochs, each with the model's.
#[derive(Default)]
struct Epochs(BTreeMap<Epoch, Epoch>);

impl Epochs {
    /// Gives an answer the model's epoch, if the two have always stood for each other, and new ones rise.
    fn translate(&mut self, answer: &mut Answer, model: &Answer) {
        let (Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _)) = answer else { return };
        let (Answer::Holds(models) | Answer::HoldsFrom(models, _)) = model else { return };
        if self.0.last_key_value().is_none_or(|(last, its)| *last < *epoch && its < models) {
            self.0.insert(*epoch, *models);
        }
        *epoch = self.0.get(epoch).copied().unwrap_or_default();
    }
}

struct Dice {
    rng: SmallRng,
    /// In each name, kind and key, so that seeds share a store without meeting.
    seed: u64,
}

impl Dice {
    fn below(&mut self, bound: u32) -> u32 {
        self.rng.random_range(0..bound)
    }

    fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.rng.random::<bool>().then(|| make(self))
    }

    fn session(&mut self) -> String {
        let number = self.below(2);
        format!("{}/s{number}", self.seed)
    }

    fn kind(&self) -> Result<Kind, Violation> {
        Ok(Kind::new(format!("kind{}", self.seed))?)
    }

    fn bytes(&mut self) -> Bytes {
        (0..self.below(4)).map(|_| self.rng.random::<u8>()).collect()
    }

    fn checkpoint(&mut self) -> Option<Checkpoint> {
        self.maybe(|dice| Checkpoint { seq: dice.below(8).into(), bytes: dice.bytes() })
    }

    fn held(&mut self) -> Held {
        Held { lease: self.below(2).into(), epoch: Epoch(0) }
    }

    fn poll(&mut self) -> Result<Poll, Violation> {
        let (evict, room) =
            (self.maybe(Self::session).into_iter().collect(), (self.below(2) * NAMES) as usize);
        Ok(Poll {
            beat: false,
            evict,
            again: self.below(3) == 0,
            room,
            kinds: vec![(self.kind()?, room)],
        })
    }

    fn change(&mut self) -> Result<Change, Violation> {
        let work = Work { kind: self.kind()?, args: self.bytes(), nodes: self.bytes() };
        Ok(match self.below(20) {
            0..5 => {
                let mut how = Enqueue::default().priority(self.below(3) as i32 - 1);
                if self.below(3) > 0 {
                    how = how.limit(format!("{}/key", self.seed), 1)?;
                }
                Change::Enqueue(work, Enqueue { again: self.below(4) > 0, ..how })
            }
            5 => Change::Start(work),
            6..12 => Change::Claim(Claim {
                work,
                lease: self.held().lease,
                over: self.maybe(Self::session),
                offer: self.maybe(|dice| Offer {
                    writer: dice.maybe(Self::session),
                    lease: dice.held().lease,
                    seq: dice.below(8).into(),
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
                Change::End { held, end, checkpoint, retention: Duration::from_secs(3600) }
            }
            _ => Change::Pause,
        })
    }
}
