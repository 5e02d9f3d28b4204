//! The store of a node with a data directory: one redb file.

mod database_file;
#[cfg(test)]
mod failing_disk;
mod growth;
mod load;
mod overlay;
mod patches;
#[cfg(test)]
mod released;
mod rows;
mod salvage;
#[cfg(test)]
mod tests;
mod tombstones;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use redb::{Database, ReadableDatabase};

use self::database_file::{DatabaseFile, DiskFile};
use self::load::{Fault, Loaded, guarded};
pub(super) use self::overlay::peek;
use self::patches::Successor;
use self::rows::{COMMITS, Record, Table};
use super::catalog::{Catalog, Change, CheckpointKey, Run, RunKey, key};
use super::{CheckpointStore, Damage, Reduce, StoreError, Write, envelope};
use crate::mutex::Mutex;
use crate::rules::archive::Archive;
use crate::rules::branch::{Header, Position};
use crate::rules::ids::{Name, RunId, SessionId};
use crate::rules::stored::StoredRun;

/// Why a checkpoint file could not be opened. Damage is no reason: see [`Damage::File`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum OpenError {
    /// Somebody has it open.
    #[error(
        "the checkpoint file is in use: stop the other process, or give each node its own data directory"
    )]
    InUse,
    /// It is of another redb file format.
    #[error(
        "the checkpoint file has file format {0}, which this build cannot read: run the build that wrote it, or move the file away"
    )]
    Format(u8),
    /// The system failed.
    #[error("the checkpoint file cannot be opened: {message}; check its permissions and its disk")]
    Io {
        /// What the system says.
        message: String,
    },
}

impl From<redb::Error> for OpenError {
    fn from(error: redb::Error) -> Self {
        match error {
            redb::Error::DatabaseAlreadyOpen => Self::InUse,
            redb::Error::UpgradeRequired(version) => Self::Format(version),
            error => Self::Io { message: error.to_string() },
        }
    }
}

/// Keeps everything on disk. What it acknowledges survives the process and the machine.
///
/// Opening reads every row once. A failed or uncertain write is not acknowledged; the file is
/// reopened at the next use, so that the store works again when the disk does.
#[derive(Debug)]
pub(crate) struct DurableStore {
    database_file: Box<dyn DatabaseFile>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// None after a failure, until it is reopened.
    database: Option<Database>,
    catalog: Catalog,
    /// As acknowledged.
    commits: u64,
    /// Written since it was opened, or so.
    pages: usize,
    /// After so many the file is closed: [`PAGES`].
    reopen_after: usize,
    /// What broke when it was used last, unless that was a plain I/O error.
    suspicion: Option<String>,
    damage: Vec<Damage>,
    /// Rows that the next write removes: see [`Loaded::strays`].
    strays: Vec<Vec<u8>>,
    reduce: Option<Reduce>,
    /// A commit has followed the last load. Before that, any patches in the file are outdated.
    has_patches: bool,
}

/// While the file is smaller than its cache, redb 3 keeps eight bytes for each page that is written again, until it is
/// closed: `docs/internals/profiles.md` has the figures.
const PAGES: usize = 1 << 20;

/// A change of one row, or of all checkpoints of a run.
#[derive(Debug)]
enum Op {
    Insert(Table, Vec<u8>, Vec<u8>),
    Remove(Table, Vec<u8>),
    RemoveCheckpoints(Vec<u8>),
    InsertSuccessor(Successor),
    /// Writes the row of a tombstone, or removes it.
    Tombstone(Vec<u8>, Option<Vec<u8>>),
}

