//! A bounded list of a run's events, as the task's node and each subscribing node keep it (Rule 40).
//!
//! Events are numbered from 1. After a rollback the same numbers stand for other events, so each
//! event also has an *era*, which changes whenever numbers may be used again.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::rules::limits;
use crate::rules::time::Time;

/// The backlog, from which subscribers can resume: so many events, with so many bytes.
const BACKLOG: (usize, usize) = (1024, 256 << 10);
/// What a list holds at most, while its readers are behind.
const MOST: (usize, usize) = (16_384, 32 << 20);

/// A place in the events of a run: right after one event, or before the first.
///
/// Its text, which `Display` writes and `FromStr` and serde read, fits into a URL or an HTTP header
/// such as `Last-Event-ID`. It is valid on every node.
///
/// Keep the whole position, and not only its number. The rest tells the library whether that event
/// was rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EventPosition {
    number: u64,
    era: Era,
    run: u32,
}

/// A stretch of events that one loop has emitted without a rollback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Era(
    /// Tells it from every other era.
    pub(super) u64,
    /// The last event that was saved when the era began. If the whole era is lost, the run's events
    /// still agree with the subscriber's up to that event.
    pub(super) u64,
);

/// The text is not that of an [`EventPosition`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not the position of an event: pass the text of an `EventPosition` unchanged")]
#[non_exhaustive]
pub struct InvalidPosition;

impl EventPosition {
    /// The position before a run's first event.
    pub const START: Self = Self { number: 0, era: Era(0, 0), run: 0 };

    /// Returns the number of the event: 1 for a run's first event, and 0 for [`EventPosition::START`].
    /// After a rollback, new events get the numbers of those that were rolled back.
    pub const fn number(&self) -> u64 {
        self.number
    }
}

impl fmt::Display for EventPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, era: Era(id, base), run } = self;
        match number {
            0 => f.write_str("0"),
            _ => write!(f, "{number}-{base}-{id:x}-{run:x}"),
        }
    }
}

impl FromStr for EventPosition {
    type Err = InvalidPosition;

    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        let read = || {
            let mut parts = text.trim().split('-');
            let mut part = |radix| u64::from_str_radix(parts.next()?, radix).ok();
            let position = match part(10)? {
                0 => Self::START,
                number => {
                    let (base, id) = (part(10).filter(|base| *base < number)?, part(16)?);
                    Self { number, era: Era(id, base), run: part(16)?.try_into().ok()? }
                }
            };
            parts.next().is_none().then_some(position)
        };
        read().ok_or(InvalidPosition)
    }
}

impl Serialize for EventPosition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for EventPosition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(super) era: Era,
    pub(crate) body: Bytes,
    /// On the task's node: the step that has emitted the event.
    pub(super) step: u64,
    /// When this node got the event.
    pub(super) at: Time,
}

/// Consecutive events, as links and checkpoints carry them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Page {
    #[serde(rename = "r")]
    pub(super) run: u32,
    /// The number of the event before the first one.
    #[serde(rename = "n", deserialize_with = "limits::count")]
    pub(super) after: u64,
    /// That event's era.
    #[serde(rename = "a")]
    era: Era,
    #[serde(rename = "e", deserialize_with = "limits::list::<_, _, { MOST.0 }>")]
    events: Vec<EraEvents>,
}

/// The events of a page that share an era.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct EraEvents(Era, #[serde(deserialize_with = "limits::list::<_, _, { MOST.0 }>")] Vec<Bytes>);

impl Page {
    /// A page with the same last position, and no events.
    pub(super) fn without_events(&self) -> Self {
        let count: usize = self.events.iter().map(|it| it.1.len()).sum();
        let era = self.events.last().map_or(self.era, |it| it.0);
        Self { run: self.run, after: self.after + count as u64, era, events: Vec::new() }
    }

    /// Keeps the positions that come after the page's start, and whose events it does not have.
    pub(crate) fn lacking(&self, mut positions: Vec<EventPosition>) -> Vec<EventPosition> {
        let log = LazyCell::new(|| Log::of(self.clone()));
        positions.retain(|it| it.number > self.after && !log.has(*it));
        positions
    }
}

/// Where a subscriber's position stands in a [`Log`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Located {
    /// The log has what follows the position.
    Continues,
    /// The events after this number were rolled back.
    RolledBack(u64),
    /// The log lacks events that follow the position: so many, if that is known.
    Lagged(Option<u64>),
}

/// The newest events of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    run: u32,
    /// The number and the era of the event before the oldest entry.
    after: (u64, Era),
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The last step that has lost events to [`MOST`], and `after` as it was before that step's events.
    overflow: Option<(u64, (u64, Era))>,
}

impl Log {
    pub(super) fn new(run: u32) -> Self {
        Self { run, ..Self::default() }
    }

    pub(crate) fn of(page: Page) -> Self {
        let mut log = Self::default();
        log.absorb(page, 0, Time::ZERO);
        log
    }

