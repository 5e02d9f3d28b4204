//! Stores a serving task's checkpoint as a delta from an earlier row, if little of it has changed.
//!
//! The format demands that the table of checkpoints always has a *fallback*
//! with the newest state and keys: an earlier row if those are unchanged, or else a row without the
//! backlog of events. Opening and closing the file turn all patches into whole rows.

#[cfg(test)]
mod released;

use std::collections::BTreeSet;

use bytes::Bytes;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use serde::{Deserialize, Serialize};

use super::load::{self, Fault};
use super::rows::{self, Definition, Table};
use crate::checkpoint::frame::Format;
use crate::checkpoint::{Reduce, envelope};
use crate::msgpack;
use crate::rules::delta::{Delta, MAX_LEN, Signature};

pub(super) const TABLE: Definition = TableDefinition::new("patches");
/// The key of the number of the last commit that knew of patches. No checkpoint has this key.
const STAMP: &[u8] = b"";
const FORMAT: Format = Format { magic: *b"HOPA", version: 1, max_header: 0, max_body: MAX_LEN };
/// A shorter row costs less than its commit does.
pub(super) const MIN_LEN: usize = 32 << 10;
/// Deltas grow with each change. Beyond these bytes and this share of the row, it is written whole.
const MAX_DELTA: (usize, usize) = (15 << 10, 32);

type Rows<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// Its key is that of its checkpoint. The rows that it names stay for as long as it does.
#[derive(Serialize, Deserialize)]
struct Patch {
    base: Bytes,
    fallback: Bytes,
    /// The row before the base, in case the base is damaged.
    spare: Option<Bytes>,
    /// See [`Reduced::digest`](crate::checkpoint::Reduced::digest).
    digest: u128,
    delta: Delta,
}

impl Patch {
    fn open(row: &[u8]) -> Option<Self> {
        msgpack::decode(FORMAT.open(row).ok()?.1).ok()
    }

    fn rows(&self) -> impl Iterator<Item = &Bytes> {
        [&self.base, &self.fallback].into_iter().chain(&self.spare)
    }
}

/// A new checkpoint that follows another one.
#[derive(Debug)]
pub(super) struct Successor {
    pub(super) key: Bytes,
    pub(super) row: Bytes,
    pub(super) previous: Bytes,
    /// The checkpoint before `previous`, which the same write removes.
    pub(super) removed: Option<Bytes>,
    pub(super) reduce: Reduce,
}

fn get(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    key: &[u8],
) -> Result<Option<Bytes>, Fault> {
    Ok(table.get(key)?.map(|row| Bytes::copy_from_slice(row.value())))
}

fn patch_at(patches: &Rows<'_>, key: &[u8]) -> Result<Option<Patch>, Fault> {
    Ok(patches.get(key)?.and_then(|row| Patch::open(row.value())))
}

/// The keys that begin with a prefix.
pub(super) fn keys_under(table: &Rows<'_>, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Fault> {
    let mut keys = Vec::new();
    for row in table.range(prefix..)? {
        let key = row?.0.value().to_vec();
        if !key.starts_with(prefix) {
            break;
        }
        keys.push(key);
    }
    Ok(keys)
}

/// Writes a checkpoint as a patch, or else whole.
pub(super) fn insert(
    (checkpoints, patches): (&mut Rows<'_>, &mut Rows<'_>),
    new: &Successor,
) -> Result<(), Fault> {
    let Some((patch, fallback)) = plan(checkpoints, patches, new)? else {
        checkpoints.insert(&*new.key, &*new.row)?;
        return Ok(());
    };
    patches.insert(&*new.key, patch.as_slice())?;
    if let Some(fallback) = fallback {
        checkpoints.insert(&*new.key, fallback.as_slice())?;
    }
    Ok(())
}

/// The row of a patch, and that of a new fallback if the patch needs one.
type PatchRows = (Vec<u8>, Option<Vec<u8>>);

