//! Sends the queue of writes to the store, with one batch on its way in each lane.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::queue::Pending;
use super::{CALL_TIMEOUT, Caller, Client, FAILURE_BACKOFF, Request};
use crate::store::call::{Call, Lane};
use crate::store::{Answer, StoreError, Written};

/// The timeout of the large lane grows to at most this multiple.
const MAX_TIMEOUT_FACTOR: u32 = 32;

impl Client {
    /// Sends the queue, for ever.
    pub(crate) async fn write_all(&self) {
        tokio::join!(
            self.write_lane(Lane::Small, Caller::SmallWrites),
            self.write_lane(Lane::Large, Caller::LargeWrites)
        );
    }

    async fn write_lane(&self, lane: Lane, caller: Caller) {
        let (mut backoff, mut factor) = (FAILURE_BACKOFF, 1);
        loop {
            let mut batch = self.take_batch(lane);
            // The write that failed last may have been abandoned. An empty call tells whether the
            // store commits again.
            let probes = self.health.borrow().troubles[caller as usize].is_some();
            if batch.is_empty() && !probes {
                self.note(caller, None);
                self.await_turn(lane).await;
                continue;
            }
            let mebibytes = batch.iter().map(Pending::weight).sum::<usize>() as u64 >> 20;
            let (call, patience) = (Call::new(lane), CALL_TIMEOUT + Duration::from_secs(mebibytes));
            let requests = Vec::from_iter(batch.iter().map(Pending::to_send));
            let mut written = [Written::new(Vec::new()), Written::new(Vec::new())];
            let sent = call.run(patience * factor, self.send_batch(&requests, &mut written)).await;
            // Nothing shows the progress of bytes that wait in a proxy's buffers.
            factor = match sent.is_err() && lane == Lane::Large && call.has_made_progress() {
                true => (factor * 2).min(MAX_TIMEOUT_FACTOR),
                false => 1,
            };
            let trouble = sent.and_then(|sent| sent).err();
            let answers = answers_to(&mut batch, written, &call);
            self.note(caller, trouble.as_ref());
            let answered =
                self.queue.lock().settle(batch, answers, trouble.is_some(), Instant::now());
            if lane == Lane::Large {
                self.queued.notify_one();
            }
            answered.into_iter().for_each(|(waiter, answer)| waiter.answer(answer));
            match trouble {
                Some(_) => sleep(backoff.next_delay()).await,
                None => backoff.reset(),
            }
        }
    }

    fn take_batch(&self, lane: Lane) -> Vec<Pending> {
        let mut queue = self.queue.lock();
        let batch = queue.take_batch(lane, Instant::now());
        match lane {
            Lane::Small if queue.has_large_turns() => self.queued_large.notify_one(),
            Lane::Small => {}
            // It may have delayed a write, and only the small lane has a timer.
            Lane::Large => self.queued.notify_one(),
        }
        batch
    }

    async fn await_turn(&self, lane: Lane) {
        let next = self.queue.lock().next_due();
        match (lane, next) {
            (Lane::Large, _) => self.queued_large.notified().await,
            (Lane::Small, Some(at)) => drop(timeout_at(at, self.queued.notified()).await),
            (Lane::Small, None) => self.queued.notified().await,
        }
    }

    /// Sends the batch's writes, and then its commands. The answers to the writes stand also if
    /// the commands fail.
    async fn send_batch(
        &self,
        batch: &[Request],
        [written, applied]: &mut [Written; 2],
    ) -> Result<(), StoreError> {
        let (mut writes, mut commands) = (Vec::new(), Vec::new());
        for request in batch {
            match request.clone() {
                Request::Write(write) => writes.push(write),
                Request::Command(command) => commands.push(command),
            }
        }
        if !writes.is_empty() {
            let answers = self.store.write(&self.session, &self.revision, &writes).await?;
            *written = one_each(answers, &writes)?;
        }
        if !commands.is_empty() || batch.is_empty() {
            let answers = self.store.apply(&self.session, &commands).await?;
            *applied = one_each(Written::new(answers), &commands)?;
        }
        Ok(())
    }
}

/// Returns an answer for each request, which is `Busy` if its call has failed. Notes in the
/// requests what else the store has said about them.
fn answers_to(batch: &mut [Pending], [written, applied]: [Written; 2], call: &Call) -> Vec<Answer> {
    let Written { answers, suspects } = written;
    let (mut written, mut applied) = (answers.into_iter(), applied.answers.into_iter());
    let answer = |pending: &mut Pending| {
        let name = pending.request.name();
        if let Some(suspect) = &pending.suspect
            && let Some((_, crashes)) = suspects.iter().find(|it| it.0 == *name)
        {
            let _ = suspect.set(*crashes);
        }
        pending.answer_bytes = call.deferred_bytes(name).or(pending.answer_bytes);
        match pending.request {
            Request::Write(_) => written.next().unwrap_or(Answer::Busy),
            Request::Command(_) => applied.next().unwrap_or(Answer::Busy),
        }
    };
    batch.iter_mut().map(answer).collect()
}

fn one_each<T>(written: Written, requests: &[T]) -> Result<Written, StoreError> {
    match written.answers.len() == requests.len() {
        true => Ok(written),
        false => Err(StoreError::new("the number of answers does not match the number of writes")),
    }
}
