//! An advisory lock on a file (`flock(2)`) that ends as soon as it is dropped.

use std::fs::{File, TryLockError};

/// Holds the lock of an open file.
///
/// Closing the file is not enough to release its lock. While another thread starts a child
/// process, the child has the file open too, until it calls `exec`.
#[derive(Debug)]
pub(crate) struct FileLock(File);

impl FileLock {
    /// Takes the exclusive lock without waiting.
    pub(crate) fn exclusive(file: &File) -> Result<Self, TryLockError> {
        let file = file.try_clone().map_err(TryLockError::Error)?;
        file.try_lock()?;
        Ok(Self(file))
    }

    pub(crate) fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}
