//! The kinds of tasks a node runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{self, DecodeError, EncodeError, Limits, Value};
use super::declared::Declarations;
use super::erased::{AnyKind, Job, KindSettings};
use super::meter::KindMeter;
use crate::rules::claim::Spec;
use crate::rules::ids::{InvalidName, Kind};
use crate::rules::mode::Mode;
use crate::rules::planted::{Bug, planted};
use crate::rules::record::{NodeRecord, Versions};
use crate::store::MAX_PAYLOAD;
use crate::store::client::retention;
use crate::store::timings::distinct_from_default;

/// Why a kind of task could not be registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// Another task type is registered with the same `KIND`.
    #[error("the kind {0} is registered twice: give each task type its own KIND")]
    Duplicate(Kind),
    /// The kind's name is invalid.
    #[error("the kind's name is not allowed: {0}")]
    Name(#[from] InvalidName),
    /// `OLDEST_STATE_VERSION` is greater than `STATE_VERSION`.
    #[error(
        "the kind {kind} reads state versions from {oldest} but writes {newest}: \
         OLDEST_STATE_VERSION must not be above STATE_VERSION"
    )]
    Versions {
        /// The kind.
        kind: Kind,
        /// The kind's `OLDEST_STATE_VERSION`.
        oldest: u32,
        /// The kind's `STATE_VERSION`.
        newest: u32,
    },
    /// A task cannot be [declared](crate::NodeBuilder::declare).
    #[error("the task {name:?} cannot be declared: {why}")]
    #[non_exhaustive]
    Declaration {
        /// The task's name.
        name: String,
        /// The reason, and what to do.
        why: String,
    },
}

/// The kinds of tasks a node runs, without their types.
#[derive(Default)]
pub(crate) struct Kinds {
    kinds: BTreeMap<Kind, Registered>,
    limits: Limits,
    pub(crate) declared: Declarations,
    /// Identifies the code of the flows. Unset in a trial, where each move stands for a deploy.
    pub(crate) executable: OnceLock<u64>,
}

/// A kind, and what its code says of it. Asked once, where it is registered: no code of a user's
/// runs on the control thread.
#[derive(Clone)]
pub(crate) struct Registered {
    pub(crate) erased: Arc<dyn AnyKind>,
    pub(crate) versions: Versions,
    pub(crate) settings: Arc<KindSettings>,
    /// The version that states are written in, if the code can.
    pub(crate) writes: Arc<AtomicU32>,
    pub(super) meter: Arc<KindMeter>,
}

impl Kinds {
    /// None yet.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds a kind.
    pub(crate) fn register<J: Job>(&mut self, job: J) -> Result<(), RegisterError> {
        let kind = Kind::new(J::kind())?;
        let erased = job.erase().0;
        let registered = Registered {
            versions: erased.versions(),
            settings: Arc::new(erased.settings()),
            writes: Arc::new(AtomicU32::new(erased.versions().newest)),
            meter: Arc::default(),
            erased,
        };
        let Versions { oldest, newest } = registered.versions;
        if oldest > newest {
            return Err(RegisterError::Versions { kind, oldest, newest });
        }
        if self.kinds.contains_key(&kind) {
            return Err(RegisterError::Duplicate(kind));
        }
        self.kinds.insert(kind, registered);
        Ok(())
    }

    /// Adds one of the library's kinds that a node with a store runs only until its import (Rule 43).
    pub(crate) fn register_for_import<J: Job>(&mut self, job: J) -> Result<(), RegisterError> {
        let kind = Kind::new(J::kind())?;
        self.kinds.remove(&kind);
        self.register(job)?;
        self.kinds
            .entry(kind)
            .and_modify(|it| Arc::make_mut(&mut it.settings).mode = Some(Mode::Available));
        Ok(())
    }

    /// Every kind with the state versions it reads and writes, for the node's record.
    pub(crate) fn versions(&self) -> BTreeMap<Kind, Versions> {
        let versions = |(kind, of): (&Kind, &Registered)| (kind.clone(), of.versions);
        self.kinds.iter().map(versions).collect()
    }

    /// How many tasks of a kind may be here at once, where there is a limit beside the node's.
    pub(crate) fn limits_by_kind(&self) -> BTreeMap<Kind, usize> {
        self.by_kind(|settings| settings.max_running).collect()
    }

