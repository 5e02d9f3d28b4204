//! A task's events on its own node, and the nodes that follow them.
//!
//! Each following node has one [`Fetch`] here, which waits until there is something new. So events
//! cross the network once for each node, and a slow node only gets larger batches.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::attachment::Attachment;
use super::{AttemptId, Outgoing, SavedParts, ServingState, State, Status};
use crate::messaging::log::{Entry, Era, EventPosition, Located, Page};
use crate::messaging::mailbox::Reply;
use crate::messaging::timings::FETCH_TTL;
use crate::messaging::wire_message::Undelivered;
use crate::rules::branch::Header;
use crate::rules::ids::SessionId;
use crate::rules::lease::Epoch;
use crate::rules::time::Time;

/// Events beyond the backlog stay in memory this long, for nodes that are slow or have not come yet.
const EVENT_TTL: Duration = Duration::from_secs(10);
/// For this long after its last batch a node counts as following, and checkpoints keep what it lacks.
const FOLLOWER_TTL: Duration = Duration::from_secs(2);
/// The most bytes that an encoded event takes beside its body.
const OVERHEAD: usize = 40;

/// A node's request for the events that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Fetch {
    #[serde(rename = "r")]
    pub(crate) run: Uuid,
    /// A loop that has ended under a lower epoch may lack later events.
    #[serde(rename = "e")]
    pub(crate) epoch: Epoch,
    /// The last event that the node has.
    #[serde(rename = "a")]
    pub(crate) after: EventPosition,
    /// Set if a subscriber takes only saved events: the last one that the node knows to be saved.
    #[serde(rename = "s")]
    pub(crate) saved: Option<u64>,
    /// The answer may wait until there is something new.
    #[serde(rename = "w")]
    pub(crate) waits: bool,
}

/// The answer to a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Batch {
    #[serde(rename = "p")]
    pub(crate) page: Page,
    /// The number of the last saved event.
    #[serde(rename = "s")]
    pub(crate) saved: u64,
    /// The epoch of the loop that answers.
    #[serde(rename = "e")]
    pub(crate) epoch: Epoch,
    /// That loop emits nothing more.
    #[serde(rename = "c")]
    pub(crate) is_closed: bool,
    /// Neither does any later loop: the run ends.
    #[serde(rename = "l")]
    pub(crate) is_last: bool,
}

pub(super) struct Follower {
    session: SessionId,
    fetch: Fetch,
    /// None after the fetch was answered.
    reply: Option<Reply>,
    /// When it last asked or was answered.
    seen: Time,
    /// It was told that the loop emits nothing more.
    has_all: bool,
}

impl Batch {
    /// The events in a saved checkpoint.
    pub(crate) fn stored(mut header: Header, mut state: Bytes) -> Self {
        let contents = Attachment::take(&mut header, &mut state).contents().unwrap_or_default();
        let page = of_run(contents.events, header.run.uuid);
        let epoch = header.position.epoch;
        let saved = contents.tentative.first().map_or(u64::MAX, |it| it.saturating_sub(1));
        Self { page, saved, epoch, is_closed: true, is_last: false }
    }
}

/// Tells the positions of a run from those of other runs. The end of a UUID is random.
pub(super) const fn tag(run: Uuid) -> u32 {
    run.as_u128() as u32
}

pub(super) fn of_run(mut page: Page, run: Uuid) -> Page {
    page.run = tag(run);
    page
}

impl Follower {
    fn is_active(&self, now: Time) -> bool {
        self.reply.is_some() || now.since(self.seen) < FOLLOWER_TTL
    }

    pub(super) fn wants_saved(&self, now: Time) -> bool {
        self.fetch.saved.is_some() && self.is_active(now)
    }
}

impl ServingState {
    /// Adds an event to the present step. Returns its position.
    pub(crate) fn emit(&self, body: Bytes, attempt: Option<AttemptId>) -> EventPosition {
        let now = self.clock.boot();
        self.edit(|state, _| {
            let (step, seed) = (state.step + 1, state.seed);
            let is_running = matches!(state.status, Status::Running | Status::Stopping);
            let parts = self.parts(state);
            if is_running {
                let era = parts.era(seed);
                parts.log.push(Entry { era, body, step, at: now });
                if let Some(attempt) = attempt {
                    parts.tentative.mark(parts.log.last(), attempt, parts.log.first());
                }
                parts.promised = step;
                parts.trim(now);
            }
            parts.log.position(parts.log.last())
        })
    }

