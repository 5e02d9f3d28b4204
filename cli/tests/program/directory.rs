//! `handover dir`, and `read_directory` below it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use handover::inspect::{AtStart, read_directory};
use handover::tasks::TaskState;
use tempfile::{TempDir, tempdir};
use xxhash_rust::xxh3::xxh3_128;

use super::running::{Call, Ran, handover, soon, until};
use super::work::{Does, Work, becomes, builder};

/// Each file with its hash and its time, and the time of the directory, which a file that came and went would change.
fn fingerprint(path: &Path) -> (BTreeMap<String, (u128, SystemTime)>, SystemTime) {
    let time = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
    let files = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let of = |file: &Path| (xxh3_128(&fs::read(file).unwrap()), time(file));
    (files.map(|file| (file.display().to_string(), of(&file))).collect(), time(path))
}

/// Reads it, and checks that nothing has changed.
async fn dir(path: &Path, more: &[&str], code: i32) -> Ran {
    let before = fingerprint(path);
    let ran = handover(&[&["dir", path.to_str().unwrap()], more].concat()).exits(code).await;
    assert_eq!(fingerprint(path), before);
    ran
}

/// The directory of the first release, whose process was killed. Its files are packed: they leave out blocks of zeros.
fn first_release() -> TempDir {
    let directory = tempdir().unwrap();
    for name in ["identity", "checkpoints.redb"] {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/v1/directory");
        let packed = fs::read(Path::new(fixtures).join(name)).unwrap();
        let (len, blocks) = packed.split_first_chunk().unwrap();
        let mut file = vec![0; u64::from_le_bytes(*len) as usize];
        for block in blocks.chunks(8 + 512) {
            let (number, bytes) = block.split_first_chunk().unwrap();
            file[u64::from_le_bytes(*number) as usize * 512..][..bytes.len()]
                .copy_from_slice(bytes);
        }
        fs::write(directory.path().join(name), file).unwrap();
    }
    directory
}

fn edit(directory: &TempDir, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(directory.path().join(name)).unwrap();
    change(&mut bytes);
    fs::write(directory.path().join(name), bytes).unwrap();
}

#[tokio::test]
async fn a_directory_of_the_first_release_is_read_without_the_right_to_write() {
    let directory = first_release();
    let allow = |name: &str, mode| {
        fs::set_permissions(directory.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    allow("identity", 0o444);
    allow("checkpoints.redb", 0o444);
    allow("", 0o555);
    let text = dir(directory.path(), &[], 0).await;
    let json = dir(directory.path(), &["--json"], 0).await.json();
    allow("", 0o755);
    text.says("n1 of talkers keeps 5 runs: 2 would be resumed, 2 ended")
        .says("has failed: it was told to fail");
    let runs = json["runs"].as_array().unwrap().iter();
    let fates: Vec<_> =
        runs.map(|run| [&run["name"], &run["at_start"]].map(|it| it.as_str().unwrap())).collect();
    let expected = [
        ["failed", "ended"],
        ["finished", "ended"],
        ["parked", "resumes"],
        ["paused", "paused"],
        ["running", "resumes"],
    ];
    assert_eq!(fates, expected);
}

const CHILD_DIRECTORY: &str = "HANDOVER_TEST_DIRECTORY";

#[tokio::test]
#[ignore = "not a test: the next test starts it as a child process"]
async fn a_node_to_kill() {
    let Some(path) = std::env::var_os(CHILD_DIRECTORY) else { return };
    let node = builder("shop", "a", &Work::default()).data_dir(path).start().await.unwrap();
    node.wait_ready().await.unwrap();
    let mut done = Vec::new();
    for (name, does) in [("goes", Does::Three), ("rests", Does::Three), ("done", Does::Finish)] {
        done.push(node.run::<Work>(name, does).await.unwrap());
    }
    done[1].pause().await.unwrap();
    done[2].output().await.unwrap();
    println!("\nstarted");
    soon(std::future::pending::<()>()).await;
}

#[tokio::test]
async fn a_killed_nodes_directory_tells_what_its_next_process_does() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let mut command = tokio::process::Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "--exact", "program::directory::a_node_to_kill"]);
    command.stdout(std::process::Stdio::piped()).kill_on_drop(true);
    let mut process = Call(command).env(CHILD_DIRECTORY, path.to_str().unwrap()).spawn();
    process.line_with("started").await.unwrap();
    let pid = process.child.id().unwrap();
    let refused = handover(&["dir", path.to_str().unwrap()]).exits(1).await;
    refused.warns("a node is using").warns(&format!("process {pid}"));

    // A copy shows when the writes have reached the disk.
    until(async || {
        let copy = tempdir().unwrap();
        let copied = |name| fs::copy(path.join(name), copy.path().join(name)).is_ok();
        let is_there = |found: handover::inspect::Directory| match &found.runs[..] {
            [done, goes, rests] => {
                done.ended.is_some()
                    && rests.pause
                    && goes.checkpoint.as_ref().is_some_and(|it| it.step == 3)
            }
            _ => false,
        };
        copied("identity")
            && copied("checkpoints.redb")
            && read_directory(&copy).is_ok_and(is_there)
    })
    .await;
    process.child.kill().await.unwrap();

    let ran = dir(path, &[], 0).await.says("a of shop keeps 3 runs: 1 would be resumed, 1 ended");
    ran.says("revision r1")
        .says("by a crash or a kill")
        .says("goes work 3 3/10 1 B")
        .says("resumes after step 3");
    let found = read_directory(path).unwrap();
    let fates: Vec<_> = found.runs.iter().map(|run| run.at_start).collect();
    assert_eq!(fates, [AtStart::Ended, AtStart::Resumes, AtStart::Paused]);
    let written = found.runs[1].checkpoint.as_ref().unwrap().written_unix_ms;
    assert!(found.alive_unix_ms.unwrap().abs_diff(written) < 90_000);

    let node = builder("shop", "a", &Work::default()).data_dir(path).start().await.unwrap();
    for (name, state) in
        [("done", TaskState::Finished), ("goes", TaskState::Running), ("rests", TaskState::Paused)]
    {
        becomes(&node, name, state).await;
    }
    node.drain().await;
    node.leave().await.unwrap();
    until(async || read_directory(path).is_ok()).await;
    dir(path, &[], 0).await.says("stopped gracefully");
}