    /// The modes of the kinds that have one of their own.
    pub(crate) fn modes(&self) -> BTreeMap<Kind, Mode> {
        self.by_kind(|settings| settings.mode).collect()
    }

    /// Whether a store decides about every kind, on a node with this mode.
    pub(crate) fn are_all_external(&self, of_node: Mode) -> bool {
        self.kinds.iter().all(|(kind, it)| {
            let is_for_import = kind.is_internal() && it.settings.mode.is_some();
            is_for_import || it.settings.mode.unwrap_or(of_node) == Mode::External
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// The retention of the kinds that have one of their own.
    pub(crate) fn retentions(&self) -> BTreeMap<Kind, Duration> {
        self.by_kind(|settings| settings.retention).collect()
    }

    /// How long a store keeps the ended runs of each kind.
    pub(crate) fn retentions_in_store(&self) -> Vec<(Kind, Duration)> {
        let noted = |it: &KindSettings| match it.actor {
            // Every actor has a retention, which is about closed actors.
            Some(_) => Some(retention(it.retention)),
            None => Some(retention(it.retention.map(distinct_from_default))),
        };
        let mut all: BTreeMap<_, _> = self.by_kind(noted).collect();
        // The store applies these to cancelled runs, and a cancelled declared task must not start again.
        all.extend(self.declared.iter().map(|(_, kind)| (kind.clone(), NodeRecord::MAX_RETENTION)));
        all.into_iter().collect()
    }

    /// The kinds whose tasks are finished where they are, if there is time.
    pub(crate) fn finished_here(&self) -> BTreeSet<Kind> {
        self.kinds.iter().filter(|(_, of)| of.settings.pin).map(|(kind, _)| kind.clone()).collect()
    }

    pub(crate) fn actors(&self) -> BTreeSet<Kind> {
        self.by_kind(|settings| settings.actor).map(|(kind, _)| kind).collect()
    }

    /// The kind whose steps are protected for longest. Runs the user's code.
    pub(crate) fn longest_protection(&self) -> Option<(Kind, Duration)> {
        let limits = self
            .kinds
            .iter()
            .filter_map(|(kind, of)| Some((kind.clone(), of.erased.uninterrupted_for()?)));
        limits.max_by_key(|(_, limit)| *limit)
    }

    /// One setting of each kind that has it.
    fn by_kind<T>(&self, read: fn(&KindSettings) -> Option<T>) -> impl Iterator<Item = (Kind, T)> {
        self.kinds.iter().filter_map(move |(kind, of)| Some((kind.clone(), read(&of.settings)?)))
    }

    /// From the next time on, states of a kind are written in this version.
    pub(crate) fn write_version(&self, kind: &Kind, version: u32) {
        if let Some(registered) = self.kinds.get(kind) {
            registered.writes.store(version, Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self, kind: &Kind) -> Option<Registered> {
        self.kinds.get(kind).cloned()
    }

    /// Returns the kind that runs a task. A declared task gets this build's arguments, and settings of its own.
    pub(super) fn prepare(&self, spec: &mut Spec) -> Option<Registered> {
        let mut kind = self.get(&spec.kind)?;
        if let Some(args) = self.declared.args(&spec.name, &spec.kind) {
            if !planted(Bug::FirstArguments) {
                spec.args = args.clone();
            }
            let settings = Arc::make_mut(&mut kind.settings);
            (settings.is_declared, settings.run_timeout) = (true, None);
        }
        Some(kind)
    }

    pub(super) fn meters(&self) -> impl Iterator<Item = (&Kind, &KindMeter)> {
        self.kinds.iter().map(|(kind, of)| (kind, &*of.meter))
    }

    pub(crate) fn has_flows(&self) -> bool {
        self.kinds.values().any(|kind| kind.erased.is_flow())
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// The args of a run, for its spec.
    pub(crate) fn encode_args<A: Serialize>(&self, args: &A) -> Result<Bytes, EncodeError> {
        codec::encode(args, Value::Args, &self.limits)
    }

    /// The output of a run, from its terminal record.
    pub(crate) fn decode_output<O: DeserializeOwned>(&self, out: &[u8]) -> Result<O, DecodeError> {
        // The store may have a larger output than the links carry.
        codec::decode(out, Value::Output, &Limits { output: MAX_PAYLOAD, ..self.limits })
    }
}

impl fmt::Debug for Kinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.kinds.keys()).finish()
    }
}
