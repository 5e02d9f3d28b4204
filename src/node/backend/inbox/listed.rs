//! The ids of an inbox's signals, as its output and its replies carry them.

use crate::node::shared::UNREAD;
use crate::rules::inbox::Inbox;

#[derive(Debug, Default)]
pub(super) struct Listed {
    pub(super) read: Vec<i64>,
    pub(super) unread: Vec<i64>,
}

impl Listed {
    /// `last_reads` count as read, although the inbox has not consumed them.
    pub(super) fn of(inbox: &Inbox, last_reads: &[i64]) -> Self {
        let unread = inbox.unread().iter().map(|signal| signal.id);
        let unread: Vec<_> = unread.filter(|id| !last_reads.contains(id)).collect();
        Self { read: inbox.ids().filter(|id| !unread.contains(id)).collect(), unread }
    }

    pub(super) fn encode(mut self) -> Vec<i64> {
        self.read.extend((!self.unread.is_empty()).then_some(UNREAD));
        self.read.append(&mut self.unread);
        self.read
    }

    pub(super) fn decode(ids: &[i64]) -> Self {
        let mut parts = ids.splitn(2, |id| *id == UNREAD).map(<[i64]>::to_vec);
        Self { read: parts.next().unwrap_or_default(), unread: parts.next().unwrap_or_default() }
    }
}