fn plan(
    checkpoints: &Rows<'_>,
    patches: &Rows<'_>,
    new: &Successor,
) -> Result<Option<PatchRows>, Fault> {
    let reduce = |row: &Bytes| envelope::decode(row).ok().and_then(|it| (new.reduce)(it.0, it.1));
    let Some(reduced) = reduce(&new.row) else { return Ok(None) };
    let (base, fallback, spare, digest) = match patch_at(patches, &new.previous)? {
        Some(last) => (last.base, last.fallback, last.spare, Some(last.digest)),
        None => {
            let patch = new.removed.as_ref().map(|key| patch_at(patches, key)).transpose()?;
            let spare = patch.flatten().map(|it| it.fallback).or_else(|| new.removed.clone());
            (new.previous.clone(), new.previous.clone(), spare, None)
        }
    };
    let base_row = get(checkpoints, &base)?.filter(|row| envelope::inspect(row).is_ok());
    let rows = |base_row: Bytes| {
        let is_unchanged = digest.or_else(|| Some(reduce(&base_row)?.digest))? == reduced.digest;
        let (fallback, fallback_row) = if is_unchanged {
            (fallback, None)
        } else {
            let row = envelope::encode(&reduced.header, &reduced.state).ok();
            (new.key.clone(), Some(row.filter(|it| it.len() <= new.row.len() / 2)?))
        };
        let delta = Signature::new(&base_row, 0).diff(&new.row).0?;
        let is_long = delta.weight() > MAX_DELTA.0.max(new.row.len() / MAX_DELTA.1);
        // The seed is known, so two chunks with one hash must do no harm.
        if is_long || delta.apply(&base_row).ok()? != new.row {
            return None;
        }
        let patch = Patch { base, fallback, spare, digest: reduced.digest, delta };
        Some((FORMAT.encode(&[], &msgpack::encode(&patch).ok()?).ok()?, fallback_row))
    };
    Ok(base_row.and_then(rows))
}

/// Removes a checkpoint, and each row that only its patch has needed.
pub(super) fn remove(
    (checkpoints, patches): (&mut Rows<'_>, &mut Rows<'_>),
    key: &[u8],
) -> Result<(), Fault> {
    let patch = patches.remove(key)?.and_then(|row| Patch::open(row.value()));
    let mut unused: BTreeSet<&[u8]> = patch.iter().flat_map(Patch::rows).map(|it| &**it).collect();
    unused.insert(key);
    for other in keys_under(patches, rows::run_of(key))? {
        for needed in patch_at(patches, &other)?.iter().flat_map(Patch::rows) {
            unused.remove(&**needed);
        }
    }
    unused.into_iter().try_for_each(|key| Ok(checkpoints.remove(key).map(drop)?))
}

/// Notes that the commit with this number has kept the patches up to date.
pub(super) fn stamp(patches: &mut Rows<'_>, number: u64) -> Result<(), Fault> {
    if patches.last()?.is_some_and(|(key, _)| key.value() != STAMP) {
        patches.insert(STAMP, number.to_be_bytes().as_slice())?;
    }
    Ok(())
}

/// Reads a checkpoint's row. `has_patches` is false until this process has made a commit.
pub(super) fn read(
    database: &Database,
    key: &[u8],
    has_patches: bool,
) -> Result<Option<Bytes>, Fault> {
    let transaction = database.begin_read()?;
    let checkpoints = transaction.open_table(Table::Checkpoints.definition())?;
    let patch = if has_patches { get(&transaction.open_table(TABLE)?, key)? } else { None };
    let Some(patch) = patch.and_then(|row| Patch::open(&row)) else {
        return get(&checkpoints, key);
    };
    Ok(get(&checkpoints, &patch.base)?.and_then(|it| patch.delta.apply(&it).ok()).map(Bytes::from))
}

/// Turns all patches into whole rows. Returns whether there were any.
pub(super) fn fold(database: &Database) -> Result<bool, Fault> {
    let stamp = match database.begin_read()?.open_table(TABLE) {
        Err(TableError::TableDoesNotExist(_)) => None,
        patches => get(&patches?, STAMP)?,
    };
    // An older release has continued from the fallbacks, so the patches would be rival branches.
    if stamp.as_deref() != Some(&load::commits(database)?.to_be_bytes()) {
        return Ok(false);
    }
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    {
        let mut checkpoints = transaction.open_table(Table::Checkpoints.definition())?;
        let mut named = BTreeSet::new();
        for row in transaction.open_table(TABLE)?.iter()? {
            let (key, patch) = row?;
            let Some(patch) = Patch::open(patch.value()) else { continue };
            let whole = get(&checkpoints, &patch.base)?.and_then(|it| patch.delta.apply(&it).ok());
            if let Some(whole) = whole.filter(|it| envelope::inspect(it).is_ok()) {
                checkpoints.insert(key.value(), whole.as_slice())?;
                named.extend(patch.rows().filter(|it| *it != key.value()).cloned());
            }
        }
        for key in named {
            // The newest checkpoint and the one before it stay.
            let all = keys_under(&checkpoints, rows::run_of(&key))?;
            if all.iter().filter(|other| ***other > *key).count() >= 2 {
                checkpoints.remove(&*key)?;
            }
        }
    }
    transaction.delete_table(TABLE)?;
    transaction.commit()?;
    Ok(true)
}
