//! The pauses and rates that an operator has set for a whole cluster (Rule 34).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::family::given_key;
use crate::ids::{InvalidName, Kind, Name};
use crate::limits;
use crate::pauses::{EndedPauses, Span, covered_ms};
use crate::rates::Rate;

/// The tasks that a pause applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// All tasks of a kind.
    Kind(Kind),
    /// All tasks that were enqueued with a key, the children that were given it, and all calls of `Cx::throttle` with that key.
    Key(Name),
}

impl Target {
    /// Selects all tasks of a kind.
    ///
    /// # Errors
    /// The text is empty, has a control character, or exceeds 64 bytes.
    pub fn kind(kind: impl AsRef<str>) -> Result<Self, InvalidName> {
        Kind::new(kind).map(Self::Kind)
    }

    /// Selects all tasks with a key.
    ///
    /// # Errors
    /// The text is empty, has a control character, or exceeds 255 bytes.
    pub fn key(key: impl AsRef<str>) -> Result<Self, InvalidName> {
        Name::new(key).map(Self::Key)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kind(kind) => write!(f, "the kind {kind}"),
            Self::Key(key) => write!(f, "the key {key}"),
        }
    }
}

/// The details of a pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pause {
    /// When the pause was last set.
    pub since_unix_ms: u64,
    /// The operator's reason, which may be empty.
    pub reason: String,
}

/// One change to a cluster's [`Controls`]. Repeating a change is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ControlChange {
    /// Pauses tasks, with a reason of at most [`Controls::MAX_REASON`] bytes.
    Pause(Target, String),
    /// Ends a pause.
    Resume(Target),
    /// Sets or removes the rate of a key.
    SetRate(Name, Option<Rate>),
}

/// The pauses and rates of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Controls {
    /// The kinds that are paused.
    pub paused_kinds: BTreeMap<Kind, Pause>,
    /// The keys that are paused.
    pub paused_keys: BTreeMap<Name, Pause>,
    /// The keys whose rate was set with `Node::set_rate`.
    pub rates: BTreeMap<Name, Rate>,
    #[serde(skip)]
    ended_pauses: EndedPauses,
}

impl Controls {
    /// The maximum number of pauses and rates together.
    pub const MAX: usize = 1000;
    /// The maximum length of the reason for a pause, in bytes.
    pub const MAX_REASON: usize = 256;

    /// Applies a change that was made at this time.
    pub fn apply(&mut self, change: ControlChange, unix_ms: u64) {
        if let ControlChange::Pause(target, _) | ControlChange::Resume(target) = &change {
            let last = match target {
                Target::Kind(kind) => self.paused_kinds.get(kind),
                Target::Key(key) => self.paused_keys.get(key),
            };
            if let Some(last) = last {
                self.ended_pauses.push(target.clone(), (last.since_unix_ms, unix_ms));
            }
        }
        let pause = |reason| Pause { since_unix_ms: unix_ms, reason };
        match change {
            ControlChange::Pause(Target::Kind(kind), reason) => {
                self.paused_kinds.insert(kind, pause(reason));
            }
            ControlChange::Pause(Target::Key(key), reason) => {
                self.paused_keys.insert(key, pause(reason));
            }
            ControlChange::Resume(Target::Kind(kind)) => _ = self.paused_kinds.remove(&kind),
            ControlChange::Resume(Target::Key(key)) => _ = self.paused_keys.remove(&key),
            ControlChange::SetRate(key, Some(rate)) => _ = self.rates.insert(key, rate),
            ControlChange::SetRate(key, None) => _ = self.rates.remove(&key),
        }
    }

    /// The changes that set these pauses and rates.
    #[doc(hidden)]
    pub fn changes(&self) -> Vec<ControlChange> {
        let kinds = self.paused_kinds.iter().map(|(kind, it)| (Target::Kind(kind.clone()), it));
        let keys = self.paused_keys.iter().map(|(key, it)| (Target::Key(key.clone()), it));
        let pauses =
            kinds.chain(keys).map(|(target, it)| ControlChange::Pause(target, it.reason.clone()));
        let rates =
            self.rates.iter().map(|(key, it)| ControlChange::SetRate(key.clone(), Some(*it)));
        pauses.chain(rates).collect()
    }

