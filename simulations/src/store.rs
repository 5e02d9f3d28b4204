//! The store of the mode `external`: the library's model, behind a wire that delays, loses and fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use handover::controls::{Controls, Rate};
use handover::store::{
    Action, ActiveRuns, Answer, Applied, Change, Checkpoint, Command, CommandLog, ControlChange,
    Count, Filter, Listing, MemoryStore, Permits, Poll, Polled, Record, Report, Sample, Session,
    Store, StoreError, StoredSignal, Summary, Watched, Write, Written,
};
use handover::tasks::{Fence, Kind, Name};
use rand::RngExt;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use crate::clock::StoreClock;
use crate::fabric::Nanos;
use crate::machine;

/// A retention from this length on is not shortened. The end of a declared task has one.
const FOR_EVER: Duration = Duration::from_secs(365 * 24 * 3600);
/// A request that its node has given up arrives after so long.
pub(crate) const LATE: Duration = Duration::from_secs(3);

/// The error of a call that the wire has lost.
pub(crate) const LOST: &str = "the connection was cut";

/// The wire between each node and the store, until all is mended.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Wire {
    /// A request takes up to so many milliseconds, and so does its answer.
    pub(crate) delay_ms: u64,
    /// So many calls in a hundred fail: a third each before the store, after it, and with a request that arrives late.
    pub(crate) lost_percent: u32,
    /// Without the store, tasks run on for so many seconds.
    pub(crate) grace_s: u64,
    /// The store keeps an ended run for this many seconds at most. The nodes ask for an hour or more.
    pub(crate) retention_s: Option<u64>,
    /// A process that starts before this second has no store, and runs in the mode `available`.
    pub(crate) added_s: u64,
}

impl Default for Wire {
    fn default() -> Self {
        Self { delay_ms: 5, lost_percent: 0, grace_s: 60, retention_s: None, added_s: 0 }
    }
}

/// The one store of a world.
#[derive(Debug)]
pub(crate) struct Database {
    records: MemoryStore,
    clock: Arc<StoreClock>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    wire: Wire,
    /// The hosts that do not reach it, each once for every fault; none stands for all.
    away: Vec<Option<String>>,
    /// For each task, the tokens of the writes that were accepted, in order and without repeats.
    accepted: BTreeMap<String, Vec<Fence>>,
    /// The requests about each task, and the polls of each host.
    rates: BTreeMap<String, Traffic>,
    /// When the wire last lost a call of each host.
    losses: BTreeMap<String, Nanos>,
    failovers: u32,
}

/// Seconds of the world's time, each with its number of requests.
#[derive(Debug, Default)]
struct Traffic {
    present: (u64, u32),
    busiest: (u64, u32),
}

impl Database {
    pub(crate) fn new(wire: Wire) -> Arc<Self> {
        let (away, accepted, rates, losses) = Default::default();
        let state = Mutex::new(State { wire, away, accepted, rates, losses, failovers: 0 });
        let clock = Arc::<StoreClock>::default();
        Arc::new(Self { records: MemoryStore::with_clock(clock.clone()), clock, state })
    }

    pub(crate) fn wire(&self) -> Wire {
        self.lock().wire
    }

    pub(crate) const fn records(&self) -> &MemoryStore {
        &self.records
    }

    pub(crate) fn fail_over(&self, standby: &MemoryStore) {
        tracing::info!(target: "simulations", "the store fails over");
        self.lock().failovers += 1;
        self.records.fail_over(standby);
    }

    pub(crate) fn go_away(&self, from: Option<String>) {
        self.lock().away.push(from);
    }

    pub(crate) fn come_back(&self, to: Option<&String>) {
        let away = &mut self.lock().away;
        if let Some(at) = away.iter().position(|from| from.as_ref() == to) {
            away.remove(at);
        }
    }

    pub(crate) fn mend(&self) {
        let mut state = self.lock();
        (state.wire.lost_percent, state.away) = (0, Vec::new());
    }

    /// A task's own fenced write, over a connection that no fault touches: the worst case for a copy that is cut off.
    pub(crate) fn effect(&self, task: &str, fence: Fence) -> bool {
        self.records.fenced(task, &fence.clone(), || self.accept(task, fence)).is_some()
    }

