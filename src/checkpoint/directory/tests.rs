#![allow(clippy::unwrap_used, clippy::expect_used)]
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use tempfile::tempdir;

use super::*;
use crate::checkpoint::testing::session;

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn nonce(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

fn open(path: &Path, n: u128) -> Result<(DataDirectory, Inheritance), DirectoryError> {
    DataDirectory::open(path, &node("a"), "c", nonce(n))
}

fn members() -> Vec<Member> {
    vec![Member { session: session("b"), address: ([127, 0, 0, 1], 7000).into(), seen_ms: 5 }]
}

#[test]
fn each_process_inherits_from_the_one_before() {
    let temp = tempdir().unwrap();
    let path = temp.path().join("made/on/demand");
    let (directory, first) = open(&path, 1).unwrap();
    assert_eq!(first, Inheritance::default());
    directory.save_generation(40).unwrap();
    directory.save_generation(30).unwrap();
    directory.save_members(members()).unwrap();
    directory.is_alive(5_001).unwrap();
    drop(directory);
    let expected = |n| Inheritance {
        alive_ms: Some(5_000 + n as u64),
        predecessor: Some(nonce(n)),
        generation: 40,
        members: members(),
        ended: false,
        killed: n == 3,
    };
    assert_eq!(open(&path, 2).unwrap().1, expected(1));
    let (third, inherited) = open(&path, 3).unwrap();
    assert_eq!(inherited, expected(1), "nobody has heard of the second one");
    third.is_of(nonce(3)).unwrap();
    third.is_alive(5_003).unwrap();
    drop(third);
    assert_eq!(open(&path, 4).unwrap().1, expected(3), "inherited unsaved");
}

#[test]
fn only_a_process_that_says_so_has_ended_in_good_order() {
    let temp = tempdir().unwrap();
    for (n, ends) in [(1, false), (2, true), (3, false), (4, false)] {
        let (directory, before) = open(temp.path(), n).unwrap();
        assert_eq!((before.ended, before.killed), (n == 3, n == 2 || n == 4), "{n}");
        directory.is_of(nonce(n)).unwrap();
        if ends {
            directory.has_ended(StopRecord::default()).unwrap();
        }
    }
}

#[test]
fn a_child_that_has_the_lock_file_open_does_not_keep_the_directory() {
    let temp = tempdir().unwrap();
    let (first, _) = open(temp.path(), 1).unwrap();
    let inherited = first.lock.file().try_clone().unwrap();
    drop(first);
    open(temp.path(), 2).unwrap();
    drop(inherited);
}

#[test]
fn a_child_does_not_keep_the_lock_of_a_refused_start() {
    let temp = tempdir().unwrap();
    // A refused start has only the lock, and no `DataDirectory`.
    let (refused, _) = lock(temp.path()).unwrap();
    let _inherited = refused.file().try_clone().unwrap();
    drop(refused);
    open(temp.path(), 1).unwrap();
}

#[test]
fn a_revision_is_as_old_as_its_first_start_unless_another_came_between() {
    let temp = tempdir().unwrap();
    let has_had = |n, label, now| open(temp.path(), n).unwrap().0.has_had(label, now).unwrap();
    assert_eq!(has_had(1, "old", 10), 10);
    assert_eq!(has_had(2, "old", 20), 10, "only restarted");
    assert_eq!(has_had(3, "new", 30), 30);
    assert_eq!(has_had(4, "new", 40), 30);
    assert_eq!(has_had(5, "old", 50), 50, "rolled back: these are the newest nodes");
}

#[test]
fn a_directory_of_a_build_that_knew_no_revisions_is_read() {
    #[derive(Serialize)]
    struct Before {
        node: NodeId,
        cluster: String,
        nonce: Uuid,
        generation: u64,
        members: Vec<Member>,
    }
    let temp = tempdir().unwrap();
    let before = Before {
        node: node("a"),
        cluster: "c".into(),
        nonce: nonce(9),
        generation: 7,
        members: members(),
    };
    let body = rmp_serde::to_vec_named(&before).unwrap();
    fs::write(temp.path().join(IDENTITY), FORMAT.encode(&[], &body).unwrap()).unwrap();
    let (directory, inheritance) = open(temp.path(), 1).unwrap();
    assert_eq!((inheritance.predecessor, inheritance.generation), (Some(nonce(9)), 7));
    assert!(!inheritance.killed, "nobody knows");
    assert_eq!(directory.has_had("old", 10).unwrap(), 10);
}

#[test]
fn identity_files_of_the_first_release_are_read_and_written_alike() {
    let identity = Identity {
        node: node("a"),
        cluster: "c".into(),
        nonce: nonce(9),
        generation: 7,
        members: members(),
        revision: Some(Revision { label: "r1".into(), since_ms: 5 }),
        ended: false,
        tells_end: false,
        opening: None,
        settings: Settings::default(),
        last_stop: StopRecord::default(),
        import: None,
    };
    let temp = tempdir().unwrap();
    let write = |identity: &Identity| {
        write(temp.path(), identity).unwrap();
        fs::read(temp.path().join(IDENTITY)).unwrap()
    };
    let read = |bytes: &[u8]| {
        fs::write(temp.path().join(IDENTITY), bytes).unwrap();
        read(temp.path()).unwrap().unwrap()
    };
    let later = Identity { ended: true, tells_end: true, opening: Some(1), ..identity.clone() };
    crate::released::check("identities_with_later_fields", [("of_a", later)], write, read);
    let controls = Identity { settings: crate::released::settings(), ..identity.clone() };
    crate::released::check("5d8bce0/identities", [("with_controls", controls)], write, read);
    let stopped = Identity {
        last_stop: crate::released::stop_record(),
        import: Some(crate::rules::import::ImportStage::Copying),
        ..identity.clone()
    };
    crate::released::check("62782459/identities", [("with_stop_and_import", stopped)], write, read);
    crate::released::check("identities", [("of_a", identity)], write, read);
    // A checksum guards the rest.
    let body = |file: Vec<u8>| FORMAT.open(&file).unwrap().1.to_vec();
    let bodies =
        crate::released::recorded("identities", Vec::new).into_iter().map(|(_, file)| body(file));
    crate::fuzz::all_survive("identities", &bodies.collect::<Vec<_>>(), |body| {
        drop(parse(body));
    });
}

#[test]
fn token_marks_of_the_sixth_release_are_read_and_written_alike() {
    let temp = tempdir().unwrap();
    let ((directory, _), file) = (open(temp.path(), 1).unwrap(), temp.path().join("tokens"));
    let write = |mark: &u64| {
        directory.save_token_mark(*mark, false).unwrap();
        fs::read(&file).unwrap()
    };
    let read = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        directory.token_mark().unwrap()
    };
    crate::released::check("9ed75392/token_marks", [("mark", 1_700_000_000_000_000)], write, read);
}