impl DurableStore {
    /// Opens the file, or makes it. A file that is damaged beyond use is moved aside, never
    /// deleted; see [`CheckpointStore::take_damage`].
    ///
    /// # Errors
    /// See [`OpenError`].
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        let database_file = DiskFile::new(path);
        let loaded = load::load(&database_file, None)?;
        Ok(Self::of(Box::new(database_file), loaded))
    }

    /// Moves the file aside without reading it, and makes an empty one. [`CheckpointStore::take_damage`] tells `why`.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub(crate) fn set_aside(path: &Path, why: String) -> Result<Self, OpenError> {
        let database_file = DiskFile::new(path);
        let loaded = load::replace(&database_file, None, Some(why))?;
        Ok(Self::of(Box::new(database_file), loaded))
    }

    /// There was no file where there had been one.
    pub(crate) fn was_missing(&self) {
        self.inner.lock().damage.push(Damage::Missing);
    }

    fn of(database_file: Box<dyn DatabaseFile>, loaded: Loaded) -> Self {
        Self {
            database_file,
            inner: Mutex::new(Inner {
                database: Some(loaded.database),
                catalog: loaded.catalog,
                commits: loaded.commits,
                pages: 0,
                reopen_after: if cfg!(test) { 1 << 8 } else { PAGES },
                suspicion: None,
                damage: loaded.damage,
                strays: loaded.strays,
                reduce: None,
                has_patches: false,
            }),
        }
    }
}

impl Inner {
    /// Opens the file again after a failure. The catalog is as acknowledged; if the file is not,
    /// because a commit that was reported as failed has happened, it is read anew.
    fn reopen(&mut self, database_file: &dyn DatabaseFile) -> Result<(), StoreError> {
        if self.database.is_some() {
            return Ok(());
        }
        if self.suspicion.is_none()
            && let Ok(Some(database)) =
                guarded(|| Ok(database_file.open().map_err(redb::Error::from)?))
        {
            if load::commits(&database).is_ok_and(|commits| commits == self.commits) {
                self.database = Some(database);
                return Ok(());
            }
            load::close(database);
        }
        let Loaded { database, catalog, commits, damage, strays } =
            load::load(database_file, self.suspicion.clone()).map_err(|error| StoreError::Io {
                kind: io::ErrorKind::Other,
                message: error.to_string(),
            })?;
        self.database = Some(database);
        self.catalog = catalog;
        self.commits = commits;
        self.suspicion = None;
        self.damage.extend(damage);
        (self.strays, self.has_patches) = (strays, false);
        Ok(())
    }

    /// Uses the database; on any failure it is closed, since redb takes nothing more then.
    fn with<T>(
        &mut self,
        database_file: &dyn DatabaseFile,
        use_it: impl FnOnce(&Database) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.reopen(database_file)?;
        let Some(database) = &self.database else {
            return Err(StoreError::Stopped);
        };
        guarded(|| use_it(database)).map_err(|fault| {
            if let Some(database) = self.database.take() {
                load::close(database);
            }
            match fault {
                Fault::Failed(redb::Error::Io(error)) => error.into(),
                Fault::Failed(error) => {
                    StoreError::Io { kind: io::ErrorKind::Other, message: error.to_string() }
                }
                Fault::Broken(what) => {
                    self.suspicion = Some(what.clone());
                    StoreError::Io { kind: io::ErrorKind::InvalidData, message: what }
                }
            }
        })
    }

    fn commit(&mut self, database_file: &dyn DatabaseFile, ops: &[Op]) -> Result<(), StoreError> {
        // The count itself may be damaged.
        let (number, has_patches) = (self.commits.wrapping_add(1), self.has_patches);
        self.with(database_file, |database| commit(database, ops, number, has_patches))?;
        (self.commits, self.has_patches) = (number, true);
        Ok(())
    }

