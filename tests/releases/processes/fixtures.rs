//! The files in `tests/fixtures/v1` that real processes of a release have written.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::release::checkout;

/// The second release, which is also the folder of its recordings.
pub const SECOND: &str = "466079c";
/// The third release, 0.2.0.
pub const THIRD: &str = "5d8bce0";
/// The fourth release, 0.3.0.
pub const FOURTH: &str = "91730a90";
/// The fifth release, 0.4.0.
pub const FIFTH: &str = "62782459";
/// The sixth release, 0.5.0.
pub const SIXTH: &str = "9ed75392";
/// The releases that have a folder of recordings, the oldest first.
pub const RECORDED: [&str; 5] = [SECOND, THIRD, FOURTH, FIFTH, SIXTH];

/// The files of a data directory.
const FILES: [&str; 3] = ["identity", "checkpoints.redb", TOKENS];
/// Releases before 0.5.0 lack this file.
const TOKENS: &str = "tokens";
const BLOCK: usize = 512;

pub fn path(name: &str) -> PathBuf {
    checkout().join("tests/fixtures/v1").join(name)
}

pub fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Panics if the file exists: a recording never changes.
pub fn write(name: &str, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path(name).parent().unwrap()).unwrap();
    File::create_new(path(name)).unwrap().write_all(content.as_ref()).unwrap();
}

/// Records a data directory. Most of a database is empty, so a packed file has the length, and then
/// each block that is not all zeros, after its number.
pub fn pack_directory(directory: &Path, name: &str) {
    for file in FILES {
        let bytes = fs::read(directory.join(file)).unwrap();
        let mut packed = (bytes.len() as u64).to_le_bytes().to_vec();
        for (number, block) in bytes.chunks(BLOCK).enumerate() {
            if block.iter().any(|byte| *byte != 0) {
                packed.extend((number as u64).to_le_bytes());
                packed.extend(block);
            }
        }
        write(&format!("{name}/{file}"), packed);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    write(&format!("{name}/unix_ms"), now.to_string());
}

/// Restores a data directory. Returns the time of its recording, in Unix milliseconds.
pub fn unpack_directory(name: &str, directory: &Path) -> u64 {
    fs::create_dir(directory).unwrap();
    for file in FILES.into_iter().filter(|file| *file != TOKENS || path(name).join(file).exists()) {
        let packed = fs::read(path(name).join(file)).unwrap();
        let (len, blocks) = packed.split_first_chunk().unwrap();
        let mut bytes = vec![0; u64::from_le_bytes(*len) as usize];
        for block in blocks.chunks(size_of::<u64>() + BLOCK) {
            let (number, block) = block.split_first_chunk().unwrap();
            let at = u64::from_le_bytes(*number) as usize * BLOCK;
            bytes[at..][..block.len()].copy_from_slice(block);
        }
        fs::write(directory.join(file), bytes).unwrap();
    }
    read(&format!("{name}/unix_ms")).parse().unwrap()
}