    /// Drops the rates and pauses that `newer` also has, and the pauses that `newer` shows to have ended.
    #[doc(hidden)]
    pub fn drop_known(&mut self, newer: &Self) {
        let has_ended = |target: Target, pause: &Pause| {
            newer
                .ended_pauses
                .iter()
                .any(|(of, (_, until))| *of == target && *until >= pause.since_unix_ms)
        };
        self.paused_kinds.retain(|kind, pause| {
            !newer.paused_kinds.contains_key(kind) && !has_ended(Target::Kind(kind.clone()), pause)
        });
        self.paused_keys.retain(|key, pause| {
            !newer.paused_keys.contains_key(key) && !has_ended(Target::Key(key.clone()), pause)
        });
        self.rates.retain(|key, _| !newer.rates.contains_key(key));
    }

    /// Adds the ended pauses of `other`, and with `whole` also its present pauses and its rates.
    #[doc(hidden)]
    pub fn include(&mut self, other: &Self, whole: bool) {
        other
            .ended_pauses
            .iter()
            .for_each(|(target, span)| self.ended_pauses.push(target.clone(), *span));
        if whole {
            self.paused_kinds.extend(other.paused_kinds.clone());
            self.paused_keys.extend(other.paused_keys.clone());
            self.rates.extend(other.rates.clone());
        }
    }

    /// Returns false if a change would add a pause or a rate beyond [`Controls::MAX`].
    pub fn has_capacity_for(&self, change: &ControlChange) -> bool {
        let count = |it: &Self| it.paused_kinds.len() + it.paused_keys.len() + it.rates.len();
        let mut after = self.clone();
        after.apply(change.clone(), 0);
        count(&after) <= count(self).max(Self::MAX)
    }

    /// For how long the kind or the key was paused between two times, in Unix milliseconds.
    #[doc(hidden)]
    pub fn paused_for(&self, kind: &Kind, key: Option<&Name>, between: (u64, u64)) -> Duration {
        let given = key.and_then(given_key);
        let keys = || key.into_iter().chain(&given);
        let ended = self.ended_pauses.iter().filter(|(target, _)| match target {
            Target::Kind(paused) => paused == kind,
            Target::Key(paused) => keys().any(|key| key == paused),
        });
        let present = keys().filter_map(|key| self.paused_keys.get(key));
        let present =
            present.chain(self.paused_kinds.get(kind)).map(|pause| (pause.since_unix_ms, u64::MAX));
        let spans = ended.map(|(_, span)| *span).chain(present).collect();
        Duration::from_millis(covered_ms(spans, between))
    }

    /// Returns the pause that applies to a task with this kind and key.
    pub fn pause_of(&self, kind: &Kind, key: Option<&Name>) -> Option<(Target, &Pause)> {
        let of_kind = self.paused_kinds.get(kind).map(|it| (Target::Kind(kind.clone()), it));
        of_kind.or_else(|| {
            let (key, pause) = self.pause_of_key(key?)?;
            Some((Target::Key(key.clone()), pause))
        })
    }

    /// The pause of a task's key, or of the key from which a child's key derives.
    #[doc(hidden)]
    pub fn pause_of_key(&self, key: &Name) -> Option<(&Name, &Pause)> {
        if self.paused_keys.is_empty() {
            return None;
        }
        let find = |key: &Name| self.paused_keys.get_key_value(key);
        find(key).or_else(|| find(&given_key(key)?))
    }
}

/// The most entries in [`Settings`]. Beyond that, the oldest entries that only record a removal are dropped first.
const MAX_SETTINGS: usize = 4 * Controls::MAX;

const MAX_TOPIC: usize = 32;