    /// Whether a subscriber can continue from this position.
    pub(crate) fn has(&self, position: EventPosition) -> bool {
        self.locate(position) == Located::Continues
    }

    /// The number of the event before the oldest one that the log has.
    pub(crate) const fn first(&self) -> u64 {
        self.after.0
    }

    /// The number of the newest event.
    pub(crate) fn last(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(number.checked_sub(self.first() + 1)?).ok()?)
    }

    /// The position of an event, or the nearest position that the log knows.
    pub(crate) fn position(&self, number: u64) -> EventPosition {
        match number.clamp(self.first(), self.last()) {
            0 => EventPosition::START,
            number => {
                let era = self.get(number).map_or(self.after.1, |entry| entry.era);
                EventPosition { number, era, run: self.run }
            }
        }
    }

    /// Whether the log belongs to a run, and the position to another one.
    pub(crate) const fn is_of_another_run(&self, position: EventPosition) -> bool {
        self.run != 0 && position.number > 0 && position.run != self.run
    }

    pub(crate) fn locate(&self, position: EventPosition) -> Located {
        if position.number > 0 && position.run != self.run {
            return Located::Lagged(None);
        }
        if position.number < self.first() {
            return Located::Lagged(Some(self.first() - position.number));
        }
        if self.position(position.number) == position {
            return Located::Continues;
        }
        let mut earlier = (self.first()..=position.number.min(self.last())).rev();
        match earlier.find(|number| self.position(*number).era == position.era) {
            Some(shared) => Located::RolledBack(shared),
            None if (self.first()..=self.last()).contains(&position.era.1) => {
                Located::RolledBack(position.era.1)
            }
            None => Located::Lagged(None),
        }
    }

    /// The number of the last event that this step or an earlier one has emitted.
    pub(super) fn last_of(&self, step: u64) -> u64 {
        if let Some((_, (before, _))) = self.overflow.filter(|(later, _)| *later > step) {
            return before;
        }
        self.first() + self.entries.partition_point(|entry| entry.step <= step) as u64
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.bytes += entry.body.len();
        self.entries.push_back(entry);
        while self.exceeds(MOST) {
            let step = self.entries.front().map_or(0, |entry| entry.step);
            if self.overflow.is_none_or(|(known, _)| known != step) {
                self.overflow = Some((step, self.after));
            }
            self.pop();
        }
    }

    /// Drops the events after this number.
    pub(super) fn truncate(&mut self, number: u64) {
        while self.last() > number
            && let Some(entry) = self.entries.pop_back()
        {
            self.bytes -= entry.body.len();
        }
        if let Some((_, before)) = self.overflow.take_if(|(_, before)| before.0 == number) {
            self.after = before;
        }
    }

    /// Drops the oldest events beyond the backlog, while `may_drop` allows it for their number and time.
    pub(crate) fn trim(&mut self, may_drop: impl Fn(u64, Time) -> bool) {
        while self.exceeds(BACKLOG)
            && self.entries.front().is_some_and(|entry| may_drop(self.first() + 1, entry.at))
        {
            self.pop();
        }
        if self.entries.capacity() > 4 * self.entries.len().max(4) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    fn exceeds(&self, (events, bytes): (usize, usize)) -> bool {
        self.entries.len() > events || self.bytes > bytes
    }

    fn pop(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry.body.len();
            self.after = (self.first() + 1, entry.era);
        }
    }

    /// The number of the event before the backlog that ends with `last`.
    pub(super) fn backlog_start(&self, last: u64) -> u64 {
        self.start_within(last, BACKLOG.1, 0).max(last.saturating_sub(BACKLOG.0 as u64))
    }

    /// The lowest number after which the events up to `last` fit into `bytes`, with `overhead` for each.
    pub(super) fn start_within(&self, last: u64, mut bytes: usize, overhead: usize) -> u64 {
        let mut start = last;
        while let Some(left) =
            self.get(start).and_then(|entry| bytes.checked_sub(entry.body.len() + overhead))
        {
            (start, bytes) = (start - 1, left);
        }
        start
    }

    /// The events that follow `after`, up to `last`.
    pub(super) fn page(&self, after: u64, last: u64) -> Page {
        let EventPosition { number, era, .. } = self.position(after);
        let before_overflow = self.overflow.map(|(_, before)| before).filter(|it| it.0 == last);
        let (after, era) = before_overflow.unwrap_or((number, era));
        let mut events = Vec::new();
        for entry in (after + 1..=last).map_while(|number| self.get(number)) {
            match events.last_mut() {
                Some(EraEvents(era, bodies)) if *era == entry.era => {
                    bodies.push(entry.body.clone());
                }
                _ => events.push(EraEvents(entry.era, vec![entry.body.clone()])),
            }
        }
        Page { run: self.run, after, era, events }
    }

    /// Whether a page would take back none of the events up to this number.
    pub(crate) fn is_kept_by(&self, page: &Page, number: u64) -> bool {
        page.after >= number || Self::of(page.clone()).has(self.position(number))
    }

    /// Makes a page the log's newest events. Earlier events stay if the page follows them.
    pub(crate) fn absorb(&mut self, page: Page, step: u64, at: Time) {
        let Page { run, after, era, events } = page;
        let follows = self.position(after) == EventPosition { number: after, era, run };
        match follows {
            true => self.truncate(after),
            false => *self = Self { after: (after, era), ..Self::new(run) },
        }
        for EraEvents(era, bodies) in events {
            bodies.into_iter().for_each(|body| self.push(Entry { era, body, step, at }));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn emit(log: &mut Log, era: Era, value: u64) -> EventPosition {
        let body = Bytes::copy_from_slice(&value.to_be_bytes());
        log.push(Entry { era, body, step: 0, at: Time::ZERO });
        log.position(log.last())
    }

    #[test]
    fn a_position_before_the_backlog_or_of_another_run_lags() {
        let mut log = Log::new(7);
        let first = emit(&mut log, Era(1, 0), 0);
        (0..1100).for_each(|value| _ = emit(&mut log, Era(1, 0), value));
        assert_eq!(log.locate(first), Located::Continues);
        log.trim(|_, _| true);
        assert_eq!(log.locate(first), Located::Lagged(Some(76)));
        assert_eq!(Log::new(8).locate(first), Located::Lagged(None));
    }

    #[test]
    fn a_log_is_bounded_whatever_its_readers_need() {
        let mut log = Log::new(7);
        (0..20_000).for_each(|value| _ = emit(&mut log, Era(1, 0), value));
        assert_eq!((log.first(), log.last()), (20_000 - 16_384, 20_000));
    }

    #[test]
    fn a_step_that_overflows_the_log_is_rolled_back_whole() {
        let mut log = Log::new(7);
        let kept = emit(&mut log, Era(1, 0), 0);
        for _ in 0..20_000 {
            log.push(Entry { era: Era(1, 0), body: Bytes::new(), step: 1, at: Time::ZERO });
        }
        let seen = log.position(log.last());
        assert_eq!((log.last_of(0), log.page(1, 1).after), (1, 1));
        log.truncate(log.last_of(0));
        assert_eq!((log.position(log.last()), log.locate(seen)), (kept, Located::RolledBack(1)));
    }

    #[derive(Clone, Debug)]
    enum Op {
        Emit,
        Save,
        /// Loses so many of the unsaved events.
        Crash(u64),
        Fetch,
    }

    proptest! {
        #[test]
        fn a_position_survives_its_text(number in 1..u64::MAX, base: u64, id: u64, run: u32) {
            let position = EventPosition { number, era: Era(id, base % number), run };
            prop_assert_eq!(format!(" {position}\r\n").parse(), Ok(position));
        }

        #[test]
        fn any_text_is_refused_or_located(text in "[0-9a-f-]{0,24}") {
            let mut log = Log::new(1);
            emit(&mut log, Era(1, 0), 1);
            if let Ok(position) = text.parse::<EventPosition>() {
                let is_known = [log.position(0), log.position(1)].contains(&position);
                prop_assert_eq!(log.locate(position) == Located::Continues, is_known);
            }
        }

        #[test]
        fn a_subscriber_that_obeys_rollbacks_has_the_events_of_the_run(
            ops in prop::collection::vec(
                prop_oneof![
                    3 => Just(Op::Emit),
                    1 => Just(Op::Save),
                    1 => (0..4u64).prop_map(Op::Crash),
                    1 => Just(Op::Fetch),
                ],
                0..60,
            ),
        ) {
            let (mut owner, mut copy) = (Log::new(1), Log::default());
            let (mut era, mut saved) = (Era(1, 0), 0);
            let (mut seen, mut at) = (Vec::new(), EventPosition::START);
            for (value, op) in (0..).zip(ops.into_iter().chain([Op::Fetch])) {
                match op {
                    Op::Emit => _ = emit(&mut owner, era, value),
                    Op::Save => saved = owner.last(),
                    Op::Crash(lost) => {
                        owner.truncate(owner.last().saturating_sub(lost).max(saved));
                        era = Era(era.0 + 1, saved);
                    }
                    Op::Fetch => {
                        let after = match owner.locate(copy.position(copy.last())) {
                            Located::RolledBack(to) => to,
                            _ => copy.last(),
                        };
                        copy.absorb(owner.page(after, owner.last()), 0, Time::ZERO);
                        if let Located::RolledBack(to) = copy.locate(at) {
                            seen.truncate(to as usize);
                        }
                        while let Some(entry) = copy.get(seen.len() as u64 + 1) {
                            seen.push(entry.body.clone());
                        }
                        at = copy.position(copy.last());
                        prop_assert!(seen.iter().eq(owner.entries.iter().map(|it| &it.body)));
                    }
                }
            }
        }
    }
}
