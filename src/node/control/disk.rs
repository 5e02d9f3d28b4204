//! What a node keeps, and what it remembers of its former lives if it has a data directory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use uuid::Uuid;

#[cfg(feature = "redb")]
use crate::checkpoint::DurableStore;
use crate::checkpoint::directory::{DataDirectory, Inheritance, Member};
use crate::checkpoint::{
    Answer, CheckpointStore, Execution, Limits, MemoryCheckpoints, StoreWorker,
};
use crate::gossip::GENERATION_SKEW;
use crate::node::control::pending::Pending;
use crate::node::shared::error::StartError;
use crate::node::shared::executor::Executor;
use crate::rules::archive::Archive;
use crate::rules::controls::Settings;
use crate::rules::ids::SessionId;
use crate::rules::restart::StopRecord;

use crate::rules::import::ImportStage;
use crate::rules::stored::{SIGN_OF_LIFE_INTERVAL, StoredRun};
use crate::rules::time::Time;

/// A node's store, and what it was before.
pub(crate) struct Disk {
    pub(crate) keep: Keep,
    pub(crate) worker: StoreWorker<Pending>,
    pub(crate) replies: mpsc::Receiver<Answer<Pending>>,
    /// Above all that this node has used and others can have taken in.
    pub(crate) generation: u64,
    /// It is no earlier, in Unix milliseconds, unless a clock was wrong in a former life.
    pub(crate) not_before: u64,
    /// The session that this one replaces, proven by the lock on the directory.
    pub(crate) succeeds: Option<Uuid>,
    /// Who was there.
    pub(crate) members: Vec<(SessionId, SocketAddr)>,
    /// What was being run, or has ended.
    pub(crate) offers: Vec<StoredRun>,
    /// When the process before this one last showed that it lived, in Unix milliseconds.
    pub(crate) alive_ms: Option<u64>,
}

/// The part that the control loop keeps.
#[derive(Debug)]
pub(crate) struct Keep {
    pub(crate) store: Arc<dyn CheckpointStore>,
    pub(super) directory: Option<Arc<DataDirectory>>,
    pub(crate) executor: Executor,
    /// The members that were saved last.
    saved: BTreeMap<SessionId, SocketAddr>,
    saving: Option<(BTreeMap<SessionId, SocketAddr>, JoinHandle<bool>)>,
    /// The stop record that is saved, or is being saved.
    stop: Option<StopRecord>,
    saving_stop: Option<JoinHandle<bool>>,
    /// What could not be saved is not tried again before.
    retry: Time,
    /// The last sign of life, and when the next one is due.
    sign: (Option<JoinHandle<()>>, Time),
}

/// A member list that could not be saved is written again after this time.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

impl Keep {
    /// Closes the store; the next process is told whether this one ended `is_orderly`.
    pub(crate) fn close(self, is_orderly: bool, record: StopRecord, token_mark: u64) {
        let Some(directory) = self.directory.as_ref().filter(|_| is_orderly) else { return };
        // After a failure, the mark that was saved ahead still covers the tokens.
        let _ = directory.save_token_mark(token_mark, true);
        if let Err(error) = directory.has_ended(record) {
            tracing::warn!(
                target: "handover::node", %error,
                "the orderly shutdown could not be recorded, so the next process will assume \
                 that this process was killed"
            );
        }
    }

    /// Whether checkpoints survive the process.
    pub(crate) const fn is_durable(&self) -> bool {
        self.directory.is_some()
    }

    pub(crate) fn settings(&self) -> Settings {
        self.directory.as_deref().map(DataDirectory::settings).unwrap_or_default()
    }

    /// Saves the cluster's settings off the control thread, if the node has a data directory.
    pub(crate) fn save_settings(&self, settings: &Settings) -> Option<JoinHandle<()>> {
        let (directory, settings) = (self.directory.clone()?, settings.clone());
        Some(self.executor.blocking(move || {
            if let Err(error) = directory.save_settings(settings) {
                tracing::warn!(target: "handover::node", %error, "pauses and rates could not be saved, and may not survive a restart of all nodes");
            }
        }))
    }

    pub(crate) fn last_stop(&self) -> StopRecord {
        self.directory.as_deref().map(DataDirectory::last_stop).unwrap_or_default()
    }

