//! The data directory of a stopped node.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::checkpoint::Damage;
use crate::checkpoint::directory::peek::{Peeked, ReadDirectoryError, peek};
use crate::registry::TaskState;
use crate::rules::branch::{Branches, Header, Progress};
use crate::rules::claim::{Phase, RunCommand};
use crate::rules::deaths::{self, CrashStatus, Death};
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::stored::{RunningProcess, StoredEnd, StoredRun};

/// Reads the data directory of a stopped node without modifying it.
///
/// The function needs no write permission and creates no file. If a killed process left the
/// checkpoint file unfinished, the repair happens in memory. The directory's lock is tested briefly
/// before and after the read, but is not held during the read, so a node can start meanwhile.
///
/// The call blocks until the whole checkpoint file has been read and checked. If the file's
/// structure is damaged, the recoverable rows are held in memory during the call.
///
/// The result says whether a restart would resume each run. It cannot show whether another node has
/// since taken over or finished a run. Copy a data directory with `cp -p`, because a file's
/// timestamp records when the node was last alive.
///
/// # A renamed checkpoint file
///
/// If a process dies twice in a row while it opens its checkpoint file, the next process renames
/// the file, emits `Damaged`, and starts without checkpoints. Copies on other nodes are unaffected.
/// If a liveness probe or a memory limit caused both deaths, the file is intact: stop the node, and
/// rename `checkpoints.redb.corrupt-N` to `checkpoints.redb`.
///
/// # Errors
/// See [`ReadDirectoryError`]. Damaged checkpoints do not cause an error; [`Directory::damage`]
/// lists them.
pub fn read_directory(path: impl AsRef<Path>) -> Result<Directory, ReadDirectoryError> {
    let found = peek(path.as_ref())?;
    let is_set_aside = found.died_opening >= 2;
    let in_isolated_retry = |run: &StoredRun| {
        run.deaths.earlier.is_in_isolated_retry() && died_with(&found, run).is_some()
    };
    let runs = found.runs.iter().enumerate().map(|(at, run)| {
        // The runs of a name are in ascending order.
        let is_replaced =
            found.runs.get(at + 1).is_some_and(|next| next.spec.name == run.spec.name);
        let standing = standing(&found, run, in_isolated_retry(run));
        kept(run, is_replaced, standing)
    });
    let runs = runs.collect();
    let mut damage: Vec<String> = found.damage.iter().map(told).collect();
    if is_set_aside {
        damage.push(format!(
            "the last {} processes crashed while opening the checkpoint file; the next process \
             moves the file aside, and starts without these runs",
            found.died_opening
        ));
    }
    let mut peers: Vec<NodeId> =
        found.members.into_iter().filter(|peer| *peer != found.node).collect();
    peers.sort();
    peers.dedup();
    Ok(Directory {
        cluster: found.cluster,
        node: found.node,
        revision: found.revision,
        alive_unix_ms: found.alive_ms,
        stopped_in_order: found.ended,
        peers,
        file_bytes: found.file_bytes,
        runs,
        damage,
    })
}

/// The content of a data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Directory {
    /// The name of the cluster that the directory belongs to.
    pub cluster: String,
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// The revision of the last process that used the directory.
    pub revision: Option<String>,
    /// When the last process was last known to be alive. The value is a file timestamp, so a copy
    /// of the directory must preserve timestamps.
    pub alive_unix_ms: Option<u64>,
    /// `Some(true)` if the last process shut down on request, `Some(false)` if it crashed or was
    /// killed, and `None` if the directory has no record.
    pub stopped_in_order: Option<bool>,
    /// The peers that the node had saved in its member list.
    pub peers: Vec<NodeId>,
    /// The size of the checkpoint file, in bytes.
    pub file_bytes: u64,
    /// The runs that the node owned or kept as a replica, ordered by name and run.
    pub runs: Vec<KeptRun>,
    /// One sentence for each damaged part of the directory.
    pub damage: Vec<String>,
}

/// One run in a data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptRun {
    /// The task.
    pub name: Name,
    /// The task's kind.
    pub kind: Kind,
    /// Identifies this run among the runs with the same name.
    pub run: RunId,
    /// The checkpoint from which the run would resume.
    pub checkpoint: Option<KeptCheckpoint>,
    /// The number of the run's branches that the directory holds.
    pub branches: usize,
    /// Whether a pause was requested.
    pub pause: bool,
    /// Whether a cancellation was requested.
    pub cancel: bool,
    /// The run's final state, or `None` if the run has not ended.
    pub ended: Option<TaskState>,
    /// When the run ended.
    pub ended_unix_ms: Option<u64>,
    /// The run's outcome when a node starts on this directory, unless another node owns the
    /// task or has newer information.
    pub at_start: AtStart,
    /// `at_start` as a sentence without its subject, such as "resumes after step 12".
    pub text: String,
}

/// A checkpoint in a data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptCheckpoint {
    /// The number of steps completed before the checkpoint.
    pub step: u64,
    /// The progress that the task had reported.
    pub progress: Option<Progress>,
    /// The size of the encoded state, in bytes.
    pub bytes: u64,
    /// The version of the state's format.
    pub state_version: u32,
    /// When the checkpoint was written, by the writer's clock.
    pub written_unix_ms: u64,
    /// The node that wrote the checkpoint.
    pub writer: NodeId,
    /// The writer's revision.
    pub revision: String,
}