    /// Takes a write into the catalog; says what is to be done to the rows.
    fn prepare(&mut self, run_key: RunKey, write: &Write) -> Result<Vec<Op>, StoreError> {
        let row_key = rows::run_key(&run_key);
        // Whatever can be refused is refused before the catalog changes.
        let (output_key, value) = match write {
            Write::Put { header, state, .. } => (Vec::new(), envelope::encode(header, state)?),
            Write::End { output: Some(output), .. } => rows::encode_output(&run_key, output)?,
            _ => Default::default(),
        };
        let before = self.catalog.get(&run_key).cloned();
        let plan = self.catalog.plan(write)?;
        let mut ops = Vec::new();
        if plan.everything {
            ops.push(Op::RemoveCheckpoints(row_key.clone()));
        }
        ops.extend(
            plan.remove
                .iter()
                .map(|gone| Op::Remove(Table::Checkpoints, rows::checkpoint_key(&run_key, gone))),
        );
        match plan.record {
            Change::Keep => {}
            Change::Write => match self.record(&run_key) {
                Ok(record) => ops.push(Op::Insert(Table::Runs, row_key.clone(), record)),
                Err(error) => {
                    self.catalog.restore(run_key, before);
                    return Err(error);
                }
            },
            Change::Remove => ops.push(Op::Remove(Table::Runs, row_key.clone())),
        }
        match (write, plan.output) {
            (Write::Put { header, .. }, _) if plan.insert => {
                // First, because a patch may keep a row that this write removes.
                ops.insert(0, self.insertion(&run_key, header, value, &plan.remove));
            }
            (_, Change::Keep) => {}
            (_, change) => {
                let keys = [row_key, rows::long_key(&run_key)];
                ops.extend(keys.map(|key| Op::Remove(Table::Outputs, key)));
                if change == Change::Write {
                    ops.push(Op::Insert(Table::Outputs, output_key, value));
                }
            }
        }
        Ok(ops)
    }

    /// The change for a checkpoint that the catalog has just admitted.
    fn insertion(
        &self,
        run_key: &RunKey,
        header: &Header,
        row: Vec<u8>,
        removed: &[CheckpointKey],
    ) -> Op {
        let row_key = |key: &CheckpointKey| rows::checkpoint_key(run_key, key);
        let previous = self.catalog.get(run_key).and_then(|run| run.spares.get(&key(header)));
        let previous =
            previous.filter(|it| it.writer == header.writer && row.len() >= patches::MIN_LEN);
        let Some((previous, reduce)) = previous.zip(self.reduce) else {
            return Op::Insert(Table::Checkpoints, row_key(&key(header)), row);
        };
        Op::InsertSuccessor(Successor {
            key: row_key(&key(header)).into(),
            row: row.into(),
            previous: row_key(&key(previous)).into(),
            removed: removed.first().map(|it| row_key(it).into()),
            reduce,
        })
    }

    fn record(&self, run_key: &RunKey) -> Result<Vec<u8>, StoreError> {
        let run = self.catalog.get(run_key).ok_or(StoreError::Invalid("the run is unknown"))?;
        let record = Record {
            spec: run.spec.clone(),
            command: run.command.as_deref().cloned(),
            deaths: run.deaths(),
            end: run.end.as_ref().map(|(end, _)| (**end).clone()),
        };
        Ok(record.to_frame()?)
    }

    /// Closes the file once in a while; the next use opens it again.
    fn rewritten(&mut self, ops: &[Op]) {
        let pages = |op: &Op| match op {
            Op::Insert(_, _, value) => 2 + value.len() / 4096,
            Op::InsertSuccessor(new) => 2 + new.row.len() / 4096,
            _ => 1,
        };
        self.pages += ops.iter().map(pages).sum::<usize>();
        if self.pages >= self.reopen_after {
            self.pages = 0;
            if let Some(database) = self.database.take() {
                load::close(database);
            }
        }
    }

    /// Forgets a checkpoint that cannot be used, and reports it.
    fn lose(&mut self, run_key: &RunKey, lost: &CheckpointKey, what: String) -> Damage {
        let run = self.catalog.get_mut(run_key);
        let fell_back_to = run.and_then(|run| run.lose(lost).or_else(|| run.newest().cloned()));
        let damage = Damage::Checkpoint {
            name: run_key.0.clone(),
            run: run_key.1,
            position: lost.0,
            what,
            fell_back_to: fell_back_to.map(Box::new),
        };
        self.damage.push(damage.clone());
        damage
    }

