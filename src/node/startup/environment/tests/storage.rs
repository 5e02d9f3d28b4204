//! Where a node keeps its tasks, and which id its data directory gives it.

use super::*;
use crate::task::{Cx, Step, Task};

struct Sleep;

impl Task for Sleep {
    const KIND: &'static str = "sleep";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> crate::Result<Step<()>> {
        Ok(Step::Wait(Duration::from_secs(3600)))
    }
}

/// A node with a kind, on a machine with this disk.
fn on(disk: LocalDisk, pairs: Pairs<'_>) -> NodeBuilder {
    let mut node = builder(pairs).revision("r1").task(Sleep);
    node.0.environment.as_mut().unwrap().local_disk = disk;
    node
}

fn laptop(state: &Path) -> LocalDisk {
    LocalDisk::Lasting { state: state.into(), working: "/srv/sheep".into() }
}

fn assert_names_the_choices(error: &StartError) {
    assert!(matches!(error, StartError::NoStorage { .. }), "{error}");
    for word in ["`store`", "`data_dir`", "`in_memory()`", DATABASE_URL, DATA_DIR, IN_MEMORY] {
        assert!(error.to_string().contains(word), "{word}: {error}");
    }
}

#[tokio::test]
async fn node_with_kinds_needs_a_place_for_its_tasks() {
    let plain = || Node::builder("sheep").node_id("a");
    let laptop = || laptop(Path::new("/state"));
    for node in [
        plain().task(Sleep),
        plain().declare(Sleep, [("a", ())]),
        plain().queue(),
        member(&[]).task(Sleep),
        member(&[(IN_MEMORY, "0")]).task(Sleep),
        member(&[(DATABASE_URL, URL)]).without_store().task(Sleep),
        on(laptop(), &[(LISTEN, "127.0.0.1")]),
        on(laptop(), &[(SEEDS, "localhost")]),
        on(LocalDisk::Vanishing("on Heroku"), &[]),
        on(LocalDisk::Unknown, &[]),
    ] {
        assert_names_the_choices(&node.explain().unwrap_err());
    }
    assert_names_the_choices(&plain().task(Sleep).start().await.unwrap_err());
    for node in [
        plain(),
        plain().task(Sleep).in_memory(),
        plain().task(Sleep).single_process(),
        plain().task(Sleep).store(MemoryStore::default()),
        member(&[(IN_MEMORY, "1")]).task(Sleep),
        on(LocalDisk::Unknown, &[(IN_MEMORY, "True\n")]),
    ] {
        node.explain().unwrap();
    }
}

#[cfg(feature = "redb")]
#[test]
fn default_directory_is_only_for_a_node_that_has_chosen_nothing() {
    let node = |pairs| on(laptop(Path::new("/state")), pairs);
    let directory = |node| config(node).settings.data_dir;
    assert!(directory(node(&[])).unwrap().starts_with("/state/handover"));
    assert_eq!(directory(node(&[(DATA_DIR, "/data"), (IN_MEMORY, "1")])), Some("/data".into()));
    assert_eq!(directory(node(&[(IN_MEMORY, "1")])), None);
    assert_eq!(directory(node(&[]).single_process()), None);
    assert_eq!(directory(node(&[]).store(MemoryStore::default())), None);
    assert_eq!(directory(builder(&[])), None, "it has no kinds");
}

#[cfg(feature = "redb")]
#[tokio::test]
async fn lone_node_keeps_its_tasks_in_a_directory_that_it_alone_can_write() {
    let state = tempfile::tempdir().unwrap();
    let start = || on(laptop(state.path()), &[]).start();
    let node = start().await.unwrap();
    node.wait_ready().await.unwrap();
    let run = node.run::<Sleep>("nap", ()).await.unwrap().run();

    let locked = start().await.unwrap_err();
    assert_names_the_choices(&locked);
    assert!(locked.to_string().contains("is in use"), "{locked}");
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_names_the_choices(&on(laptop(file.path()), &[]).start().await.unwrap_err());

    node.leave().await.unwrap();
    let node = start().await.unwrap();
    node.wait_ready().await.unwrap();
    assert_eq!(node.run::<Sleep>("nap", ()).await.unwrap().run(), run);
    node.close().await;
}

#[cfg(feature = "redb")]
#[tokio::test]
async fn data_directory_replaces_a_default_id_and_refuses_an_explicit_one() {
    let folder = tempfile::tempdir().unwrap();
    let start = |node: NodeBuilder| node.data_dir(folder.path()).revision("r1").start();
    start(builder(&[(NODE_ID, "old-host")])).await.unwrap().close().await;
    for node in [Node::builder("sheep"), builder(&[]), builder(&[(LISTEN, "127.0.0.1:0")])] {
        let node = start(node).await.unwrap();
        assert_eq!(node.session().node.as_str(), "old-host");
        node.close().await;
    }
    let with_port = config(builder(&[(LISTEN, "127.0.0.1:7001")]));
    assert_eq!(with_port.settings.node_id, None, "the port does not make the id explicit");
    for node in [Node::builder("sheep").node_id("new-host"), builder(&[(NODE_ID, "new-host")])] {
        let error = start(node).await.unwrap_err().to_string();
        assert!(error.contains("belongs to node old-host"), "{error}");
    }
}
