//! The model of a store.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use uuid::Uuid;

use super::{
    Answer, Change, Checkpoint, Claim, End, Enqueue, GENERATION_SHIFT, Held, MAX_DEATHS, Poll,
    Polled, Record, Stage, Store, StoreError, Waits, Work, Write,
};
use crate::clock::ms;
use crate::clock::{SharedClock, SystemClock};
use crate::rules::ids::Name;
use crate::rules::lease::{Epoch, Fence};

/// An in-memory [`Store`]: the reference for other implementations, and a substitute for a database
/// in tests. Clones share their records. The cost of a poll grows with the total number of records.
#[derive(Clone, Debug)]
pub struct MemoryStore {
    tables: Arc<Mutex<Tables>>,
    wakes: watch::Sender<()>,
    clock: SharedClock,
}

#[derive(Clone, Debug, Default)]
struct Tables {
    rows: BTreeMap<Name, Row>,
    beats: BTreeMap<String, u64>,
    epochs: Epochs,
    /// Counts the records that were made.
    made: u64,
}

#[derive(Clone, Debug, Default)]
struct Epochs {
    generation: u64,
    counter: u64,
}

#[derive(Clone, Debug)]
struct Row {
    run: Uuid,
    work: Work,
    how: Enqueue,
    number: u64,
    started: bool,
    /// With the time at which the record may be deleted.
    end: Option<(End, u64)>,
    keeper: Option<String>,
    /// The last claim.
    owner: Option<(String, Held)>,
    held: bool,
    checkpoint: Option<Checkpoint>,
    paused: bool,
    deaths: u32,
}

#[derive(Clone, Copy)]
enum Begin<'a> {
    KeptBy(&'a str),
    Waiting(&'a Enqueue),
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::with_clock(Arc::new(SystemClock))
    }
}

impl MemoryStore {
    /// Creates an empty store that uses this clock for start times and retention.
    pub fn with_clock(clock: SharedClock) -> Self {
        Self { tables: Arc::default(), wakes: watch::Sender::new(()), clock }
    }

    /// Returns a snapshot of the current records, for [`MemoryStore::fail_over`].
    #[must_use]
    pub fn standby(&self) -> Self {
        Self { tables: Arc::new(Mutex::new(self.lock().clone())), ..self.clone() }
    }

    /// Simulates a failover: discards all changes since `standby` was taken, and begins a new
    /// generation.
    pub fn fail_over(&self, standby: &Self) {
        let mut copy = standby.lock().clone();
        let mut tables = self.lock();
        copy.epochs.generation = tables.epochs.generation + 1;
        *tables = copy;
    }

    /// Runs `effect` if `fence` is the task's current fencing token, and returns `None` otherwise.
    /// Claims wait until `effect` returns, as they wait for a fenced transaction.
    pub fn fenced<T>(&self, name: &str, fence: &Fence, effect: impl FnOnce() -> T) -> Option<T> {
        let tables = self.lock();
        let row = tables.rows.get(&Name::new(name).ok()?).filter(|row| row.end.is_none())?;
        let (owner, held) = row.owner.as_ref()?;
        let is_newest = (owner, held.epoch) == (&fence.session, fence.epoch);
        (is_newest && tables.epochs.is_present(held.epoch)).then(effect)
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
        let (mut tables, now_ms) = (self.lock(), self.clock.wall_ms());
        let is_news =
            |write: &Write| matches!(write.change, Change::Enqueue(..) | Change::End { .. });
        if writes.iter().any(is_news) {
            self.wakes.send_replace(());
        }
        Ok(writes.iter().map(|write| tables.write(session, write, now_ms)).collect())
    }

    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
        Ok(self.lock().poll(session, poll, self.clock.wall_ms()))
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        let tables = self.lock();
        let Some(row) = tables.rows.get(name) else { return Ok(None) };
        let stage = match &row.end {
            Some((end, _)) => Stage::Ended(end.clone()),
            None if row.started => Stage::Started,
            None => Stage::Waiting(tables.waits(row, self.clock.wall_ms())),
        };
        Ok(Some(Record { run: row.run, work: row.work.clone(), stage }))
    }

    fn wakes(&self) -> watch::Receiver<()> {
        self.wakes.subscribe()
    }
}

impl Epochs {
    fn mint(&mut self) -> Epoch {
        self.counter += 1;
        Epoch((self.generation << GENERATION_SHIFT) + self.counter)
    }

    const fn is_present(&self, epoch: Epoch) -> bool {
        epoch.0 >> GENERATION_SHIFT == self.generation
    }
}

