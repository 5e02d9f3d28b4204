//! Failed runs that a forwarded signal replaces: see `postgres/sql/functions/aside.sql`.

use std::mem::discriminant;

use super::Tables;
use super::row::Row;
use super::writes::tag;
use crate::clock::ms;
use crate::rules::aside;
use crate::rules::family::Parent;
use crate::rules::ids::Name;
use crate::store::End;
use crate::store::client::retention;

impl Tables {
    /// Copies the name's record, if it has a failure that needs an operator.
    pub(super) fn set_aside(&mut self, name: &Name) {
        let Some(row) = self.rows.get(name).filter(|row| !row.dismissed) else { return };
        let Some((End::Failed(error), until_ms)) = &row.end else { return };
        let mut copy = row.clone();
        let until_ms = copy.undo.take().map_or(*until_ms, |_| {
            let own = self.retentions.get(&row.work.kind).copied();
            self.now_ms.saturating_add(ms(retention(own)))
        });
        copy.end = Some((End::Failed(aside::new_error(error)), until_ms));
        (copy.inbox, copy.forwarding, copy.follow_up, copy.previous) = Default::default();
        self.rows.entry(aside::new_name(name, tag(copy.run))).or_insert(copy);
    }

    /// The record that tells what has become of a parent.
    pub(super) fn parent_row(&self, parent: &Parent) -> Option<&Row> {
        let cancelled = (parent.run_tag, discriminant(&End::Cancelled));
        let knows = |row: &&Row| {
            tag(row.run) == parent.run_tag
                || row.previous.as_ref().is_some_and(|it| (tag(it.run), it.end) == cancelled)
        };
        let set_aside = || self.rows.get(&aside::new_name(&parent.name, parent.run_tag));
        self.rows.get(&parent.name).filter(knows).or_else(set_aside)
    }
}