#[test]
fn a_second_opener_in_the_same_process_is_refused() {
    let temp = tempdir().unwrap();
    let (directory, _) = open(temp.path(), 1).unwrap();
    let error = open(temp.path(), 2).unwrap_err();
    let DirectoryError::Locked { holder, .. } = &error else {
        panic!("{error}");
    };
    assert_eq!(*holder, Some(std::process::id()));
    drop(directory);
    let (_, inheritance) = open(temp.path(), 3).unwrap();
    assert_eq!(inheritance.predecessor, Some(nonce(1)), "whoever was refused has left no trace");
}

/// Set to a directory, it makes the test below hold that directory until it is killed.
const HOLD: &str = "HANDOVER_TEST_HOLD";

#[test]
fn hold_a_directory_as_another_process() {
    let Some(path) = std::env::var_os(HOLD) else {
        return;
    };
    let _held = open(path.as_ref(), 77).unwrap();
    println!("\nheld");
    // Until it is killed, or its parent is gone.
    let _ = io::stdin().read(&mut [0]);
}

fn other_process(path: &Path) -> Child {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture"])
        .arg("checkpoint::directory::tests::hold_a_directory_as_another_process")
        .env(HOLD, path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let held =
        BufReader::new(child.stdout.take().unwrap()).lines().any(|line| line.unwrap() == "held");
    assert!(held, "the other process never held the directory");
    child
}

#[test]
fn another_process_is_refused_until_the_holder_is_killed() {
    let temp = tempdir().unwrap();
    let mut other = other_process(temp.path());
    let refused = open(temp.path(), 1);
    let pid = other.id();
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(
        matches!(refused, Err(DirectoryError::Locked { holder: Some(by), .. }) if by == pid),
        "{refused:?}"
    );
    let (_, inheritance) = open(temp.path(), 1).unwrap();
    assert_eq!(inheritance.predecessor, Some(nonce(77)));
}

#[test]
fn a_foreign_directory_is_refused_and_left_alone() {
    let temp = tempdir().unwrap();
    open(temp.path(), 1).unwrap();
    let other_node = DataDirectory::open(temp.path(), &node("b"), "c", nonce(2));
    assert!(
        matches!(&other_node, Err(DirectoryError::OtherNode { found, .. }) if *found == node("a")),
        "{other_node:?}"
    );
    let other_cluster = DataDirectory::open(temp.path(), &node("a"), "d", nonce(2));
    assert!(
        matches!(&other_cluster, Err(DirectoryError::OtherCluster { found, .. }) if found == "c"),
        "{other_cluster:?}"
    );
    assert_eq!(
        open(temp.path(), 3).unwrap().1.predecessor,
        Some(nonce(1)),
        "no trace of those refused"
    );
}

#[test]
fn what_is_no_writable_directory_is_refused() {
    let temp = tempdir().unwrap();
    let file = temp.path().join("file");
    fs::write(&file, b"x").unwrap();
    for path in [file, "/proc/handover-test".into()] {
        let error = open(&path, 1).unwrap_err();
        assert!(matches!(error, DirectoryError::Unusable { .. }), "{error}");
        assert!(error.to_string().contains(path.to_str().unwrap()));
    }
}

#[test]
fn a_damaged_identity_is_refused_whatever_the_damage() {
    let temp = tempdir().unwrap();
    open(temp.path(), 1).unwrap();
    let identity = temp.path().join(IDENTITY);
    let good = fs::read(&identity).unwrap();
    let flipped = (0..good.len() * 8).map(|bit| {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    });
    let cut = (0..good.len()).map(|len| good[..len].to_vec());
    for bytes in flipped.chain(cut) {
        fs::write(&identity, bytes).unwrap();
        let error = read(temp.path()).unwrap_err();
        assert!(matches!(error, DirectoryError::Damaged { .. }), "{error}");
    }
    let error = open(temp.path(), 2).unwrap_err();
    assert!(matches!(error, DirectoryError::Damaged { .. }), "{error}");
    fs::write(&identity, good).unwrap();
    assert_eq!(open(temp.path(), 3).unwrap().1.predecessor, Some(nonce(1)));
}

#[test]
fn a_write_interrupted_by_a_crash_is_not_seen() {
    let temp = tempdir().unwrap();
    open(temp.path(), 1).unwrap();
    fs::write(temp.path().join("identity.new"), b"half of an iden").unwrap();
    assert_eq!(open(temp.path(), 2).unwrap().1.predecessor, Some(nonce(1)));
}
