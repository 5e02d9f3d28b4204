//! The tables: how keys are built, and what a row must look like to be believed.
//!
//! Every value is a checksummed record that contains what its key is built of, so a row can be
//! checked, and carried over into another file, whatever has become of its key.

use redb::TableDefinition;
use serde::{Deserialize, Serialize};

use crate::checkpoint::catalog::{CheckpointKey, RunKey};
use crate::checkpoint::envelope;
use crate::checkpoint::frame::{Format, FrameError};
use crate::rules::branch::{Header, Position};
use crate::rules::claim::{DesiredState, Spec};
use crate::rules::ids::{Name, NodeId, RunId, SessionId};
use crate::rules::lease::Epoch;
use crate::rules::limits;
use crate::rules::stored::{StoredDeaths, StoredEnd};
use uuid::Uuid;

pub(super) type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;

/// The tables of rows, by [`Table`].
pub(super) const TABLES: [Definition; 3] = [
    TableDefinition::new("runs"),
    TableDefinition::new("outputs"),
    TableDefinition::new("checkpoints"),
];

/// Counts commits, to tell after a failed one whether it was applied.
pub(super) const COMMITS: TableDefinition<'static, (), u64> = TableDefinition::new("commits");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    Runs = 0,
    Outputs = 1,
    Checkpoints = 2,
}

impl Table {
    pub(super) const ALL: [Self; 3] = [Self::Runs, Self::Outputs, Self::Checkpoints];

    pub(super) const fn definition(self) -> Definition {
        TABLES[self as usize]
    }
}

const RUN: Format = Format { magic: *b"HORN", version: 1, max_header: 0, max_body: 1 << 20 };

const OUTPUT: Format =
    Format { magic: *b"HOUT", version: 1, max_header: 1 << 10, max_body: limits::STATE };

fn says_nothing(deaths: &StoredDeaths) -> bool {
    *deaths == StoredDeaths::default()
}

/// A run's row.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) spec: Spec,
    #[serde(rename = "desired")]
    pub(super) command: Option<DesiredState>,
    #[serde(default, skip_serializing_if = "says_nothing")]
    pub(super) deaths: StoredDeaths,
    pub(super) end: Option<StoredEnd>,
}

impl Record {
    pub(super) fn key(&self) -> RunKey {
        (self.spec.name.clone(), self.spec.run)
    }

    pub(super) fn to_frame(&self) -> Result<Vec<u8>, FrameError> {
        let body = rmp_serde::to_vec_named(self)
            .map_err(|_| FrameError::Corrupt("the record of the run cannot be encoded"))?;
        RUN.encode(&[], &body)
    }
}

/// The row of what an end brought, with its key.
pub(super) fn encode_output(run: &RunKey, output: &[u8]) -> Result<(Vec<u8>, Vec<u8>), FrameError> {
    let key = if output.len() > limits::OUTPUT { long_key(run) } else { run_key(run) };
    let row = OUTPUT.encode(&key, output)?;
    Ok((key, row))
}

pub(super) fn open_output(bytes: &[u8]) -> Result<&[u8], FrameError> {
    OUTPUT.open(bytes).map(|(_, output)| output)
}

/// A row that can be believed.
#[derive(Debug)]
pub(super) enum Row {
    Run(Box<Record>),
    /// Its key.
    Output(Vec<u8>),
    Checkpoint(Box<Header>),
}

impl Row {
    pub(super) fn open(table: Table, value: &[u8]) -> Result<Self, FrameError> {
        Ok(match table {
            Table::Runs => Self::Run(
                rmp_serde::from_slice(RUN.open(value)?.1)
                    .map_err(|_| FrameError::Corrupt("the record of the run is unreadable"))?,
            ),
            Table::Outputs => Self::Output(OUTPUT.open(value)?.0.to_vec()),
            Table::Checkpoints => Self::Checkpoint(Box::new(envelope::inspect(value)?.0)),
        })
    }

    /// The key that it belongs under.
    pub(super) fn key(&self) -> Vec<u8> {
        match self {
            Self::Run(record) => run_key(&record.key()),
            Self::Output(key) => key.clone(),
            Self::Checkpoint(header) => checkpoint_key(
                &(header.name.clone(), header.run),
                &(header.position, header.writer.clone()),
            ),
        }
    }
}

/// Name, NUL (no name holds one), number, uuid: the prefix of all keys of a run.
pub(super) fn run_key((name, run): &RunKey) -> Vec<u8> {
    let mut key = Vec::with_capacity(128);
    key.extend_from_slice(name.as_str().as_bytes());
    key.push(0);
    key.extend_from_slice(&run.number.to_be_bytes());
    key.extend_from_slice(run.uuid.as_bytes());
    key
}

/// The key of a failed run's last state, if that is longer than an output may be. Shorter ones are under [`run_key`].
pub(super) fn long_key(run: &RunKey) -> Vec<u8> {
    let mut key = run_key(run);
    key.extend_from_slice(LONG);
    key
}

