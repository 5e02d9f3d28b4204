//! The queue's format in a checkpoint.
//!
//! Priorities and follow-ups have no fields of their own: every release stores them under reserved limit keys.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use super::{Queue, QueuedTask, StartedRun};
use crate::ids::{Kind, Name};

/// The prefix of the reserved limit key that lists the started runs of one priority.
const PRIORITY: &str = "handover.queue/priority/";
/// The reserved limit key that lists [`Queue::follow_ups`].
const FOLLOW_UPS_KEY: &str = "handover.queue/follow-ups";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored<'a> {
    waiting: Cow<'a, BTreeMap<Name, (u64, QueuedTask)>>,
    arrivals: u64,
    bytes: usize,
    /// The started runs, by limit key.
    under_way: BTreeMap<Name, BTreeMap<Name, Uuid>>,
    cancelled: Cow<'a, VecDeque<(Name, Uuid, Kind)>>,
}

impl Serialize for Queue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let reserved = |key: &str| Name::new(key).map_err(S::Error::custom);
        let mut under_way = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (name, StartedRun { run, key, priority }) in &self.started {
            let ranked = (*priority != 0).then(|| reserved(&format!("{PRIORITY}{priority}")));
            for key in key.clone().into_iter().chain(ranked.transpose()?) {
                under_way.entry(key).or_default().insert(name.clone(), *run);
            }
        }
        if !self.follow_ups.is_empty() {
            under_way.insert(reserved(FOLLOW_UPS_KEY)?, self.follow_ups.clone());
        }
        let (waiting, cancelled) = (Cow::Borrowed(&self.queued), Cow::Borrowed(&self.cancelled));
        Stored { waiting, arrivals: self.arrivals, bytes: self.args_bytes, under_way, cancelled }
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Queue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Stored { waiting, arrivals, under_way, cancelled, .. } =
            Stored::deserialize(deserializer)?;
        let mut queue = Self { arrivals, cancelled: cancelled.into_owned(), ..Self::default() };
        for (arrival, task) in waiting.into_owned().into_values() {
            queue.insert(arrival, task);
        }
        for (key, mut runs) in under_way {
            if key.as_str() == FOLLOW_UPS_KEY {
                runs.retain(|name, _| queue.queued.contains_key(name));
                queue.follow_ups = runs;
                continue;
            }
            let priority = key.as_str().strip_prefix(PRIORITY).and_then(|it| it.parse().ok());
            for (name, run) in runs {
                let known = queue.started.get(&name).filter(|it| it.run == run).cloned();
                let mut started = known.unwrap_or(StartedRun { run, key: None, priority: 0 });
                match priority {
                    Some(priority) => started.priority = priority,
                    None => started.key = Some(key.clone()),
                }
                queue.track(name, started);
            }
        }
        Ok(queue)
    }
}