    /// Saves the stop record if it has changed, off the control thread.
    pub(crate) fn save_stop(&mut self, record: impl FnOnce() -> StopRecord, now: Time) {
        let Some(directory) = &self.directory else { return };
        if let Some(done) = self.saving_stop.take_if(|it| it.is_finished())
            && matches!(done.now_or_never(), Some(Ok(false) | Err(_)))
        {
            (self.stop, self.retry) = (None, now + SAVE_RETRY_DELAY);
        }
        let record = (self.saving_stop.is_none() && now >= self.retry).then(record);
        let Some(record) = record.filter(|it| self.stop.as_ref() != Some(it)) else { return };
        let directory = directory.clone();
        self.stop = Some(record.clone());
        self.saving_stop = Some(self.executor.blocking(move || {
            let saved = directory.save_stop(record);
            if let Err(error) = &saved {
                tracing::warn!(target: "handover::node", %error, "the order in which nodes stop could not be saved; the node will try again");
            }
            saved.is_ok()
        }));
    }

    /// Where the last process of this node kept its records (Rule 43).
    pub(crate) fn import_stage(&self) -> ImportStage {
        self.directory.as_deref().map(DataDirectory::import_stage).unwrap_or_default()
    }

    /// Saves the stage off the control thread, if the node has a data directory.
    pub(crate) fn save_import_stage(&self, stage: ImportStage) {
        let Some(directory) = self.directory.clone().filter(|_| stage != ImportStage::Undecided)
        else {
            return;
        };
        drop(self.executor.blocking(move || {
            if let Err(error) = directory.save_import_stage(stage) {
                tracing::warn!(target: "handover::node", %error, "the data directory could not record whether this node has a store");
            }
        }));
    }

    /// Leaves a sign of life if one is due, off the control thread: the next process reads there how long this one lived.
    pub(crate) fn show_life(&mut self, now: Time, wall_ms: u64) {
        let (last, due) = &self.sign;
        let is_busy = last.as_ref().is_some_and(|last| !last.is_finished());
        let Some(directory) = self.directory.clone().filter(|_| now >= *due && !is_busy) else {
            return;
        };
        let showing = self.executor.blocking(move || {
            if let Err(error) = directory.is_alive(wall_ms) {
                tracing::debug!(target: "handover::node", %error, "the time of the last activity could not be written to the data directory");
            }
        });
        self.sign = (Some(showing), now + SIGN_OF_LIFE_INTERVAL);
    }

    /// Saves the address book if it has changed, off the control thread.
    pub(crate) fn save_members(
        &mut self,
        book: Vec<(SessionId, SocketAddr)>,
        now: Time,
        wall_ms: u64,
    ) {
        let Some(directory) = self.directory.clone() else {
            return;
        };
        if let Some((book, saving)) = self.saving.take() {
            if !saving.is_finished() {
                self.saving = Some((book, saving));
                return;
            }
            match saving.now_or_never() {
                Some(Ok(true)) => self.saved = book,
                _ => self.retry = now + SAVE_RETRY_DELAY,
            }
        }
        let book: BTreeMap<SessionId, SocketAddr> = book.into_iter().collect();
        if book == self.saved || now < self.retry {
            return;
        }
        let member = |(session, address)| Member { session, address, seen_ms: wall_ms };
        let members = book.clone().into_iter().map(member).collect();
        let saving = self.executor.blocking(move || {
            let saved = directory.save_members(members);
            if let Err(error) = &saved {
                tracing::warn!(target: "handover::node", %error, "the list of members could not be saved; the node will try again");
            }
            saved.is_ok()
        });
        self.saving = Some((book, saving));
    }
}

impl Disk {
    /// Since when this node has had this revision, without a break.
    pub(crate) async fn has_had(&self, revision: &str, wall_ms: u64) -> Result<u64, StartError> {
        let Some(directory) = self.keep.directory.clone() else {
            return Ok(wall_ms);
        };
        let revision = revision.to_owned();
        let known =
            self.keep.executor.blocking(move || directory.has_had(&revision, wall_ms)).await;
        // It fails only when the runtime ends, and then nobody waits for the node.
        Ok(known.unwrap_or(Ok(wall_ms))?)
    }

