//! The file with a time above all fencing tokens that the node has seen.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};

use super::DataDirectory;
use crate::checkpoint::frame::Format;

const FILE: &str = "tokens";
const FORMAT: Format = Format { magic: *b"HOTK", version: 1, max_header: 0, max_body: 8 };
/// A disk writes this many bytes whole or not at all, so the record can be replaced in place.
const SECTOR: u64 = 512;

impl DataDirectory {
    /// Returns the saved mark, or 0 if there is none.
    pub(crate) fn token_mark(&self) -> io::Result<u64> {
        let mut bytes = Vec::new();
        match File::open(self.path.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => drop(file?.take(SECTOR).read_to_end(&mut bytes)?),
        }
        if bytes.is_empty() {
            return Ok(0);
        }
        let (_, body) = FORMAT.open(&bytes).map_err(io::Error::other)?;
        body.try_into().map(u64::from_be_bytes).map_err(io::Error::other)
    }

    /// Does nothing after a call with `is_last`, so that a delayed write cannot replace the last mark.
    pub(crate) fn save_token_mark(&self, mark: u64, is_last: bool) -> io::Result<()> {
        let mut has_last = self.has_last_token_mark.lock();
        if *has_last {
            return Ok(());
        }
        *has_last = is_last;
        let bytes = FORMAT.encode(&[], &mark.to_be_bytes()).map_err(io::Error::other)?;
        let path = self.path.join(FILE);
        let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        let has_other_length = file.metadata()?.len() != bytes.len() as u64;
        file.write_all(&bytes)?;
        if has_other_length {
            file.set_len(bytes.len() as u64)?;
            File::open(&self.path)?.sync_all()?;
        }
        file.sync_data()
    }
}