const PAUSED_KIND: &str = "paused_kind";
const PAUSED_KEY: &str = "paused_key";
/// An entry with the topic `ended/TOPIC/SINCE` records a past pause, from `SINCE` to the entry's `unix_ms`. Its
/// `is_set` is false, so a full map drops it before any active pause.
const ENDED: &str = "ended/";
const RATE: &str = "rate";
const LONG_STEPS: &str = "long_steps";
const MISSED_STORE: &str = "missed_store";

/// One entry of [`Settings`], identified by its topic and name. Nodes also pass on entries of unknown topics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Setting {
    #[serde(deserialize_with = "limits::text::<_, MAX_TOPIC>")]
    topic: String,
    #[serde(deserialize_with = "limits::text::<_, 255>")]
    name: String,
    /// The time of the change. It is always later than that of the change that it replaces.
    unix_ms: u64,
    is_set: bool,
    #[serde(deserialize_with = "limits::text::<_, { Controls::MAX_REASON }>")]
    value: String,
}

impl Setting {
    fn ended_pause(&self) -> Option<(Target, Span)> {
        let (topic, since) = self.topic.strip_prefix(ENDED)?.split_once('/')?;
        let target = match topic {
            PAUSED_KIND => Target::kind(&self.name),
            PAUSED_KEY => Target::key(&self.name),
            _ => return None,
        };
        Some((target.ok()?, (since.parse().ok()?, self.unix_ms)))
    }
}

/// Cluster-wide settings, which nodes exchange whole; the last change of each entry wins. They list the kinds whose
/// steps outlast a drain and, unless a store keeps them, the pauses and rates ([`Controls`]).
///
/// Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    #[serde(deserialize_with = "limits::list::<_, _, MAX_SETTINGS>")]
    entries: Vec<Setting>,
}

impl Settings {
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Merges another node's copy. Returns whether this copy has changed.
    pub fn merge(&mut self, other: Self) -> bool {
        let mut all = [self.entries.clone(), other.entries].concat();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.dedup_by(|a, b| (&a.topic, &a.name) == (&b.topic, &b.name));
        all.sort_by_key(|it| std::cmp::Reverse((it.is_set, it.unix_ms)));
        all.truncate(MAX_SETTINGS);
        std::mem::replace(&mut self.entries, all) != self.entries
    }

    pub fn record_change(&mut self, change: &ControlChange, unix_ms: u64) {
        let (target, value) = match change {
            ControlChange::Pause(target, reason) => (target, Some(reason.clone())),
            ControlChange::Resume(target) => (target, None),
            ControlChange::SetRate(key, rate) => {
                return self.set(RATE, key.as_str(), rate.map(String::from), unix_ms);
            }
        };
        let (topic, name) = match target {
            Target::Kind(kind) => (PAUSED_KIND, kind.as_str()),
            Target::Key(key) => (PAUSED_KEY, key.as_str()),
        };
        if let Some(since) = self.get(topic, name).filter(|it| it.is_set).map(|it| it.unix_ms) {
            let ended = format!("{ENDED}{topic}/{since}");
            // Peers refuse a longer topic, which only a wildly wrong clock can produce.
            if ended.len() <= MAX_TOPIC {
                self.set(&ended, name, None, unix_ms);
            }
        }
        self.set(topic, name, value, unix_ms);
    }

    pub fn controls(&self) -> Controls {
        let change = |Setting { topic, name, value, .. }: &Setting| match topic.as_str() {
            PAUSED_KIND => Some(ControlChange::Pause(Target::kind(name).ok()?, value.clone())),
            PAUSED_KEY => Some(ControlChange::Pause(Target::key(name).ok()?, value.clone())),
            RATE => Some(ControlChange::SetRate(Name::new(name).ok()?, value.parse().ok())),
            _ => None,
        };
        let mut controls = Controls::default();
        // Add the oldest pauses first, because the list forgets its first entries when it is full.
        for (target, span) in self.entries.iter().rev().filter_map(Setting::ended_pause) {
            controls.ended_pauses.push(target, span);
        }
        for setting in self.entries.iter().filter(|it| it.is_set) {
            change(setting).into_iter().for_each(|it| controls.apply(it, setting.unix_ms));
        }
        controls
    }