/// The outcome for a [`KeptRun`] when a node of the same revision starts on the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AtStart {
    /// The run resumes from its checkpoint, or begins at its first step if it has no checkpoint.
    Resumes,
    /// The run is a suspected poison task, because processes crashed while it ran. The run gets an
    /// isolated retry when no other suspect is running.
    Suspect,
    /// The process crashed during the run's isolated retry. The run waits for `resume`, or for
    /// another revision.
    Quarantined,
    /// The run stays paused.
    Paused,
    /// The requested cancellation takes effect.
    Cancelled,
    /// All of the run's checkpoints in this directory are damaged. The run needs a checkpoint from
    /// a replica.
    Lost,
    /// The run has ended, and does not start again.
    Ended,
    /// The directory has a later run with the same name.
    Replaced,
}

fn kept(run: &StoredRun, is_replaced: bool, standing: CrashStatus) -> KeptRun {
    let mut branches = Branches::default();
    for header in &run.checkpoints {
        let _ = branches.admit(header.clone());
    }
    let best = branches.best();
    // Work under a higher epoch revokes a failure (Rule 9).
    let stands = |end: &&StoredEnd| {
        let above = |header: &Header| header.position.epoch > end.claim.epoch;
        end.claim.phase != Phase::Failed || !run.checkpoints.iter().any(above)
    };
    let end = run.end.as_ref().map(|(end, _)| end).filter(stands);
    let command = run.desired.as_ref().map_or(RunCommand::Run, |state| state.command);
    let continues = match best {
        Some(header) if header.position.seq > 0 => {
            format!("resumes after step {}", header.position.seq)
        }
        _ => "begins at its first step".into(),
    };
    let (at_start, text) = match (end.map(|end| &end.claim), command, standing) {
        (Some(claim), ..) => match claim.phase {
            Phase::Failed => (AtStart::Ended, format!("has failed: {}", claim.note)),
            Phase::Cancelled => (AtStart::Ended, "was cancelled".into()),
            _ => (AtStart::Ended, "has finished".into()),
        },
        _ if is_replaced => (AtStart::Replaced, "is superseded by a later run".into()),
        (_, command, _) if command.is_cancel() => {
            (AtStart::Cancelled, "is cancelled, as requested".into())
        }
        _ if run.has_damaged && best.is_none() => (
            AtStart::Lost,
            "has no usable checkpoint here, and needs a checkpoint from a replica".into(),
        ),
        (_, RunCommand::Pause, _) => (AtStart::Paused, "stays paused".into()),
        (.., CrashStatus::Quarantined) => (
            AtStart::Quarantined,
            "is quarantined: its process crashed during its isolated retry".into(),
        ),
        (.., CrashStatus::Suspect) => (
            AtStart::Suspect,
            format!("{continues} as an isolated retry, because processes crashed while it ran"),
        ),
        (.., CrashStatus::Normal) => (AtStart::Resumes, continues),
    };
    KeptRun {
        name: run.spec.name.clone(),
        kind: run.spec.kind.clone(),
        run: run.spec.run,
        checkpoint: best.map(|header| KeptCheckpoint {
            step: header.position.seq,
            progress: header.progress.clone(),
            bytes: header.len,
            state_version: header.state_version,
            written_unix_ms: header.wall_ms,
            writer: header.writer.node.clone(),
            revision: header.revision.clone(),
        }),
        branches: run.checkpoints.len(),
        pause: command == RunCommand::Pause,
        cancel: command.is_cancel(),
        ended: end.map(|end| TaskState::of(&end.claim.phase)),
        ended_unix_ms: end.map(|end| end.at_unix_secs.saturating_mul(1000)),
        at_start,
        text,
    }
}

/// The last process, if it died while it had the run in hand.
fn died_with<'a>(found: &Peeked, run: &'a StoredRun) -> Option<&'a RunningProcess> {
    let running = run.deaths.running.as_ref().filter(|running| running.nonce == found.nonce)?;
    let later = |header: &Header| header.position.epoch > running.epoch;
    (run.end.is_none() && !run.checkpoints.iter().any(later)).then_some(running)
}

/// Counts deaths as the next process does in `Task::load_deaths` (Rule 28).
fn standing(found: &Peeked, run: &StoredRun, tried: bool) -> CrashStatus {
    let mut known = run.deaths.earlier.clone();
    if let Some(running) = died_with(found, run) {
        known.add(Death {
            epoch: running.epoch,
            node: found.node.clone(),
            lifetime_ms: 0,
            revision: running.revision_hash,
            process: deaths::process_hash(running.nonce),
            in_isolated_retry: tried,
        });
    }
    known.status(known.strikes(), found.revision.as_deref().map_or(0, deaths::revision_hash))
}

/// A node's own words tell what it has done about the damage; here nothing was done.
fn told(damage: &Damage) -> String {
    match damage {
        Damage::File { what, saved, .. } => {
            let saved = if *saved > 0 {
                format!("; {saved} records can be recovered")
            } else {
                String::new()
            };
            format!("the checkpoint file is damaged: {what}{saved}")
        }
        Damage::Missing => {
            "the checkpoint file is missing: replicas may have copies of the checkpoints".into()
        }
        other => other.to_string(),
    }
}
