//! Reading a checkpoint file without changing it. redb writes when it opens, repairs and closes a file: here those writes
//! stay in memory, on top of a file that is open for reading alone.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use redb::backends::InMemoryBackend;
use redb::{Database, DatabaseError, StorageBackend};

use super::database_file::{DatabaseFile, Fill, builder};
use super::{OpenError, growth, load};
use crate::checkpoint::Damage;
use crate::mutex::Mutex;
use crate::rules::stored::StoredRun;

const BLOCK: usize = 4096;

/// The runs that a node would find in the file, and the damage that it would report.
///
/// # Errors
/// See [`OpenError`].
pub(crate) fn peek(file: File) -> Result<(Vec<StoredRun>, Vec<Damage>), OpenError> {
    let overlay = Overlay::new(file).map_err(redb::Error::Io)?;
    let loaded = load::load(&overlay, None)?;
    load::close(loaded.database);
    Ok((loaded.catalog.stored(), loaded.damage))
}

#[derive(Clone, Debug)]
pub(super) struct Overlay(Arc<Mutex<Layers>>);

#[derive(Debug)]
struct Layers {
    file: Base,
    /// The file's content is valid up to this offset. A truncated part reads as zeros if the file grows again.
    visible: u64,
    len: u64,
    /// By their offset.
    written: BTreeMap<u64, Box<[u8; BLOCK]>>,
}

#[derive(Debug)]
enum Base {
    /// Not as redb's `FileBackend`, which takes a lock.
    File(File),
    Backend(Box<dyn StorageBackend>),
}

impl Overlay {
    pub(super) fn new(file: File) -> io::Result<Self> {
        Ok(Self::with(file.metadata()?.len(), Base::File(file)))
    }

    pub(super) fn on(backend: impl StorageBackend) -> io::Result<Self> {
        Ok(Self::with(backend.len()?, Base::Backend(Box::new(backend))))
    }

    fn with(len: u64, file: Base) -> Self {
        Self(Arc::new(Mutex::new(Layers { file, visible: len, len, written: BTreeMap::new() })))
    }
}

fn read_below(file: &Base, visible: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
    let there = visible.saturating_sub(offset).min(out.len() as u64) as usize;
    let (read, zeros) = out.split_at_mut(there);
    zeros.fill(0);
    match file {
        _ if read.is_empty() => Ok(()),
        Base::File(file) => file.read_exact_at(read, offset),
        Base::Backend(backend) => backend.read(offset, read),
    }
}

/// Splits a byte range at block borders. Yields each block's offset, the part of the block, and the part of the range.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset.checked_add(done as u64).filter(|_| done < len)?;
        let within = (at % BLOCK as u64) as usize;
        let taken = (BLOCK - within).min(len - done);
        done += taken;
        Some((at - within as u64, within..within + taken, done - taken..done))
    })
}

impl StorageBackend for Overlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let layers = self.0.lock();
        if offset.saturating_add(out.len() as u64) > layers.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read_below(&layers.file, layers.visible, offset, out)?;
        for (block, within, part) in pieces(offset, out.len()) {
            if let Some(block) = layers.written.get(&block) {
                out[part].copy_from_slice(&block[within]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut layers = self.0.lock();
        (layers.len, layers.visible) = (len, layers.visible.min(len));
        layers.written.split_off(&len);
        let within = len % BLOCK as u64;
        if let Some(last) = layers.written.get_mut(&(len - within)) {
            last[within as usize..].fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let Layers { file, visible, len, written } = &mut *self.0.lock();
        for (at, within, part) in pieces(offset, data.len()) {
            let block = match written.entry(at) {
                Entry::Occupied(block) => block.into_mut(),
                Entry::Vacant(place) => {
                    let mut block = Box::new([0; BLOCK]);
                    read_below(file, *visible, at, &mut *block)?;
                    place.insert(block)
                }
            };
            block[within].copy_from_slice(&data[part]);
        }
        *len = offset.saturating_add(data.len() as u64).max(*len);
        Ok(())
    }
}

impl DatabaseFile for Overlay {
    fn open(&self) -> Result<Option<Database>, DatabaseError> {
        // redb would take an empty file for a new one, and nobody would learn of the loss.
        if self.0.lock().len == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        growth::open(&builder(), self.clone()).map(Some)
    }

    fn overlay(&self) -> io::Result<Overlay> {
        Self::on(self.clone())
    }

    fn replace(&self, fill: Fill<'_>) -> Result<(Database, Option<PathBuf>), redb::Error> {
        let database = builder().create_with_backend(InMemoryBackend::new())?;
        fill(&database)?;
        Ok((database, None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_reads_like_a_file_that_was_written_to(
            changes in prop::collection::vec((0..20_000usize, prop::option::of(1..9000usize)), 0..12),
            from in 0..5000usize,
        ) {
            let original: Vec<u8> = (0..10_000).map(|at| (at % 251) as u8).collect();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, &original).unwrap();
            let overlay = Overlay::new(File::open(&file).unwrap()).unwrap();
            let mut model = original;
            for (number, (at, written)) in changes.into_iter().enumerate() {
                let Some(len) = written else {
                    model.resize(at, 0);
                    overlay.set_len(at as u64).unwrap();
                    continue;
                };
                let data: Vec<u8> = (0..len).map(|at| (at + number) as u8).collect();
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].copy_from_slice(&data);
                overlay.write(at as u64, &data).unwrap();
            }
            let from = from.min(model.len());
            let mut read = vec![1; model.len() - from];
            overlay.read(from as u64, &mut read).unwrap();
            prop_assert!(read == model[from..]);
            prop_assert!(overlay.read(model.len() as u64, &mut [0]).is_err());
        }
    }
}