    /// Records the length of a kind's steps if they take longer than a drain allows. `None` removes the entry.
    pub fn set_long_steps(&mut self, kind: &Kind, length: Option<Duration>, unix_ms: u64) {
        self.set(LONG_STEPS, kind.as_str(), length.map(|it| it.as_millis().to_string()), unix_ms);
    }

    /// The length of a kind's steps, if a node has reported that they take longer than a drain allows.
    pub fn long_steps(&self, kind: &Kind) -> Option<Duration> {
        self.get(LONG_STEPS, kind.as_str())?.value.parse().ok().map(Duration::from_millis)
    }

    /// Records that a node has run without the store that its cluster had used.
    pub fn set_missed_store(&mut self, unix_ms: u64) {
        self.set(MISSED_STORE, "", Some(String::new()), unix_ms);
    }

    pub fn has_missed_store(&self) -> bool {
        self.get(MISSED_STORE, "").is_some()
    }

    fn get(&self, topic: &str, name: &str) -> Option<&Setting> {
        self.entries.iter().find(|it| it.topic == topic && it.name == name)
    }

    fn set(&mut self, topic: &str, name: &str, value: Option<String>, unix_ms: u64) {
        let earliest = self.get(topic, name).map_or(0, |old| old.unix_ms.saturating_add(1));
        let setting = Setting {
            topic: topic.to_owned(),
            name: name.to_owned(),
            unix_ms: unix_ms.max(earliest),
            is_set: value.is_some(),
            value: limits::clipped(value.unwrap_or_default(), Controls::MAX_REASON),
        };
        self.merge(Self { entries: vec![setting] });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn change() -> impl Strategy<Value = ControlChange> {
        ("[ab]", 0..6, 1..4u32).prop_map(|(name, which, count)| {
            let target = if which % 2 == 0 { Target::kind(&name) } else { Target::key(&name) };
            match which {
                0 | 1 => ControlChange::Pause(target.unwrap(), count.to_string()),
                2 | 3 => ControlChange::Resume(target.unwrap()),
                _ => ControlChange::SetRate(
                    Name::new(name).unwrap(),
                    (which == 4).then(|| Rate::per_second(count)),
                ),
            }
        })
    }

    fn settings() -> impl Strategy<Value = Settings> {
        prop::collection::vec((change(), 0..9u64), 0..12).prop_map(|changes| {
            let mut settings = Settings::default();
            changes.iter().for_each(|(change, at)| settings.record_change(change, *at));
            settings
        })
    }

    fn merged(a: &Settings, b: &Settings) -> Settings {
        let mut a = a.clone();
        a.merge(b.clone());
        a
    }

    proptest! {
        #[test]
        fn merges_converge_in_any_order(a in settings(), b in settings(), c in settings()) {
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert!(!merged(&a, &b).merge(b));
        }

        #[test]
        fn a_change_wins_over_known_changes_although_its_clock_is_behind(old in settings(), change in change()) {
            let (mut new, mut expected) = (old.clone(), old.controls());
            new.record_change(&change, 0);
            expected.apply(change, 0);
            let timeless = |mut it: Controls| {
                let pauses = it.paused_kinds.values_mut().chain(it.paused_keys.values_mut());
                pauses.for_each(|pause| pause.since_unix_ms = 0);
                it
            };
            prop_assert_eq!(timeless(merged(&old, &new).controls()), timeless(expected));
        }
    }

    #[test]
    fn a_pause_outlasts_any_number_of_later_removals() {
        let mut settings = Settings::default();
        settings.record_change(
            &ControlChange::Pause(Target::kind("import").unwrap(), String::new()),
            0,
        );
        let removal = |n| Setting {
            name: format!("{n}"),
            unix_ms: n,
            is_set: false,
            ..settings.entries[0].clone()
        };
        let entries = (1..10_000).map(removal).collect();
        settings.merge(Settings { entries });
        assert_eq!(
            (settings.entries.len(), settings.controls().paused_kinds.len()),
            (MAX_SETTINGS, 1)
        );
    }
}
