//! The runs whose ends the sessions wait for.

use uuid::Uuid;

use super::Tables;
use crate::rules::ids::Name;
use crate::store::Watched;

impl Tables {
    pub(super) fn watch(&mut self, session: &str, name: &Name, run: Uuid) -> Watched {
        if !self.is_open(name, run) {
            return Watched::Ended;
        }
        self.watches.insert((session.to_owned(), name.clone(), run));
        Watched::Open
    }

    /// Returns the session's watched runs that have ended. Forgets those of sessions that are gone.
    pub(super) fn report_ends(&mut self, session: &str) -> Vec<Name> {
        let (mut watches, mut ended) = (std::mem::take(&mut self.watches), Vec::new());
        watches.retain(|(by, name, run)| {
            let is_open = self.is_open(name, *run);
            ended.extend((!is_open && by == session).then(|| name.clone()));
            is_open || (by != session && self.beats.contains_key(by))
        });
        self.watches = watches;
        ended
    }

    fn is_open(&self, name: &Name, run: Uuid) -> bool {
        self.rows.get(name).is_some_and(|row| match row.run == run {
            true => row.end.is_none(),
            false => row.follow_up.as_ref().is_some_and(|next| next.run == run),
        })
    }
}