const LONG: &[u8] = b"long";

/// The [`run_key`] that a [`long_key`] begins with.
pub(super) fn run_of_long(key: &[u8]) -> Option<&[u8]> {
    let run = key.strip_suffix(LONG)?;
    // A run's key may end like that by chance.
    let nul = run.iter().position(|byte| *byte == 0)?;
    (run.len() - nul - 1 == size_of::<u64>() + size_of::<Uuid>()).then_some(run)
}

/// The run's prefix, epoch, sequence number, the writer's nonce and node.
pub(super) fn checkpoint_key(run: &RunKey, (position, writer): &CheckpointKey) -> Vec<u8> {
    let mut key = run_key(run);
    key.extend_from_slice(&position.epoch.0.to_be_bytes());
    key.extend_from_slice(&position.seq.to_be_bytes());
    key.extend_from_slice(writer.nonce.as_bytes());
    key.extend_from_slice(writer.node.as_str().as_bytes());
    key
}

/// The [`run_key`] that a [`checkpoint_key`] begins with.
pub(super) fn run_of(key: &[u8]) -> &[u8] {
    let nul = key.iter().position(|byte| *byte == 0);
    nul.and_then(|at| key.get(..=at + size_of::<u64>() + size_of::<Uuid>())).unwrap_or(key)
}

/// What a key says, for a report: its row may be unreadable, and it may be damaged itself.
pub(super) fn parse_key(key: &[u8]) -> Option<(RunKey, Option<CheckpointKey>)> {
    let nul = key.iter().position(|byte| *byte == 0)?;
    let (name, rest) = key.split_at(nul);
    let name = Name::new(std::str::from_utf8(name).ok()?).ok()?;
    let (number, rest) = rest.get(1..)?.split_first_chunk()?;
    let (uuid, rest) = rest.split_first_chunk()?;
    let run = RunId { number: u64::from_be_bytes(*number), uuid: Uuid::from_bytes(*uuid) };
    Some(((name, run), parse_checkpoint_key(rest)))
}

fn parse_checkpoint_key(rest: &[u8]) -> Option<CheckpointKey> {
    let (epoch, rest) = rest.split_first_chunk()?;
    let (seq, rest) = rest.split_first_chunk()?;
    let (nonce, node) = rest.split_first_chunk()?;
    let node = NodeId::new(std::str::from_utf8(node).ok()?).ok()?;
    Some((
        Position { epoch: Epoch(u64::from_be_bytes(*epoch)), seq: u64::from_be_bytes(*seq) },
        SessionId::new(node, Uuid::from_bytes(*nonce)),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::checkpoint::testing::{end, name, position, run, session, spec};
    use crate::fuzz::{all_survive, items, survives};
    use crate::released::check;
    use crate::rules::claim::{Phase, RunCommand};

    #[test]
    fn rows_of_the_first_release_are_read_and_written_alike() {
        let plain =
            || Record { spec: spec("t", 1), command: None, deaths: Default::default(), end: None };
        let writer = session("w");
        let command = DesiredState {
            name: name("t"),
            run: run(1),
            version: 2,
            writer,
            command: RunCommand::Pause,
            log: Default::default(),
            pauses: Default::default(),
            failure: None,
        };
        let end = Some(end("t", 3, Phase::Finished));
        let runs =
            [("going_on", plain()), ("ended", Record { command: Some(command), end, ..plain() })];
        let read = |bytes: &[u8]| match Row::open(Table::Runs, bytes).unwrap() {
            Row::Run(record) => *record,
            row => panic!("{row:?}"),
        };
        check("rows_runs", runs, |run| run.to_frame().unwrap(), read);

        let key = (name("t"), run(1));
        let output = |output: &Vec<u8>| encode_output(&key, output).unwrap().1;
        check("rows_outputs", [("o", b"o".to_vec())], output, |row| {
            open_output(row).unwrap().into()
        });

        let keys = [("run", None), ("checkpoint", Some((position(3, 10), session("w"))))];
        let write = |(run, checkpoint): &(RunKey, Option<CheckpointKey>)| match checkpoint {
            None => run_key(run),
            Some(checkpoint) => checkpoint_key(run, checkpoint),
        };
        let keys = keys.map(|(label, checkpoint)| (label, (key.clone(), checkpoint)));
        check("row_keys", keys, write, |key| parse_key(key).unwrap());
        survives("row_keys", |damaged| drop(parse_key(damaged)));
        survives("rows_runs", |damaged| drop(Row::open(Table::Runs, damaged)));
        // Behind the checksum, which refuses nearly all damage.
        let body = |row: &Vec<u8>| RUN.open(row).unwrap().1.to_vec();
        let bodies: Vec<_> = items("rows_runs").iter().map(body).collect();
        all_survive("run_records", &bodies, |damaged| {
            drop(Row::open(Table::Runs, &RUN.encode(&[], damaged).unwrap()));
        });
        survives("rows_outputs", |damaged| drop(open_output(damaged).map(<[u8]>::len)));
    }
}
