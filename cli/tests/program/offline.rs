//! The commands that need no cluster, and the habits of all.

use std::fs::File;
use std::time::Duration;

use handover::{Cx, Key, Mode, Node, Result, Step, Task};

use super::running::handover;

const COMMANDS: &str = "status why show tasks can-stop drain cordon uncordon stop-waiting twice history events pause resume cancel \
                        retry move explain dir keygen completions data kinds pause-kind \
                        resume-kind pause-key resume-key rate schedules schedule names";

#[tokio::test]
async fn the_help_has_each_command_with_an_example_and_the_exit_codes() {
    let help = handover(&["--help"]).exits(0).await.says("75 Not now").says("HANDOVER_TOKEN");
    for command in COMMANDS.split(' ') {
        assert!(help.out.contains(&format!("\n  {command} ")), "{command}");
        let own = handover(&["help", command]).exits(0).await;
        let (_, examples) = own.out.split_once("\nExample").expect(command);
        assert!(examples.contains(&format!("handover {command}")), "{examples}");
    }
    for shell in ["bash", "zsh", "fish"] {
        handover(&["completions", shell]).exits(0).await.says("all-parked");
    }
}

#[tokio::test]
async fn a_wrong_command_line_says_what_is_wrong_also_in_json() {
    handover(&[]).exits(2).await.warns("Usage");
    handover(&["twice", "--since", "90"]).exits(2).await.warns("with its unit");
    handover(&["why", ""]).exits(2).await.warns("must not be empty");
    handover(&["why", "a\x1b[2J"]).exits(2).await.warns("control characters").hides("\x1b");
    handover(&["resume"]).exits(2).await;
    handover(&["resume", "a", "--all-parked"]).exits(2).await;
    let error = handover(&["tasks", "--state", "runing", "--json"]).exits(2).await.json();
    assert_eq!(error["error"], "usage");
    assert!(error["message"].as_str().unwrap().contains("running"), "{error}");
}

#[tokio::test]
async fn keygen_prints_a_new_secret_that_a_node_takes() {
    let first = handover(&["keygen"]).exits(0).await.out;
    let second = handover(&["keygen", "--json"]).exits(0).await.json();
    assert_eq!(first.trim().len(), 64);
    assert!(Key::from_secret(first.trim()).is_ok());
    assert_ne!(second["secret"].as_str().unwrap(), first.trim());
}

#[tokio::test]
async fn a_closed_pipe_is_quiet() {
    for args in [&["completions", "bash"][..], &["explain"], &["--help"]] {
        let mut call = handover(args);
        call.0.stdout(std::io::pipe().unwrap().1);
        assert_eq!(call.exits(0).await.err, "");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: writes to /dev/full")]
async fn output_to_a_full_disk_is_an_error() {
    let mut call = handover(&["keygen"]);
    call.0.stdout(File::options().write(true).open("/dev/full").unwrap());
    call.exits(1).await.warns("could not be written");
}

/// Each figure stands in `docs/duplicate-windows.md`, `docs/reference/guarantees.md` or `docs/operations/deploying.md`.
#[tokio::test]
async fn explain_gives_the_figures_of_the_documentation() {
    let explain = async |args: &[&str]| handover(&[&["explain"], args].concat()).exits(0).await;
    explain(&[])
        .await
        .says("killed process are taken over within a few hundred milliseconds")
        .says("after 10 s without a heartbeat, and run again within 13.2 s. They run again within 43.2 s")
        .says("for 53.6 s in a partition of 60 s")
        .says("stops within 2.08 s")
        .says("shorter than 8 s")
        .says("grace period of 29 s")
        .says("no data directory");
    explain(&["--mode", "lonely", "--data-dir", "/nowhere"])
        .await
        .says("for 7.5 s at most, and not at all with steps under 2.5 s")
        .says("killed process are taken over after 10 s")
        .says("grace period of 39 s")
        .says("directory /nowhere");
    explain(&["--mode", "quorum", "--voters", "a,b,c"])
        .await
        .says("No task runs twice")
        .says("within 18.2 s")
        .says("can continue its tasks for 7 s")
        .says("needs 2 of these 3: 1 may be unavailable")
        .says("does not vote for 15 s");
}

#[tokio::test]
async fn explain_follows_each_setting() {
    for (settings, text) in [
        ("--silence-floor 4s", "within 7.2 s"),
        ("--gossip-interval 250ms --takeover-delay 1s", "within 12.5 s"),
        ("--known-dead false", "killed process are taken over after 10 s"),
        ("--drain-budget 8s", "grace period of 12 s"),
        ("--drain-budget 0 --accept-delay 20s", "grace period of 21 s"),
        ("--replicas 0", "loses the whole state"),
        ("--replicas 1 --voters a,b,c,d,e", "Raise the replicas to 2"),
        ("--mode quorum --voters a,b", "none may be unavailable"),
        ("--checkpoint-every 5s", "up to 5 s of earlier steps"),
        ("--on-lost-state restart", "restarts from its initial state"),
        ("--mode lonely --stop-grace 2s --fence-after 3s", "after 3 s; its tasks do not run twice"),
        ("--alone-after 30s", "waits up to 30 s"),
        (
            "--retention 10m --tombstone-retention 2d",
            "10 min after its end. A tombstone records the end for another 48 h",
        ),
    ] {
        let args: Vec<_> = ["explain"].into_iter().chain(settings.split(' ')).collect();
        // With a setting no node is asked, whatever the environment names.
        handover(&args).at("ftp://unused").exits(0).await.says(text);
    }
}

#[tokio::test]
async fn explain_says_why_a_node_would_refuse() {
    handover(&["explain", "--mode", "quorum"]).exits(78).await.warns("no voters are configured");
    handover(&["explain", "--dead-node-grace", "1s"]).exits(78).await.warns("dead_node_grace");
    let error = handover(&["explain", "--silence-floor", "1s", "--json"]).exits(78).await.json();
    assert!(error["message"].as_str().unwrap().contains("would make a node look dead"), "{error}");
}

struct Pay;

impl Task for Pay {
    const KIND: &'static str = "pay";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        Ok(Step::Done(()))
    }

    fn retention(&self) -> Option<Duration> {
        Some(Duration::from_secs(300))
    }

    fn mode(&self) -> Option<Mode> {
        Some(Mode::Quorum)
    }
}

#[tokio::test]
async fn a_node_explains_itself_as_its_builder_does_with_the_modes_of_its_kinds() {
    let builder =
        || Node::builder("shop").in_memory().node_id("a").revision("r1").voters(["a"]).task(Pay);
    let node = builder().start().await.unwrap();
    assert_eq!(node.explain(), builder().explain().unwrap());
    let of_kind = node.explain().into_iter().find(|text| text.contains("kind pay")).unwrap();
    assert!(of_kind.contains("mode quorum") && of_kind.contains("No task runs twice"), "{of_kind}");
    assert!(
        node.explain()
            .concat()
            .contains("7 days after its end; for the kind pay, the time is 5 min")
    );
    let endless = builder().drain_budget(Duration::MAX).checkpoint_every(Duration::MAX, 0);
    assert_eq!(endless.explain().unwrap().len(), node.explain().len());
    node.close().await;
}
