//! The store's tables, and an observer of the writes that they accept.

use std::sync::LazyLock;

use bytes::Bytes;
use uuid::Uuid;

use super::Hashed;
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::rows;
use crate::store::memory::Tables;
use crate::store::{Answer, Change, Enqueue, Held, Poll, Polled, Work, Write};

pub(super) const RUN: Uuid = Uuid::from_u128(1);
pub(super) static NAME: LazyLock<Name> = LazyLock::new(|| Name::new("task").unwrap());
pub(super) static WORK: LazyLock<Work> = LazyLock::new(|| Work {
    kind: Kind::new("job").unwrap(),
    args: Bytes::new(),
    nodes: Bytes::new(),
});

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) enum Request {
    Poll(rows::Poll),
    Write(Hashed<Change>),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) enum Reply {
    Poll(Hashed<Polled>),
    Write(Hashed<Answer>),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct Database {
    tables: Hashed<Tables>,
    standby: Option<Hashed<Tables>>,
    /// The token of the last accepted request, with its session and its claim epoch.
    last_token: Option<(Epoch, &'static str, u64)>,
    /// A token has fallen, or two task loops have had the same.
    pub(super) has_reused_token: bool,
    /// The session and claim epoch of the last grant. After a failover, the first write decides.
    writer: Option<(&'static str, u64)>,
    /// The store has accepted a write of another task loop, or a state that does not continue its own.
    pub(super) has_two_writers: bool,
    is_fenced: bool,
}

impl Database {
    pub(super) fn new(is_fenced: bool) -> Self {
        let tables = Hashed::new(Tables::default());
        Self {
            tables,
            standby: None,
            last_token: None,
            has_reused_token: false,
            writer: None,
            has_two_writers: false,
            is_fenced,
        }
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut Tables) -> R) -> R {
        let mut tables = Tables::clone(&self.tables);
        let result = change(&mut tables);
        self.tables = Hashed::new(tables);
        result
    }

    pub(super) fn enqueue(&mut self, has_key: bool) {
        let how =
            if has_key { Enqueue::default().limit("key", 1).unwrap() } else { Enqueue::default() };
        self.change(|it| it.enqueue(&NAME, RUN, &WORK, &how));
    }

    pub(super) fn serve(&mut self, session: &'static str, request: &Request) -> Reply {
        match request {
            Request::Poll(poll) => Reply::Poll(Hashed::new(self.poll(session, poll))),
            Request::Write(change) => Reply::Write(Hashed::new(self.write(session, change))),
        }
    }

    fn poll(&mut self, session: &'static str, request: &rows::Poll) -> Polled {
        let poll = Poll::of(request);
        let assigned = self.change(|tables| {
            let mut assigned = tables.assign(session, &poll);
            tables.claim_assigned((session, ""), &poll, &request.claims, &mut assigned);
            assigned
        });
        if let Some(epoch) = assigned.admitted.first().and_then(|it| it.epoch) {
            self.note_grant((epoch, session, 0));
        }
        assigned
    }

    fn write(&mut self, session: &'static str, change: &Change) -> Answer {
        let (before, had_end) = (self.stored_state(), self.has_end());
        let mut write = Write { name: NAME.clone(), run: RUN, change: change.clone() };
        let mut sender = session.to_owned();
        if let (false, Change::Keep { held, .. }) = (self.is_fenced, &mut write.change)
            && let Some(owner) = self.tables.rows[&*NAME].owner.clone()
        {
            (sender, *held) = owner;
        }
        let answer = self.change(|it| it.write(&sender, "", &write));
        match (change, &answer) {
            (Change::Claim(claim), Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _)) => {
                self.note_grant((*epoch, session, claim.lease));
            }
            (Change::Keep { held, .. }, Answer::Holds(epoch)) => {
                self.note_token((*epoch, session, held.lease));
                self.note_writer((session, held.lease));
                self.has_two_writers |= !self.stored_state().starts_with(&before);
            }
            (Change::End { held: Some(held), .. }, Answer::Ended(..)) if !had_end => {
                self.note_writer((session, held.lease));
            }
            _ => {}
        }
        answer
    }

    fn stored_state(&self) -> Bytes {
        self.tables.rows[&*NAME].checkpoint.as_ref().map(|it| it.bytes.clone()).unwrap_or_default()
    }

    fn note_writer(&mut self, writer: (&'static str, u64)) {
        self.has_two_writers |= *self.writer.get_or_insert(writer) != writer;
    }

    fn note_grant(&mut self, token @ (_, session, claim_epoch): (Epoch, &'static str, u64)) {
        self.writer = Some((session, claim_epoch));
        self.note_token(token);
    }

    fn note_token(&mut self, token: (Epoch, &'static str, u64)) {
        let last = self.last_token.replace(token);
        self.has_reused_token |= last.is_some_and(|last| last != token && last.0 >= token.0);
    }

    pub(super) fn stop_replication(&mut self) {
        self.standby = Some(self.tables.clone());
    }

    pub(super) fn fail_over(&mut self, begins_generation: bool) {
        self.tables = self.standby.take().unwrap();
        self.writer = None;
        self.change(|tables| {
            tables.epochs.generation += u64::from(begins_generation);
            tables.claims_from_ms = tables.now_ms + 1;
        });
    }

    /// Whether a fenced transaction would accept this token now.
    pub(super) fn accepts(&self, session: &str, token: Held) -> bool {
        let row = self.tables.rows.get(&*NAME).filter(|row| row.end.is_none());
        let owner = row.and_then(|row| row.sure_owner(&self.tables.epochs));
        owner.is_some_and(|(by, held)| by == session && held.epoch == token.epoch)
    }

    pub(super) fn row(&self) -> Option<rows::Row> {
        self.tables.rows.get(&*NAME).map(|row| self.tables.summary(&NAME, row).facts())
    }

    pub(super) fn has_end(&self) -> bool {
        self.tables.rows.values().any(|row| row.end.is_some())
    }
}
