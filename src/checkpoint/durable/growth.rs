//! Keeps a file that grows readable through a power cut.
//!
//! redb 3 writes a larger length into its header before it has synced that length, and cannot open a file
//! that is shorter. Later versions sync it: `docs/internals/decisions.md` says why this crate stays at 3.

use std::io;

use redb::{Builder, Database, DatabaseError, StorageBackend};

const MAGIC: [u8; 9] = *b"redb\x1a\x0a\xa9\x0d\x0a";
/// The flag of a file that was not closed.
const RECOVERY_REQUIRED: u8 = 2;
/// One commit lets a file grow by less than this, beyond doubling it. A header that claims more is damaged.
const MAX_GROWTH: u64 = 1 << 30;

/// Opens or creates a database. A file whose last growth was lost gets its length back.
pub(super) fn open(
    builder: &Builder,
    backend: impl StorageBackend,
) -> Result<Database, DatabaseError> {
    let backend = SyncedGrowth(backend);
    let len = backend.len()?;
    // The lost pages belong to a commit that was never acknowledged, and redb finds that by their checksums.
    if let Some(stated) =
        unclosed_len(&backend).filter(|it| (len + 1..=len * 2 + MAX_GROWTH).contains(it))
    {
        backend.set_len(stated)?;
    }
    builder.create_with_backend(backend)
}

/// The length in the header of a file that was not closed.
fn unclosed_len(backend: &impl StorageBackend) -> Option<u64> {
    let mut header = [0; 32];
    backend.read(0, &mut header).ok()?;
    let [flags, _, _, numbers @ ..] = header.strip_prefix(&MAGIC)? else { return None };
    let numbers: &[[u8; 4]; 5] = numbers.as_chunks().0.try_into().ok()?;
    let [page, region_header, region_data, full_regions, last_data] =
        numbers.map(|it| u64::from(u32::from_le_bytes(it)));
    let last_region = if last_data > 0 { region_header + last_data } else { 0 };
    let pages =
        full_regions.checked_mul(region_header + region_data)?.checked_add(1 + last_region)?;
    pages.checked_mul(page).filter(|_| flags & RECOVERY_REQUIRED != 0)
}

#[derive(Debug)]
struct SyncedGrowth<B>(B);

impl<B: StorageBackend> StorageBackend for SyncedGrowth<B> {
    fn set_len(&self, len: u64) -> io::Result<()> {
        let grows = len > self.0.len()?;
        self.0.set_len(len)?;
        if grows { self.0.sync_data() } else { Ok(()) }
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.0.close()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use redb::{ReadableDatabase, TableDefinition};

    use super::super::failing_disk::FailingDisk;
    use super::*;

    const TABLE: TableDefinition<u8, &[u8]> = TableDefinition::new("t");

    fn put(database: &Database, key: u8, len: usize) -> Result<(), redb::Error> {
        let transaction = database.begin_write()?;
        transaction.open_table(TABLE)?.insert(key, &*vec![key; len])?;
        Ok(transaction.commit()?)
    }

    fn has_first_value(disk: FailingDisk) -> bool {
        let database = open(&Database::builder(), disk).unwrap();
        let table = database.begin_read().unwrap().open_table(TABLE).unwrap();
        table.get(1).unwrap().is_some_and(|it| it.value() == [1; 10])
    }

    #[test]
    fn a_file_that_has_lost_its_last_growth_opens_with_the_commit_before() {
        let disk = FailingDisk::default();
        let database = Database::builder().create_with_backend(disk.clone()).unwrap();
        put(&database, 1, 10).unwrap();
        let before = disk.lock().bytes.len();
        put(&database, 2, 3 << 20).unwrap();
        let mut bytes = disk.lock().bytes.clone();
        assert_eq!(unclosed_len(&disk), Some(bytes.len() as u64));
        assert!(bytes.len() > before);
        bytes.truncate(before);
        assert!(has_first_value(FailingDisk::of(bytes)));
    }

    /// Earlier releases cannot open such a file, so a rollback needs this too.
    #[test]
    fn no_power_cut_leaves_a_file_shorter_than_its_header_says() {
        for operations in 0.. {
            let disk = FailingDisk::default();
            let database = open(&Database::builder(), disk.clone()).unwrap();
            put(&database, 1, 10).unwrap();
            let at = disk.lock().operations + operations;
            disk.lock().fails = Some((at, io::ErrorKind::Other));
            let is_done = put(&database, 2, 3 << 20).is_ok();
            for cut in (0..4).map(|seed| disk.after_power_loss(seed)) {
                assert!(unclosed_len(&cut) <= cut.len().ok(), "after {operations} operations");
            }
            if is_done {
                break;
            }
        }
    }
}
