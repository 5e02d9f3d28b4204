//! The time from which fencing tokens are drawn, and the mark that carries it across a restart (Rules 10 and 27).
//!
//! All times are Unix microseconds. A name's epoch is such a time, and a task's first epoch is the same time in seconds.

use std::time::Duration;

use super::message::Message;
use super::registrar::Registrar;
use crate::interface::Now;
use crate::lease::Epoch;
use crate::limits;
use crate::time::Time;

const SECOND: u64 = 1_000_000;
/// A step of the wall clock is followed once it has lasted this long.
const STEP_DELAY: Duration = Duration::from_secs(30);
/// Two readings of the wall clock can differ by this much without a step, because the clocks are read in turn.
const MAX_JITTER: u64 = SECOND / 10;
/// A wall clock before 2020 has not been set since the machine started, so its first step is followed at once.
const UNSET_BEFORE: u64 = 1_577_836_800 * SECOND;
/// A time that is ahead of the wall clock advances this many times more slowly, so that the wall clock catches up.
const SLOWDOWN: u64 = 4;
/// How far the mark is ahead of the time. After a crash, the node's time is ahead of its peers' by up to this much.
const RESERVE: u64 = 10 * SECOND;
/// The mark is renewed for this long after the last new token. An idle node does not write to its disk.
const RENEWAL_PERIOD: Duration = Duration::from_secs(600);

/// A node's wall clock without its brief jumps. It never goes back, and never lags a time that it has learnt.
#[derive(Clone, Debug)]
pub struct TokenClock {
    /// The trusted difference between the wall clock and the monotonic clock.
    offset: i64,
    /// Since when the wall clock has disagreed with `offset`, and its closest offset in that time.
    step: Option<(Time, i64)>,
    /// The highest time that was learnt, and when.
    lead: (Time, u64),
}

impl TokenClock {
    /// Creates a clock that begins no earlier than `mark`.
    pub fn new(now: Now, mark: u64) -> Self {
        let mut clock = Self { offset: offset_of(now), step: None, lead: (now.at, 0) };
        clock.learn(now.at, mark);
        clock
    }

    /// Takes a reading of the wall clock.
    pub fn observe(&mut self, now: Now) {
        self.learn(now.at, self.time(now.at));
        let (offset, trusted) = (offset_of(now), self.offset);
        if offset.abs_diff(trusted) <= MAX_JITTER || self.wall(now.at) < UNSET_BEFORE {
            (self.offset, self.step) = (offset, None);
            return;
        }
        let (since, closest) = self.step.get_or_insert((now.at, offset));
        if offset.abs_diff(trusted) < closest.abs_diff(trusted) {
            *closest = offset;
        }
        if now.at.since(*since) >= STEP_DELAY {
            (self.offset, self.step) = (*closest, None);
        }
    }

    /// Advances to `time`. The clock then keeps running, so that it still orders registrations across a partition.
    pub fn learn(&mut self, now: Time, time: u64) {
        if time > self.leading_time(now) && is_plausible(time) {
            self.lead = (now, time);
        }
    }

    pub fn time(&self, now: Time) -> u64 {
        self.wall(now).max(self.leading_time(now))
    }

    /// The lowest first epoch of a task. Only a node with a mark adopts a lead: another would lose it in a restart.
    pub fn epoch_floor(&self, now: Time, has_mark: bool) -> Epoch {
        Epoch(if has_mark { self.time(now) } else { self.wall(now) } / SECOND)
    }

    fn wall(&self, now: Time) -> u64 {
        now.as_micros().saturating_add_signed(self.offset)
    }

    fn leading_time(&self, now: Time) -> u64 {
        let (at, time) = self.lead;
        time + now.as_micros().saturating_sub(at.as_micros()) / SLOWDOWN
    }
}

fn offset_of(now: Now) -> i64 {
    let wall = i64::try_from(now.wall_ms.saturating_mul(1000)).unwrap_or(i64::MAX);
    wall.saturating_sub_unsigned(now.at.as_micros())
}

/// Only a wrong record has a higher time. Adopting one would push the clocks of all nodes to their limit.
const fn is_plausible(time: u64) -> bool {
    time < limits::MAX_COUNTER / 2
}

/// Decides which high-water mark a data directory needs. The mark is saved ahead of the tokens, so none waits for it.
#[derive(Clone, Debug)]
pub struct TokenMark {
    /// A time above all tokens that this node has seen.
    above_tokens: u64,
    raised_at: Time,
    saved: u64,
}

impl TokenMark {
    /// Starts with no mark saved, so one is due at once.
    pub const fn new(now: Time) -> Self {
        Self { above_tokens: 0, raised_at: now, saved: 0 }
    }

    /// Covers the names' tokens up to `time`.
    pub const fn cover(&mut self, now: Time, time: u64) {
        if time >= self.above_tokens && is_plausible(time) {
            (self.above_tokens, self.raised_at) = (time + 1, now);
        }
    }

