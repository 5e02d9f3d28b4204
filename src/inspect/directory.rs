//! The data directory of a stopped node.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::checkpoint::Damage;
use crate::checkpoint::directory::peek::{Peeked, ReadDirectoryError, peek};
use crate::registry::TaskState;
use crate::rules::branch::{Branches, Header, Progress};
use crate::rules::claim::{Phase, Want};
use crate::rules::deaths::{self, Death, Standing};
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::stored::{Running, StoredEnd, StoredRun};

/// Reads the data directory of a node that is stopped, and changes no byte of it: it needs no right to write, makes no
/// file, and repairs only in memory what a killed process has left. It tries the directory's lock for an instant before and after,
/// and holds none while it reads, so a node can start meanwhile.
///
/// Blocks until it has read and checked the whole checkpoint file. If the structure of that file is damaged, the rows that
/// can be saved are held in memory for that time.
///
/// # Errors
/// See [`ReadDirectoryError`]. Damaged checkpoints are no error: [`Directory::damage`] lists them.
pub fn read_directory(path: impl AsRef<Path>) -> Result<Directory, ReadDirectoryError> {
    let found = peek(path.as_ref())?;
    let is_set_aside = found.died_opening >= 2;
    let on_trial =
        |run: &StoredRun| run.deaths.known.is_on_trial() && died_with(&found, run).is_some();
    let runs = found.runs.iter().enumerate().map(|(at, run)| {
        // The runs of a name are in ascending order.
        let is_replaced =
            found.runs.get(at + 1).is_some_and(|next| next.spec.name == run.spec.name);
        let standing = standing(&found, run, on_trial(run));
        kept(run, is_replaced, standing)
    });
    let runs = runs.collect();
    let mut damage: Vec<String> = found.damage.iter().map(told).collect();
    if is_set_aside {
        damage.push(format!(
            "the last {} processes crashed while opening the checkpoint file; the next process \
             moves the file aside, and starts \
             without these runs",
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
    /// The cluster that it belongs to.
    pub cluster: String,
    /// The node that it belongs to.
    pub node: NodeId,
    /// The revision of the last process.
    pub revision: Option<String>,
    /// The last sign of life of that process. It is the time of a file: a copy has it only if it has kept those.
    pub alive_unix_ms: Option<u64>,
    /// True if that process ended because it was told to, false if it crashed or was killed; none if it left no word.
    pub stopped_in_order: Option<bool>,
    /// The other nodes that it remembers.
    pub peers: Vec<NodeId>,
    /// The length of the checkpoint file.
    pub file_bytes: u64,
    /// The runs of its own tasks, and those that it keeps as a replica, ordered by name and run.
    pub runs: Vec<KeptRun>,
    /// One sentence for each part that cannot be used.
    pub damage: Vec<String>,
}

/// One run in a data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptRun {
    /// The task.
    pub name: Name,
    /// Its kind.
    pub kind: Kind,
    /// Which run of the name.
    pub run: RunId,
    /// The checkpoint that it would go on from.
    pub checkpoint: Option<KeptCheckpoint>,
    /// How many branches of it are kept.
    pub branches: usize,
    /// Somebody has ordered it to pause.
    pub pause: bool,
    /// Somebody has ordered it to end.
    pub cancel: bool,
    /// How it has ended, if it has.
    pub ended: Option<TaskState>,
    /// When it has ended.
    pub ended_unix_ms: Option<u64>,
    /// Its fate when a node starts on the directory, unless another node has the task or knows more of it.
    pub at_start: AtStart,
    /// The same for people, without a subject: "goes on after step 12".
    pub text: String,
}

/// A checkpoint in a data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptCheckpoint {
    /// How many steps it contains.
    pub step: u64,
    /// The progress that the task had reported.
    pub progress: Option<Progress>,
    /// The length of the state.
    pub bytes: u64,
    /// The version of the state's format.
    pub state_version: u32,
    /// When it was written, by its writer's clock.
    pub written_unix_ms: u64,
    /// The node that ran the task then.
    pub writer: NodeId,
    /// That node's revision.
    pub revision: String,
}

/// The fate of a [`KeptRun`] when a node of the same revision starts on its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AtStart {
    /// It goes on from its checkpoint, or begins at its first step if it has none.
    Resumes,
    /// Processes have died with it: it goes on, on trial, when no other suspect runs.
    Suspect,
    /// Its process died while it was on trial: it waits for `resume`, or another revision.
    Quarantined,
    /// It stays paused.
    Paused,
    /// It is cancelled, as was ordered.
    Cancelled,
    /// Its checkpoints here are all damaged: it needs those of a replica.
    Lost,
    /// It has ended, and does not run again.
    Ended,
    /// The directory has a later run of the name.
    Replaced,
}

fn kept(run: &StoredRun, is_replaced: bool, standing: Standing) -> KeptRun {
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
    let want = run.desired.as_ref().map_or(Want::Run, |desired| desired.want);
    let goes_on = match best {
        Some(header) if header.position.seq > 0 => {
            format!("resumes after step {}", header.position.seq)
        }
        _ => "begins at its first step".into(),
    };
    let (at_start, text) = match (end.map(|end| &end.claim), want, standing) {
        (Some(claim), ..) => match claim.phase {
            Phase::Failed => (AtStart::Ended, format!("has failed: {}", claim.note)),
            Phase::Cancelled => (AtStart::Ended, "was cancelled".into()),
            _ => (AtStart::Ended, "has finished".into()),
        },
        _ if is_replaced => (AtStart::Replaced, "is superseded by a later run".into()),
        (_, Want::Cancel, _) => (AtStart::Cancelled, "is cancelled, as requested".into()),
        _ if run.damaged && best.is_none() => (
            AtStart::Lost,
            "has no usable checkpoint here, and needs a checkpoint from a replica".into(),
        ),
        (_, Want::Pause, _) => (AtStart::Paused, "stays paused".into()),
        (.., Standing::HeldBack) => (
            AtStart::Quarantined,
            "is quarantined: its process crashed during its isolated retry".into(),
        ),
        (.., Standing::Suspect) => (
            AtStart::Suspect,
            format!(
                "{goes_on} as an isolated retry, because processes crashed \
             while it ran"
            ),
        ),
        (.., Standing::Free) => (AtStart::Resumes, goes_on),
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
        pause: want == Want::Pause,
        cancel: want == Want::Cancel,
        ended: end.map(|end| TaskState::of(&end.claim.phase)),
        ended_unix_ms: end.map(|end| end.at.saturating_mul(1000)),
        at_start,
        text,
    }
}

/// The last process, if it died while it had the run in hand.
fn died_with<'a>(found: &Peeked, run: &'a StoredRun) -> Option<&'a Running> {
    let running = run.deaths.running.as_ref().filter(|running| running.nonce == found.nonce)?;
    let later = |header: &Header| header.position.epoch > running.epoch;
    (run.end.is_none() && !run.checkpoints.iter().any(later)).then_some(running)
}

/// Counts deaths as the next process does in `Task::load_deaths` (Rule 28).
fn standing(found: &Peeked, run: &StoredRun, tried: bool) -> Standing {
    let mut known = run.deaths.known.clone();
    if let Some(running) = died_with(found, run) {
        known.add(Death {
            epoch: running.epoch,
            node: found.node.clone(),
            lived: 0,
            revision: running.revision,
            process: deaths::process(running.nonce),
            tried,
        });
    }
    known.standing(known.strikes(), found.revision.as_deref().map_or(0, deaths::revision))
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