    /// Adds the tombstones that the directory has to an archive.
    pub(crate) async fn fill(
        &self,
        mut archive: Archive,
        wall_ms: u64,
    ) -> Result<Archive, StartError> {
        let Some(directory) = self.keep.directory.clone() else {
            return Ok(archive);
        };
        let store = self.keep.store.clone();
        let read = move || store.read_archive(&mut archive, wall_ms).map(|()| archive);
        let unusable = |why: String| StartError::Checkpoints { path: directory.checkpoints(), why };
        match self.keep.executor.blocking(read).await {
            Ok(read) => read.map_err(|error| unusable(error.to_string())),
            Err(error) => Err(StartError::Thread(error.into())),
        }
    }

    /// From now on it is this session's: the next one replaces it.
    pub(crate) async fn is_of(&self, nonce: Uuid) -> Result<(), StartError> {
        let Some(directory) = self.keep.directory.clone() else {
            return Ok(());
        };
        let taken = self.keep.executor.blocking(move || directory.is_of(nonce)).await;
        // It fails only when the runtime ends, and then nobody waits for the node.
        Ok(taken.unwrap_or(Ok(()))?)
    }

    /// Persists each later generation before it is used.
    pub(crate) fn on_generation(&self) -> Box<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync> {
        let (directory, executor) = (self.keep.directory.clone(), self.keep.executor);
        Box::new(move |generation| {
            let Some(directory) = directory.clone() else { return Box::pin(async {}) };
            Box::pin(async move {
                let saved = executor.blocking(move || directory.save_generation(generation)).await;
                if let Ok(Err(error)) = saved {
                    tracing::error!(target: "handover::gossip", %error, "the gossip generation number could not be saved");
                }
            })
        })
    }
}

/// Opens the directory, or remembers in memory alone.
pub(crate) async fn open(
    path: Option<&Path>,
    cluster: &str,
    me: &SessionId,
    wall_ms: u64,
    executor: Executor,
) -> Result<Disk, StartError> {
    #[cfg(feature = "redb")]
    if let Some(path) = path {
        let (path, cluster, me) = (path.to_owned(), cluster.to_owned(), me.clone());
        let open = move || open_directory(&path, &cluster, &me, wall_ms, executor);
        // It fails only when the runtime ends, and then nobody waits for the node.
        return executor
            .blocking(open)
            .await
            .unwrap_or_else(|error| Err(StartError::Thread(error.into())));
    }
    #[cfg(not(feature = "redb"))]
    let _ = (path, cluster, me);
    let store = Arc::new(MemoryCheckpoints::default());
    Ok(assemble(store, None, Inheritance::default(), Vec::new(), wall_ms, executor))
}

#[cfg(feature = "redb")]
fn open_directory(
    path: &Path,
    cluster: &str,
    me: &SessionId,
    wall_ms: u64,
    executor: Executor,
) -> Result<Disk, StartError> {
    let (directory, inheritance) = DataDirectory::open(path, &me.node, cluster, me.nonce)?;
    directory.save_generation(generation(&inheritance, wall_ms))?;
    if inheritance.killed {
        tracing::warn!(
            target: "handover::node",
            "the previous process of this node ended without a stop signal, or before its drain \
             finished. If it did not crash, check that SIGTERM reaches the process (a shell as \
             the entry point swallows the signal), and that its grace period is long enough, \
             60 s for the default settings (`terminationGracePeriodSeconds`, `TimeoutStopSec`, \
             `stop_grace_period`)"
        );
    }
    let file = directory.checkpoints();
    let unusable = |why: String| StartError::Checkpoints { path: directory.checkpoints(), why };
    let missing = inheritance.predecessor.is_some() && !file.exists();
    // Nothing can catch an abort in the database, or the end of all memory: each restart would end the same way.
    let opened = directory.opening(|died| match died {
        0 | 1 => DurableStore::open(&file),
        _ => DurableStore::set_aside(
            &file,
            format!(
                "the last {died} processes died while opening the file (if a probe or a memory \
                 limit killed them, the file may be intact: stop the node and rename the file \
                 back)"
            ),
        ),
    })?;
    let store = opened.map_err(|error| unusable(error.to_string()))?;
    if missing {
        store.was_missing();
    }
    let runs = store.runs().map_err(|error| unusable(error.to_string()))?;
    Ok(assemble(Arc::new(store), Some(Arc::new(directory)), inheritance, runs, wall_ms, executor))
}