    pub(crate) fn accepted(&self) -> BTreeMap<String, Vec<Fence>> {
        self.lock().accepted.clone()
    }

    /// Notes the token of a write that has taken effect.
    pub(crate) fn accept(&self, task: &str, fence: Fence) {
        let mut state = self.lock();
        let tokens = state.accepted.entry(task.to_owned()).or_default();
        if tokens.last() != Some(&fence) {
            tokens.push(fence);
        }
    }

    /// For each task, and for the polls of each host: the second with the most requests, and their number.
    pub(crate) fn busiest_seconds(&self) -> BTreeMap<String, (u64, u32)> {
        self.lock().rates.iter().map(|(subject, rate)| (subject.clone(), rate.busiest)).collect()
    }

    /// When the wire last lost a call of this host.
    pub(crate) fn last_loss(&self, host: &str) -> Option<Nanos> {
        self.lock().losses.get(host).copied()
    }

    /// Counts a request that a node sends, whether or not it arrives.
    fn count(&self, subject: &str) {
        let second = machine::clocks().map_or(0, |clocks| clocks.now / 1_000_000_000);
        let mut state = self.lock();
        let Traffic { present, busiest } = state.rates.entry(subject.to_owned()).or_default();
        *present = (second, if present.0 == second { present.1 + 1 } else { 1 });
        if present.1 > busiest.1 {
            *busiest = *present;
        }
    }

    /// Notes that a request is served, and returns the least delay of its answer. Machines run each
    /// tick one after the other, so the answer can show what another machine does later in the tick.
    fn serve(&self) -> Duration {
        let delay = machine::clocks().map(|clocks| self.clock.read() - clocks.now);
        Duration::from_nanos(delay.unwrap_or(0))
    }

    async fn write(
        &self,
        (session, revision): (&str, &str),
        mut writes: Vec<Write>,
    ) -> Result<Written, StoreError> {
        for write in &mut writes {
            if let Change::End { retention, .. } = &mut write.change {
                *retention = self.shortened_retention(*retention);
            }
        }
        let written = self.records.write(session, revision, &writes).await?;
        for (write, answer) in writes.iter().zip(&written.answers) {
            if let (
                Change::Claim(_) | Change::Keep { .. },
                Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _),
            ) = (&write.change, answer)
            {
                self.accept(
                    write.name.as_str(),
                    Fence { epoch: *epoch, session: session.to_owned() },
                );
            }
        }
        Ok(written)
    }

    async fn apply(
        &self,
        session: &str,
        mut commands: Vec<Command>,
    ) -> Result<Vec<Answer>, StoreError> {
        for command in &mut commands {
            command.action = self.shortened(&command.action);
        }
        self.records.apply(session, &commands).await
    }

    /// The action with a retention that ends within the simulation.
    fn shortened(&self, action: &Action) -> Action {
        match *action {
            Action::Cancel { retention } => {
                Action::Cancel { retention: self.shortened_retention(retention) }
            }
            _ => action.clone(),
        }
    }

    fn shortened_retention(&self, retention: Duration) -> Duration {
        let longest = self.wire().retention_s.filter(|_| retention < FOR_EVER);
        longest.map_or(retention, |longest| retention.min(Duration::from_secs(longest)))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One host's way to the store.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) database: Arc<Database>,
    pub(crate) host: String,
}

impl Connection {
    async fn call<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Result<T, StoreError> {
        let Wire { delay_ms, lost_percent, .. } = self.database.wire();
        let delay = || Duration::from_millis(rand::rng().random_range(0..=delay_ms));
        let loss = rand::rng()
            .random_ratio(lost_percent.min(100), 100)
            .then(|| rand::rng().random_range(0..3));
        sleep(delay()).await;
        if self
            .database
            .lock()
            .away
            .iter()
            .any(|from| from.as_ref().is_none_or(|of| *of == self.host))
        {
            return std::future::pending().await;
        }
        match loss {
            None => {
                let answer = request.await;
                sleep(delay().max(self.database.serve())).await;
                return answer;
            }
            Some(0) => {}
            Some(1) => drop(request.await),
            Some(_) => {
                let (database, failovers) = (self.database.clone(), self.database.lock().failovers);
                tokio::spawn(async move {
                    sleep(LATE).await;
                    // The request is on a connection to the server that was the primary then.
                    if database.lock().failovers == failovers {
                        drop(request.await);
                    }
                });
            }
        }
        let now = machine::clocks().map_or(0, |clocks| clocks.now);
        self.database.lock().losses.insert(self.host.clone(), now);
        Err(StoreError::new(LOST))
    }
}

