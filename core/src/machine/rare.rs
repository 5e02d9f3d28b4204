//! The facts about a task that are absent most of the time. Every node has a record of every
//! task, so these take memory only while one of them is set.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use litemap::LiteMap;

use super::conflict::Owed;
use super::end::retire::Retiring;
use super::run::deliver::Gift;
use super::run::keep::Written;
use crate::branch::{Header, Progress};
use crate::claim::{Desired, Spec};
use crate::ids::{RunId, SessionId};
use crate::time::Time;

/// Reads as [`RareFacts`]. A write allocates them.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Rare(Option<Box<RareFacts>>);

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct RareFacts {
    /// Of other runs: the newest is not always the one that stands.
    pub other_specs: BTreeMap<RunId, Spec>,
    /// The last commands that peers have sent here, so that a repetition is recognised.
    pub answered: Vec<Desired>,
    /// Checkpoints on their way to the store: held by nobody before they are there (C5). Until then the
    /// store has those whose place they take.
    pub writing: LiteMap<Written, Vec<Header>>,
    /// Peers that wait for a checkpoint to be read from the store.
    pub readers: BTreeSet<(Written, SessionId)>,
    /// This node publishes the end, and is about to retire it (Rule 32).
    pub retiring: Option<Retiring>,
    /// See [`Event::LastProgress`](crate::io::Event::LastProgress).
    pub last_progress: Option<Box<(RunId, Progress)>>,
    /// Runs kept here that another run has replaced, and since when (Rule 8).
    pub outdated: LiteMap<RunId, Time>,
    /// The branch that this node lost a conflict with (Rule 21).
    pub owed: Option<Box<Owed>>,
    /// The copy that this node gives to others while it drains (Rule 18).
    pub relief: Option<Box<Gift>>,
    /// It runs here, and a branch may be held that is not of its line: from when on to look at that (Rule 22).
    pub forked: Option<Time>,
    /// Whose branches were reconciled here, until that is in other hands.
    pub reconciled: Option<BTreeSet<SessionId>>,
    /// Since when nothing but its past is known.
    pub idle: Option<Time>,
    /// Sessions that asked about it, until their claim is visible or they are gone (Rule 13).
    pub askers: BTreeSet<SessionId>,
    /// This build could not read that run, with the version of the order that was known then.
    pub unread_here: Option<Box<(RunId, u64)>>,
    /// This node tried to take it and others came before it: until when it does not try again.
    pub left_to_others: Option<Time>,
    /// When it was first seen free, if nobody holds it.
    pub free_since: Option<Time>,
}

impl RareFacts {
    const fn new() -> Self {
        Self {
            other_specs: BTreeMap::new(),
            answered: Vec::new(),
            writing: LiteMap::new(),
            readers: BTreeSet::new(),
            retiring: None,
            last_progress: None,
            outdated: LiteMap::new(),
            owed: None,
            relief: None,
            forked: None,
            reconciled: None,
            idle: None,
            askers: BTreeSet::new(),
            unread_here: None,
            left_to_others: None,
            free_since: None,
        }
    }

    fn is_empty(&self) -> bool {
        let Self {
            other_specs,
            answered,
            writing,
            readers,
            retiring,
            last_progress,
            outdated,
            owed,
            relief,
            forked,
            reconciled,
            idle,
            askers,
            unread_here,
            left_to_others,
            free_since,
        } = self;
        other_specs.is_empty()
            && answered.is_empty()
            && writing.is_empty()
            && readers.is_empty()
            && retiring.is_none()
            && last_progress.is_none()
            && outdated.is_empty()
            && owed.is_none()
            && relief.is_none()
            && forked.is_none()
            && reconciled.is_none()
            && idle.is_none()
            && askers.is_empty()
            && unread_here.is_none()
            && left_to_others.is_none()
            && free_since.is_none()
    }
}

impl Rare {
    /// Frees the facts if none is set.
    pub(crate) fn shrink(&mut self) {
        self.0.take_if(|facts| facts.is_empty());
    }
}

impl Deref for Rare {
    type Target = RareFacts;

    fn deref(&self) -> &RareFacts {
        static NONE: RareFacts = RareFacts::new();
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl DerefMut for Rare {
    fn deref_mut(&mut self) -> &mut RareFacts {
        self.0.get_or_insert_with(|| Box::new(RareFacts::new()))
    }
}