    fn read(
        &mut self,
        database_file: &dyn DatabaseFile,
        table: Table,
        row_key: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        self.with(database_file, |database| {
            let table = database.begin_read()?.open_table(table.definition())?;
            let row = table.get(row_key)?;
            Ok(row.map(|row| Bytes::copy_from_slice(row.value())))
        })
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(database) = self.database.take() {
            if self.has_patches {
                // For a rollback. After a failure, the next start folds them.
                let _ = guarded(|| patches::fold(&database));
            }
            load::close(database);
        }
    }
}

fn commit(database: &Database, ops: &[Op], number: u64, has_patches: bool) -> Result<(), Fault> {
    let mut transaction = database.begin_write()?;
    // Reopening after a kill is then quick, and a flipped bit in one row is not taken for the
    // ruin of all.
    transaction.set_quick_repair(true);
    if !has_patches {
        transaction.delete_table(patches::TABLE)?;
    }
    {
        let [runs, outputs, checkpoints] = rows::TABLES;
        let mut tables = [
            transaction.open_table(runs)?,
            transaction.open_table(outputs)?,
            transaction.open_table(checkpoints)?,
        ];
        let mut tombstones = transaction.open_table(tombstones::TABLE)?;
        let mut patches = transaction.open_table(patches::TABLE)?;
        for op in ops {
            match op {
                Op::Tombstone(key, Some(value)) => {
                    tombstones.insert(key.as_slice(), value.as_slice())?;
                }
                Op::Tombstone(key, None) => {
                    tombstones.remove(key.as_slice())?;
                }
                Op::Insert(table, key, value) => {
                    tables[*table as usize].insert(key.as_slice(), value.as_slice())?;
                }
                Op::InsertSuccessor(new) => {
                    patches::insert((&mut tables[Table::Checkpoints as usize], &mut patches), new)?;
                }
                Op::Remove(Table::Checkpoints, key) => {
                    patches::remove((&mut tables[Table::Checkpoints as usize], &mut patches), key)?;
                }
                Op::Remove(table, key) => {
                    tables[*table as usize].remove(key.as_slice())?;
                }
                Op::RemoveCheckpoints(prefix) => {
                    for table in [&mut tables[Table::Checkpoints as usize], &mut patches] {
                        for key in patches::keys_under(table, prefix)? {
                            table.remove(key.as_slice())?;
                        }
                    }
                }
            }
        }
        patches::stamp(&mut patches, number)?;
        transaction.open_table(COMMITS)?.insert((), number)?;
    }
    transaction.commit()?;
    Ok(())
}

impl CheckpointStore for DurableStore {
    fn apply(&self, batch: Vec<Write>) -> Vec<Result<(), StoreError>> {
        let mut inner = self.inner.lock();
        let database_file = self.database_file.as_ref();
        // Before planning: what reopening finds may differ from the catalog.
        if let Err(error) = inner.reopen(database_file) {
            return batch.iter().map(|_| Err(error.clone())).collect();
        }
        let mut undo: BTreeMap<RunKey, Option<Run>> = BTreeMap::new();
        let mut ops = Vec::new();
        let mut results: Vec<Result<(), StoreError>> = batch
            .into_iter()
            .map(|write| {
                if let Write::Archive { changes, wall_ms } = &write {
                    ops.extend(changes.iter().filter_map(|it| tombstones::op(it, *wall_ms)));
                }
                let Some(run_key) = write.key() else { return Ok(()) };
                let before = inner.catalog.get(&run_key).cloned();
                ops.extend(inner.prepare(run_key.clone(), &write)?);
                undo.entry(run_key).or_insert(before);
                Ok(())
            })
            .collect();
        if ops.is_empty() {
            return results;
        }
        ops.extend(inner.strays.drain(..).map(|key| Op::Remove(Table::Outputs, key)));
        match inner.commit(database_file, &ops) {
            Ok(()) => inner.rewritten(&ops),
            Err(error) => {
                for (run_key, run) in undo {
                    inner.catalog.restore(run_key, run);
                }
                for result in results.iter_mut().filter(|result| result.is_ok()) {
                    *result = Err(error.clone());
                }
            }
        }
        results
    }

