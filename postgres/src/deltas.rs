//! Writes large checkpoints as deltas. `sql/functions/deltas.sql` stores and reassembles them.
//!
//! A delta names its base by a fingerprint of the bytes, and the database refuses it unless it has
//! exactly that base. So nothing that is remembered here can be wrong after a failover, a lost
//! answer or another node's write: it only costs one whole checkpoint.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use handover::store::delta::{Delta, MAX_WHOLE, Signature, fingerprint};
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::reads::array;
use crate::writes::Batch;

/// The source of a piece that begins with the first literal byte.
const LITERALS: i64 = 1 << 32;
/// A base is forgotten when its task stops here, and otherwise after one to two of these periods.
const BASE_TTL: Duration = Duration::from_secs(24 * 3600);

/// The last large checkpoint of each task that this node holds.
pub(crate) struct Bases {
    seed: u64,
    known: Mutex<Known>,
}

struct Known {
    bases: HashMap<String, Arc<Base>>,
    swept: Instant,
}

struct Base {
    id: Uuid,
    signature: Signature,
    /// It may be in `handover.deltas`. Otherwise it is in its task's row, and cannot be a base.
    is_chained: bool,
    since: Instant,
}

/// How the large checkpoints of a batch are sent.
pub(crate) struct Plan(Vec<Planned>);

struct Planned {
    /// The request's index in the batch.
    at: usize,
    /// With the id of its base.
    delta: Option<(Uuid, Delta)>,
    /// The checkpoint, as the base of the next one.
    next: Base,
}

impl Bases {
    pub(crate) fn new() -> Self {
        let known = Known { bases: HashMap::new(), swept: Instant::now() };
        Self { seed: RandomState::new().hash_one(()), known: Mutex::new(known) }
    }

    pub(crate) fn plan(&self, batch: &Batch<'_>) -> Plan {
        let large = batch.requests().enumerate().filter_map(|(at, (op, name, state))| {
            let goes_on = matches!(op, "keep" | "release" | "sleep");
            let state = state.filter(|state| goes_on && state.len() > MAX_WHOLE)?;
            let base = self.lock().bases.get(name).cloned();
            let Some(base) = base else {
                let next = Base::new(state, Signature::new(state, self.seed), false);
                return Some(Planned { at, delta: None, next });
            };
            // A checkpoint moves to `handover.deltas` only once a delta would have been useful.
            let (delta, signature) = base.signature.diff(state);
            let next = Base::new(state, signature, delta.is_some());
            let delta = delta.filter(|_| base.is_chained).map(|delta| (base.id, delta));
            Some(Planned { at, delta, next })
        });
        Plan(large.collect())
    }

    /// Notes what the database has after it has answered a batch.
    pub(crate) fn record(&self, batch: &Batch<'_>, plan: Plan, rows: &[Row]) {
        let mut planned = plan.0.into_iter().peekable();
        for (at, ((op, name, _), row)) in batch.requests().zip(rows).enumerate() {
            let written = planned.next_if(|it| it.at == at).map(|it| it.next);
            let base = match (op, answer(row)) {
                (_, "busy") => continue,
                ("keep", "holds") if written.is_none() => continue,
                ("keep", "holds") => written,
                // A task that wakes continues its deltas, on whichever node.
                ("claim", "holds_from") => row
                    .try_get::<_, &[u8]>("state")
                    .ok()
                    .filter(|state| state.len() > MAX_WHOLE)
                    .map(|state| Base::new(state, Signature::new(state, self.seed), true)),
                ("claim" | "keep" | "release" | "sleep", _) => None,
                ("finished" | "failed" | "cancelled", _) => None,
                _ => continue,
            };
            match base {
                Some(base) => self.lock().insert(name, base),
                None => drop(self.lock().bases.remove(name)),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    fn insert(&mut self, name: &str, base: Base) {
        if self.swept.elapsed() >= BASE_TTL {
            self.swept = Instant::now();
            self.bases.retain(|_, base| base.since.elapsed() < BASE_TTL);
        }
        self.bases.insert(name.to_owned(), Arc::new(base));
    }
}

impl Base {
    fn new(bytes: &[u8], signature: Signature, is_chained: bool) -> Self {
        let id = Uuid::from_u128(fingerprint(bytes));
        Self { id, signature, is_chained, since: Instant::now() }
    }
}

impl Plan {
    /// The batch with deltas in the place of checkpoints. None if it is to be sent as it is.
    pub(crate) fn encode<'a>(&'a self, batch: &Batch<'a>) -> Option<Batch<'a>> {
        let mut encoded = None;
        for Planned { at, delta, next } in self.0.iter().filter(|it| it.next.is_chained) {
            let encoded = encoded.get_or_insert_with(|| batch.clone());
            match delta {
                Some((base, delta)) => encoded
                    .set_delta(*at, |_| (&delta.literals[..], describe(delta, *base, next.id))),
                None => encoded.set_delta(*at, |whole| (whole, describe_whole(whole, next.id))),
            }
        }
        encoded
    }

    /// The indexes of the requests whose deltas were refused, and those requests with whole
    /// checkpoints.
    pub(crate) fn refused<'a>(&self, batch: &Batch<'a>, rows: &[Row]) -> (Vec<usize>, Batch<'a>) {
        let is_refused = |it: &&Planned| rows.get(it.at).is_some_and(|it| answer(it) == "no_base");
        let (mut indexes, mut again) = (Vec::new(), Batch::default());
        for Planned { at, next, .. } in self.0.iter().filter(is_refused) {
            again.push_from(batch, *at);
            again.set_delta(indexes.len(), |whole| (whole, describe_whole(whole, next.id)));
            indexes.push(*at);
        }
        (indexes, again)
    }
}

fn answer(row: &Row) -> &str {
    row.try_get("answer").unwrap_or_default()
}

/// The argument `delta` of `handover.store_delta`.
fn describe(delta: &Delta, base: Uuid, id: Uuid) -> Value {
    let (mut starts, mut sources, mut end, mut literal) = (vec![0], Vec::new(), 0, LITERALS);
    for piece in &delta.pieces {
        end += i64::from(piece.len);
        starts.push(end);
        sources.push(piece.from.map_or(literal, i64::from));
        if piece.from.is_none() {
            literal += i64::from(piece.len);
        }
    }
    let (id, base) = (id.to_string(), base.to_string());
    json!({ "id": id, "base": base, "starts": array(&starts), "sources": array(&sources) })
}

/// The same for a checkpoint that replaces all rows.
fn describe_whole(bytes: &[u8], id: Uuid) -> Value {
    let starts = array(&[0, bytes.len() as i64]);
    json!({ "id": id.to_string(), "starts": starts, "sources": array(&[LITERALS]) })
}
