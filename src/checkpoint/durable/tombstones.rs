//! The archive on disk: a row for each tombstone, in a table of its own.
//! A damaged file is replaced without these rows, since every peer has them.

use std::time::Duration;

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use serde::{Deserialize, Serialize};

use super::Op;
use super::load::Fault;
use super::rows::Definition;
use crate::checkpoint::frame::{Format, FrameError};
use crate::rules::archive::{Archive, Change, Tombstone};
use crate::rules::ids::Name;

pub(super) const TABLE: Definition = TableDefinition::new("tombstones");

const ROW: Format = Format { magic: *b"HOTS", version: 1, max_header: 0, max_body: 1 << 20 };

#[derive(Debug, Serialize, Deserialize)]
struct Row<T> {
    #[serde(rename = "t")]
    tombstone: T,
    /// When the tombstone had the age that it states, in Unix milliseconds.
    #[serde(rename = "w")]
    wall_ms: u64,
}

/// The hash comes first, so that a page from a peer's archive fills neighbouring rows.
fn key(name: &Name) -> Vec<u8> {
    [&name.digest().to_be_bytes(), name.as_str().as_bytes()].concat()
}

/// The write for a change. The limits of a tombstone's fields keep it within a row's.
pub(super) fn op(change: &Change, wall_ms: u64) -> Option<Op> {
    Some(match change {
        Change::Removed(name) => Op::Tombstone(key(name), None),
        Change::Put(tombstone) => {
            let body = rmp_serde::to_vec_named(&Row { tombstone, wall_ms }).ok()?;
            Op::Tombstone(key(&tombstone.name), Some(ROW.encode(&[], &body).ok()?))
        }
    })
}

pub(super) fn open(row: &[u8], now_ms: u64) -> Result<Tombstone, FrameError> {
    let Row::<Tombstone> { tombstone, wall_ms } = rmp_serde::from_slice(ROW.open(row)?.1)
        .map_err(|_| FrameError::Corrupt("the record of the ended run is unreadable"))?;
    let away = Duration::from_millis(now_ms.saturating_sub(wall_ms));
    Ok(Tombstone { age: tombstone.age.saturating_add(away), ..tombstone })
}

/// Adds all rows to an archive. Returns the removals of the rows that are damaged or too old, and
/// the number of damaged rows.
pub(super) fn read(
    database: &Database,
    archive: &mut Archive,
    now_ms: u64,
) -> Result<(Vec<Op>, usize), Fault> {
    let (mut useless, mut damaged) = (Vec::new(), 0);
    let table = match database.begin_read()?.open_table(TABLE) {
        Err(TableError::TableDoesNotExist(_)) => return Ok((useless, damaged)),
        table => table?,
    };
    for row in table.iter()? {
        let (key, value) = row?;
        let is_useful = match open(value.value(), now_ms) {
            Ok(tombstone) => !tombstone.has_valid_phase() || archive.insert(&tombstone),
            Err(FrameError::NewerFormat { .. }) => true,
            Err(_) => {
                damaged += 1;
                false
            }
        };
        if !is_useful {
            useless.push(Op::Tombstone(key.value().to_vec(), None));
        }
        let evicted = archive.take_changes().into_iter();
        let evicted = evicted.filter(|change| matches!(change, Change::Removed(_)));
        useless.extend(evicted.filter_map(|change| op(&change, now_ms)));
    }
    Ok((useless, damaged))
}