    fn get(
        &self,
        name: &Name,
        run: RunId,
        position: Position,
        writer: &SessionId,
    ) -> Result<Option<(Header, Bytes)>, StoreError> {
        let mut inner = self.inner.lock();
        inner.reopen(self.database_file.as_ref())?;
        let run_key = (name.clone(), run);
        let known = inner.catalog.get(&run_key);
        let Some(expected) = known.and_then(|run| run.find(position, writer)).cloned() else {
            return Ok(None);
        };
        let checkpoint_key = key(&expected);
        let row_key = rows::checkpoint_key(&run_key, &checkpoint_key);
        let has_patches = inner.has_patches;
        let row = inner
            .with(self.database_file.as_ref(), |it| patches::read(it, &row_key, has_patches))?;
        let what = match row.map(|row| envelope::decode(&row)) {
            Some(Ok((header, state))) if header == expected => return Ok(Some((header, state))),
            Some(Ok(_)) => "a different checkpoint is stored under its key".into(),
            Some(Err(error)) => error.to_string(),
            None => "it is missing".into(),
        };
        let damage = inner.lose(&run_key, &checkpoint_key, what);
        Err(StoreError::Corrupt(Box::new(damage)))
    }

    fn get_output(&self, name: &Name, run: RunId) -> Result<Option<Bytes>, StoreError> {
        let mut inner = self.inner.lock();
        inner.reopen(self.database_file.as_ref())?;
        let run_key = (name.clone(), run);
        let known = inner.catalog.get(&run_key);
        if !known.is_some_and(|run| matches!(run.end, Some((_, true)))) {
            return Ok(None);
        }
        let mut row =
            inner.read(self.database_file.as_ref(), Table::Outputs, &rows::run_key(&run_key))?;
        if row.is_none() {
            row = inner.read(
                self.database_file.as_ref(),
                Table::Outputs,
                &rows::long_key(&run_key),
            )?;
        }
        let what = match row.as_deref().map(rows::open_output) {
            Some(Ok(output)) => return Ok(Some(Bytes::copy_from_slice(output))),
            Some(Err(error)) => error.to_string(),
            None => "it is missing".into(),
        };
        if let Some((_, output)) = inner.catalog.get_mut(&run_key).and_then(|run| run.end.as_mut())
        {
            *output = false;
        }
        let damage = Damage::Output { name: name.clone(), run, what };
        inner.damage.push(damage.clone());
        Err(StoreError::Corrupt(Box::new(damage)))
    }

    fn runs(&self) -> Result<Vec<StoredRun>, StoreError> {
        let mut inner = self.inner.lock();
        inner.reopen(self.database_file.as_ref())?;
        Ok(inner.catalog.stored())
    }

    fn read_archive(&self, archive: &mut Archive, wall_ms: u64) -> Result<(), StoreError> {
        let (mut inner, database_file) = (self.inner.lock(), self.database_file.as_ref());
        let (useless, count) =
            match inner.with(database_file, |it| tombstones::read(it, archive, wall_ms)) {
                Ok(read) => read,
                // The next use replaces the file and reports the damage. Peers have the tombstones.
                Err(_) if inner.suspicion.is_some() => return Ok(()),
                Err(error) => return Err(error),
            };
        inner.damage.extend((count > 0).then_some(Damage::Tombstones { count }));
        // On a full disk the rows stay until the next start.
        if !useless.is_empty() {
            let _ = inner.commit(database_file, &useless);
        }
        Ok(())
    }

    fn reduce_with(&self, reduce: Reduce) {
        self.inner.lock().reduce = Some(reduce);
    }

    fn take_damage(&self) -> Vec<Damage> {
        std::mem::take(&mut self.inner.lock().damage)
    }
}