impl Tables {
    fn write(&mut self, session: &str, Write { name, run, change }: &Write, now_ms: u64) -> Answer {
        match change {
            Change::Enqueue(work, how) => self.make(name, *run, work, Begin::Waiting(how)),
            Change::Start(work) | Change::Claim(Claim { work, .. }) => {
                self.make(name, *run, work, Begin::KeptBy(session));
            }
            _ => {}
        }
        let (Some(row), epochs) = (self.rows.get_mut(name), &mut self.epochs) else {
            return Answer::OtherRun;
        };
        let outcome = match change {
            Change::Enqueue(..) | Change::Start(_) => {
                Ok(Answer::Run(row.run, row.work.kind.clone()))
            }
            _ if row.run != *run => Err(Answer::OtherRun),
            Change::Claim(claim) => row.claim(session, claim, epochs),
            Change::Keep { held, checkpoint, release } => {
                row.confirm(session, *held, epochs).map(|epoch| {
                    row.keep(checkpoint.as_ref());
                    row.held = !release;
                    if *release {
                        row.deaths = 0;
                    }
                    Answer::Holds(epoch)
                })
            }
            Change::End { held, end, checkpoint, retention } => {
                row.may_end(session, *held, end, epochs).map(|()| {
                    row.keep(checkpoint.as_ref());
                    row.checkpoint.take_if(|_| !matches!(end, End::Failed(_)));
                    row.end = Some((end.clone(), now_ms.saturating_add(ms(*retention))));
                    (row.keeper, row.held) = (None, false);
                    Answer::Ended(end.clone(), None)
                })
            }
            Change::Pause => {
                row.paused |= row.started && row.holder(epochs).is_none();
                Ok(Answer::Paused)
            }
        };
        outcome.unwrap_or_else(|refusal| refusal)
    }

    fn make(&mut self, name: &Name, run: Uuid, work: &Work, begin: Begin<'_>) {
        let replaces = |old: &Row| match begin {
            Begin::KeptBy(_) => old.run < run,
            Begin::Waiting(how) => how.again && old.run != run,
        };
        if self.rows.get(name).is_some_and(|old| old.end.is_none() || !replaces(old)) {
            return;
        }
        self.made += 1;
        let (how, keeper) = match begin {
            Begin::KeptBy(session) => (Enqueue::default(), Some(session.to_owned())),
            Begin::Waiting(how) => (how.clone(), None),
        };
        let row = Row {
            run,
            work: work.clone(),
            how,
            number: self.made,
            started: keeper.is_some(),
            end: None,
            keeper,
            owner: None,
            held: false,
            checkpoint: None,
            paused: false,
            deaths: 0,
        };
        self.rows.insert(name.clone(), row);
    }

    fn poll(&mut self, session: &str, poll: &Poll, now_ms: u64) -> Polled {
        let mut polled = Polled { generation: self.epochs.generation, ..Polled::default() };
        if poll.beat {
            *self.beats.entry(session.to_owned()).or_default() += 1;
            let keepers = self.rows.values().filter_map(|row| Some((row.keeper.clone()?, 0)));
            let beats: BTreeMap<_, _> = keepers.chain(self.beats.clone()).collect();
            polled.beats = beats.into_iter().collect();
            self.rows.retain(|_, row| row.end.as_ref().is_none_or(|(_, until)| now_ms < *until));
        }
        self.beats.retain(|session, _| !poll.evict.contains(session));
        for row in self.rows.values_mut() {
            let is_free = poll.again && row.holder(&self.epochs).is_none();
            let is_lost =
                |keeper: &mut String| poll.evict.contains(keeper) || (is_free && keeper == session);
            row.held &= row.keeper.take_if(is_lost).is_none();
        }
        let open = self.rows.iter().filter(|(_, row)| row.end.is_none() && row.keeper.is_none());
        let mut open: Vec<_> = open
            .map(|(name, row)| (!row.started, Reverse(row.how.priority), row.number, name.clone()))
            .collect();
        open.sort_unstable();
        let mut rooms: BTreeMap<_, _> = poll.kinds.iter().cloned().collect();
        for (.., name) in open {
            let Some(row) = self.rows.get(&name).filter(|_| polled.runs.len() < poll.room) else {
                break;
            };
            let waits = if row.started { Waits::Room } else { self.waits(row, now_ms) };
            if let Waits::Time(at) = waits {
                let next = Duration::from_millis(at - now_ms);
                polled.next = Some(polled.next.map_or(next, |sooner| sooner.min(next)));
            }
            let room = rooms.get_mut(&row.work.kind).filter(|room| **room > 0);
            if let (Waits::Room, Some(room), Some(row)) = (waits, room, self.rows.get_mut(&name)) {
                *room -= 1;
                (row.started, row.keeper) = (true, Some(session.to_owned()));
                polled.runs.push((name, row.run, row.work.clone()));
            }
        }
        polled
    }

