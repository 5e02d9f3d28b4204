//! What becomes of what a simulated process writes to its disk. The C library's functions that write a database's
//! pages and wait for the disk are replaced on the threads of worlds: a disk can be full, fail or be slow, and a killed
//! process writes nothing more while its memory is freed.

#[cfg(target_os = "linux")]
mod linux;

use std::cell::Cell;
use std::time::Duration;

/// How a disk does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Disk {
    #[default]
    Works,
    /// Nothing more can be written.
    Full,
    /// Every other write fails, and so does every other time that somebody makes sure of what was written: it may be
    /// there then, or not.
    Fails,
    Slow,
    /// No process writes to it.
    Off,
}

thread_local! {
    /// The disk of the machine whose turn it is.
    static DISK: Cell<Disk> = const { Cell::new(Disk::Works) };
    static TOOK: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// What this thread writes from now on is written to a disk that does like that.
pub(crate) fn mount(disk: Disk) {
    DISK.set(disk);
}

/// Whether the machine whose turn it is has a disk that does as it should, if slowly.
pub(crate) fn works() -> bool {
    matches!(DISK.get(), Disk::Works | Disk::Slow)
}

/// How long this thread has had to wait for its disk since it last asked.
pub(crate) fn took() -> Duration {
    TOOK.take()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::ErrorKind;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: replaces C functions")]
    fn files_are_written_as_the_disk_of_the_thread_does() {
        let file = tempfile::tempfile().unwrap();
        let write = || file.write_all_at(b"page", 0).map_err(|error| error.kind());
        let sync = || file.sync_data().map_err(|error| error.kind());
        assert_eq!((write(), sync()), (Ok(()), Ok(())));
        mount(Disk::Full);
        assert_eq!((write(), sync()), (Err(ErrorKind::StorageFull), Ok(())));
        assert!(file.set_len(9).is_err());
        mount(Disk::Fails);
        assert_eq!(
            [write().is_err(), write().is_err(), sync().is_err(), sync().is_err()],
            [true, false, true, false]
        );
        mount(Disk::Off);
        assert!(write().is_err() && sync().is_err());
        assert_eq!(took(), Duration::ZERO);
        mount(Disk::Slow);
        assert_eq!((write(), sync(), file.sync_all().is_ok()), (Ok(()), Ok(()), true));
        assert_eq!([took(), took()], [Duration::from_secs(2), Duration::ZERO]);
        mount(Disk::Works);
        assert_eq!((write(), sync(), took()), (Ok(()), Ok(()), Duration::ZERO));
    }
}
