//! The commands that read.

use handover::tasks::TaskState;
use serde_json::Value;

use super::cluster::{CHANGE, Cluster, READ};
use super::connecting::refusing;
use super::running::{Call, Ran, handover, pseudo_terminal};
use super::work::Does;

fn names(page: &Value) -> Vec<&str> {
    page["tasks"].as_array().unwrap().iter().map(|task| task["name"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_what_needs_a_person_within_80_columns() {
    let cluster = Cluster::of(2).await;
    cluster.start("fine", Does::Three).await;
    let calm = cluster.call(&["status", "--check"]).exits(0).await.says("as a sees it");
    calm.says("NODE REV STATE TASKS LONGEST STEP STOP IT NOW? a r1 up")
        .says("LAST HOUR")
        .hides("NEEDS YOU");

    cluster.pin("import/8812", Does::Fail, "b").await;
    cluster.soon_says(&["status"], "NEEDS YOU import/8812 on b has failed: the gate is shut").await;
    let screen =
        cluster.call(&["status"]).exits(0).await.says("> handover retry import/8812").hides("\x1b");
    assert!(screen.out.lines().all(|line| line.chars().count() <= 80), "{}", screen.out);
    let narrow = cluster.call(&["status"]).env("COLUMNS", "50").exits(0).await;
    assert!(narrow.out.lines().all(|line| line.chars().count() <= 50), "{}", narrow.out);
    assert_eq!(
        cluster.call(&["status", "--check", "--json"]).exits(3).await.json()["needs_you"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn why_and_show_tell_of_a_failing_task_and_its_error_stays_text() {
    let cluster = Cluster::of(2).await;
    let name = "it's $(odd) & ü/1?";
    cluster.pin(name, Does::Stumble, "b").await;
    cluster.soon_says(&["why", name], "crm refused").await;
    let why = cluster
        .call(&["why", name])
        .exits(0)
        .await
        .says(r"> handover pause 'it'\''s $(odd) & ü/1?'");
    let sentence = why.out.lines().next().unwrap();
    assert!(
        sentence.starts_with(&format!("{name} on b has been failing"))
            && sentence.contains("next in"),
        "{sentence}"
    );
    cluster.call(&["pause", name]).exits(0).await;
    cluster
        .call(&["show", name])
        .exits(0)
        .await
        .says("kind work")
        .says("node b")
        .says("through a: pause");
    cluster.call(&["resume", name]).exits(0).await;
    cluster.soon_says(&["show", name], "last error crm refused").await;
    for args in [&["why", name][..], &["show", name], &["tasks"], &["status"], &["history"]] {
        for json in [&[][..], &["--json"]] {
            let ran = cluster.call(&[args, json].concat()).exits(0).await;
            assert!(
                !ran.out.contains(|c: char| c != '\n' && (c.is_control() || c == '\u{202e}')),
                "{ran:?}"
            );
        }
    }
    let shown = cluster.call(&["show", name, "--json"]).exits(0).await.json();
    assert_eq!(shown["task"]["name"], name);
    assert!(shown["history"]["total"].as_u64().unwrap() >= 2, "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_name_gets_the_similar_ones() {
    let cluster = Cluster::of(1).await;
    cluster.start("import/8812", Does::Three).await;
    cluster.start("render/77", Does::Three).await;
    for typo in ["import/8821", "imprt/8812", "8812", "Import/8812"] {
        cluster
            .call(&["why", typo])
            .exits(4)
            .await
            .warns("similar names: import/8812")
            .hides("render");
    }
    cluster.call(&["show", "nothing"]).exits(4).await.warns("`handover tasks`");
    assert_eq!(
        cluster.call(&["why", "x", "--json"]).exits(4).await.json()["error"],
        "unknown_task"
    );
    cluster.call(&["can-stop", "z"]).exits(4).await.warns("the nodes are a");
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_are_filtered_sorted_and_paged() {
    let cluster = Cluster::of(2).await;
    for (name, does, on) in
        [("x/2", Does::Three, "b"), ("x/1", Does::Stumble, "a"), ("y", Does::Finish, "a")]
    {
        cluster.pin(name, does, on).await;
    }
    cluster.becomes("y", TaskState::Finished).await;
    cluster.soon_says(&["tasks", "--failing"], "x/1").await;
    cluster.soon_says(&["tasks"], "3/10").await;
    for (args, expected) in [
        ("x/", &["x/1", "x/2"][..]),
        ("--failing", &["x/1"]),
        ("--state finished", &["y"]),
        ("--node b", &["x/2"]),
        ("--kind other", &[]),
        ("--kind work --reverse", &["y", "x/2", "x/1"]),
        ("--sort node", &["x/1", "y", "x/2"]),
        ("--offset 1 --limit 1", &["x/2"]),
    ] {
        let args: Vec<_> = ["tasks", "--json"].into_iter().chain(args.split(' ')).collect();
        assert_eq!(names(&cluster.call(&args).exits(0).await.json()), expected, "{args:?}");
    }
    let table = cluster
        .call(&["tasks", "--limit", "2"])
        .exits(0)
        .await
        .warns("1 to 2 of 3 tasks; --offset 2");
    assert_eq!(table.says("x/2 work sleeping b").out.lines().count(), 3);
    assert_eq!(cluster.call(&["tasks", "z"]).exits(0).await.warns("No task matches").out, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_lists_more_than_the_largest_page() {
    let cluster = Cluster::of(1).await;
    let expected: Vec<String> = (0..1003).map(|number| format!("{number:04}")).collect();
    for name in &expected {
        cluster.pin(name, Does::Finish, "a").await;
    }
    assert_eq!(names(&cluster.call(&["tasks", "--all", "--json"]).exits(0).await.json()), expected);
    let part =
        cluster.call(&["tasks", "--offset", "1", "--limit", "1001", "--json"]).exits(0).await;
    assert_eq!(names(&part.json()), expected[1..1002]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_whose_owner_does_not_answer_is_marked() {
    // The task stays with its silent owner for a minute.
    let cluster = Cluster::with(2, |node| node.known_dead(false)).await;
    cluster.pin("t", Does::Three, "b").await;
    cluster.becomes("t", TaskState::Running).await;
    cluster.soon_says(&["tasks"], "t work sleeping b").await;
    cluster.members[1].node.close().await;
    cluster
        .call(&["tasks"])
        .exits(0)
        .await
        .says("t work running? b")
        .warns("the last known state: b");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_token_has_its_rights_and_its_error() {
    let cluster = Cluster::of(1).await;
    let url = &cluster.members[0].url;
    let with = |token: &str, args: &[&str]| handover(args).at(url).env("HANDOVER_TOKEN", token);
    with("", &["status"]).exits(77).await.warns("set HANDOVER_TOKEN");
    with("a-wrong-token-here", &["status"])
        .exits(77)
        .await
        .warns("does not accept the token")
        .hides("a-wrong");
    with(READ, &["status"]).exits(0).await;
    with(READ, &["can-stop", "a", "--peek"]).exits(0).await;
    with(READ, &["can-stop", "a"]).exits(77).await.warns("--peek").hides(READ);
    with(READ, &["cancel", "x", "y", "z"])
        .exits(77)
        .await
        .warns("change token")
        .warns("2 further tasks");
    let unmounted = url.replace("/admin/", "");
    with(CHANGE, &["status", "--url", &unmounted]).exits(69).await.warns("mounted");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_asks_the_node_that_is_named() {
    let cluster = Cluster::of(1).await;
    let answer = cluster.call(&["explain", "--json"]).exits(0).await.json();
    assert_eq!(answer["sentences"], Value::from(cluster.members[0].node.explain()));
    cluster.call(&["explain"]).exits(0).await.says("drain budget of 80 s");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_says_from_when_it_is_complete() {
    let cluster = Cluster::of(2).await;
    let twice = cluster.call(&["twice", "--check"]).exits(0).await;
    twice
        .says("No task ran twice, as far back as a knows")
        .says("complete only since")
        .says("you asked for 1 h");
    cluster.start("t", Does::Three).await;
    cluster.call(&["pause", "t"]).exits(0).await;
    cluster.soon_says(&["history", "--since", "5m"], "b joined").await;
    cluster.call(&["history", "--task", "t"]).exits(0).await.says("pause").hides("joined");
    cluster.call(&["history", "--node", "b"]).exits(0).await.says("b joined").hides("a joined");
    cluster.call(&["history", "--limit", "1"]).exits(0).await.says("the newest 1 of");
}

#[tokio::test(flavor = "multi_thread")]
async fn watching_goes_on_with_the_next_node_until_nobody_reads() {
    let cluster = Cluster::of(2).await;
    let (_socket, refused) = refusing();
    let urls = format!("{refused},{},{}", cluster.members[0].url, cluster.members[1].url);
    let watch =
        |command| cluster.call(&[command, "--watch", "--interval", "100ms"]).at(&urls).spawn();
    let (mut status, mut tasks) = (watch("status"), watch("tasks"));
    let mut events = cluster.call(&["events", "--json"]).at(&urls).spawn();
    assert!(events.error_line().await.unwrap().contains("Listening"));
    status.line_with("as a sees it").await.unwrap();
    tasks.line_with("No task matches").await.unwrap();
    cluster.pin("t", Does::Three, "b").await;
    tasks.line_with("sleeping").await.unwrap();
    let started: Value = serde_json::from_str(&events.line_with("started").await.unwrap()).unwrap();
    assert_eq!([&started["event"], &started["data"]["name"]], ["task", "t"]);
    let ended = Ran::from(tasks.hang_up().await.unwrap());
    assert_eq!((ended.code, &*ended.err), (0, ""));

    cluster.members[0].node.close().await;
    status.line_with("as b sees it").await.unwrap();
    events.line_with("gap").await.unwrap();
    assert!(events.error_line().await.unwrap().contains("Listening"));
    cluster.call(&["pause", "t"]).at(&cluster.members[1].url).exits(0).await;
    events.line_with("through b: pause").await.unwrap();
    cluster.members[1].node.close().await;
    status.line_with("No answer").await.unwrap();
}

/// Runs it with a terminal as its output, and returns what the terminal got.
async fn on_terminal(mut call: Call) -> String {
    let (screen, terminal) = pseudo_terminal();
    call.0.stdout(terminal.try_clone().unwrap());
    call.exits(0).await;
    rustix::io::write(&terminal, b"\0").unwrap();
    let (mut all, mut part) = (Vec::new(), [0; 4096]);
    while !all.ends_with(b"\0") {
        let read = rustix::io::read(&screen, &mut part).unwrap();
        all.extend(&part[..read]);
    }
    String::from_utf8(all).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn colours_are_for_terminals_that_want_them() {
    let cluster = Cluster::of(1).await;
    let status = || cluster.call(&["status"]);
    assert!(on_terminal(status()).await.contains("\x1b[32myes\x1b[0m"));
    for call in [
        status().env("NO_COLOR", "1"),
        status().env("TERM", "dumb"),
        cluster.call(&["status", "--json"]),
    ] {
        let shown = on_terminal(call).await;
        assert!(shown.contains("yes") && !shown.contains('\x1b'), "{shown}");
    }
}
