//! Opens a file that redb refuses, so that its rows can be carried over. The repairs stay in memory.

use std::io;

use redb::{Database, StorageBackend};
use xxhash_rust::xxh3::xxh3_128;

use super::database_file::DatabaseFile;
use super::load::guarded;
use super::overlay::Overlay;

const PAGE: u64 = 4096;
/// The offsets of the two commit slots in redb's file format 3.
const SLOTS: [u64; 2] = [64, 192];
/// The length of a slot without the checksum that follows it.
const SLOT_LEN: usize = 112;
/// The offset in a slot of the flag that says whether redb's system tables exist.
const HAS_SYSTEM_TABLES: usize = 2;

pub(super) fn open(database_file: &dyn DatabaseFile) -> Option<Database> {
    // With the system tables first: without them, redb refuses a file that has any damaged row.
    [true, false].into_iter().find_map(|keeps_system_tables| {
        let open = || {
            let file = database_file.overlay()?;
            // redb opens no file whose end is missing.
            file.set_len(file.len()?.saturating_mul(2).div_ceil(PAGE) * PAGE)?;
            if !keeps_system_tables {
                drop_system_tables(&file)?;
            }
            Ok(file.open()?)
        };
        guarded(open).ok().flatten()
    })
}

/// The system tables list the free pages. redb rebuilds them if they are missing, but not if they
/// are damaged, and it has no call for that.
fn drop_system_tables(file: &Overlay) -> io::Result<()> {
    for offset in SLOTS {
        let mut slot = [0; SLOT_LEN];
        file.read(offset, &mut slot)?;
        slot[HAS_SYSTEM_TABLES] = 0;
        file.write(offset, &[&slot[..], &xxh3_128(&slot).to_le_bytes()].concat())?;
    }
    Ok(())
}