#[async_trait]
impl Store for Connection {
    async fn admit(&self, cluster: &str) -> Result<(), StoreError> {
        self.database.records.admit(cluster).await
    }

    async fn announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        self.database.records.announce(session, address).await
    }

    async fn write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        writes.iter().for_each(|write| self.database.count(write.name.as_str()));
        let (database, writes) = (self.database.clone(), writes.to_vec());
        let (session, revision) = (session.to_owned(), revision.to_owned());
        self.call(async move { database.write((&session, &revision), writes).await }).await
    }

    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        self.database.count(name.as_str());
        let (records, name) = (self.database.records.clone(), name.clone());
        self.call(async move { records.read(&name).await }).await
    }

    /// Never changes, as behind a pooler.
    fn wakes(&self) -> watch::Receiver<()> {
        watch::channel(()).1
    }

    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError> {
        commands.iter().for_each(|command| self.database.count(command.name.as_str()));
        let (database, session, commands) =
            (self.database.clone(), session.to_owned(), commands.to_vec());
        self.call(async move { database.apply(&session, commands).await }).await
    }

    async fn poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError> {
        let (records, session, poll) =
            (self.database.records.clone(), session.to_owned(), poll.clone());
        let (revision, claims) = (revision.to_owned(), claims.to_vec());
        let request = async move { records.poll(&session, &revision, &poll, &claims).await };
        let assigned = self.call(request).await;
        // A node with few slots fetches a backlog run by run. Such a poll is a request about its run.
        match assigned.as_ref().ok().and_then(|it| it.runs.first()) {
            Some((name, ..)) => self.database.count(name.as_str()),
            None => self.database.count(&format!("the poll of {}", self.host)),
        }
        assigned
    }

    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
        self.database.count(name.as_str());
        let (records, name) = (self.database.records.clone(), name.clone());
        self.call(async move { records.describe(&name).await }).await
    }

    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError> {
        self.database.count(name.as_str());
        let (records, name, known) = (self.database.records.clone(), name.clone(), known.to_vec());
        self.call(async move { records.signals(&name, run, &known).await }).await
    }

    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError> {
        let (records, name) = (self.database.records.clone(), name.clone());
        self.call(async move { records.checkpoint(&name, run).await }).await
    }

    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        let (records, name) = (self.database.records.clone(), name.clone());
        self.call(async move { records.checkpoint_prefix(&name, run, len).await }).await
    }

    async fn commands(&self, name: &Name, run: Uuid) -> Result<CommandLog, StoreError> {
        let (records, name) = (self.database.records.clone(), name.clone());
        self.call(async move { records.commands(&name, run).await }).await
    }

    /// The simulated nodes learn of each other only by gossip, so this and the next two calls do nothing.
    async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        Ok(Vec::new())
    }

    async fn list_active(&self, _: &[String], _: &Filter) -> Result<ActiveRuns, StoreError> {
        Ok(ActiveRuns::default())
    }

    async fn report(
        &self,
        _: &str,
        _: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        Ok(Vec::new())
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
        self.database.count(&format!("the listings of {}", self.host));
        let (records, filter) = (self.database.records.clone(), filter.clone());
        self.call(async move { records.list(&filter).await }).await
    }

    async fn counts(&self) -> Result<Vec<Count>, StoreError> {
        self.database.count(&format!("the counts of {}", self.host));
        let records = self.database.records.clone();
        self.call(async move { records.counts().await }).await
    }

    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        let (records, filter, action) =
            (self.database.records.clone(), filter.clone(), self.database.shortened(action));
        self.call(async move { records.command_all(&filter, &action).await }).await
    }

    async fn dismiss(&self, failures: &[Summary]) -> Result<Applied, StoreError> {
        let (records, failures) = (self.database.records.clone(), failures.to_vec());
        self.call(async move { records.dismiss(&failures).await }).await
    }

    async fn note_retentions(&self, kinds: &[(Kind, Duration)]) -> Result<(), StoreError> {
        let mut kinds = kinds.to_vec();
        kinds.iter_mut().for_each(|(_, time)| *time = self.database.shortened_retention(*time));
        // A lost request would fail the node's start.
        self.database.records.note_retentions(&kinds).await
    }

    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError> {
        let (records, failure, checkpoint) =
            (self.database.records.clone(), failure.clone(), checkpoint.clone());
        self.call(async move { records.retry_from(&failure, &checkpoint).await }).await
    }

    async fn controls(&self) -> Result<(u64, Controls), StoreError> {
        self.database.count(&format!("the controls of {}", self.host));
        let records = self.database.records.clone();
        self.call(async move { records.controls().await }).await
    }

    async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
        let (records, change) = (self.database.records.clone(), change.clone());
        self.call(async move { records.control(&change).await }).await
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError> {
        let (records, key) = (self.database.records.clone(), key.clone());
        self.call(async move { records.reserve(&key, rate, wanted).await }).await
    }

    async fn hold_back(&self, keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError> {
        keys.iter().for_each(|(_, key, _)| self.database.count(key.as_str()));
        let (records, keys) = (self.database.records.clone(), keys.to_vec());
        self.call(async move { records.hold_back(&keys).await }).await
    }

    async fn watch(
        &self,
        session: &str,
        runs: &[(Name, Uuid)],
    ) -> Vec<Result<Watched, StoreError>> {
        runs.iter().for_each(|(name, _)| self.database.count(name.as_str()));
        let (records, session, asked) =
            (self.database.records.clone(), session.to_owned(), runs.to_vec());
        let answers = self.call(async move { Ok(records.watch(&session, &asked).await) }).await;
        answers.unwrap_or_else(|error| vec![Err(error); runs.len()])
    }

    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        self.database.count(&format!("the samples of {}", self.host));
        let (records, samples) = (self.database.records.clone(), samples.to_vec());
        self.call(async move { records.add_samples(&samples).await }).await
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
        let records = self.database.records.clone();
        self.call(async move { records.samples(first, minutes).await }).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::machine::Machine;

    #[test]
    fn an_answer_is_no_earlier_than_a_request_that_was_served_before_it() {
        let database = Database::new(Wire { delay_ms: 0, ..Wire::default() });
        let [first, second] = [10, 1].map(|sent_ms| {
            let connection = Connection { database: database.clone(), host: String::new() };
            let (mut machine, (sender, answered)) = (Machine::new("n", 1, 0), mpsc::channel());
            machine.run(async move {
                sleep(Duration::from_millis(sent_ms)).await;
                connection.call(async { Ok(()) }).await.unwrap();
                sender.send(machine::clocks().unwrap().now).unwrap();
            });
            machine.turn(0, Duration::from_millis(20));
            answered.try_recv().unwrap()
        });
        assert!(first <= second, "answered at {first} ns, and then at {second} ns");
    }

    #[test]
    fn the_clock_of_the_store_runs_within_a_tick() {
        let database = Database::new(Wire { delay_ms: 0, ..Wire::default() });
        let connection = Connection { database, host: String::new() };
        let (mut machine, (sender, delays)) = (Machine::new("n", 1, 0), mpsc::channel());
        machine.run(async move {
            for _ in 0..2 {
                let key = Name::new("key").unwrap();
                let permits = connection.reserve(&key, Rate::per_second(10), 1).await.unwrap();
                sender.send(permits.delay.as_millis()).unwrap();
                sleep(Duration::from_millis(9)).await;
            }
        });
        machine.turn(0, Duration::from_millis(20));
        assert_eq!(Vec::from_iter(delays.try_iter()), [0, 91]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_request_does_not_reach_the_new_primary() {
        for fails_over in [false, true] {
            let database = Database::new(Wire { lost_percent: 100, ..Wire::default() });
            let connection = Connection { database: database.clone(), host: String::new() };
            let (sender, arrived) = mpsc::channel();
            // A third of these arrive late.
            for sender in vec![sender; 100] {
                let request = async move { Ok(sender.send(())) };
                connection.call(request).await.unwrap_err();
            }
            arrived.try_iter().for_each(drop);
            if fails_over {
                database.fail_over(&MemoryStore::default());
            }
            sleep(LATE * 2).await;
            assert_eq!(arrived.try_recv().is_err(), fails_over);
        }
    }
}
