//! The data directory of a stopped node.

use std::path::Path;

use handover::inspect::{
    AtStart, Directory, KeptCheckpoint, KeptRun, ReadDirectoryError, read_directory,
};

use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain};
use crate::text::{age, counted, fraction, joined, moment, size};

pub(super) fn run(out: &mut Out, path: &Path) -> Outcome {
    // The database asserts some of what it reads; the library catches that, and reports it as damage.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let read = read_directory(path);
    std::panic::set_hook(hook);
    let directory = read.map_err(|error| {
        let (code, word) = match error {
            ReadDirectoryError::InUse { .. } => (Code::Failed, "in_use"),
            ReadDirectoryError::NotADataDirectory { .. } => (Code::Failed, "not_a_data_directory"),
            ReadDirectoryError::OtherFormat { .. } => (Code::Failed, "other_format"),
            ReadDirectoryError::Damaged { .. } => (Code::NeedsYou, "damaged"),
            _ => (Code::Failed, "unreadable"),
        };
        Failure::new(code, word, error.to_string())
    })?;
    out.either(&directory, |page| draw(page, &directory));
    Ok(Code::needs_you(!directory.damage.is_empty()))
}

fn draw(page: &mut Page, directory: &Directory) {
    let Directory { cluster, node, runs, .. } = directory;
    let resumed = runs
        .iter()
        .filter(|run| matches!(run.at_start, AtStart::Resumes | AtStart::Suspect))
        .count();
    let ended = runs.iter().filter(|run| run.at_start == AtStart::Ended).count();
    let is_whole = directory.damage.is_empty();
    let all = counted(runs.len(), if is_whole { "run" } else { "readable run" });
    page.text(
        Tone::Strong.of(format!(
            "{node} of {cluster} keeps {all}: {resumed} would be resumed, {ended} ended"
        )),
    );
    let stopped = match directory.stopped_in_order {
        Some(true) => plain("gracefully, on request"),
        Some(false) => Tone::Warning.of("by a crash or a kill"),
        None => plain("not recorded"),
    };
    let peers = if directory.peers.is_empty() { "none".into() } else { joined(&directory.peers) };
    let facts = vec![
        vec![plain("revision"), plain(directory.revision.as_deref().unwrap_or("not recorded"))],
        vec![
            plain("last sign of life"),
            plain(directory.alive_unix_ms.map_or("not recorded".into(), moment)),
        ],
        vec![plain("stopped"), stopped],
        vec![plain("known peers"), plain(peers)],
        vec![plain("checkpoint file"), plain(size(directory.file_bytes))],
    ];
    page.table(&[], facts);
    if !directory.damage.is_empty() {
        page.blank();
        page.text(Tone::Bad.of("DAMAGE"));
        directory.damage.iter().for_each(|text| page.labelled(plain("-"), plain(text)));
        page.text(plain(
            "The directory may have held more runs. Check the disk. A node that starts on this \
             directory fetches missing checkpoints from replicas.",
        ));
    }
    if !runs.is_empty() {
        page.blank();
        let head = ["NAME", "KIND", "STEP", "PROGRESS", "SIZE", "AGE", "AT A START"];
        page.table(&head, runs.iter().map(row).collect());
    }
    if resumed > 0 && !directory.peers.is_empty() {
        page.blank();
        page.text(plain(
            "A run that another node has taken over or ended is not resumed from here.",
        ));
    }
}

fn row(run: &KeptRun) -> Vec<Span> {
    let or_dash = |text: Option<String>| plain(text.as_deref().unwrap_or("-"));
    let of = |fact: fn(&KeptCheckpoint) -> Option<String>| {
        or_dash(run.checkpoint.as_ref().and_then(fact))
    };
    let written = run.ended_unix_ms.or(run.checkpoint.as_ref().map(|kept| kept.written_unix_ms));
    let tone = match run.at_start {
        AtStart::Lost | AtStart::Quarantined => Tone::Bad,
        AtStart::Suspect => Tone::Warning,
        _ => Tone::Plain,
    };
    vec![
        plain(&run.name),
        plain(&run.kind),
        of(|kept| Some(kept.step.to_string())),
        of(|kept| kept.progress.as_ref().map(fraction)),
        of(|kept| Some(size(kept.bytes))),
        or_dash(written.map(age)),
        tone.of(&run.text),
    ]
}