/// Strictly above all that were used: a corpse of ours must never look newer than we are. One of a clock that was far
/// ahead nobody has taken in, and nobody would take the next one in either.
fn generation(inheritance: &Inheritance, wall_ms: u64) -> u64 {
    let next = inheritance.generation.saturating_add(1).max(wall_ms);
    if next <= wall_ms.saturating_add(GENERATION_SKEW) { next } else { wall_ms }
}

fn assemble(
    store: Arc<dyn CheckpointStore>,
    directory: Option<Arc<DataDirectory>>,
    inheritance: Inheritance,
    offers: Vec<StoredRun>,
    wall_ms: u64,
    executor: Executor,
) -> Disk {
    let execution = match (&directory, executor) {
        (None, _) => Execution::Inline,
        (Some(_), Executor::Simulated(took)) => Execution::Simulated(took),
        (Some(_), _) => Execution::Blocking(Handle::current()),
    };
    store.reduce_with(crate::messaging::attachment::reduce);
    let (worker, replies) = StoreWorker::new(store.clone(), execution, Limits::default());
    let (generation, not_before) = (generation(&inheritance, wall_ms), inheritance.generation);
    let mut offers = offers;
    if inheritance.ended {
        offers.iter_mut().for_each(|run| run.deaths.running = None);
    }
    let member = |member: Member| (member.session, member.address);
    let members: Vec<_> = inheritance.members.into_iter().map(member).collect();
    Disk {
        worker,
        replies,
        generation,
        not_before,
        succeeds: inheritance.predecessor,
        keep: Keep {
            store,
            directory,
            executor,
            saved: members.iter().cloned().collect(),
            saving: None,
            stop: None,
            saving_stop: None,
            retry: Time::ZERO,
            sign: (None, Time::ZERO),
        },
        members,
        offers,
        alive_ms: inheritance.alive_ms,
    }
}