#[tokio::test]
async fn damage_is_reported_and_left_as_it_is() {
    let directory = first_release();
    edit(&directory, "checkpoints.redb", |bytes| {
        let rows = bytes.windows(4).enumerate().filter(|(_, magic)| magic == b"HOCP");
        for at in rows.map(|(at, _)| at).collect::<Vec<_>>() {
            bytes[at + 30] ^= 1;
        }
    });
    dir(directory.path(), &[], 3)
        .await
        .says("DAMAGE")
        .says("of task running")
        .says("no usable checkpoint here");

    let cuts: [fn(&mut Vec<u8>); 3] =
        [Vec::clear, |bytes| bytes.truncate(bytes.len() / 2 + 1), |bytes| bytes[4096..].fill(0xa5)];
    for cut in cuts {
        let directory = first_release();
        edit(&directory, "checkpoints.redb", cut);
        dir(directory.path(), &[], 3)
            .await
            .says("the checkpoint file is damaged")
            .hides("panicked");
    }
    fs::remove_file(directory.path().join("checkpoints.redb")).unwrap();
    dir(directory.path(), &[], 3).await.says("the checkpoint file is missing");
    edit(&directory, "identity", |bytes| bytes[20] ^= 1);
    dir(directory.path(), &[], 3).await.warns("identity file");
}

#[tokio::test]
async fn a_later_format_and_other_paths_are_refused() {
    let directory = first_release();
    edit(&directory, "identity", |bytes| {
        bytes[5] = 2;
        bytes.truncate(bytes.len() - 16);
        bytes.extend(xxh3_128(bytes).to_be_bytes());
    });
    dir(directory.path(), &[], 1).await.warns("format version 2");
    let empty = tempdir().unwrap();
    assert_eq!(dir(empty.path(), &["--json"], 1).await.json()["error"], "not_a_data_directory");
    let [file, missing] = ["identity", "missing"].map(|name| directory.path().join(name));
    handover(&["dir", file.to_str().unwrap()]).exits(1).await.warns("is not a data directory");
    handover(&["dir", missing.to_str().unwrap()]).exits(1).await.warns("check the path");
    assert!(!missing.exists());
}
