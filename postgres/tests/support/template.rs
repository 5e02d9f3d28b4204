//! A fresh data directory, which is much cheaper to copy than to make with `initdb`.
//!
//! Each test program keeps its own in memory (40 MB). A copy on disk would need a lock, could belong
//! to another user or version of Postgres, and would outlast the tests.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::{command, give_to_server, succeed};

pub(super) struct Template {
    /// Each folder comes after its parent.
    folders: Vec<PathBuf>,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl Template {
    /// Runs `initdb`, which draws a new system identifier.
    pub(super) fn new() -> Self {
        let root = TempDir::new().unwrap();
        let options = "-D data -U postgres -A trust -E UTF8 --no-locale --no-sync";
        succeed(command("initdb", root.path()).args(options.split(' ')));
        let mut template = Self { folders: Vec::new(), files: Vec::new() };
        template.read(root.path(), Path::new("data"));
        template
    }

    /// Returns a new folder that contains the data directory, named `data`.
    pub(super) fn copy(&self) -> TempDir {
        let root = TempDir::new().unwrap();
        for folder in &self.folders {
            let path = root.path().join(folder);
            // Postgres refuses a data directory that other users can read.
            DirBuilder::new().mode(0o700).create(&path).unwrap();
            give_to_server(&path);
        }
        for (file, bytes) in &self.files {
            let path = root.path().join(file);
            fs::write(&path, bytes).unwrap();
            give_to_server(&path);
        }
        root
    }

    fn read(&mut self, root: &Path, folder: &Path) {
        self.folders.push(folder.to_owned());
        for entry in fs::read_dir(root.join(folder)).unwrap() {
            let entry = entry.unwrap();
            let path = folder.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                self.read(root, &path);
            } else {
                self.files.push((path, fs::read(entry.path()).unwrap()));
            }
        }
    }
}