    /// The position of the last event.
    pub(crate) fn position(&self) -> EventPosition {
        let state = self.state.lock();
        let log = state.parts.as_ref().map(|parts| &parts.log);
        log.map_or(EventPosition::START, |log| log.position(log.last()))
    }

    /// Answers a node's fetch, now or when there is something new.
    pub(in crate::messaging) fn fetch(&self, session: &SessionId, fetch: Fetch, reply: Reply) {
        let now = self.clock.boot();
        self.edit(|state, outgoing| {
            // This serving state has replaced that of an earlier run. The ids of runs begin with their time.
            if fetch.run < self.run {
                return outgoing.answers.push((reply, Err(Undelivered::Forgotten)));
            }
            if fetch.run != self.run || (state.is_closed && state.epoch < fetch.epoch) {
                return outgoing.answers.push((reply, Err(Undelivered::Unknown)));
            }
            let followers = &mut self.parts(state).followers;
            let earlier = followers.extract_if(.., |it| it.session == *session);
            outgoing.fail(earlier.filter_map(|it| it.reply), true);
            let (session, reply) = (session.clone(), Some(reply));
            followers.push(Follower { session, fetch, reply, seen: now, has_all: false });
        });
    }

    /// Whether a node that follows the task has not been sent the run's last events yet.
    pub(crate) fn owes_last_events(&self) -> bool {
        let (state, now) = (self.state.lock(), self.clock.boot());
        let mut followers = state.parts.iter().flat_map(|parts| &parts.followers);
        followers.any(|it| !it.has_all && it.is_active(now))
    }

    /// Answers the fetches for which there is something new.
    pub(super) fn serve_followers(&self, state: &mut State, outgoing: &mut Outgoing) {
        let is_over = matches!(state.status, Status::Ending | Status::Stopped);
        let (epoch, is_last) = (state.epoch, state.status == Status::Ending || state.has_ended);
        let Some(parts) = state.parts.as_deref_mut() else { return };
        let SavedParts { log, followers, saved_event: saved, .. } = parts;
        for follower in followers.iter_mut().filter(|it| it.reply.is_some()) {
            let Fetch { after, saved: known, waits, .. } = follower.fetch;
            let is_current =
                after == log.position(log.last()) && known.is_none_or(|it| it >= *saved);
            let Some(reply) = follower.reply.take_if(|_| is_over || !waits || !is_current) else {
                continue;
            };
            let start = match log.locate(after) {
                Located::Continues => after.number(),
                Located::RolledBack(to) => to,
                Located::Lagged(_) => log.first(),
            };
            (follower.seen, follower.has_all) = (self.clock.boot(), is_over);
            let page = log.page(start, log.last());
            let batch = Batch { page, saved: *saved, epoch, is_closed: is_over, is_last };
            outgoing.batches.push((reply, batch));
        }
    }
}

impl SavedParts {
    /// The era of the next event. `seed` tells this loop from all others.
    pub(super) fn era(&mut self, seed: u64) -> Era {
        *self.era.get_or_insert_with(|| {
            self.eras += 1;
            Era(xxh3_64_with_seed(&self.eras.to_be_bytes(), seed), self.saved_event)
        })
    }

    pub(super) fn trim(&mut self, now: Time) {
        self.log.trim(|number, at| number <= self.saved_event && now.since(at) >= EVENT_TTL);
        // Dropping a reply only sends a message.
        self.followers.retain(|it| it.is_active(now) && now.since(it.seen) < FETCH_TTL);
    }

    /// The events for the checkpoint of `step`: the backlog, and what following nodes still lack.
    pub(super) fn page_for(&self, step: u64, space: usize, now: Time) -> Page {
        let last = self.log.last_of(step);
        let active = self.followers.iter().filter(|it| it.is_active(now));
        let lacking = active.map(|it| it.fetch.after.number()).chain([self.last_saved_by(step)]);
        let start = lacking.fold(self.log.backlog_start(last), u64::min);
        self.log.page(start.max(self.log.start_within(last, space, OVERHEAD)), last)
    }
}