#[cfg(all(test, feature = "redb"))]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use crate::rules::ids::NodeId;

    const S: Duration = Duration::from_secs(1);

    /// Saves, and waits for the write that this begins, if it does.
    async fn save(keep: &mut Keep, book: &[(SessionId, SocketAddr)], now: Time) {
        keep.save_members(book.to_vec(), now, 0);
        while keep.saving.as_ref().is_some_and(|(_, saving)| !saving.is_finished()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// A node that believes it has saved its members waits for the wrong ones after its next start.
    #[tokio::test]
    async fn a_member_list_that_could_not_be_saved_is_saved_later() {
        let temp = tempfile::tempdir().unwrap();
        let session = |node: &str| SessionId::new(NodeId::new(node).unwrap(), Uuid::nil());
        let disk =
            open(Some(temp.path()), "test", &session("a"), 0, Executor::default()).await.unwrap();
        let mut keep = disk.keep;
        let book = [(session("b"), SocketAddr::from(([127, 0, 0, 1], 1)))];
        // Where its next version is written there is something else.
        let in_the_way = temp.path().join("identity.new");
        std::fs::create_dir(&in_the_way).unwrap();
        save(&mut keep, &book, Time::ZERO).await;
        std::fs::remove_dir(&in_the_way).unwrap();
        for after in [S, SAVE_RETRY_DELAY / 2, SAVE_RETRY_DELAY + S, SAVE_RETRY_DELAY + S * 2] {
            save(&mut keep, &book, Time::ZERO + after).await;
        }
        drop(keep);
        let me = session("a");
        let (_, after) = DataDirectory::open(temp.path(), &me.node, "test", me.nonce).unwrap();
        let known = after.members.into_iter().map(|member| (member.session, member.address));
        assert_eq!(known.collect::<Vec<_>>(), book);
    }

    /// Rule 1: above the one that is persisted, and no younger than the clock says.
    #[test]
    fn a_generation_is_the_higher_of_the_next_one_and_the_clock() {
        let after = |generation| Inheritance { generation, ..Inheritance::default() };
        for (persisted, wall_ms, expected) in [
            (0, 0, 1),
            (0, 1_700_000_000_000, 1_700_000_000_000),
            (1_699_999_999_999, 1_700_000_000_000, 1_700_000_000_000),
            (1_700_000_000_000, 1_700_000_000_000, 1_700_000_000_001),
            // The clock was set back.
            (1_700_000_000_000, 1_699_999_000_000, 1_700_000_000_001),
        ] {
            assert_eq!(generation(&after(persisted), wall_ms), expected, "{persisted}, {wall_ms}");
        }
    }

    /// What peers refuse they would refuse for years, whatever the clock says by then.
    #[test]
    fn a_clock_that_was_once_far_ahead_shuts_nobody_out_for_good() {
        let now = 1_700_000_000_000;
        let after = |generation| Inheritance { generation, ..Inheritance::default() };
        for ahead in [GENERATION_SKEW, 10 * 365 * GENERATION_SKEW, u64::MAX - now] {
            assert_eq!(generation(&after(now + ahead), now), now, "{ahead} ms");
        }
    }

    /// Rule 1: what a process goes by is persisted before it does, so that the next one is above it, whatever
    /// its clock says.
    #[tokio::test]
    async fn a_generation_is_above_all_that_the_directory_has_seen() {
        let temp = tempfile::tempdir().unwrap();
        let me = SessionId::new(NodeId::new("a").unwrap(), Uuid::nil());
        let mut seen = Vec::new();
        for wall_ms in [1_000, 1_000, 10, 5_000, 4_999] {
            let disk =
                open(Some(temp.path()), "test", &me, wall_ms, Executor::default()).await.unwrap();
            seen.push(disk.generation);
            if wall_ms == 5_000 {
                // Gossip was started anew meanwhile.
                disk.on_generation()(6_000).await;
            }
            // Its file is free when nobody holds the store any more.
            let store = Arc::downgrade(&disk.keep.store);
            drop(disk);
            while store.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        }
        assert_eq!(seen, [1_000, 1_001, 1_002, 5_000, 6_001]);
    }

    #[tokio::test]
    async fn a_file_is_set_aside_only_after_two_deaths_in_a_row_while_it_was_opened() {
        use crate::checkpoint::Damage;
        use crate::checkpoint::testing::{put, session};

        let (temp, me) = (tempfile::tempdir().unwrap(), session("a"));
        let (file, identity) = (temp.path().join("checkpoints.redb"), temp.path().join("identity"));
        let start = || {
            let disk = open_directory(temp.path(), "test", &me, 0, Executor::default()).unwrap();
            async move {
                let Disk { keep, worker, mut replies, offers, .. } = disk;
                drop(worker);
                while replies.recv().await.is_some() {}
                (offers.len(), keep.store.take_damage())
            }
        };
        let die = |times| {
            for _ in 0..times {
                let (directory, _) =
                    DataDirectory::open(temp.path(), &me.node, "test", me.nonce).unwrap();
                let dies = || directory.opening::<()>(|_| std::panic::resume_unwind(Box::new(())));
                assert!(std::panic::catch_unwind(dies).is_err());
            }
        };
        DurableStore::open(&file).unwrap().write(put("t", 1, 1, &"s".into())).unwrap();
        for _ in 0..2 {
            die(1);
            assert_eq!(start().await, (1, vec![]));
        }

        // The first release starts in between: it writes the identity as it knows it, and leaves all other files alone.
        let as_first_release = std::fs::read(&identity).unwrap();
        die(2);
        std::fs::write(&identity, as_first_release).unwrap();
        assert_eq!(start().await, (1, vec![]));

        die(2);
        let (runs, damage) = start().await;
        let [Damage::File { what, aside: Some(aside), .. }] = damage.as_slice() else {
            panic!("{damage:?}");
        };
        assert!(runs == 0 && what.contains("2 processes died"), "{what}");
        assert_eq!(start().await, (0, vec![]), "it is told once");
        std::fs::rename(aside, &file).unwrap();
        assert_eq!(start().await, (1, vec![]), "the way back that the message names");
    }
}