    fn waits(&self, row: &Row, now_ms: u64) -> Waits {
        if let Some(at) = row.how.not_before_ms.filter(|at| now_ms < *at) {
            return Waits::Time(at);
        }
        let Some(limit) = &row.how.limit else { return Waits::Room };
        let under_way = self.rows.values().filter(|other| other.started && other.end.is_none());
        let keys = under_way.filter_map(|other| other.how.limit.as_ref());
        match keys.filter(|other| other.key == limit.key).count() < limit.max as usize {
            true => Waits::Room,
            false => Waits::Limit(limit.clone()),
        }
    }
}

impl Row {
    /// The last claim, unless the store may have forgotten a later one.
    fn sure_owner(&self, epochs: &Epochs) -> Option<&(String, Held)> {
        self.owner.as_ref().filter(|(_, held)| epochs.is_present(held.epoch))
    }

    fn holder(&self, epochs: &Epochs) -> Option<&(String, Held)> {
        self.sure_owner(epochs).filter(|_| self.held)
    }

    fn claim(&mut self, me: &str, claim: &Claim, epochs: &mut Epochs) -> Result<Answer, Answer> {
        match &self.end {
            Some((End::Failed(_), _)) if claim.revives => {}
            Some((end, _)) => return Err(Answer::Ended(end.clone(), self.checkpoint.clone())),
            None => {}
        }
        let last = self.sure_owner(epochs).cloned();
        let repeated = last.as_ref().filter(|(by, held)| by == me && held.lease == claim.lease);
        let blocks = |(by, held): &&(String, Held)| match by == me {
            true => last.is_some() && held.lease > claim.lease,
            false => self.held && claim.over.as_ref() != Some(by),
        };
        if let Some((by, _)) = self.owner.as_ref().filter(blocks) {
            return Err(Answer::HeldBy(by.clone()));
        }
        if claim.fresh && repeated.is_none() {
            self.deaths += u32::from(self.owner.is_some() && !self.paused);
            if self.paused || self.deaths >= MAX_DEATHS {
                (self.paused, self.deaths) = (true, 0);
                return Err(Answer::Paused);
            }
        }
        let epoch = repeated.map_or_else(|| epochs.mint(), |(_, held)| held.epoch);
        let stored = self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.seq);
        let takes_offer = claim.offer.as_ref().is_some_and(|offer| {
            let of_owner = match (&offer.writer, &self.owner) {
                (Some(writer), Some((by, held))) if writer == by => offer.lease >= held.lease,
                (Some(_), Some((_, held))) => last.is_none() && offer.lease > held.lease,
                _ => true,
            };
            of_owner && offer.seq >= stored
        });
        self.give(me, Held { lease: claim.lease, epoch });
        (self.end, self.paused) = (None, false);
        Ok(match takes_offer {
            true => Answer::Holds(epoch),
            false => Answer::HoldsFrom(epoch, self.checkpoint.clone()),
        })
    }

    /// The epoch under which a session goes on that has claimed the task.
    fn confirm(&mut self, me: &str, mine: Held, epochs: &mut Epochs) -> Result<Epoch, Answer> {
        if let Some((end, _)) = &self.end {
            return Err(Answer::Ended(end.clone(), None));
        }
        let is_sure = self.sure_owner(epochs).is_some();
        let epoch = match &self.owner {
            Some((by, held)) if by == me && held.lease == mine.lease => {
                if is_sure {
                    held.epoch
                } else {
                    epochs.mint()
                }
            }
            Some((by, held)) if is_sure || held.epoch > mine.epoch => {
                return Err(Answer::HeldBy(by.clone()));
            }
            _ => epochs.mint(),
        };
        self.give(me, Held { epoch, ..mine });
        Ok(epoch)
    }

    fn may_end(
        &mut self,
        me: &str,
        mine: Option<Held>,
        end: &End,
        epochs: &mut Epochs,
    ) -> Result<(), Answer> {
        match (mine, &self.end, self.holder(epochs)) {
            (Some(mine), ..) => self.confirm(me, mine, epochs).map(drop),
            (None, Some((end, _)), _) => Err(Answer::Ended(end.clone(), None)),
            (None, None, Some((by, _))) if *end != End::Cancelled => {
                Err(Answer::HeldBy(by.clone()))
            }
            _ => Ok(()),
        }
    }

    fn give(&mut self, me: &str, held: Held) {
        (self.owner, self.keeper) = (Some((me.to_owned(), held)), Some(me.to_owned()));
        (self.started, self.held) = (true, true);
    }

    fn keep(&mut self, new: Option<&Checkpoint>) {
        let stored = self.checkpoint.as_ref().map_or(0, |old| old.seq);
        if let Some(new) = new.filter(|new| new.seq >= stored) {
            if new.seq > stored {
                self.deaths = 0;
            }
            self.checkpoint = Some(new.clone());
        }
    }
}