    /// Covers a task's token.
    pub const fn cover_epoch(&mut self, now: Time, epoch: Epoch) {
        self.cover(now, epoch.next().0.saturating_mul(SECOND));
    }

    /// Returns the mark to save, once half of the reserve is used. `time` is that of the node's [`TokenClock`].
    pub fn due(&self, now: Time, time: u64) -> Option<u64> {
        let is_in_use = now.since(self.raised_at) < RENEWAL_PERIOD;
        let needed = if is_in_use { self.last(time) } else { self.above_tokens };
        (needed.saturating_add(RESERVE / 2) > self.saved).then(|| needed.saturating_add(RESERVE))
    }

    pub const fn on_saved(&mut self, mark: u64) {
        self.saved = mark;
    }

    /// The mark of a node that issues no more tokens. It has no reserve, so that a deploy puts no clock ahead.
    pub fn last(&self, time: u64) -> u64 {
        self.above_tokens.max(time)
    }
}

impl Registrar {
    /// The highest registration time or epoch that this scope has seen.
    pub const fn highest_time(&self) -> u64 {
        self.clock()
    }

    /// Puts later epochs above `time`, which another scope has reached.
    pub fn catch_up(&mut self, time: u64) {
        if time > self.clock() {
            self.learn_time(time);
        }
    }
}

impl Message {
    /// Tells a peer of any release the sender's time. It is an answer to no request, since those count from 1.
    pub const fn time(clock: u64) -> Self {
        Self::Answer { id: 0, clock, refused: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;
    const DAY: i64 = 86_400;

    fn reading(second: u64, shift: i64) -> Now {
        let wall_ms = (START + second).saturating_add_signed(shift) * 1000;
        Now { at: Time::from_micros(second * SECOND), wall_ms }
    }

    /// How many seconds the clock is ahead after each second, if the wall clock is ahead by `shifts`.
    fn leads(mark: u64, shifts: &[i64]) -> Vec<i64> {
        let mut clock = TokenClock::new(reading(0, shifts[0]), mark);
        let lead = |(second, shift): (u64, &i64)| {
            let now = reading(second, *shift);
            clock.observe(now);
            (clock.time(now.at) / SECOND) as i64 - (START + second) as i64
        };
        (0..).zip(shifts).map(lead).collect()
    }

    #[test]
    fn brief_jumps_of_the_wall_clock_are_ignored_however_often_they_come() {
        for jump in [DAY, 2, -2, -DAY] {
            let shifts = [&[0][..], &[jump; 29]].concat().repeat(5);
            assert_eq!(leads(0, &shifts), [0; 150]);
        }
    }

    #[test]
    fn a_lasting_step_is_followed_without_a_jump_that_comes_on_top_of_it() {
        let shifts = [&[0][..], &[5; 30], &[DAY], &[5; 3]].concat();
        assert_eq!(leads(0, &shifts), [&[0; 31][..], &[5; 4]].concat());
    }

    #[test]
    fn a_clock_that_was_not_set_at_the_start_is_followed_at_once() {
        assert_eq!(leads(0, &[-(START as i64), 0])[1], 0);
    }

    #[test]
    fn a_lead_keeps_running_until_the_wall_clock_catches_up() {
        assert_eq!(leads((START + 3) * SECOND, &[0; 7]), [3, 2, 1, 0, 0, 0, 0]);
        let set_back = leads(0, &[&[60][..], &[0; 120]].concat());
        assert!(set_back.windows(2).all(|pair| pair[1] >= pair[0] - 1), "it never goes back");
        assert_eq!((set_back[30], set_back[120]), (60, 0));
    }

    #[test]
    fn an_absurd_time_or_epoch_is_neither_adopted_nor_saved() {
        assert_eq!(leads(u64::MAX, &[0]), [0]);
        let mut mark = TokenMark::new(Time::ZERO);
        mark.cover(Time::ZERO, u64::MAX);
        mark.cover_epoch(Time::ZERO, Epoch(u64::MAX));
        assert_eq!(mark.last(7), 7);
    }

    #[test]
    fn the_mark_stays_ahead_while_tokens_are_issued_and_an_idle_node_saves_none() {
        let (mut mark, mut saved) = (TokenMark::new(Time::ZERO), Vec::new());
        for second in 0..3600 {
            let (now, time) = (reading(second, 0).at, (START + second) * SECOND);
            if second % 300 == 1 && second < 1000 {
                assert!(saved.last() > Some(&time), "the token is covered before it is issued");
                mark.cover(now, time);
            }
            if let Some(due) = mark.due(now, time) {
                mark.on_saved(due);
                saved.push(due);
            }
        }
        assert_eq!(saved.len(), 1500 / 6 + 1);
    }
}
